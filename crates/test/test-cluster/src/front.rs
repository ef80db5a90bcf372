//! A proxy that hides a failover from clients by keeping their connections open.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use crate::ports;

/// A proxy that forwards each client to the current primary. The client's connection stays open across a failover.
///
/// Managed Redis services use such proxies. A client silently loses any state that it had on the old server, such as a
/// subscription.
#[derive(Debug)]
pub struct Front {
    address: SocketAddr,
    shared: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    target: SocketAddr,
    /// Incremented whenever the target changes.
    generation: u64,
    /// Connections to the target.
    servers: Vec<TcpStream>,
    clients: Vec<TcpStream>,
    closed: bool,
}

impl Front {
    /// Starts a proxy in front of `target`.
    pub fn start(target: SocketAddr) -> Result<Front> {
        let listener: TcpListener = ports::listen().context("cannot open a port for a failover proxy")?;
        let address = listener.local_addr()?;
        let state = State { target, generation: 0, servers: Vec::new(), clients: Vec::new(), closed: false };
        let shared = Arc::new(Mutex::new(state));
        thread::spawn({
            let shared = Arc::clone(&shared);
            move || {
                for client in listener.incoming().map_while(Result::ok) {
                    if shared.lock().closed {
                        return;
                    }
                    let shared = Arc::clone(&shared);
                    thread::spawn(move || serve(client, &shared));
                }
            }
        });
        Ok(Front { address, shared })
    }

    /// Returns the address for clients.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Forwards all further requests to `target`. Requests that are in flight never get a response.
    pub fn switch(&self, target: SocketAddr) {
        let mut state = self.shared.lock();
        state.target = target;
        state.generation += 1;
        state.servers.drain(..).for_each(|server| close(&server));
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.closed = true;
        state.servers.drain(..).for_each(|server| close(&server));
        state.clients.drain(..).for_each(|client| close(&client));
        drop(state);
        // Wake the acceptor thread, which only checks `closed` after it has accepted a connection.
        TcpStream::connect(self.address).ok();
    }
}

/// Forwards requests until either side disconnects. Any error counts as a disconnect.
fn serve(mut client: TcpStream, shared: &Arc<Mutex<State>>) {
    let Ok(clone) = client.try_clone() else { return };
    shared.lock().clients.push(clone);
    let mut upstream = None;
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        let generation = shared.lock().generation;
        let server = match upstream.take() {
            Some((connected_generation, server)) if connected_generation == generation => Ok(server),
            _ => connect(&client, shared),
        };
        let Ok(mut server) = server else { break };
        if server.write_all(&buffer[..length]).is_err() {
            break;
        }
        upstream = Some((generation, server));
    }
    close(&client);
    if let Some((_, server)) = upstream {
        close(&server);
    }
}

/// Connects to the target, and starts forwarding its responses to `client`.
fn connect(client: &TcpStream, shared: &Arc<Mutex<State>>) -> std::io::Result<TcpStream> {
    let (target, generation) = {
        let state = shared.lock();
        (state.target, state.generation)
    };
    let server = TcpStream::connect(target)?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    shared.lock().servers.push(server.try_clone()?);
    let mut responses = server.try_clone()?;
    let mut sink = client.try_clone()?;
    let shared = Arc::clone(shared);
    thread::spawn(move || {
        std::io::copy(&mut responses, &mut sink).ok();
        // Disconnect the client if the server closed the connection, but not if `switch` did.
        if shared.lock().generation == generation {
            close(&sink);
        }
    });
    Ok(server)
}

/// Ignores the result, because shutting down only fails if the peer has already disconnected.
fn close(stream: &TcpStream) {
    stream.shutdown(Shutdown::Both).ok();
}
