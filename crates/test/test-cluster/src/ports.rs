//! Free ports on the loopback interface.

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::Range,
};

use anyhow::{Context, Result, bail};
use parking_lot::{Mutex, MutexGuard};

use crate::process::raise_file_limit;

/// This is below the ephemeral port ranges of Linux and macOS. A killed server must restart on the same port, and any
/// outgoing connection could take an ephemeral port while the server is down.
const RANGE: Range<u16> = 15_000..22_500;

/// The distance from a Redis port to its cluster bus port, which lies outside of [`RANGE`].
const BUS_OFFSET: u16 = 10_000;

/// Reserves the ports that this process chose most recently, because a server can take seconds to start listening.
/// While a UDP socket is bound to a port, [`free`] skips that port in every process. The servers only use TCP.
static RESERVED: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());

/// Enough for a dozen clusters, without exceeding the limit on open files.
const MAX_RESERVED: usize = 100;

/// The ports that this process has handed out most recently, which it doesn't hand out again.
///
/// A client can outlive its test, because it retries a failed release in the background until the lease expires. If
/// another test listened on the same port, the client would write to that test's server.
static USED: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());

/// How many ports [`USED`] holds. This is much less than [`RANGE`], so that long runs don't run out of ports.
const MAX_USED: usize = 3000;

const MAX_ATTEMPTS: u32 = 5;

pub(crate) fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Returns a port that this process hasn't used recently. Nothing listens on it, or on its cluster bus port.
pub(crate) fn free() -> Result<u16> {
    raise_file_limit();
    for _ in 0..1000 {
        let port = rand::random_range(RANGE);
        // Reserve the port first, because probing the TCP port could stop another process's server from binding it.
        let Some(reservation) = none_if_in_use(UdpSocket::bind(loopback(port)))? else { continue };
        if is_free(port)? && is_free(port + BUS_OFFSET)? && record_use(port) {
            let mut reservations = RESERVED.lock();
            reservations.push_back(reservation);
            if reservations.len() > MAX_RESERVED {
                reservations.pop_front();
            }
            return Ok(port);
        }
    }
    bail!("no port is free on 127.0.0.1 from {} to {}", RANGE.start, RANGE.end)
}

/// Listens on a port that the operating system chooses and that this process hasn't used recently.
pub(crate) fn listen() -> Result<TcpListener> {
    raise_file_limit();
    for _ in 0..1000 {
        let listener = TcpListener::bind(loopback(0))?;
        if record_use(listener.local_addr()?.port()) {
            return Ok(listener);
        }
    }
    bail!("the operating system only offers ports that this process has used recently")
}

/// Adds `port` to [`USED`]. Returns `false` if it is already there.
fn record_use(port: u16) -> bool {
    let mut used: MutexGuard<'_, VecDeque<u16>> = USED.lock();
    if used.contains(&port) {
        return false;
    }
    if used.len() == MAX_USED {
        used.pop_front();
    }
    used.push_back(port);
    true
}

/// Calls `start`, and retries if another process bound one of its ports first. Each call must choose new ports.
pub(crate) fn retry_on_conflict<T>(mut start: impl FnMut() -> Result<T>) -> Result<T> {
    let mut attempt = 1;
    loop {
        match start() {
            Err(error) if attempt < MAX_ATTEMPTS && is_port_conflict(&error) => attempt += 1,
            result => return result,
        }
    }
}

/// A server that fails to bind logs the reason, and the error includes its log. The second message is Docker's.
fn is_port_conflict(error: &anyhow::Error) -> bool {
    let message = format!("{error:#}").to_lowercase();
    message.contains("address already in use") || message.contains("port is already allocated")
}

fn is_free(port: u16) -> Result<bool> {
    Ok(none_if_in_use(TcpListener::bind(loopback(port)))?.is_some())
}

fn none_if_in_use<T>(result: io::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        result => result.map(Some).context("cannot check whether a port is free"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::{free, listen};

    /// Among this many random ports, some would be the same.
    const PORTS: usize = 600;

    #[test]
    fn a_port_is_not_reused_before_its_server_listens() {
        let ports: HashSet<u16> = (0..PORTS).map(|_| free().expect("a free port")).collect();
        assert_eq!(ports.len(), PORTS);
    }

    #[test]
    fn the_port_of_a_closed_listener_is_not_reused() {
        let port = |_| listen().expect("a listener").local_addr().expect("an address").port();
        let ports: HashSet<u16> = (0..PORTS).map(port).collect();
        assert_eq!(ports.len(), PORTS);
    }
}
