//! The common interface through which tests and tools control every kind of server.
//!
//! Each kind has a module that implements [`Server`] and [`Cluster`] and defines a [`Kind`]. `cargo xtask` iterates
//! over [`KINDS`](crate::KINDS), and knows nothing else about them.

use std::{
    any::Any,
    env,
    ffi::OsString,
    fmt::{self, Debug},
    net::SocketAddr,
};

use anyhow::{Result, bail};

use crate::needs::{Need, Packages};

/// A running server. See each type's inherent methods of the same names for when they fail.
pub trait Server: Any + Debug + Send + Sync {
    /// Returns the address for a client, which stays the same across restarts.
    fn address(&self) -> SocketAddr;
    /// Returns the process ID, or `None` after [`kill`](Self::kill).
    fn pid(&self) -> Option<u32>;
    /// Kills the server with SIGKILL.
    fn kill(&self) -> Result<()>;
    /// Pauses the server with SIGSTOP. Its connections stay open, but it doesn't respond.
    fn pause(&self) -> Result<()>;
    /// Resumes a paused server.
    fn resume(&self) -> Result<()>;
    /// Restarts the server with the same port and data.
    fn restart(&self) -> Result<()>;
}

/// Servers that clients use as one service: a standalone server, the members of a cluster, or independent servers.
pub trait Cluster: Any + Debug + Send + Sync {
    /// Returns all servers, in a stable order.
    fn servers(&self) -> Vec<&dyn Server>;

    /// Deletes the data of all servers, and restarts them.
    fn empty(&self) -> Result<()>;

    /// Counts the requests that clients have sent so far. Each message within a stream counts, but commands that a
    /// script calls don't.
    fn requests(&self) -> Result<u64>;

    /// Returns the URL for a client, if [`Kind::url`] can't derive it from the port.
    fn url(&self) -> Option<String> {
        None
    }

    /// Returns the index of the leader.
    fn leader(&self) -> Result<usize> {
        bail!("these servers have no leader")
    }

    /// Partitions a server from its peers, but not from clients. The cluster must have been built with peer proxies.
    fn isolate(&self, _server: usize) -> Result<()> {
        bail!("these servers do not talk to each other")
    }

    /// Heals the partition that [`isolate`](Self::isolate) created.
    fn rejoin(&self, _server: usize) -> Result<()> {
        Ok(())
    }

    /// Returns the server at `index`. Panics if there is none.
    fn at(&self, index: usize) -> &dyn Server {
        self.servers()[index]
    }

    /// Returns the number of servers.
    fn count(&self) -> usize {
        self.servers().len()
    }

    /// Returns the addresses that clients connect to.
    fn addresses(&self) -> Vec<SocketAddr> {
        self.servers().into_iter().map(Server::address).collect()
    }
}

/// Everything that tools know about one kind of server.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// Its name on the command line of `cargo xtask`.
    pub name: &'static str,
    /// Its description in `--help`.
    pub about: &'static str,
    /// The environment variable in which programs get its URLs.
    pub variable: &'static str,
    /// The software that it requires.
    pub needs: &'static [&'static Need],
    /// The packages that are tested on it.
    pub backends: &'static [&'static str],
    /// How many servers are started by default. If this is three, the user can choose one instead.
    pub nodes: usize,
    /// How to run it in containers. Without this, it runs on this machine even with `--docker`.
    pub container: Option<Container>,
    /// The other variables that its clients need, such as credentials.
    pub environment: &'static [(&'static str, &'static str)],
    /// Returns the URL of the server on a port of this machine.
    pub url: fn(u16) -> String,
    /// Starts a cluster with the given number of servers.
    pub start: fn(usize) -> Result<Box<dyn Cluster>>,
    /// Returns whether the server on a local port is a leader. Fails if the server is not ready.
    pub leads: fn(u16) -> Result<bool>,
}

/// Where `docker/` describes a server.
#[derive(Clone, Copy, Debug)]
pub struct Container {
    /// The stage of `docker/Dockerfile`.
    pub image: &'static str,
    /// The profile of `docker/compose.yaml`.
    pub profile: &'static str,
}

impl Kind {
    /// Returns whether its tests are skipped on a machine that cannot download it.
    #[must_use]
    pub fn is_optional(&self) -> bool {
        self.needs.iter().any(|need| matches!(need.packages, Packages::Conda(_)))
    }

    /// Returns the URLs of the servers on `ports` of this machine, separated by commas.
    pub fn urls(&self, ports: impl IntoIterator<Item = u16>) -> String {
        ports.into_iter().map(self.url).collect::<Vec<String>>().join(",")
    }
}

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Returns the variables of this process that could lead a client to a real cluster or cloud account. Remove them from
/// the environment of a child process that must only use test servers.
///
/// An S3 client still reads `~/.aws`, unless its URL has both a key and an endpoint, or you set
/// [`ENVIRONMENT`](crate::minio::ENVIRONMENT).
pub fn ambient_variables() -> impl Iterator<Item = OsString> {
    env::vars_os().map(|(name, _)| name).filter(|name| {
        ["KUBECONFIG", "KUBERNETES_", "AWS_"].iter().any(|start| name.to_string_lossy().starts_with(start))
    })
}

/// Implements [`Server`] and the matching inherent methods for a type that has a `server: ServerProcess` field and the
/// methods `port` and `restart`.
macro_rules! impl_server {
    ($server:ident) => {
        impl $server {
            /// Returns the address for a client.
            pub fn address(&self) -> std::net::SocketAddr {
                $crate::ports::loopback(self.port())
            }

            /// Returns the process ID, or `None` after [`kill`](Self::kill).
            pub fn pid(&self) -> Option<u32> {
                self.server.pid()
            }

            /// Returns everything that the server has logged since it was first started.
            pub fn log(&self) -> String {
                self.server.log()
            }

            /// Kills the server with SIGKILL, even if it is paused, and waits until its processes have exited.
            pub fn kill(&self) -> Result<()> {
                self.server.kill()
            }

            /// Pauses the server with SIGSTOP. Its connections stay open, but it doesn't respond.
            pub fn pause(&self) -> Result<()> {
                self.server.pause()
            }

            /// Resumes a paused server.
            pub fn resume(&self) -> Result<()> {
                self.server.resume()
            }
        }

        impl $crate::Server for $server {
            fn address(&self) -> std::net::SocketAddr {
                self.address()
            }

            fn pid(&self) -> Option<u32> {
                self.pid()
            }

            fn kill(&self) -> Result<()> {
                self.kill()
            }

            fn pause(&self) -> Result<()> {
                self.pause()
            }

            fn resume(&self) -> Result<()> {
                self.resume()
            }

            fn restart(&self) -> Result<()> {
                self.restart()
            }
        }
    };
}
pub(crate) use impl_server;
