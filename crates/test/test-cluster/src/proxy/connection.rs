//! The sockets of one proxied connection, and how to reset them.

use std::{
    net::{Shutdown, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rustix::net::sockopt::set_socket_linger;

/// How often a writer that is blocked on a full socket checks whether the connection was reset.
const WRITE_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) client: TcpStream,
    pub(super) server: TcpStream,
    reset: AtomicBool,
    blackholed: AtomicBool,
}

/// Closes the socket so that the peer gets a reset instead of an orderly shutdown.
pub(super) fn close_with_reset(stream: TcpStream) {
    set_zero_linger(&stream);
}

impl Connection {
    pub(super) fn new(client: TcpStream, server: TcpStream) -> std::io::Result<Arc<Connection>> {
        for stream in [&client, &server] {
            stream.set_nodelay(true)?;
            stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        }
        Ok(Arc::new(Connection {
            client,
            server,
            reset: AtomicBool::new(false),
            blackholed: AtomicBool::new(false),
        }))
    }

    /// Discards everything that the server sends from now on.
    pub(super) fn blackhole_responses(&self) {
        self.blackholed.store(true, Ordering::Release);
    }

    pub(super) fn is_blackholed(&self) -> bool {
        self.blackholed.load(Ordering::Acquire)
    }

    pub(super) fn is_reset(&self) -> bool {
        self.reset.load(Ordering::Acquire)
    }

    /// Stops all threads of the connection. The last one closes the sockets, which sends the resets.
    ///
    /// Threads that wait on the shared state must be woken by the caller: see `Shared::reset`.
    pub(super) fn reset(&self) {
        self.reset.store(true, Ordering::Release);
        for stream in [&self.client, &self.server] {
            set_zero_linger(stream);
            // Wakes a blocked reader without sending anything. This only fails if the peer has disconnected.
            stream.shutdown(Shutdown::Read).ok();
        }
    }
}

/// Makes closing the socket send a reset. This only fails if the peer has already reset it, so errors are ignored.
fn set_zero_linger(stream: &TcpStream) {
    set_socket_linger(stream, Some(Duration::ZERO)).ok();
}
