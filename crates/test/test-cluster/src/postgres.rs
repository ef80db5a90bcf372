//! A real PostgreSQL server and its standbys.

pub(crate) mod programs;

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use self::programs::Programs;
use crate::{
    Cluster, Kind, Scaled, Server, eventually,
    needs::{self, Need, Packages},
    ports,
    process::{self, DATA, ServerProcess, is_running, signal},
    servers::{Container, impl_server},
    tools,
};

/// The PostgreSQL server and its client programs.
pub const NEED: Need = Need {
    what: "PostgreSQL",
    find: || needs::find_tool(&tools::POSTGRES),
    packages: Packages::System { debian: &["postgresql", "postgresql-client"], brew: "postgresql@17" },
    instead: "POSTGRES_BIN to the path of the postgres binary (initdb and psql must be in the same directory)",
};

/// The tests also connect through a pooler.
pub const POOLER: Need = Need {
    what: "PgBouncer",
    find: || needs::find_tool(&tools::PGBOUNCER),
    packages: Packages::System { debian: &["pgbouncer"], brew: "pgbouncer" },
    instead: "PGBOUNCER_BIN to the path of the pgbouncer binary",
};

const STOP_TIMEOUT: Scaled = Scaled::from_secs(10);
const PAUSE_TIMEOUT: Scaled = Scaled::from_secs(30);

/// The data is temporary, so `fsync` is off. The queries are short, so JIT compilation is off too.
const SETTINGS: [&str; 5] =
    ["listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=off", "jit=off", "max_connections=200"];

/// A real PostgreSQL server, whose user `postgres` needs no password.
///
/// Dropping the handle stops the server and removes its data. The same happens when this process is killed.
///
/// # Examples
///
/// ```
/// # fn main() -> anyhow::Result<()> {
/// let primary = test_cluster::Postgres::start()?;
/// let standby = primary.standby()?;
/// primary.kill()?;
/// standby.promote()?;
/// assert_eq!(standby.sql("SELECT pg_is_in_recovery()")?, "f");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Postgres {
    server: ServerProcess,
    port: u16,
}

impl_server!(Postgres);

/// A single PostgreSQL server.
pub const KIND: Kind = Kind {
    name: "postgres",
    about: "A single PostgreSQL server",
    variable: "LOCK_TEST_POSTGRES",
    needs: &[&NEED, &POOLER],
    backends: &["lock-postgres"],
    nodes: 1,
    container: Some(Container { image: "postgres", profile: "postgres" }),
    environment: &[],
    url,
    start: |_| Ok(Box::new(Postgres::start()?)),
    leads: |port| sql(&url(port), "SELECT 1").map(|_| false),
};

impl Cluster for Postgres {
    fn servers(&self) -> Vec<&dyn Server> {
        vec![self]
    }

    fn empty(&self) -> Result<()> {
        bail!("restarting PostgreSQL without its data is not supported")
    }

    /// Counts transactions.
    fn requests(&self) -> Result<u64> {
        Ok(self.sql("SELECT sum(xact_commit + xact_rollback) FROM pg_stat_database")?.parse()?)
    }
}

impl Postgres {
    /// Starts a server on a free port, and waits until it is ready.
    pub fn start() -> Result<Postgres> {
        Postgres::start_on(&[], |programs, data| programs.init(data))
    }

    /// Starts a server that syncs commits to disk, so that its restart causes no recovery pause. It accepts 500
    /// connections, for benchmarks.
    pub fn durable() -> Result<Postgres> {
        Postgres::start_on(&["fsync=on", "max_connections=500"], |programs, data| programs.init(data))
    }

    /// Starts a standby of this server. It contains everything committed so far, and serves read-only queries.
    pub fn standby(&self) -> Result<Postgres> {
        // A standby needs at least as many connections as its primary.
        let connections = format!("max_connections={}", self.sql("SHOW max_connections")?);
        Postgres::start_on(&[&connections], |programs, data| {
            let flags = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--dbname"];
            let mut arguments = vec![OsString::from("--pgdata"), data.into()];
            arguments.extend(flags.map(OsString::from).into_iter().chain([self.url().into()]));
            programs.run("pg_basebackup", &arguments).map(drop)
        })
    }

    /// Promotes a standby to primary, and waits until it accepts writes.
    pub fn promote(&self) -> Result<()> {
        let promoted = self.sql("SELECT pg_promote()")?;
        ensure!(promoted == "t", "the standby did not become a primary; its log:\n{}", self.log());
        Ok(())
    }

    /// Waits until a client has started a recovery pause on the table in `public`, and ends it as an operator would.
    pub fn end_recovery_pause(&self) -> Result<()> {
        let end = "UPDATE lock_lease SET until = now() WHERE name = '%server' AND until > now() RETURNING 1";
        eventually("a recovery pause", PAUSE_TIMEOUT.get(), || {
            ensure!(self.sql(end)? == "1", "there is none");
            Ok(())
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

    /// Executes statements as [`sql`] does.
    pub fn sql(&self, statements: &str) -> Result<String> {
        sql(&self.url(), statements)
    }

    /// Kills the server if it is running, restarts it with the same port and data, and waits until it is ready.
    pub fn restart(&self) -> Result<()> {
        let data = self.server.directory().join(DATA);
        self.server.serve("postgres", self.port, |pid| check_ready(&data, pid))
    }

    /// Starts a server on the data directory that `create_data` creates.
    fn start_on(settings: &[&str], create_data: impl Fn(&Programs, &Path) -> Result<()>) -> Result<Postgres> {
        let programs = Programs::find()?;
        ports::retry_on_conflict(|| {
            let directory = process::directory("postgres")?;
            programs::grant_access(directory.path())?;
            let data = directory.path().join(DATA);
            create_data(&programs, &data)?;
            let port = ports::free()?;
            let server = ServerProcess::new(directory, &command_line(&programs, &data, port, settings))?;
            let postgres = Postgres { server, port };
            postgres.restart()?;
            Ok(postgres)
        })
    }

    /// Removes the shared memory segment that a killed server leaks unless it is restarted. The system only has a
    /// limited number of segments.
    fn remove_shared_memory(&self) {
        let line = lock_file(&self.server.directory().join(DATA)).and_then(|lines| lines.into_iter().nth(6));
        let Some(id) = line.as_deref().and_then(|line| line.split_whitespace().nth(1)) else { return };
        // This fails if the segment has already been removed.
        Command::new("ipcrm").args(["-m", id]).output().ok();
    }
}

impl Drop for Postgres {
    /// Stops the server with SIGQUIT rather than SIGKILL, so that it removes its shared memory.
    fn drop(&mut self) {
        let Some(pid) = self.server.pid().filter(|pid| is_running(*pid)) else {
            return self.remove_shared_memory();
        };
        let result = self.resume().and_then(|()| signal(pid, Signal::QUIT)).and_then(|()| {
            eventually("postgres to stop", STOP_TIMEOUT.get(), || {
                ensure!(!is_running(pid), "process {pid} is still running");
                Ok(())
            })
        });
        if let Err(error) = result {
            eprintln!("{error:#}");
        }
    }
}

/// Executes statements on the server at `url`, and returns one line per row, with `|` between the columns.
pub fn sql(url: &str, statements: &str) -> Result<String> {
    let flags = ["-XqAt", "-v", "ON_ERROR_STOP=1", "-d", url, "-c", statements];
    Programs::find()?.run("psql", &flags.map(OsString::from))
}

/// Returns the URL of the server on `port` of this machine, for the user `postgres`.
#[must_use]
pub fn url(port: u16) -> String {
    format!("postgresql://postgres@127.0.0.1:{port}/postgres")
}

/// Returns the server's command line. The last value of a setting wins, so `settings` override [`SETTINGS`].
fn command_line(programs: &Programs, data: &Path, port: u16, settings: &[&str]) -> Vec<OsString> {
    let mut arguments = vec![OsString::from("-D"), data.into(), "-p".into(), port.to_string().into()];
    let settings = SETTINGS.iter().chain(settings);
    arguments.extend(settings.flat_map(|setting| ["-c", setting]).map(OsString::from));
    programs.command_line("postgres", &arguments)
}

/// Checks that the server is ready as `pg_ctl` does, by reading the eighth line of `postmaster.pid`. The first line is
/// the ID of the process that wrote the file.
fn check_ready(data: &Path, pid: u32) -> Result<()> {
    let lines = lock_file(data)
        .filter(|lines| lines[0] == pid.to_string())
        .context("the server has not written postmaster.pid")?;
    let status = lines.get(7).map_or("", |line| line.trim());
    ensure!(status == "ready", "its status is {status:?}");
    Ok(())
}

/// Returns the lines of `postmaster.pid`, with which a server locks its data directory.
fn lock_file(data: &Path) -> Option<Vec<String>> {
    let file = fs::read_to_string(PathBuf::from(data).join("postmaster.pid")).ok()?;
    Some(file.lines().map(str::to_owned).collect()).filter(|lines: &Vec<_>| !lines.is_empty())
}
