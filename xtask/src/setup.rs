//! `cargo xtask setup`: downloads missing servers and tools, with the user's consent.

mod apt;
mod conda;
mod server_versions;

use std::{
    cell::Cell,
    fs::File,
    io::{self, IsTerminal, Write},
};

use anyhow::{Error, Result, anyhow, bail};
use duct::cmd;
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use test_cluster::{
    KINDS, Kind,
    needs::{Lookup, Need, Packages, STRACE},
    peers::ETCDCTL,
    tools,
};

pub(crate) use self::server_versions::{Product, RELEASES, Release, Unpacked, tested_versions};
use crate::{
    servers,
    util::{progress::step, workspace},
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Download only these servers, and fail if that is not possible. By default, all servers are downloaded, but those
    /// from conda-forge are skipped if micromamba cannot install them
    #[arg(value_name = "SERVER", value_parser = servers::parser())]
    servers: Vec<&'static Kind>,
    /// Also download strace and etcdctl, which only the tests in crates/lab need (Linux only)
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    consent: Consent,
}

#[derive(clap::Args, Default)]
pub(crate) struct Consent {
    /// Download missing servers and tools without asking for confirmation
    #[arg(long)]
    yes: bool,
    /// Whether the user has answered a prompt with "all".
    #[arg(skip)]
    accepts_all: Cell<bool>,
}

/// The servers that are missing and cannot be downloaded, each with the reason.
#[derive(Default)]
pub(crate) struct Skipped(Vec<(&'static Kind, Error)>);

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut needs: Vec<&Need> = args.servers.iter().flat_map(|server| server.needs).copied().collect();
    if args.servers.is_empty() {
        needs.extend(required());
    }
    if args.all && cfg!(target_os = "linux") {
        needs.extend([&STRACE, &ETCDCTL]);
    }
    ensure(&needs, &args.consent)?;
    if !args.servers.is_empty() {
        println!("setup: these servers are available");
        return Ok(());
    }
    let skipped: Skipped = try_optional(&args.consent)?;
    skipped.print("the download");
    println!(
        "setup: all {}servers and tools are available",
        if skipped.0.is_empty() { "" } else { "other " }
    );
    Ok(())
}

/// Returns the software of all servers that aren't optional.
pub(crate) fn required() -> impl Iterator<Item = &'static Need> {
    KINDS.iter().filter(|server| !server.is_optional()).flat_map(|server| server.needs).copied()
}

/// Downloads any of `needs` that are missing.
pub(crate) fn ensure(needs: &[&Need], consent: &Consent) -> Result<()> {
    let _lock = lock_downloads();
    for missing in by_source(missing(needs)?) {
        let source = Source::detect(&missing).and_then(|source| source.confirm(&missing, consent));
        source
            .and_then(|source| source.fetch(&missing))
            .map_err(|error| with_instructions(&error, &missing))?;
    }
    Ok(())
}

/// Like [`ensure`], but if a download is impossible or declined, returns those of `servers` that need it.
///
/// Fails if an environment variable points to a missing program.
pub(crate) fn try_all(servers: &[&'static Kind], needs: &[&Need], consent: &Consent) -> Result<Skipped> {
    let _lock = lock_downloads();
    let mut skipped = Skipped::default();
    for mut missing in by_source(missing(needs)?) {
        let source = Source::detect(&missing).and_then(|source| source.confirm(&missing, consent));
        // Each server has its own download, so that an unavailable package doesn't affect the others.
        for server in servers {
            let (own, others): (Vec<&Need>, Vec<&Need>) =
                missing.iter().partition(|need| server.needs.iter().any(|own| own.what == need.what));
            if own.is_empty() {
                continue;
            }
            match source.as_ref().map(|source| source.fetch(&own)) {
                Ok(Ok(())) => missing = others,
                Ok(Err(error)) => skipped.0.push((server, with_instructions(&error, &own))),
                Err(error) => skipped.0.push((server, with_instructions(error, &own))),
            }
        }
    }
    Ok(skipped)
}

/// Calls [`try_all`] for the servers from conda-forge.
pub(crate) fn try_optional(consent: &Consent) -> Result<Skipped> {
    let needs = KINDS.iter().flat_map(|server| server.needs).copied().filter(is_from_conda);
    try_all(KINDS, &needs.collect::<Vec<_>>(), consent)
}

/// Waits for the downloads of other processes, and blocks new ones until the file is dropped. Some test runners start
/// a process for each test, and concurrent downloads would delete each other's files.
///
/// Errors are ignored, so that a single process can still download on a file system that doesn't support locks.
fn lock_downloads() -> Option<File> {
    let directory = File::open(workspace::root()).ok()?;
    if flock(&directory, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
        println!("Waiting for another process that is setting up the servers");
        flock(&directory, FlockOperation::LockExclusive).ok()?;
    }
    Some(directory)
}

/// Splits `needs` into groups that each have one [`Source`].
fn by_source(needs: Vec<&Need>) -> impl Iterator<Item = Vec<&Need>> {
    let (from_conda, from_system): (Vec<&Need>, Vec<&Need>) = needs.into_iter().partition(is_from_conda);
    [from_system, from_conda].into_iter().filter(|group| !group.is_empty())
}

fn is_from_conda(need: &&Need) -> bool {
    matches!(need.packages, Packages::Conda(_))
}

/// Prints where each of `needs` is, and returns those that are missing.
fn missing<'a>(needs: &[&'a Need]) -> Result<Vec<&'a Need>> {
    let mut missing: Vec<&Need> = Vec::new();
    for (index, need) in needs.iter().enumerate() {
        if needs[..index].iter().any(|earlier| earlier.what == need.what) {
            continue;
        }
        match (need.find)() {
            Lookup::Found(found) => println!("{}: {found}", need.what),
            Lookup::Broken(error) => return Err(error.context(format!("cannot run {}", need.what))),
            Lookup::Missing(_) => missing.push(need),
        }
    }
    Ok(missing)
}

impl Skipped {
    pub(crate) fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = &'static Kind> {
        self.0.iter().map(|(server, _)| *server)
    }

    /// Prints that `what` was skipped for each server, and how to get that server.
    pub(crate) fn print(&self, what: &str) {
        for (server, reason) in &self.0 {
            println!("Skipped {what} for {server} ({}): {reason}", server.backends.join(", "));
        }
    }
}

impl Consent {
    /// Returns whether the user agrees. This only prompts if stdin is a terminal.
    fn is_given(&self) -> Result<bool> {
        if self.yes || self.accepts_all.get() || !io::stdin().is_terminal() {
            return Ok(true);
        }
        print!("Continue? [Y/n, or \"all\" to accept later downloads too] ");
        io::stdout().flush()?;
        let mut input = String::new();
        io::stdin().read_line(&mut input)?;
        let input = input.trim().to_lowercase();
        self.accepts_all.set(matches!(input.as_str(), "a" | "all"));
        Ok(self.accepts_all.get() || matches!(input.as_str(), "" | "y" | "yes"))
    }
}

/// The package manager that downloads the software.
#[derive(Clone, Copy)]
enum Source {
    Apt,
    Homebrew,
    Micromamba,
}

impl Source {
    /// Returns the source of `missing`, which are either all from conda-forge or all from the system.
    fn detect(missing: &[&Need]) -> Result<Self> {
        if missing.iter().any(is_from_conda) {
            if !workspace::is_installed("micromamba") {
                bail!("cannot download from conda-forge, because micromamba is not on PATH");
            }
            Ok(Self::Micromamba)
        } else if workspace::is_installed("apt-get") && workspace::is_installed("dpkg") {
            Ok(Self::Apt)
        } else if missing.iter().any(|need| matches!(need.packages, Packages::Debian(_))) {
            bail!("cannot download the missing software without apt-get")
        } else if workspace::is_installed("brew") {
            Ok(Self::Homebrew)
        } else {
            bail!("cannot download the missing software without apt-get or Homebrew")
        }
    }

    /// Prints what will be downloaded, and fails unless the user agrees.
    fn confirm(self, missing: &[&Need], consent: &Consent) -> Result<Self> {
        const LOCAL: &str = "This doesn't install anything system-wide or start any services.";
        let what = missing.iter().map(|need| need.what).collect::<Vec<_>>().join(", ");
        match self {
            Self::Apt => println!(
                "Missing: {what}. Your distribution's packages will be downloaded and unpacked into {}. {LOCAL}",
                tools::tools_root().display()
            ),
            Self::Homebrew => {
                println!("Missing: {what}. This will run `brew install {}`.", formulas(missing).join(" "));
            }
            Self::Micromamba => println!(
                "Missing: {what}. micromamba will download packages from conda-forge into {}. {LOCAL}",
                tools::conda_root().display()
            ),
        }
        if !consent.is_given()? {
            bail!("download cancelled");
        }
        Ok(self)
    }

    /// Downloads `missing`, and checks that it can be found afterward.
    fn fetch(self, missing: &[&Need]) -> Result<()> {
        match self {
            Self::Apt => {
                apt::fetch(&missing.iter().flat_map(|need| need.debian()).copied().collect::<Vec<_>>())?
            }
            Self::Homebrew => {
                let install = cmd("brew", ["install"].into_iter().chain(formulas(missing)));
                step("brew install", &install, &workspace::target().join("tools/brew.log"))?;
            }
            Self::Micromamba => missing.iter().try_for_each(|need| conda::fetch(need))?,
        }
        for need in missing {
            match (need.find)() {
                Lookup::Found(found) => println!("{}: {found}", need.what),
                Lookup::Broken(error) | Lookup::Missing(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn formulas(needs: &[&Need]) -> Vec<&'static str> {
    let formula =
        |need: &&Need| if let Packages::System { brew, .. } = need.packages { Some(brew) } else { None };
    needs.iter().filter_map(formula).collect()
}

/// Appends instructions for installing `missing` manually to the `error` that prevented its download.
fn with_instructions(error: &Error, missing: &[&Need]) -> Error {
    let instructions = missing.iter().map(|need| format!("install {} or set {}", need.what, need.instead));
    anyhow!("{error:#}; {}, then try again", instructions.collect::<Vec<_>>().join("; "))
}
