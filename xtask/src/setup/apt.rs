//! Unpacks Debian and Ubuntu packages under `target/`. This doesn't require root, start services or change the system.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    sync::Once,
};

use anyhow::{Context, Result};
use duct::{Expression, cmd};
use test_cluster::tools;

use crate::{
    docker,
    util::{
        progress::{read, step},
        workspace,
    },
};

/// Downloads `wanted` and any missing libraries that they need, and unpacks them into [`tools::tools_root`].
pub(super) fn fetch(wanted: &[&str]) -> Result<()> {
    static UPDATE: Once = Once::new();
    let apt = Apt::new(workspace::target().join("tools/apt"), "")?;
    // One broken package source is not fatal. If a required package is unavailable, the next step fails.
    UPDATE.call_once(|| {
        if let Err(problem) = apt.step("package lists", apt.get(["update"])) {
            println!("{problem:#}");
        }
    });
    let packages = to_unpack(&apt.simulation(wanted)?, wanted, Libraries::Missing);
    apt.unpack(&packages, &tools::tools_root())
}

/// Downloads `wanted` from the Debian release `suite`, and unpacks them into `root`. All their libraries are included,
/// because the system's versions may be incompatible. Java libraries are downloaded without dependencies.
pub(super) fn fetch_from_suite(suite: &str, wanted: &[&str], root: &Path) -> Result<()> {
    let state_dir = workspace::target().join("servers/apt").join(suite);
    let apt = Apt::new(state_dir.clone(), &suite_configuration(&state_dir, suite)?)?;
    apt.step(&format!("package lists for Debian {suite}"), apt.get(["update"]))?;
    let packages = if wanted.iter().all(|name| is_java_library(name)) {
        wanted.iter().map(|name| (*name).to_owned()).collect()
    } else {
        to_unpack(&apt.simulation(wanted)?, wanted, Libraries::All)
    };
    apt.unpack(&packages, root)
}

/// Returns settings that make apt use only the Debian release `suite`, and assume that nothing is installed.
fn suite_configuration(state_dir: &Path, suite: &str) -> Result<String> {
    const KEYS: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
    fs::create_dir_all(state_dir)?;
    // If the keyring doesn't exist, apt reports which key is missing.
    let keys = if Path::new(KEYS).exists() { format!("[signed-by={KEYS}] ") } else { String::new() };
    fs::write(state_dir.join("sources.list"), format!("deb {keys}{} {suite} main\n", docker::mirror()))
        .with_context(|| format!("cannot write to {}", state_dir.display()))?;
    Ok(format!(
        r#"Dir::State::status "/dev/null";
Dir::Etc::sourcelist "{}/sources.list";
Dir::Etc::sourceparts "/dev/null";
"#,
        state_dir.display()
    ))
}

/// Runs `apt-get` with its package lists and caches in a private directory.
struct Apt {
    state_dir: PathBuf,
}

impl Apt {
    fn new(state_dir: PathBuf, extra_configuration: &str) -> Result<Self> {
        fs::create_dir_all(state_dir.join("lists/partial"))?;
        fs::create_dir_all(state_dir.join("cache/archives/partial"))?;
        fs::write(state_dir.join("apt.conf"), configuration(&state_dir) + extra_configuration)
            .with_context(|| format!("cannot write to {}", state_dir.display()))?;
        Ok(Self { state_dir })
    }

    /// Simulates installing `wanted`, and returns apt's output.
    fn simulation(&self, wanted: &[&str]) -> Result<String> {
        let resolve = ["-s", "--no-install-recommends", "install"].iter().chain(wanted).copied();
        Ok(read(&self.step("dependencies", self.get(resolve))?))
    }

    fn unpack(&self, packages: &[String], root: &Path) -> Result<()> {
        let debs = self.state_dir.join("debs");
        workspace::reset_dir(&debs)?;
        let download = self.get(["download"].into_iter().chain(packages.iter().map(String::as_str)));
        println!("Packages: {}", packages.join(" "));
        self.step("download", download.dir(&debs))?;

        fs::create_dir_all(root).with_context(|| format!("cannot create {}", root.display()))?;
        for deb in fs::read_dir(&debs)? {
            cmd!("dpkg", "-x", deb?.path(), root).run().context("cannot unpack a package")?;
        }
        tools::point_links_inward(root)
    }

    fn get<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Expression {
        let configuration = self.state_dir.join("apt.conf").into_os_string();
        let all = ["-c".into(), configuration].into_iter().chain(arguments.into_iter().map(OsString::from));
        // The output is parsed, so it must not be translated.
        cmd("apt-get", all).env("LC_ALL", "C")
    }

    /// Runs a command while showing its progress, and returns the path of its log.
    fn step(&self, label: &str, command: Expression) -> Result<PathBuf> {
        let log = self.state_dir.join("last.log");
        step(label, &command, &log)?;
        Ok(log)
    }
}

/// Returns settings that store apt's state in `state_dir`. They clear the post-update hooks, which modify the system.
/// They also stop apt from switching to its sandbox user, which may not be allowed to write there. Container images
/// turn off the package cache, without which every command parses the package lists again.
fn configuration(state_dir: &Path) -> String {
    let state_dir = state_dir.display();
    format!(
        r#"Dir::State "{state_dir}";
Dir::State::lists "{state_dir}/lists";
Dir::State::status "/var/lib/dpkg/status";
Dir::Cache "{state_dir}/cache";
Dir::Cache::pkgcache "pkgcache.bin";
APT::Sandbox::User "";
Acquire::Languages "none";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
#clear Acquire::IndexTargets::deb::DEP-11;
"#
    )
}

/// Returns the packages to unpack: `wanted`, and the libraries that `apt-get -s install` would add, as `name=version`.
/// Wanted packages are included even if they are installed, so that related files are all found under one root.
///
/// Other dependencies, such as users and init scripts, only matter to an installed service. The Java libraries that we
/// use are all listed in `wanted`, so their dependencies are skipped too.
fn to_unpack(simulation: &str, wanted: &[&str], libraries: Libraries) -> Vec<String> {
    let added = simulation.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("Inst ")?.split_once(' ')?;
        let (_, version) = rest.split_once('(')?;
        Some((name, version.split_whitespace().next()?))
    });
    let (chosen, others): (Vec<_>, Vec<_>) = added.partition(|(name, _)| wanted.contains(name));
    let is_library = |name: &str| match libraries {
        Libraries::Missing => name.starts_with("lib") && name != "libc6" && !is_java_library(name),
        Libraries::All => name.starts_with("lib") && !is_java_library(name) || name == "zlib1g",
    };
    // The packages behind the metapackages `default-jre-headless` and `postgresql`.
    let is_java = |name: &str| name.starts_with("openjdk-") && name.ends_with("-jre-headless");
    let is_postgres = |name: &str| {
        let version = name.strip_prefix("postgresql-").map(|rest| rest.trim_start_matches("client-"));
        version.is_some_and(|version| version.chars().all(|c| c.is_ascii_digit()))
    };
    let installed = wanted.iter().filter(|name| !chosen.iter().any(|(chosen, _)| chosen == *name));
    let libraries = others.iter().filter(|(name, _)| is_library(name) || is_java(name) || is_postgres(name));
    installed
        .map(|name| (*name).to_owned())
        .chain(libraries.chain(&chosen).map(|(name, version)| format!("{name}={version}")))
        .collect()
}

/// Which libraries are unpacked with a program.
#[derive(Clone, Copy)]
enum Libraries {
    /// Those that aren't installed. The C library is excluded, because it must match the system's dynamic loader.
    Missing,
    /// All libraries, including the dynamic loader that runs the program.
    All,
}

fn is_java_library(name: &str) -> bool {
    name.ends_with("-java") || name.ends_with("-jni")
}

#[cfg(test)]
mod tests {
    use super::{Libraries, to_unpack};

    const REDIS: &str = "\
Reading package lists...
  adduser libjemalloc2 redis-server redis-tools
Inst adduser (3.134 Debian:12.11/oldstable [all])
Inst libc6 [2.36-9+deb12u9] (2.36-9+deb12u10 Debian:12.11/oldstable [amd64])
Inst libjemalloc2 (5.3.0-1 Debian:12.11/oldstable [amd64])
Inst redis-tools (5:7.0.15-1~deb12u5 Debian-Security:12/oldstable-security [amd64]) []
Inst redis-server (5:7.0.15-1~deb12u5 Debian-Security:12/oldstable-security [amd64])
Conf redis-server (5:7.0.15-1~deb12u5 Debian-Security:12/oldstable-security [amd64])
";
    const ZOOKEEPER: &str = "\
libslf4j-java is already the newest version (1.7.32-1).
Inst libjetty9-java (9.4.57-1.1~deb12u1 Debian:12.15/oldstable [all])
Inst libsnappy-jni (1.1.8.3-1 Debian:12.15/oldstable [amd64])
Inst libzookeeper-java (3.8.0-11+deb12u2 Debian:12.15/oldstable [all])
";
    const JAVA: &str = "\
Inst java-common (0.74 Debian:12.15/oldstable [all])
Inst openjdk-17-jre-headless (17.0.21 Debian-Security:12/oldstable-security [amd64])
Inst default-jre-headless (2:1.17-74 Debian:12.15/oldstable [amd64])
";
    const POSTGRES: &str = "\
Inst postgresql-client-15 (15.18 Debian:12.15/oldstable [amd64])
Inst postgresql-common (248 Debian:12.15/oldstable [all])
Inst postgresql (15+248 Debian:12.15/oldstable [all])
";

    #[test]
    fn only_requested_packages_and_their_libraries_are_unpacked() {
        let redis = "redis-tools=5:7.0.15-1~deb12u5 redis-server=5:7.0.15-1~deb12u5";
        let missing = Libraries::Missing;
        let all = Libraries::All;
        for (simulation, wanted, libraries, unpacked) in [
            (REDIS, "redis-server redis-tools", missing, &*format!("libjemalloc2=5.3.0-1 {redis}")),
            // A program from another Debian release needs its own C library.
            (
                REDIS,
                "redis-server redis-tools",
                all,
                &format!("libc6=2.36-9+deb12u10 libjemalloc2=5.3.0-1 {redis}"),
            ),
            // A wanted package is unpacked even if it is already installed.
            (
                ZOOKEEPER,
                "libslf4j-java libzookeeper-java",
                missing,
                "libslf4j-java libzookeeper-java=3.8.0-11+deb12u2",
            ),
            // The package behind a metapackage is unpacked too.
            (
                JAVA,
                "default-jre-headless",
                missing,
                "openjdk-17-jre-headless=17.0.21 default-jre-headless=2:1.17-74",
            ),
            (POSTGRES, "postgresql", missing, "postgresql-client-15=15.18 postgresql=15+248"),
        ] {
            let wanted: Vec<_> = wanted.split(' ').collect();
            assert_eq!(to_unpack(simulation, &wanted, libraries).join(" "), unpacked);
        }
    }
}
