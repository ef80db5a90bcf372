//! PgBouncer in transaction mode, in front of a PostgreSQL server.

use std::{ffi::OsString, fs, net::TcpStream};

use anyhow::Result;

use crate::{
    Postgres, ports,
    postgres::{programs, url},
    process::{self, ServerProcess},
    servers::impl_server,
    tools::PGBOUNCER,
};

/// A real `pgbouncer`, which may run each transaction on a different server connection. A client's session state is
/// therefore lost, or leaks to other clients.
///
/// Dropping the handle kills the process. The same happens when our process is killed.
///
/// # Examples
///
/// ```
/// # fn main() -> anyhow::Result<()> {
/// let postgres = test_cluster::Postgres::start()?;
/// let pooled = test_cluster::PgBouncer::start(&postgres)?;
/// assert_eq!(test_cluster::postgres::sql(&pooled.url(), "SELECT 1")?, "1");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct PgBouncer {
    server: ServerProcess,
    port: u16,
}

impl_server!(PgBouncer);

impl PgBouncer {
    /// Starts PgBouncer in front of `postgres`, for all of its databases and users.
    pub fn start(postgres: &Postgres) -> Result<PgBouncer> {
        Self::with_settings(postgres, &[])
    }

    /// Like [`start`](Self::start), with further lines for `pgbouncer.ini`, such as `auth_type = scram-sha-256`.
    pub fn with_settings(postgres: &Postgres, settings: &[&str]) -> Result<PgBouncer> {
        Self::at(postgres.port(), "", settings)
    }

    /// Like [`with_settings`](Self::with_settings), for the server on `server_port` with further connection
    /// `parameters`.
    pub fn at(server_port: u16, parameters: &str, settings: &[&str]) -> Result<PgBouncer> {
        let program = programs::find(&PGBOUNCER)?;
        ports::retry_on_conflict(|| {
            let directory = process::directory("pgbouncer")?;
            programs::grant_access(directory.path())?;
            let port = ports::free()?;
            let file = directory.path().join("pgbouncer.ini");
            fs::write(&file, configuration(server_port, parameters, port) + &settings.join("\n"))?;
            let argv = programs::command_line(&program, &[OsString::from(file)]);
            let bouncer = PgBouncer { server: ServerProcess::new(directory, &argv)?, port };
            bouncer.restart()?;
            Ok(bouncer)
        })
    }

    /// Returns the URL for a client.
    pub fn url(&self) -> String {
        url(self.port)
    }

    /// Returns the port for a client. It stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Kills PgBouncer if it is running, restarts it on the same port, and waits until it accepts connections.
    pub fn restart(&self) -> Result<()> {
        self.server.serve("pgbouncer", self.port, |_| Ok(TcpStream::connect(ports::loopback(self.port))?))?;
        Ok(())
    }
}

/// Returns the configuration file. PgBouncer looks up users on the server, which trusts all of them.
fn configuration(server: u16, parameters: &str, port: u16) -> String {
    format!(
        "[databases]
* = host=127.0.0.1 port={server} auth_user=postgres {parameters}

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
pool_mode = transaction
auth_type = trust
max_client_conn = 1000
"
    )
}
