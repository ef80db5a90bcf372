//! Writes the configuration file of a ZooKeeper server, and sends four-letter commands to it.

use std::{
    fmt::Write as _,
    fs,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use crate::{
    Scaled,
    ports::{self, loopback},
    process::DATA,
    timing,
};

const COMMAND_TIMEOUT: Scaled = Scaled::from_secs(5);

/// Returns settings with short ticks, for quick elections and session expiry, that allow any session timeout that a
/// client requests.
fn short_timing() -> String {
    let init_ticks: u32 = 100 * timing::scale();
    let sync_ticks: u32 = 10 * timing::scale();
    format!(
        "tickTime=100\ninitLimit={init_ticks}\nsyncLimit={sync_ticks}\nminSessionTimeout=200\n\
         maxSessionTimeout=90000000\nmaxClientCnxns=0\n"
    )
}

/// The timing settings from ZooKeeper's sample configuration.
const SAMPLE_TIMING: &str = "tickTime=2000\ninitLimit=10\nsyncLimit=5\n";

#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub(super) port: u16,
    /// This server's ID within its ensemble.
    pub(super) id: usize,
    /// The ports at which this server reaches each member. Empty for a standalone server.
    pub(super) members: Vec<Member>,
    pub(super) extra: Vec<(String, String)>,
    /// The maximum heap size in MiB, if it differs from the small default.
    pub(super) heap: Option<u32>,
    /// Whether to use ZooKeeper's defaults for everything but the ports and the data directory.
    pub(super) default_config: bool,
    /// Whether empty container nodes are removed once a minute instead of once a second.
    pub(super) keeps_containers: bool,
}

/// The ports at which one member reaches another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) peer_port: u16,
    pub(super) election_port: u16,
}

impl Member {
    pub(super) fn on_free_ports() -> Result<Self> {
        Ok(Self { peer_port: ports::free()?, election_port: ports::free()? })
    }
}

impl Settings {
    pub(super) fn address(&self) -> SocketAddr {
        loopback(self.port)
    }

    /// Creates the configuration file and the data directory in `directory`. Returns the path of the file.
    pub(super) fn write(&self, directory: &Path) -> Result<PathBuf> {
        let data = directory.join(DATA);
        fs::create_dir_all(&data)?;
        if !self.members.is_empty() {
            fs::write(data.join("myid"), self.id.to_string())?;
        }
        let file = directory.join("zoo.cfg");
        fs::write(&file, self.text(&data)?)
            .with_context(|| format!("cannot write into {}", directory.display()))?;
        Ok(file)
    }

    fn text(&self, data: &Path) -> Result<String> {
        let timing: String = if self.default_config { SAMPLE_TIMING.to_owned() } else { short_timing() };
        let mut text = format!("{timing}clientPortAddress=127.0.0.1\n");
        writeln!(text, "clientPort={}\ndataDir={}", self.port, data.display())?;
        for (id, Member { peer_port, election_port }) in (1..).zip(&self.members) {
            writeln!(text, "server.{id}=127.0.0.1:{peer_port}:{election_port}")?;
        }
        for (name, value) in &self.extra {
            writeln!(text, "{name}={value}")?;
        }
        Ok(text)
    }
}

/// Sends a four-letter command, such as `srvr`, and returns the whole response.
pub(super) fn send_command(address: SocketAddr, command: &str) -> Result<String> {
    let mut response = String::new();
    let mut stream = TcpStream::connect_timeout(&address, COMMAND_TIMEOUT.get())
        .with_context(|| format!("cannot connect to {address}"))?;
    stream.set_read_timeout(Some(COMMAND_TIMEOUT.get()))?;
    stream
        .write_all(command.as_bytes())
        .and_then(|()| stream.shutdown(Shutdown::Write))
        .and_then(|()| stream.read_to_string(&mut response))
        .with_context(|| format!("{address} did not respond to {command}"))?;
    Ok(response)
}

pub(super) fn field<'a>(response: &'a str, name: &str) -> Option<&'a str> {
    response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix([':', '='])).map(str::trim)
}
