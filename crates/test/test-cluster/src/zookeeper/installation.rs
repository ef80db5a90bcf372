//! Finds ZooKeeper's class path and a Java runtime.

use std::{
    env,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};

use super::config::Settings;
use crate::tools::{self, Executable, JAVA, homebrew, tools_root};

/// The environment variable that overrides the installation directory.
const HOME: &str = "ZOOKEEPER_HOME";

/// The jars that a server needs from Debian's packages. Apache's archive has all of its jars in one directory.
const JARS: [&str; 6] = [
    "zookeeper.jar",
    "zookeeper-jute.jar",
    "slf4j-api.jar",
    "slf4j-simple.jar",
    "snappy-java.jar",
    "metrics-core.jar",
];

/// JVM flags for a small server that starts quickly. The first [`BASE_FLAG_COUNT`] have no effect that clients can see.
const FLAGS: [&str; 14] = [
    "-Xms32m",
    "-Xmx64m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-XX:-UsePerfData",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
    "-Dzookeeper.jmx.log4j.disable=true",
    "-Dzookeeper.admin.enableServer=false",
    "-Dzookeeper.4lw.commands.whitelist=*",
    // The remaining flags do affect clients. Syncing is unnecessary, because the data is temporary, and killing a
    // process doesn't lose writes that have reached the operating system.
    "-Dzookeeper.forceSync=no",
    "-Dzookeeper.preAllocSize=1024",
    "-Dzookeeper.cnxTimeout=1000",
    "-Dznode.container.checkIntervalMs=1000",
];

const BASE_FLAG_COUNT: usize = 10;

/// The locations of ZooKeeper and a Java runtime. Neither has been run to check that it works.
#[derive(Clone, Debug)]
pub struct Installation {
    java: Executable,
    class_path: OsString,
}

impl Installation {
    /// Finds [Java](Self::find_java) and [ZooKeeper](Self::find_class_path), and downloads them if they are missing.
    pub fn find() -> Result<Self> {
        tools::find_or_download(|| {
            Ok(Self { java: Self::find_java()?, class_path: Self::find_class_path()? })
        })
    }

    /// Searches for Java in `JAVA_HOME`, then like any other [tool](tools::find), and then in the unpacked packages.
    pub fn find_java() -> Result<Executable> {
        let home = env::var_os("JAVA_HOME").filter(|home| !home.is_empty());
        let Some(home) = home else {
            return tools::find(&JAVA).or_else(|error| unpacked_java().ok_or(error));
        };
        let path = Path::new(&home).join("bin/java");
        ensure!(path.is_file(), "JAVA_HOME is set to {}, where there is no bin/java", home.display());
        Ok(Executable { path, library_path: None })
    }

    /// Returns ZooKeeper's class path, for Java's `-cp` flag. Searches `ZOOKEEPER_HOME`, the installation of any
    /// `zkServer.sh` on `PATH`, Homebrew, the system's packages, and [`tools_root`].
    pub fn find_class_path() -> Result<OsString> {
        if let Some(home) = env::var_os(HOME).filter(|home| !home.is_empty()) {
            let home = PathBuf::from(home);
            return class_path_at(&home).with_context(|| {
                format!("{HOME} is set to {}, which does not contain ZooKeeper's jars", home.display())
            });
        }
        let on_path = env::var_os("PATH").unwrap_or_default();
        let scripts =
            env::split_paths(&on_path).filter_map(|dir| fs::canonicalize(dir.join("zkServer.sh")).ok());
        let script_homes = scripts.filter_map(|script| Some(script.parent()?.parent()?.to_owned()));
        let packages = [PathBuf::from("/usr"), tools_root().join("usr")];
        match script_homes
            .chain(homebrew::kegs("zookeeper"))
            .chain(packages)
            .find_map(|home| class_path_at(&home))
        {
            Some(found) => Ok(found),
            None => bail!(
                "ZooKeeper was not found through a zkServer.sh on PATH, in Homebrew or under target/tools; \
                 run `cargo xtask setup`, or set {HOME} to the directory of an installation"
            ),
        }
    }

    /// Returns the path of the Java executable.
    pub fn java(&self) -> &Path {
        &self.java.path
    }

    /// Returns ZooKeeper's class path, for Java's `-cp` flag.
    pub fn class_path(&self) -> &OsString {
        &self.class_path
    }

    /// Returns the command line of a server.
    pub(super) fn command_line(&self, config: &Path, settings: &Settings) -> Vec<OsString> {
        let flags = if settings.default_config { &FLAGS[..BASE_FLAG_COUNT] } else { &FLAGS };
        let mut arguments: Vec<OsString> = flags.iter().map(Into::into).collect();
        // These override `FLAGS`, because the last value of a flag wins.
        arguments.extend(settings.heap.map(|heap| format!("-Xmx{heap}m").into()));
        if settings.keeps_containers {
            arguments.push("-Dznode.container.checkIntervalMs=60000".into());
        }
        arguments.push("-cp".into());
        arguments.push(self.class_path.clone());
        arguments.push("org.apache.zookeeper.server.quorum.QuorumPeerMain".into());
        arguments.push(config.into());
        self.java.command_line(&arguments)
    }
}

/// Finds Java in the unpacked packages. Debian only links it into `PATH` when the package is installed.
fn unpacked_java() -> Option<Executable> {
    let jvms = fs::read_dir(tools_root().join("usr/lib/jvm")).ok()?.flatten();
    let path = jvms.map(|jvm| jvm.path().join("bin/java")).find(|path| path.is_file())?;
    Some(Executable { path, library_path: None })
}

/// Returns the class path of an installation from Apache's archive, Homebrew or Debian's packages.
fn class_path_at(home: &Path) -> Option<OsString> {
    for lib in [home.join("lib"), home.join("libexec/lib")] {
        let names = fs::read_dir(&lib).into_iter().flatten().flatten().map(|entry| entry.file_name());
        if names.into_iter().any(|name| is_server_jar(&name.to_string_lossy())) {
            return Some(lib.join("*").into());
        }
    }
    let jars = JARS.map(|jar| home.join("share/java").join(jar));
    if !jars.iter().all(|jar| jar.is_file()) {
        return None;
    }
    env::join_paths(jars).ok()
}

/// Matches `zookeeper-3.9.2.jar`, but not `zookeeper-jute-3.9.2.jar`.
fn is_server_jar(name: &str) -> bool {
    let version = name.strip_prefix("zookeeper-").and_then(|rest| rest.strip_suffix(".jar"));
    version.is_some_and(|version| version.starts_with(|first: char| first.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_path_is_only_found_in_apache_and_debian_layouts() {
        let home = tempfile::tempdir().unwrap();
        let create = |path: &str| {
            let path = home.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        };
        create("lib/zookeeper-jute-3.9.2.jar");
        assert_eq!(class_path_at(home.path()), None);
        for jar in JARS {
            create(&format!("share/java/{jar}"));
        }
        let found = class_path_at(home.path()).unwrap();
        assert_eq!(env::split_paths(&found).count(), JARS.len());
        create("lib/zookeeper-3.9.2.jar");
        assert_eq!(class_path_at(home.path()), Some(home.path().join("lib/*").into()));
    }
}
