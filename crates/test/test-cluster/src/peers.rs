//! Finds the clients of other projects, which the tests in `lock-interop` run concurrently with ours.

use std::{env, ffi::OsString, path::PathBuf};

use anyhow::{Context, Result};

use crate::{
    needs::{self, Lookup, Need, Packages},
    tools::{self, Executable, Tool, tools_root},
    zookeeper::Installation,
};

/// The environment variable that enables the tests that need [`PYTHON_LIBRARIES`] or [`CURATOR`].
pub const ALL_VARIABLE: &str = "LOCK_TEST_ALL_LIBRARIES";

/// The command-line client of etcd.
pub const ETCDCTL: Need = Need {
    what: "etcdctl",
    find: || match etcdctl() {
        Ok(found) => needs::check_runs(&found, "version"),
        Err(error) => needs::not_found(error, &[ETCDCTL_TOOL.env]),
    },
    packages: Packages::System { debian: &["etcd-client"], brew: "etcd" },
    instead: "ETCDCTL_BIN to the path of the etcdctl binary",
};

/// redis-py and kazoo, with the modules that they import. Python itself must be installed.
pub const PYTHON_LIBRARIES: Need = Need {
    what: "redis-py and kazoo",
    find: || {
        let script = "import redis, kazoo.client, kazoo.version; \
                      print(redis.__version__, 'and', kazoo.version.__version__)";
        match python().map(|python| needs::output(&[python, vec!["-c".into(), script.into()]].concat())) {
            Ok(versions) => versions.map_or_else(Lookup::Missing, Lookup::Found),
            Err(error) => Lookup::Broken(error),
        }
    },
    packages: Packages::Debian(&[
        "python3-async-timeout",
        "python3-deprecated",
        "python3-kazoo",
        "python3-packaging",
        "python3-redis",
        "python3-six",
        "python3-wrapt",
    ]),
    instead: "PYTHON_BIN to the path of a Python that has both",
};

/// Apache Curator. It also needs ZooKeeper and Java.
pub const CURATOR: Need = Need {
    what: "Curator",
    find: || match curator_jars() {
        Ok([first, ..]) => Lookup::Found(first.display().to_string()),
        Err(error) => needs::not_found(error, &[CURATOR_VARIABLE]),
    },
    packages: Packages::Debian(&[
        "libcurator-client-java",
        "libcurator-framework-java",
        "libcurator-recipes-java",
        "libguava-java",
    ]),
    instead: "CURATOR_JARS to the directory that contains its jars",
};

const ETCDCTL_TOOL: Tool = Tool { name: "etcdctl", env: "ETCDCTL_BIN" };
const PYTHON: Tool = Tool { name: "python3", env: "PYTHON_BIN" };
const CURATOR_VARIABLE: &str = "CURATOR_JARS";

/// Finds `etcdctl`.
pub fn etcdctl() -> Result<Executable> {
    tools::find(&ETCDCTL_TOOL)
}

/// Returns the command line of a Python that prefers the unpacked [`PYTHON_LIBRARIES`].
pub fn python() -> Result<Vec<OsString>> {
    let python: Executable = tools::find(&PYTHON).context("install Python 3")?;
    let mut variable = OsString::from("PYTHONPATH=");
    variable.push(tools_root().join("usr/lib/python3/dist-packages"));
    Ok(vec!["env".into(), variable, python.path.into()])
}

/// Returns the command line of a Java that has [`CURATOR`] on its class path.
pub fn java_with_curator() -> Result<Vec<OsString>> {
    let jars = curator_jars()?;
    let zookeeper = Installation::find()?;
    let class_path = env::join_paths(jars.into_iter().chain(env::split_paths(zookeeper.class_path())))?;
    let log_level = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn";
    Ok(vec![zookeeper.java().into(), log_level.into(), "-cp".into(), class_path])
}

fn curator_jars() -> Result<[PathBuf; 4]> {
    const JARS: [&str; 4] =
        ["curator-recipes.jar", "curator-framework.jar", "curator-client.jar", "guava.jar"];
    let dirs: Vec<PathBuf> = match env::var_os(CURATOR_VARIABLE).filter(|dir| !dir.is_empty()) {
        Some(dir) => vec![dir.into()],
        None => vec![tools_root().join("usr/share/java"), "/usr/share/java".into()],
    };
    let mut candidates = dirs.iter().map(|dir| JARS.map(|jar| dir.join(jar)));
    candidates
        .find(|jars| jars.iter().all(|jar| jar.is_file()))
        .with_context(|| format!("none of {dirs:?} contains all of {}", JARS.join(", ")))
}
