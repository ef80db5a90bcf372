//! A TCP proxy that breaks the network between a client and a server on demand.

mod connection;
mod forward;
mod intercept;
mod requests;
mod shared;

use std::{
    io, mem,
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use crate::ports;
pub use intercept::DelayedRequest;
use intercept::Interception;
use shared::Shared;

/// Which way bytes travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server: requests.
    ToServer,
    /// From the server to the client: replies.
    ToClient,
}

/// How the proxy treats bytes. The same applies to the closing of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behaviour {
    /// Forwards them immediately.
    #[default]
    Pass,
    /// Buffers them until another behaviour is set.
    Stall,
    /// Forwards those that arrived before this instant, and stalls the others.
    StallFrom(Instant),
    /// Discards them without notifying either side.
    Swallow,
    /// Forwards them in order, this long after they arrived.
    Delay(Duration),
}

/// A TCP proxy on a loopback port, which stays the same across restarts of the server behind it.
///
/// A behaviour applies to all connections, including those opened later. To affect only one client, give it its own
/// proxy. Dropping the proxy resets its connections.
///
/// # Examples
///
/// The server executes a command, but its response is lost:
///
/// ```
/// use std::time::Duration;
/// use test_cluster::{Proxy, Redis, resp::Connection};
///
/// # fn main() -> anyhow::Result<()> {
/// let redis = Redis::start()?;
/// let proxy = Proxy::start(redis.address())?;
/// let mut client = Connection::open(proxy.address(), Duration::from_secs(5))?;
///
/// proxy.drop_next_reply();
/// assert!(client.call(&["INCR", "visits"]).is_err());
/// assert_eq!(redis.command(&["GET", "visits"])?.text(), "1");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    acceptor: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Starts a proxy in front of `target`, which need not listen yet.
    pub fn start(target: SocketAddr) -> Result<Proxy> {
        let listener: TcpListener = ports::listen().context("cannot open a port for a proxy")?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared::new(target));
        let acceptor = thread::spawn({
            let shared = shared.clone();
            move || accept(&listener, &shared)
        });
        Ok(Proxy { address, shared, acceptor: Some(acceptor) })
    }

    /// Returns the address for clients.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the port for clients.
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// Sets the behaviour for one direction. It also applies to bytes that are already buffered.
    pub fn set(&self, direction: Direction, behaviour: Behaviour) {
        self.shared.update(|state| state.behaviours[direction as usize] = behaviour);
    }

    /// Resets every open connection at both ends: the client reads "connection reset by peer".
    ///
    /// Buffered bytes are lost. When this returns, the resets have been sent. A connection counts as
    /// [open](Self::open_connections) once the proxy has connected to the server for it.
    pub fn reset_all(&self) {
        self.shared.reset_all();
    }

    /// Drops the next bytes that come from the server, on whichever connection, and resets that connection.
    ///
    /// The server has then executed a request, but the client can't know that.
    pub fn drop_next_reply(&self) {
        self.shared.update(|state| state.drop_next_reply = true);
    }

    /// Forwards `skip` more [chunks](Self::chunks) from clients, and holds the next one back.
    pub fn intercept(&self, skip: usize) {
        self.shared.update(|state| state.interception = Interception::After(skip));
    }

    /// Returns whether [`intercept`](Self::intercept) has held a chunk back.
    pub fn has_intercepted(&self) -> bool {
        self.shared.read(|state| matches!(state.interception, Interception::Caught(_)))
    }

    /// Stops intercepting, and returns the chunk that was held back, if any.
    pub fn take_intercepted(&self) -> Option<DelayedRequest> {
        match self.shared.update(|state| mem::take(&mut state.interception)) {
            Interception::Caught(request) => Some(request),
            Interception::Off | Interception::After(_) => None,
        }
    }

    /// Sets whether to reset new connections as soon as they are opened. Existing connections are not affected.
    ///
    /// The port stays bound, so a client sees "connection reset", not "connection refused".
    pub fn reject_connections(&self, reject: bool) {
        self.shared.update(|state| state.reject_connections = reject);
    }

    /// Discards all further responses on the currently open connections, so that they appear alive but idle. Returns
    /// the number of these connections. Later connections are not affected.
    pub fn blackhole_responses(&self) -> usize {
        self.shared.blackhole_responses()
    }

    /// Forwards new connections to `target`. Existing connections are not affected.
    pub fn retarget(&self, target: SocketAddr) {
        self.shared.update(|state| state.target = target);
    }

    /// Returns how many connections have reached the server so far.
    pub fn connections(&self) -> u64 {
        self.shared.read(|state| state.opened)
    }

    /// Returns how many connections clients have opened so far, including those that were rejected.
    pub fn connection_attempts(&self) -> u64 {
        self.shared.read(|state| state.accepted)
    }

    /// Returns how many connections are open now.
    pub fn open_connections(&self) -> usize {
        self.shared.read(|state| state.open.len())
    }

    /// Returns how many bytes have arrived so far in this direction, including buffered and discarded ones.
    pub fn bytes(&self, direction: Direction) -> u64 {
        self.shared.read(|state| state.traffic[direction as usize].bytes)
    }

    /// Returns how many reads have returned data in this direction. For small messages that are sent one at a time,
    /// this is the number of messages.
    pub fn chunks(&self, direction: Direction) -> u64 {
        self.shared.read(|state| state.traffic[direction as usize].chunks)
    }

    /// Returns how many requests have arrived from clients so far: Redis commands, SQL queries, gRPC
    /// messages, HTTP requests, or ZooKeeper packets other than pings. Requests over TLS cannot be counted.
    pub fn requests(&self) -> u64 {
        self.shared.read(|state| state.requests)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.update(|state| state.closing = true);
        self.shared.reset_all();
        // Wake the acceptor thread, which only checks `closing` after `accept` returns. If connecting fails, detach the
        // thread instead of waiting for it.
        if TcpStream::connect(self.address).is_ok()
            && let Some(acceptor) = self.acceptor.take()
        {
            acceptor.join().expect("accepting does not panic");
        }
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    loop {
        let accepted = listener.accept();
        if shared.read(|state| state.closing) {
            return;
        }
        match accepted {
            Ok((client, _)) => {
                let shared = shared.clone();
                thread::spawn(move || shared.serve(client));
            }
            // Either the client has already disconnected, or we are out of file descriptors, which may be temporary.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(_) => thread::sleep(Duration::from_millis(10)),
        }
    }
}
