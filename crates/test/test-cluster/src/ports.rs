//! Free ports on the loopback interface.

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::Range,
};

use anyhow::{Context, Result, bail};
use parking_lot::{Mutex, MutexGuard};

/// Below the ports that Linux and macOS lend to outgoing connections. A port from that range may be taken by
/// any client while its server is down, and a killed server has to come back on the port it had.
const RANGE: Range<u16> = 15_000..22_500;

/// The distance from a Redis port to its cluster bus port, which lies outside of [`RANGE`].
const BUS_OFFSET: u16 = 10_000;

/// The newest ports of this process are reserved from the choice on, since servers take seconds until they listen: no
/// process that asks here gets a port while the UDP port of that number is open. The servers use TCP alone.
static RESERVED: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());

/// What a dozen clusters need. A process may open only so many files.
const MOST: usize = 100;

/// The ports that this process has handed out most recently, which it doesn't hand out again.
///
/// A client can outlive its test, because it retries a failed release in the background until the lease expires. If
/// another test listened on the same port, the client would write to that test's server.
static USED: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());

/// How many ports [`USED`] holds. This is much less than [`RANGE`], so that long runs don't run out of ports.
const REMEMBERED: usize = 3000;

const ATTEMPTS: u32 = 5;

pub(crate) fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Returns a port that this process hasn't used recently. Nothing listens on it, or on its cluster bus port.
pub(crate) fn free() -> Result<u16> {
    for _ in 0..1000 {
        let port = rand::random_range(RANGE);
        // Before the look at the TCP port, which would keep the server of another process from listening there.
        let Some(reserved) = unless_taken(UdpSocket::bind(loopback(port)))? else { continue };
        if is_free(port)? && is_free(port + BUS_OFFSET)? && record_use(port) {
            let mut all = RESERVED.lock();
            all.push_back(reserved);
            if all.len() > MOST {
                all.pop_front();
            }
            return Ok(port);
        }
    }
    bail!("no port is free on 127.0.0.1 from {} to {}", RANGE.start, RANGE.end)
}

/// Listens on a port that the operating system chooses and that this process hasn't used recently.
pub(crate) fn listen() -> Result<TcpListener> {
    for _ in 0..1000 {
        let listener: TcpListener = TcpListener::bind(loopback(0))?;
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
    if used.len() == REMEMBERED {
        used.pop_front();
    }
    used.push_back(port);
    true
}

/// Starts a server by `start`, again on other ports if somebody else was faster to listen on the first.
pub(crate) fn retry_if_taken<T>(mut start: impl FnMut() -> Result<T>) -> Result<T> {
    let mut attempt = 1;
    loop {
        match start() {
            Err(error) if attempt < ATTEMPTS && lost_its_port(&error) => attempt += 1,
            result => return result,
        }
    }
}

/// A server that could not listen says so in its log, and its log is in the error. An engine says it in its own words.
fn lost_its_port(error: &anyhow::Error) -> bool {
    let said = format!("{error:#}").to_lowercase();
    said.contains("address already in use") || said.contains("port is already allocated")
}

fn is_free(port: u16) -> Result<bool> {
    Ok(unless_taken(TcpListener::bind(loopback(port)))?.is_some())
}

fn unless_taken<T>(bound: io::Result<T>) -> Result<Option<T>> {
    match bound {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        bound => bound.map(Some).context("cannot look for a free port"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::{free, listen};

    /// Among this many random ports, some would be the same.
    const PORTS: usize = 600;

    #[test]
    fn a_port_is_chosen_once_though_nothing_listens_there_yet() {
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
