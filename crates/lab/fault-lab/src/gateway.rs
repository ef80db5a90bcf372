//! An HTTP gateway for the faults that a TCP proxy cannot inject, such as duplicate requests and error responses.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

const SERVER_ERROR: &[u8] = b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n";

/// What can happen to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestFault {
    Drop,
    DropResponse,
    Delay,
    DelayResponse,
    /// The server gets the request twice, and the client gets the second response.
    Duplicate,
    /// The server gets another copy later.
    Replay,
    /// The server executes the request, but the client gets an error.
    ErrorAfter,
    /// The client gets an error, and the server executes the request later.
    ErrorBefore,
    /// A write whose condition failed is reported as successful. No lock can tolerate this.
    HideConflict,
}

/// Forwards HTTP/1.1 requests to one server. It stops accepting connections when it is dropped.
pub(crate) struct Gateway {
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<State>>,
}

struct State {
    random: StdRng,
    max_delay: Duration,
    enabled: &'static [RequestFault],
    rate: f64,
    /// The faults that have been injected into writes.
    injected: Vec<RequestFault>,
    is_closed: bool,
}

impl Gateway {
    pub(crate) fn start(server: SocketAddr, max_delay: Duration, seed: u64) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let random = StdRng::seed_from_u64(seed);
        let state =
            State { random, max_delay, enabled: &[], rate: 0.0, injected: Vec::new(), is_closed: false };
        let state = Arc::new(Mutex::new(state));
        let gateway = Self { address: listener.local_addr()?, state: Arc::clone(&state) };
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| !state.lock().is_closed).flatten() {
                let state = Arc::clone(&state);
                // An error closes the connection, which is all that the client needs to know.
                thread::spawn(move || serve(&client, server, &state).ok());
            }
        });
        Ok(gateway)
    }

    /// Sets the faults that random requests get from now on. `rate` is the probability for a write, and a read has a
    /// quarter of that.
    pub(crate) fn enable(&self, rate: f64, faults: &'static [RequestFault]) {
        let mut state = self.state.lock();
        state.rate = rate;
        state.enabled = faults;
    }

    /// Returns the number of writes that got a fault. Fails unless each enabled fault is among them.
    pub(crate) fn affected_writes(&self) -> Result<usize> {
        let state = self.state.lock();
        for fault in state.enabled {
            ensure!(state.injected.contains(fault), "no write got the fault {fault:?}");
        }
        Ok(state.injected.len())
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.state.lock().is_closed = true;
        // This wakes the thread that accepts connections.
        TcpStream::connect(self.address).ok();
    }
}

impl State {
    /// Decides whether `request` gets a fault, and how long that fault's delay is.
    fn choose(&mut self, request: &Request) -> Option<(RequestFault, Duration)> {
        let is_write = !request.head.starts_with("GET ");
        let rate = if is_write { self.rate } else { self.rate / 4.0 };
        // The response to a watch doesn't end, so it cannot be buffered.
        if request.head.contains("watch=true") || !self.random.random_bool(rate) {
            return None;
        }
        let fault: RequestFault = *self.enabled.choose(&mut self.random)?;
        self.injected.extend(is_write.then_some(fault));
        // The delay is log-uniform, so most requests still finish before their timeout.
        Some((fault, self.max_delay.div_f64(1000_f64.powf(self.random.random()))))
    }
}

fn serve(client: &TcpStream, server: SocketAddr, state: &Mutex<State>) -> Result<()> {
    let upstream = TcpStream::connect(server)?;
    client.set_nodelay(true)?;
    thread::scope(|scope| {
        scope.spawn(|| {
            io::copy(&mut &upstream, &mut &*client).ok();
            client.shutdown(Shutdown::Both).ok();
        });
        let result: Result<()> = forward(client, &upstream, state);
        upstream.shutdown(Shutdown::Both).ok();
        result
    })
}

/// Forwards requests until the connection has to be closed.
fn forward(mut client: &TcpStream, mut upstream: &TcpStream, state: &Mutex<State>) -> Result<()> {
    let server = upstream.peer_addr()?;
    let mut reader = BufReader::new(client);
    loop {
        let request = Request::read(&mut reader)?;
        let Some((fault, delay)) = state.lock().choose(&request) else {
            upstream.write_all(request.encode("keep-alive").as_bytes())?;
            continue;
        };
        // why: the delay is the fault
        let wait = move || thread::sleep(delay);
        let send = || request.send(server);
        if matches!(fault, RequestFault::Replay | RequestFault::ErrorBefore) {
            let copy = request.clone();
            thread::spawn(move || {
                wait();
                copy.send(server).ok();
            });
        }
        let response: Vec<u8> = match fault {
            RequestFault::Drop => return Ok(()),
            RequestFault::DropResponse => return send().map(drop),
            RequestFault::Delay => {
                wait();
                send()?
            }
            RequestFault::DelayResponse => send().inspect(|_| wait())?,
            RequestFault::Duplicate => send().inspect(|_| wait()).and_then(|_| send())?,
            RequestFault::Replay => send()?,
            RequestFault::ErrorAfter => send().inspect(|_| wait()).map(|_| SERVER_ERROR.to_vec())?,
            RequestFault::ErrorBefore => SERVER_ERROR.to_vec(),
            RequestFault::HideConflict => request.hide_conflict(send()?),
        };
        client.write_all(&response)?;
    }
}

#[derive(Clone)]
struct Request {
    /// The request line and the headers, without the empty line after them.
    head: String,
    body: String,
}

impl Request {
    fn read(reader: &mut impl BufRead) -> Result<Self> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(reader.read_line(&mut head)? > 0, "the client closed the connection");
        }
        head.truncate(head.len() - 2);
        let mut headers = head.lines().filter_map(|line| line.split_once(':'));
        let length = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
        let mut body: Vec<u8> = vec![0; length.map_or(Ok(0), |(_, value)| value.trim().parse())?];
        reader.read_exact(&mut body)?;
        Ok(Self { head, body: String::from_utf8(body)? })
    }

    fn encode(&self, connection: &str) -> String {
        format!("{}Connection: {connection}\r\n\r\n{}", self.head, self.body)
    }

    /// Sends a copy on a new connection, and returns the whole response.
    fn send(&self, server: SocketAddr) -> Result<Vec<u8>> {
        let mut stream = TcpStream::connect(server)?;
        stream.write_all(self.encode("close").as_bytes())?;
        let mut response: Vec<u8> = Vec::new();
        stream.read_to_end(&mut response)?;
        Ok(response)
    }

    /// Replaces a conflict with a success, in which Kubernetes clients expect the object and S3 clients an ETag.
    fn hide_conflict(&self, response: Vec<u8>) -> Vec<u8> {
        let is_conflict = response.starts_with(b"HTTP/1.1 409") || response.starts_with(b"HTTP/1.1 412");
        if !is_conflict || !self.head.starts_with("PUT ") {
            return response;
        }
        format!("HTTP/1.1 200 OK\r\nETag: \"0\"\r\nContent-Length: {}\r\n\r\n{}", self.body.len(), self.body)
            .into()
    }
}
