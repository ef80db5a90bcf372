//! `cargo xtask cluster`: servers that go on after the command, for a person's own experiments.
//!
//! The servers of a name are kept by a process of this program. It tells whoever connects to it where they are, and
//! ends them when it is told to.

use std::{
    env,
    fs::{self, File},
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use clap::{
    Subcommand,
    builder::{PossibleValuesParser, TypedValueParser},
};
use duct::cmd;
use serde::{Deserialize, Serialize};
use test_cluster::{KINDS, Kind, eventually};

use crate::{
    servers,
    setup::{self, Consent},
    util::workspace,
};

/// Several servers start at once on a busy machine, and each again if somebody took its port.
const READY_BOUND: Duration = Duration::from_secs(300);

const STOP: &str = "stop";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Start servers in the background and print their URLs
    Up {
        #[command(flatten)]
        which: Which,
        /// The number of nodes for a new etcd or ZooKeeper cluster (default: 3)
        #[arg(long, value_parser = one_or_three())]
        nodes: Option<usize>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Stop the servers and delete their data
    Down(Which),
    /// Show which servers are running, and which node is the leader
    Status(Which),
    /// The background process that `up` starts
    #[command(hide = true)]
    Keep {
        #[arg(value_parser = servers::parser())]
        server: &'static Kind,
        nodes: usize,
    },
}

fn one_or_three() -> impl TypedValueParser<Value = usize> {
    PossibleValuesParser::new(["1", "3"]).map(|text| if text == "1" { 1 } else { 3 })
}

#[derive(clap::Args)]
struct Which {
    /// The servers to act on (default: all, but `up` only starts those from conda-forge if you list them)
    #[arg(value_name = "SERVER", value_parser = servers::parser())]
    servers: Vec<&'static Kind>,
}

impl Which {
    fn servers(&self) -> &[&'static Kind] {
        if self.servers.is_empty() { KINDS } else { &self.servers }
    }

    fn to_start(&self) -> Vec<&'static Kind> {
        let is_wanted = |server: &&Kind| !self.servers.is_empty() || !server.is_optional();
        self.servers().iter().copied().filter(is_wanted).collect()
    }
}

/// One of the servers that go by a name.
#[derive(Debug, Deserialize, Serialize)]
struct Node {
    pid: u32,
    port: u16,
    /// Its URL, if that doesn't follow from the port.
    url: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let home = Home(workspace::target().join("cluster"));
    home.stop_earlier()?;
    match &args.action {
        Action::Up { which, nodes, consent } => home.up(&which.to_start(), *nodes, consent),
        Action::Down(which) => home.down(which.servers()),
        Action::Status(which) => home.status(which.servers()),
        Action::Keep { server, nodes } => home.keep(server, *nodes),
    }
}

/// Where the keepers write down how they are reached.
struct Home(PathBuf);

impl Home {
    fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Ends the servers that an earlier version left running, of which it kept a list.
    fn stop_earlier(&self) -> Result<()> {
        #[derive(Deserialize)]
        struct Left {
            pid: u32,
        }
        let list = self.file("state.json");
        let Ok(json) = fs::read(&list) else { return Ok(()) };
        let left: Vec<Left> = serde_json::from_slice(&json).with_context(|| {
            format!("{} is corrupt; stop the processes that it lists, then delete it", list.display())
        })?;
        let home = self.0.canonicalize()?;
        for Left { pid } in left {
            let line = cmd!("ps", "-o", "command=", "-p", pid.to_string()).unchecked().read()?;
            // The number may be that of another process by now.
            if line.contains(&*home.to_string_lossy()) {
                cmd!("kill", "-KILL", pid.to_string()).run()?;
                println!("Killed process {pid}, a server that an earlier version of xtask left running");
            }
        }
        fs::remove_file(&list).with_context(|| format!("cannot remove {}", list.display()))
    }

    fn up(&self, servers: &[&Kind], wanted: Option<usize>, consent: &Consent) -> Result<()> {
        let needs: Vec<_> = servers.iter().flat_map(|server| server.needs).copied().collect();
        setup::ensure(&needs, consent)?;
        for server in servers {
            let count: usize = wanted.filter(|_| server.nodes == 3).unwrap_or(server.nodes);
            match self.look(server) {
                Ok(nodes) if wanted.is_some() && count != nodes.len() => bail!(
                    "{server} is already running with {} node(s); run `cargo xtask cluster down {server}` first",
                    nodes.len()
                ),
                Ok(_) => {}
                Err(_) => {
                    // What is not whole may have a keeper all the same.
                    self.ask(server, STOP).ok();
                    self.start(server, count).with_context(|| format!("cannot start {server}"))?;
                }
            }
        }
        self.status(servers)
    }

    fn down(&self, servers: &[&Kind]) -> Result<()> {
        for server in servers {
            let is_stopped = self.ask(server, STOP).is_ok();
            println!("{server}: {}", if is_stopped { "stopped" } else { "was not running" });
        }
        println!("cluster: down");
        Ok(())
    }

    fn status(&self, servers: &[&Kind]) -> Result<()> {
        let mut up = 0;
        for server in servers {
            match self.look(server) {
                Ok(nodes) => {
                    up += 1;
                    println!("{server}: up");
                    let url = |node: &Node| node.url.clone().unwrap_or_else(|| (server.url)(node.port));
                    for (node, leads) in &nodes {
                        let leads = if *leads { ", leader" } else { "" };
                        println!("  {}, process {}{leads}", url(node), node.pid);
                    }
                    let urls: String =
                        nodes.iter().map(|(node, _)| url(node)).collect::<Vec<String>>().join(",");
                    let quote: &str = if urls.contains(['?', '&']) { "'" } else { "" };
                    println!("  export {}={quote}{urls}{quote}", server.variable);
                }
                Err(reason) => println!("{server}: down, {reason:#}"),
            }
        }
        println!("cluster: {up} of {} up", servers.len());
        Ok(())
    }

    /// Starts the keeper of a server, and waits until it answers.
    fn start(&self, server: &Kind, nodes: usize) -> Result<()> {
        fs::create_dir_all(&self.0)?;
        let log = self.file(&format!("{server}.log"));
        let mut keeper = Command::new(env::current_exe()?)
            .args(["cluster", "keep", &server.to_string(), &nodes.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .process_group(0)
            .spawn()?;
        eventually("the servers to be up", READY_BOUND, || match keeper.try_wait()? {
            Some(_) => Ok(Err(anyhow!("{}", fs::read_to_string(&log)?.trim()))),
            None => self.ask(server, "look").map(|_| Ok(())),
        })?
    }

    /// Runs servers until somebody says that they shall end. The end of that connection tells that they are gone.
    fn keep(&self, server: &Kind, nodes: usize) -> Result<()> {
        let cluster = (server.start)(nodes)?;
        let node = |one: &dyn test_cluster::Server| {
            Some(Node { pid: one.pid()?, port: one.address().port(), url: cluster.url() })
        };
        let nodes: Vec<_> = cluster.servers().into_iter().filter_map(node).collect();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = self.file(&format!("{server}.port"));
        fs::write(&port, listener.local_addr()?.to_string())?;
        for stream in listener.incoming() {
            let (mut stream, mut line) = (stream?, String::new());
            BufReader::new(&stream).read_line(&mut line)?;
            let Some(word) = line.trim().strip_prefix(&format!("{server} ")) else { continue };
            // Who has gone away needs no answer.
            stream.write_all(&serde_json::to_vec(&nodes)?).ok();
            if word == STOP {
                fs::remove_file(port)?;
                drop(cluster);
                break;
            }
        }
        Ok(())
    }

    /// Says a word to the keeper of a server, and returns the nodes of which it tells.
    fn ask(&self, server: &Kind, word: &str) -> Result<Vec<Node>> {
        let address = fs::read_to_string(self.file(&format!("{server}.port")));
        let address =
            address.ok().with_context(|| format!("start it with `cargo xtask cluster up {server}`"))?;
        let mut keeper = TcpStream::connect(address).context("its supervisor process has exited")?;
        let mut told = String::new();
        writeln!(keeper, "{server} {word}")?;
        keeper.shutdown(Shutdown::Write)?;
        keeper.read_to_string(&mut told)?;
        serde_json::from_str(&told).context("another program is using its supervisor's port")
    }

    /// The nodes of a server, and which of them leads, if all serve.
    fn look(&self, server: &Kind) -> Result<Vec<(Node, bool)>> {
        let leads = |node: Node| {
            let leads = (server.leads)(node.port);
            let leads = leads.with_context(|| format!("process {} is not serving requests", node.pid))?;
            Ok((node, leads))
        };
        self.ask(server, "look")?.into_iter().map(leads).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use test_cluster::{eventually, redis};

    use super::{Home, STOP};

    #[test]
    fn servers_are_kept_until_told_to_stop() {
        let folder = tempfile::tempdir().unwrap();
        let home = || Home(folder.path().to_owned());
        thread::scope(|scope| {
            let keeper = scope.spawn(|| home().keep(&redis::VOLATILE, 1));
            let up = eventually("Redis", Duration::from_secs(60), || home().look(&redis::VOLATILE));
            assert!(matches!(&up.unwrap()[..], [(_, false)]));
            home().ask(&redis::VOLATILE, STOP).unwrap();
            keeper.join().unwrap().unwrap();
        });
        assert!(home().look(&redis::VOLATILE).is_err());
    }
}
