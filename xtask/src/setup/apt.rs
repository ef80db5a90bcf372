//! Debian's and Ubuntu's own packages, unpacked under `target/`: no root, no system service, no trace elsewhere.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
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

/// Downloads `wanted` and the libraries that this system lacks for them, and unpacks them into [`tools::tools_root`].
pub(super) fn fetch(wanted: &[&str]) -> Result<()> {
    let apt = Apt::new(workspace::target().join("tools/apt"), "")?;
    // One source of many that is out of order must not stand in the way: what is needed is found or not, below.
    if let Err(problem) = apt.step("package lists", apt.get(["update"])) {
        println!("{problem:#}");
    }
    let packages = to_unpack(&apt.simulation(wanted)?, wanted, Libraries::Missing);
    apt.unpack(&packages, &tools::tools_root())
}

/// Downloads `wanted` as the Debian called `suite` has them, and unpacks them into `root`: with all libraries, as those
/// of this system may be of another age. Classes of Java come alone.
pub(super) fn fetch_of(suite: &str, wanted: &[&str], root: &Path) -> Result<()> {
    let home = workspace::target().join("servers/apt").join(suite);
    let apt = Apt::new(home.clone(), &foreign(&home, suite)?)?;
    apt.step(&format!("package lists for Debian {suite}"), apt.get(["update"]))?;
    let packages = if wanted.iter().all(|name| is_for_java(name)) {
        wanted.iter().map(|name| (*name).to_owned()).collect()
    } else {
        to_unpack(&apt.simulation(wanted)?, wanted, Libraries::All)
    };
    apt.unpack(&packages, root)
}

/// Settings by which apt sees one suite of Debian, on which nothing is installed yet.
fn foreign(home: &Path, suite: &str) -> Result<String> {
    const KEYS: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
    fs::create_dir_all(home)?;
    // Without the file, apt says which key it lacks.
    let keys = if Path::new(KEYS).exists() { format!("[signed-by={KEYS}] ") } else { String::new() };
    fs::write(home.join("sources.list"), format!("deb {keys}{} {suite} main\n", docker::mirror()))
        .with_context(|| format!("cannot write to {}", home.display()))?;
    Ok(format!(
        r#"Dir::State::status "/dev/null";
Dir::Etc::sourcelist "{}/sources.list";
Dir::Etc::sourceparts "/dev/null";
"#,
        home.display()
    ))
}

/// `apt-get` with its lists and caches in a directory of ours.
struct Apt {
    home: PathBuf,
}

impl Apt {
    fn new(home: PathBuf, more: &str) -> Result<Self> {
        fs::create_dir_all(home.join("lists/partial"))?;
        fs::create_dir_all(home.join("cache/archives/partial"))?;
        fs::write(home.join("apt.conf"), configuration(&home) + more)
            .with_context(|| format!("cannot write to {}", home.display()))?;
        Ok(Self { home })
    }

    /// What apt would install with `wanted`.
    fn simulation(&self, wanted: &[&str]) -> Result<String> {
        let resolve = ["-s", "--no-install-recommends", "install"].iter().chain(wanted).copied();
        Ok(read(&self.step("dependencies", self.get(resolve))?))
    }

    fn unpack(&self, packages: &[String], root: &Path) -> Result<()> {
        let debs = self.home.join("debs");
        workspace::empty(&debs)?;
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
        let configuration = self.home.join("apt.conf").into_os_string();
        let all = ["-c".into(), configuration].into_iter().chain(arguments.into_iter().map(OsString::from));
        // The answers are parsed, and apt-get translates them.
        cmd("apt-get", all).env("LC_ALL", "C")
    }

    /// Runs one command with its progress shown, and returns the log of it.
    fn step(&self, label: &str, command: Expression) -> Result<PathBuf> {
        let log = self.home.join("last.log");
        step(label, &command, &log)?;
        Ok(log)
    }
}

/// Keeps apt's state in `home`. The hooks that a system runs after an update are cleared, since they touch the system;
/// and apt must not change to its own user, who may not be allowed to write here.
fn configuration(home: &Path) -> String {
    let home = home.display();
    format!(
        r#"Dir::State "{home}";
Dir::State::lists "{home}/lists";
Dir::State::status "/var/lib/dpkg/status";
Dir::Cache "{home}/cache";
APT::Sandbox::User "";
Acquire::Languages "none";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
#clear Acquire::IndexTargets::deb::DEP-11;
"#
    )
}

/// The wanted packages, also those that are installed: what belongs together is found together. And the libraries that
/// `apt-get -s install` would add, as `name=version`.
///
/// Other dependencies (users, init scripts) serve an installed service. Classes of Java are wanted by name, and what
/// they may call besides is not used.
fn to_unpack(simulation: &str, wanted: &[&str], libraries: Libraries) -> Vec<String> {
    let added = simulation.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("Inst ")?.split_once(' ')?;
        let (_, version) = rest.split_once('(')?;
        Some((name, version.split_whitespace().next()?))
    });
    let (chosen, others): (Vec<_>, Vec<_>) = added.partition(|(name, _)| wanted.contains(name));
    let is_library = |name: &str| match libraries {
        Libraries::Missing => name.starts_with("lib") && name != "libc6" && !is_for_java(name),
        Libraries::All => name.starts_with("lib") && !is_for_java(name) || name == "zlib1g",
    };
    // What `default-jre-headless` and `postgresql` stand for.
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

/// Which libraries are unpacked beside a program.
#[derive(Clone, Copy)]
enum Libraries {
    /// Those that this system lacks. Its C library stays its own, since its loader is.
    Missing,
    /// All, for a loader that is among them.
    All,
}

fn is_for_java(name: &str) -> bool {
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
    fn only_the_wanted_and_what_they_need_are_unpacked() {
        let redis = "redis-tools=5:7.0.15-1~deb12u5 redis-server=5:7.0.15-1~deb12u5";
        let (missing, all) = (Libraries::Missing, Libraries::All);
        for (simulation, wanted, libraries, unpacked) in [
            (REDIS, "redis-server redis-tools", missing, &*format!("libjemalloc2=5.3.0-1 {redis}")),
            // A program of another Debian comes with its C library.
            (
                REDIS,
                "redis-server redis-tools",
                all,
                &format!("libc6=2.36-9+deb12u10 libjemalloc2=5.3.0-1 {redis}"),
            ),
            // What is installed is unpacked beside what is not.
            (
                ZOOKEEPER,
                "libslf4j-java libzookeeper-java",
                missing,
                "libslf4j-java libzookeeper-java=3.8.0-11+deb12u2",
            ),
            // So is what a name stands for.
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
