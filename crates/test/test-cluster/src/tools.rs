//! Finds server executables through an environment variable, on `PATH`, in Homebrew, or under `target/tools`.

mod download;
pub(crate) mod homebrew;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    env,
    ffi::{OsStr, OsString},
    fmt, fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;

pub(crate) use self::download::find_or_download;
pub use self::download::find_or_install;

/// The Redis server.
pub const REDIS_SERVER: Tool = Tool { name: "redis-server", env: "REDIS_SERVER_BIN" };

/// The etcd server.
pub const ETCD: Tool = Tool { name: "etcd", env: "ETCD_BIN" };

/// The Java runtime for ZooKeeper. [`Installation`](crate::zookeeper::Installation) checks `JAVA_HOME` first.
pub const JAVA: Tool = Tool { name: "java", env: "JAVA_BIN" };

/// The PostgreSQL server.
pub const POSTGRES: Tool = Tool { name: "postgres", env: "POSTGRES_BIN" };

/// The MariaDB server. Its variable can also select a MySQL server.
pub const MYSQLD: Tool = Tool { name: "mariadbd", env: "MYSQLD_BIN" };

/// The connection pooler for PostgreSQL.
pub const PGBOUNCER: Tool = Tool { name: "pgbouncer", env: "PGBOUNCER_BIN" };

/// The tracer that is used to delay a server's system calls.
pub const STRACE: Tool = Tool { name: "strace", env: "STRACE_BIN" };

/// An executable that tests need, and that may not be installed.
#[derive(Clone, Copy, Debug)]
pub struct Tool {
    /// The name of the executable.
    pub name: &'static str,
    /// The environment variable that overrides its path.
    pub env: &'static str,
}

/// An executable that was found, and what it needs to run.
#[derive(Clone, Debug)]
pub struct Executable {
    /// The path of the executable.
    pub path: PathBuf,
    /// The `LD_LIBRARY_PATH` for an executable under [`tools_root`], whose libraries may be there as well.
    pub library_path: Option<OsString>,
}

/// A version as servers print it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The first number.
    pub major: u64,
    /// The second number.
    pub minor: u64,
    /// The third number.
    pub patch: u64,
}

/// Finds `tool`: first by its environment variable, then under [`conda_root`], on `PATH` and under [`tools_root`].
///
/// Programs from conda-forge precede `PATH`, so that the tests get the `kubectl` that matches their API server.
/// So does Homebrew's Java, because macOS has a `java` on `PATH` that fails unless a runtime is registered with it.
pub fn find(tool: &Tool) -> Result<Executable> {
    let Tool { name, env } = tool;
    if let Some(path) = env::var_os(env).filter(|path| !path.is_empty()) {
        let path = PathBuf::from(path);
        ensure!(is_executable(&path), "{env} is set to {}, which is not an executable file", path.display());
        return Executable::at(path);
    }

    let on_path = env::var_os("PATH").unwrap_or_default();
    let unpacked = ["usr/bin", "usr/sbin", "bin"].map(|dir| tools_root().join(dir));
    let preferred = conda_dirs().chain(homebrew::kegs("openjdk").map(|keg| keg.join("bin")));
    let dirs = preferred.chain(env::split_paths(&on_path)).chain(unpacked).chain(postgres_dirs());
    // Homebrew refuses to install MariaDB next to MySQL, and the tests run on either.
    let mysql = homebrew::kegs("mysql").filter(|_| *name == MYSQLD.name).map(|keg| keg.join("bin/mysqld"));
    let found = dirs.map(|dir| dir.join(name)).chain(mysql).find(|path| is_executable(path));
    match found {
        Some(path) => Executable::at(path),
        None => bail!(
            "{name} was not found on PATH nor under target/tools; \
             run `cargo xtask setup --all`, or set {env} to its path"
        ),
    }
}

/// Finds or downloads a server, and checks that it is at least `min_version`. `product` is its name in errors.
pub(crate) fn server(tool: &Tool, product: &str, min_version: Version) -> Result<(Executable, Version)> {
    // Tests start hundreds of servers, so each executable only runs once with `--version`.
    static VERSIONS: Mutex<BTreeMap<PathBuf, Version>> = Mutex::new(BTreeMap::new());
    let executable = find_or_download(|| find(tool))?;
    let version = match VERSIONS.lock().entry(executable.path.clone()) {
        Entry::Occupied(entry) => *entry.get(),
        Entry::Vacant(entry) => *entry.insert(executable.version()?),
    };
    ensure!(
        version >= min_version,
        "{} is {product} {version}, but {product} {min_version} or newer is needed; set {} to a newer one",
        executable.path.display(),
        tool.env,
    );
    Ok((executable, version))
}

/// Returns where `cargo xtask setup` unpacks the packages of the distribution: `target/tools/root` of this workspace.
pub fn tools_root() -> PathBuf {
    workspace_root().join("target/tools/root")
}

/// Returns where `cargo xtask setup` installs packages from conda-forge, with one environment for each server.
pub fn conda_root() -> PathBuf {
    workspace_root().join("target/tools/conda")
}

/// Returns the root of this workspace. Clones that share a target directory run the same binary, so the run-time value
/// of `CARGO_MANIFEST_DIR` takes precedence over the compile-time one.
pub fn workspace_root() -> PathBuf {
    let compile_time_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let run_time_dir = env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let mut directories =
        run_time_dir.iter().flat_map(|package| package.ancestors()).chain(compile_time_dir.ancestors());
    let root = directories.find(|directory| directory.join("crates/test/test-cluster").is_dir());
    root.expect("this crate is in crates/").to_owned()
}

/// Redirects each absolute symlink under `root` to the corresponding path under `root`, if that path exists.
///
/// Packages expect to be unpacked at `/`. Debian's Java doesn't run without this step, because its configuration files
/// are symlinks into `/etc`.
pub fn point_links_inward(root: &Path) -> Result<()> {
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in
            fs::read_dir(&directory).with_context(|| format!("cannot read {}", directory.display()))?
        {
            let path = entry?.path();
            if !path.is_symlink() {
                pending.extend(path.is_dir().then_some(path));
                continue;
            }
            let target = fs::read_link(&path)?;
            let Ok(inner) = target.strip_prefix("/").map(|target| root.join(target)) else { continue };
            if !target.starts_with(root) && inner.symlink_metadata().is_ok() {
                fs::remove_file(&path)
                    .and_then(|()| symlink(&inner, &path))
                    .with_context(|| format!("cannot replace the link {}", path.display()))?;
            }
        }
    }
    Ok(())
}

impl Executable {
    fn at(path: PathBuf) -> Result<Executable> {
        let root = tools_root();
        let library_path = path.starts_with(&root).then(|| library_path(&root)).transpose()?;
        Ok(Executable { path, library_path })
    }

    /// Returns the command line that runs it with `arguments`, as one process.
    pub fn command_line<A: AsRef<OsStr>>(&self, arguments: &[A]) -> Vec<OsString> {
        let mut argv = Vec::new();
        if let Some(library_path) = &self.library_path {
            let mut variable = OsString::from("LD_LIBRARY_PATH=");
            variable.push(library_path);
            argv.extend(["env".into(), variable]);
        }
        argv.push(self.path.clone().into());
        argv.extend(arguments.iter().map(Into::into));
        argv
    }

    /// Runs the executable with `--version`, and parses the output.
    pub fn version(&self) -> Result<Version> {
        let argv = self.command_line(&["--version"]);
        let output = Command::new(&argv[0])
            .args(&argv[1..])
            .output()
            .with_context(|| format!("cannot run {}", self.path.display()))?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        Version::find(&stdout).with_context(|| {
            format!(
                "`{} --version` did not print a version; output: {} {}",
                self.path.display(),
                stdout.trim(),
                String::from_utf8_lossy(&output.stderr).trim()
            )
        })
    }
}

impl Version {
    /// Returns the first version in `text`, such as 7.0.15 in `Redis server v=7.0.15 sha=0`.
    pub fn find(text: &str) -> Option<Version> {
        text.split(|c: char| !c.is_ascii_digit() && c != '.').find_map(|word| {
            let mut numbers = word.split('.').map(str::parse);
            let mut next = || numbers.next()?.ok();
            Some(Version { major: next()?, minor: next()?, patch: next()? })
        })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Version { major, minor, patch } = self;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// Homebrew and Debian have a directory for each version of PostgreSQL, and none of them on `PATH`.
fn postgres_dirs() -> impl Iterator<Item = PathBuf> {
    let roots = [PathBuf::from("/"), tools_root()];
    let versions = roots.into_iter().flat_map(|root| fs::read_dir(root.join("usr/lib/postgresql")));
    let debian = versions.flatten().flatten().map(|version| version.path());
    homebrew::kegs("postgresql").chain(debian).map(|version| version.join("bin"))
}

fn conda_dirs() -> impl Iterator<Item = PathBuf> {
    fs::read_dir(conda_root())
        .into_iter()
        .flatten()
        .flatten()
        .map(|environment| environment.path().join("bin"))
}

fn is_executable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// Returns the distribution's library directories under `root`, followed by the inherited `LD_LIBRARY_PATH`.
fn library_path(root: &Path) -> Result<OsString> {
    let mut dirs = Vec::new();
    for lib in ["usr/lib", "lib", "usr/lib64", "lib64"].map(|dir| root.join(dir)) {
        let entries = fs::read_dir(&lib).into_iter().flatten().flatten();
        let triplets = entries.filter(|entry| entry.file_name().to_string_lossy().contains("-linux-"));
        dirs.extend(triplets.map(|entry| entry.path()));
        dirs.push(lib);
    }
    let inherited = env::var_os("LD_LIBRARY_PATH").filter(|inherited| !inherited.is_empty());
    dirs.extend(inherited.iter().flat_map(env::split_paths));
    env::join_paths(dirs)
        .context("the path of this workspace contains a colon, which LD_LIBRARY_PATH cannot hold")
}
