//! A real MariaDB or MySQL server and its replicas.

mod galera;

use std::{
    ffi::OsString,
    fs,
    io::Read,
    net::TcpStream,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

use crate::{
    Cluster, Kind, Scaled, Server, eventually,
    needs::{self, Need, Packages},
    ports,
    process::{self, DATA, ServerProcess},
    servers::{Container, impl_server},
    template,
    tools::{self, Executable, MYSQLD},
};

const NEED: Need = Need {
    what: "MariaDB",
    find: || needs::find_tool(&MYSQLD),
    packages: Packages::System { debian: &["mariadb-server-core", "mariadb-client-core"], brew: "mariadb" },
    instead: "MYSQLD_BIN to the path of mariadbd or mysqld (its client must be installed under the same prefix)",
};

/// A single MariaDB or MySQL server.
pub const KIND: Kind = Kind {
    name: "mysql",
    about: "A single MariaDB server",
    variable: "LOCK_TEST_MYSQL",
    needs: &[&NEED, &galera::NEED],
    backends: &["lock-mysql"],
    nodes: 1,
    container: Some(Container { image: "mariadb", profile: "mysql" }),
    environment: &[],
    url,
    start: |_| Ok(Box::new(Mysql::start()?)),
    leads: |port| sql(port, "DO 1").map(|_| false),
};

const TIMEOUT: Scaled = Scaled::from_secs(30);

/// The size of the redo log, which is most of a new data directory. Each product ignores the option of the other.
const LOG_SIZE: [&str; 2] = ["--loose-innodb-log-file-size=16M", "--loose-innodb-redo-log-capacity=16M"];

/// These only let many servers and clients share a machine. Durability has its defaults. Tests break so many
/// handshakes that a server would block the host.
const SETTINGS: &str = "--bind-address=127.0.0.1 --socket=socket --loose-mysqlx=0 --performance-schema=0 \
    --innodb-use-native-aio=0 --max-connections=1000 --max-connect-errors=1000000";

/// A real server with the empty database `shop`, whose user `root` needs no password.
///
/// Dropping the handle stops the server and removes its data. The same happens when this process is killed.
#[derive(Debug)]
pub struct Mysql {
    server: ServerProcess,
    port: u16,
    /// What a Galera node needs to join its cluster again after a restart.
    transfer_scripts: Option<TempDir>,
}

impl_server!(Mysql);

impl Cluster for Mysql {
    fn servers(&self) -> Vec<&dyn Server> {
        vec![self]
    }

    fn empty(&self) -> Result<()> {
        bail!("restarting MySQL without its data is not supported")
    }

    /// Counts statements.
    fn requests(&self) -> Result<u64> {
        self.status("Questions")
    }
}

impl Mysql {
    /// Starts a server on a free port, and waits until it is ready.
    pub fn start() -> Result<Self> {
        Self::with_options(&[])
    }

    /// Like [`start`](Self::start), but adds `options` to the server's command line.
    pub fn with_options(options: &[&str]) -> Result<Self> {
        Self::launch(options, &[], None)
    }

    /// Starts a server with the additional `environment`. It gets a copy of `seed`, or else a new data directory.
    fn launch(options: &[&str], environment: &[&str], seed: Option<&Path>) -> Result<Self> {
        let programs = Programs::find()?;
        ports::retry_on_conflict(|| {
            let (directory, port) = (process::directory("mysql")?, ports::free()?);
            let data = directory.path().join(DATA);
            match seed {
                Some(seed) => template::copy(seed, &data)?,
                None => template::copy_or_create(&programs.server.path, &data, || programs.init(&data))?,
            }
            let mut arguments = programs.arguments(&data);
            arguments.extend([format!("--port={port}"), format!("--server-id={port}")]);
            arguments.extend(SETTINGS.split(' ').chain(options.iter().copied()).map(str::to_owned));
            let init = directory.path().join("init.sql");
            fs::write(&init, "CREATE DATABASE IF NOT EXISTS shop;\n")?;
            arguments.push(format!("--init-file={}", init.display()));
            let env = ["env"].iter().chain(environment).map(OsString::from);
            let command_line: Vec<_> = env.chain(programs.server.command_line(&arguments)).collect();
            let mysql =
                Self { server: ServerProcess::new(directory, &command_line)?, port, transfer_scripts: None };
            mysql.restart().map(|()| mysql)
        })
    }

    /// Starts a primary and a read-only replica. A commit waits for the replica for up to an hour.
    pub fn semi_synchronous() -> Result<[Self; 2]> {
        let is_mariadb = Programs::find()?.is_mariadb();
        let start = || {
            let plugins = "--plugin-load-add=semisync_source.so;semisync_replica.so";
            Self::with_options(&[if is_mariadb { "--log-bin=binlog" } else { plugins }])
        };
        let (primary, replica) = (start()?, start()?);
        let (source, follower, change) = if is_mariadb {
            ("master", "slave", "MASTER")
        } else {
            ("source", "replica", "REPLICATION SOURCE")
        };
        primary.sql(&format!(
            "SET GLOBAL rpl_semi_sync_{source}_enabled = 1, GLOBAL rpl_semi_sync_{source}_timeout = 3600000"
        ))?;
        replica.sql(&format!(
            "SET GLOBAL rpl_semi_sync_{follower}_enabled = 1, GLOBAL read_only = 1;
             CHANGE {change} TO {source}_host = '127.0.0.1', {source}_port = {}, {source}_user = 'root';
             START REPLICA",
            primary.port
        ))?;
        eventually("the replica to connect", TIMEOUT.get(), || {
            ensure!(primary.status(&format!("Rpl_semi_sync_{source}_clients"))? == 1, "{}", replica.log());
            Ok(())
        })?;
        Ok([primary, replica])
    }

    /// Waits until a client has started a recovery pause, and ends it as an operator would.
    pub fn end_recovery_pause(&self) -> Result<()> {
        let end = "UPDATE lock_lease SET released = 1 WHERE id = UNHEX(SHA2('%server', 256)) AND released > 1; \
                   SELECT ROW_COUNT()";
        eventually("a recovery pause", TIMEOUT.get(), || {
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

    /// Executes statements, and returns one line per row, with tabs between the columns.
    pub fn sql(&self, statements: &str) -> Result<String> {
        sql(self.port, statements)
    }

    /// Returns a global status variable, such as `Threads_connected`.
    pub fn status(&self, name: &str) -> Result<u64> {
        let row = self.sql(&format!("SHOW GLOBAL STATUS LIKE '{name}'"))?;
        Ok(row.split_once('\t').with_context(|| format!("the server has no status {name}"))?.1.parse()?)
    }

    /// Kills the server if it is running, restarts it with the same port and data, and waits until it is ready.
    pub fn restart(&self) -> Result<()> {
        self.server.serve("mysqld", self.port, |_| {
            // The server sends its greeting once it is ready.
            let mut stream = TcpStream::connect(self.address())?;
            stream.set_read_timeout(Some(TIMEOUT.get()))?;
            Ok(stream.read_exact(&mut [0])?)
        })
    }
}

/// Returns the URL of the database `shop` on `port` of this machine, for the user `root`.
#[must_use]
pub fn url(port: u16) -> String {
    format!("mysql://root@127.0.0.1:{port}/shop")
}

fn sql(port: u16, statements: &str) -> Result<String> {
    let programs = Programs::find()?;
    let (client, no_tls) =
        if programs.is_mariadb() { ("mariadb", "--skip-ssl") } else { ("mysql", "--ssl-mode=disabled") };
    let options = format!("--no-defaults {no_tls} -h127.0.0.1 -P{port} -uroot -Dshop -NBce");
    needs::output(&programs.command_line(client, options.split(' ').chain([statements])))
}

/// The server executable, and the other programs of its installation.
struct Programs {
    server: Executable,
    prefix: PathBuf,
}

impl Programs {
    fn find() -> Result<Self> {
        let found = tools::find_or_install(&MYSQLD, &KIND)?;
        let path = found.path.canonicalize()?;
        let prefix = path.ancestors().nth(2).context("the server is not in a bin directory")?.to_owned();
        Ok(Self { server: Executable { path, ..found }, prefix })
    }

    fn is_mariadb(&self) -> bool {
        self.server.path.ends_with(MYSQLD.name)
    }

    /// A starting server deletes the files of other servers in its temporary directory, so each has its own.
    fn arguments(&self, data: &Path) -> Vec<String> {
        let paths =
            [("basedir", &*self.prefix), ("datadir", data), ("tmpdir", data.parent().unwrap_or(data))];
        let paths = paths.map(|(name, path)| format!("--{name}={}", path.display()));
        let user = rustix::process::geteuid().is_root().then_some("--user=root");
        ["--no-defaults"].into_iter().chain(user).chain(LOG_SIZE).map(str::to_owned).chain(paths).collect()
    }

    fn init(&self, data: &Path) -> Result<()> {
        let arguments = self.arguments(data);
        let arguments = arguments.iter().map(String::as_str);
        if self.is_mariadb() {
            let options = ["--auth-root-authentication-method=normal", "--skip-test-db", "--force"];
            return needs::output(&self.command_line("mariadb-install-db", arguments.chain(options)))
                .map(drop);
        }
        needs::output(
            &self.server.command_line(&arguments.chain(["--initialize-insecure"]).collect::<Vec<_>>()),
        )?;
        // This has the server's UUID, which a replica must not share.
        Ok(fs::remove_file(data.join("auto.cnf"))?)
    }

    fn command_line<'a>(&self, program: &str, arguments: impl Iterator<Item = &'a str>) -> Vec<OsString> {
        let path = self.prefix.join("bin").join(program);
        Executable { path, ..self.server.clone() }.command_line(&arguments.collect::<Vec<_>>())
    }
}
