//! A front before a server that fails over: its clients stay connected to it and never hear of the change.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use crate::ports;

/// A port of its own that leads each client to the server that is the primary now, over one connection that it keeps.
///
/// Managed services of Redis have such a front. What a client had set up at the old server, such as a subscription, is
/// gone without a word.
#[derive(Debug)]
pub struct Front {
    address: SocketAddr,
    shared: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    target: SocketAddr,
    /// How often the target was changed.
    changes: u64,
    /// Connections to the target.
    servers: Vec<TcpStream>,
    clients: Vec<TcpStream>,
    closed: bool,
}

impl Front {
    /// Starts a front before `target`.
    pub fn start(target: SocketAddr) -> Result<Front> {
        let listener: TcpListener = ports::listen().context("cannot open a port for a front")?;
        let address = listener.local_addr()?;
        let (servers, clients) = Default::default();
        let shared = Arc::new(Mutex::new(State { target, changes: 0, servers, clients, closed: false }));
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

    /// Leads all clients to `target` from their next request on. A request that is under way is never answered.
    pub fn switch(&self, target: SocketAddr) {
        let mut state = self.shared.lock();
        state.target = target;
        state.changes += 1;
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
        // The acceptor sees that it shall end when it has a connection in hand.
        TcpStream::connect(self.address).ok();
    }
}

/// Carries requests until either side hangs up. All failures are that.
fn serve(mut client: TcpStream, shared: &Arc<Mutex<State>>) {
    let Ok(clone) = client.try_clone() else { return };
    shared.lock().clients.push(clone);
    let (mut connected, mut buffer) = (None, vec![0; 64 * 1024]);
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        let changes = shared.lock().changes;
        let server = match connected.take() {
            Some((at, server)) if at == changes => Ok(server),
            _ => connect(&client, shared),
        };
        let Ok(mut server) = server else { break };
        if server.write_all(&buffer[..length]).is_err() {
            break;
        }
        connected = Some((changes, server));
    }
    close(&client);
    if let Some((_, server)) = connected {
        close(&server);
    }
}

/// Connects to the target, whose answers go to `client` from then on.
fn connect(client: &TcpStream, shared: &Arc<Mutex<State>>) -> std::io::Result<TcpStream> {
    let (target, changes) = {
        let state = shared.lock();
        (state.target, state.changes)
    };
    let server = TcpStream::connect(target)?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    shared.lock().servers.push(server.try_clone()?);
    let (mut answers, mut sink, shared) = (server.try_clone()?, client.try_clone()?, Arc::clone(shared));
    thread::spawn(move || {
        std::io::copy(&mut answers, &mut sink).ok();
        // Only a server that hung up by itself ends the client's connection.
        if shared.lock().changes == changes {
            close(&sink);
        }
    });
    Ok(server)
}

/// It fails only if the peer is gone.
fn close(stream: &TcpStream) {
    stream.shutdown(Shutdown::Both).ok();
}
