//! A real PostgreSQL server, and standbys of it.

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
    process::{self, DATA, Watched, is_running, signal},
    servers::{Container, one_process},
    tools,
};

/// The PostgreSQL server and its client programs.
pub const NEED: Need = Need {
    what: "PostgreSQL",
    find: || needs::look_for(&tools::POSTGRES),
    packages: Packages::System { debian: &["postgresql", "postgresql-client"], brew: "postgresql" },
    instead: "POSTGRES_BIN to the path of the postgres binary (initdb and psql must be in the same directory)",
};

/// The tests also connect through a pooler.
const POOLER: Need = Need {
    what: "PgBouncer",
    find: || needs::look_for(&tools::PGBOUNCER),
    packages: Packages::System { debian: &["pgbouncer"], brew: "pgbouncer" },
    instead: "PGBOUNCER_BIN to the path of the pgbouncer binary",
};

const STOP_BOUND: Scaled = Scaled::from_secs(10);

/// For a server whose data is thrown away: nothing waits for the disk, and short queries are not compiled.
const SETTINGS: [&str; 5] =
    ["listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=off", "jit=off", "max_connections=200"];

/// A real `postgres` of one's own, whose user `postgres` needs no password.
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
    server: Watched,
    port: u16,
}

one_process!(Postgres);

/// One PostgreSQL.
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
        bail!("a PostgreSQL without its data is never tested")
    }

    /// It counts transactions.
    fn requests(&self) -> Result<u64> {
        Ok(self.sql("SELECT sum(xact_commit + xact_rollback) FROM pg_stat_database")?.parse()?)
    }
}

impl Postgres {
    /// Starts a server on a free port, and waits until it answers.
    pub fn start() -> Result<Postgres> {
        Postgres::start_on(&[], |programs, data| programs.init(data))
    }

    /// Starts a server for measurements: its commits wait for the disk, and it takes 500 connections.
    pub fn durable() -> Result<Postgres> {
        Postgres::start_on(&["fsync=on", "max_connections=500"], |programs, data| programs.init(data))
    }

    /// Starts a standby that follows this server. It has all that was committed before, and answers what only reads.
    pub fn standby(&self) -> Result<Postgres> {
        Postgres::start_on(&[], |programs, data| {
            let words = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--dbname"];
            let mut arguments = vec![OsString::from("--pgdata"), data.into()];
            arguments.extend(words.map(OsString::from).into_iter().chain([self.url().into()]));
            programs.run("pg_basebackup", &arguments).map(drop)
        })
    }

    /// Makes a standby a primary, and waits until it accepts writes.
    pub fn promote(&self) -> Result<()> {
        let promoted = self.sql("SELECT pg_promote()")?;
        ensure!(promoted == "t", "the standby did not become a primary; its log:\n{}", self.log());
        Ok(())
    }

    /// Returns the URL for a client.
    pub fn url(&self) -> String {
        url(self.port)
    }

    /// Returns the port for a client. It stays the same over restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Executes statements as [`sql`] does.
    pub fn sql(&self, statements: &str) -> Result<String> {
        sql(&self.url(), statements)
    }

    /// Starts the server again on its port and data, and waits until it answers. Kills it first if it runs.
    pub fn restart(&self) -> Result<()> {
        let data = self.server.directory().join(DATA);
        self.server.serve("postgres", self.port, |pid| status(&data, pid))
    }

    /// Starts a server on the data that `make` makes.
    fn start_on(settings: &[&str], make: impl Fn(&Programs, &Path) -> Result<()>) -> Result<Postgres> {
        let programs = Programs::find()?;
        ports::retry_if_taken(|| {
            let directory = process::directory("postgres")?;
            programs::give(directory.path())?;
            let data = directory.path().join(DATA);
            make(&programs, &data)?;
            let port = ports::free()?;
            let server = Watched::new(directory, &server(&programs, &data, port, settings))?;
            let postgres = Postgres { server, port };
            postgres.restart()?;
            Ok(postgres)
        })
    }

    /// A server that was killed and not started again leaves a segment of shared memory behind, of which a system has a
    /// limited number.
    fn remove_shared_memory(&self) {
        let line = lock_file(&self.server.directory().join(DATA)).and_then(|lines| lines.into_iter().nth(6));
        let Some(id) = line.as_deref().and_then(|line| line.split_whitespace().nth(1)) else { return };
        // It fails where the segment is gone.
        Command::new("ipcrm").args(["-m", id]).output().ok();
    }
}

impl Drop for Postgres {
    /// Ends the server as it wants to be ended, so that it removes its shared memory.
    fn drop(&mut self) {
        let Some(pid) = self.server.pid().filter(|pid| is_running(*pid)) else {
            return self.remove_shared_memory();
        };
        let stopped = self.resume().and_then(|()| signal(pid, Signal::QUIT)).and_then(|()| {
            eventually("postgres to stop", STOP_BOUND.get(), || {
                ensure!(!is_running(pid), "process {pid} still runs");
                Ok(())
            })
        });
        if let Err(error) = stopped {
            eprintln!("{error:#}");
        }
    }
}

/// Executes statements at the server of `url`, and returns the rows: one a line, with `|` between the columns.
pub fn sql(url: &str, statements: &str) -> Result<String> {
    let words = ["-XqAt", "-v", "ON_ERROR_STOP=1", "-d", url, "-c", statements];
    Programs::find()?.run("psql", &words.map(OsString::from))
}

/// Returns the URL of the server on `port` of this machine, for the user `postgres`.
#[must_use]
pub fn url(port: u16) -> String {
    format!("postgresql://postgres@127.0.0.1:{port}/postgres")
}

/// Returns the command line of a server. Of two settings of one name, the later counts.
fn server(programs: &Programs, data: &Path, port: u16, settings: &[&str]) -> Vec<OsString> {
    let mut arguments = vec![OsString::from("-D"), data.into(), "-p".into(), port.to_string().into()];
    let settings = SETTINGS.iter().chain(settings);
    arguments.extend(settings.flat_map(|setting| ["-c", setting]).map(OsString::from));
    programs.command_line("postgres", &arguments)
}

/// Reads whether the server is ready where `pg_ctl` reads it: in the eighth line of a file among the data. The first
/// line tells which process wrote the file.
fn status(data: &Path, pid: u32) -> Result<()> {
    let lines = lock_file(data).filter(|lines| lines[0] == pid.to_string()).context("it has not begun")?;
    let status = lines.get(7).map_or("", |line| line.trim());
    ensure!(status == "ready", "its status is {status:?}");
    Ok(())
}

/// The lines of the file by which a server takes its data for itself.
fn lock_file(data: &Path) -> Option<Vec<String>> {
    let file = fs::read_to_string(PathBuf::from(data).join("postmaster.pid")).ok()?;
    Some(file.lines().map(str::to_owned).collect()).filter(|lines: &Vec<_>| !lines.is_empty())
}
