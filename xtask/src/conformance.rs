//! `cargo xtask conformance`: holds the backends to their promises.

mod report;
mod servers;

use std::{fmt, fs, path::PathBuf};

use anyhow::{Context, Result, bail};
use duct::{Expression, cmd};

pub(crate) use self::report::Report;
use crate::{
    programs::{self, Program},
    servers::{Server, Source},
    setup::{self, Consent},
    workspace::{self, Package},
};

/// What the names of the test targets begin with by which a backend runs the suite.
pub(crate) const TEST: &str = "conformance";

/// Suites over many servers, a minute or two each: they run for a backend that is named, and not with all.
const LONG: [&str; 2] = ["conformance_redlock", "conformance_zk"];

/// Names the kind of login that the suite's clients use, on servers that want one.
const LOGIN_VARIABLE: &str = "LOCK_TEST_LOGINS";

/// The groups that always run with logins too. Together they take every right.
const WITH_LOGINS: [&str; 3] = ["busy::", "once::", "maintenance::"];

/// Names the file to which the suite adds one line of JSON per property.
const REPORT_VARIABLE: &str = "LOCK_CONFORMANCE_REPORT";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run this backend alone, such as `local` or `lock-local`; may be given more than once
    #[arg(long, value_name = "NAME")]
    backend: Vec<String>,
    /// Run only the properties whose name contains this text
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// Run the suite and the crates' own tests on each version of the servers that people have, or on some of them:
    /// `redis`, `redis@7.0`
    #[arg(long, value_name = "SERVER[@VERSION]", num_args = 0.., conflicts_with = "docker")]
    servers: Option<Vec<String>>,
    /// Run all properties as a user with a password and few rights, and none without; some always run so too
    #[arg(long, conflicts_with_all = ["docker", "servers"])]
    logins: bool,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    args.source.check()?;
    let packages = workspace::packages()?;
    let backends = choose(&packages, &args.backend)?;
    if let Some(chosen) = &args.servers {
        return servers::run(chosen, &backends, args);
    }
    let is_used =
        |server: &&Server| backends.iter().any(|backend| server.backends().contains(&backend.name.as_str()));
    let servers: Vec<_> = Server::ALL.iter().filter(is_used).copied().collect();
    setup::ensure(&args.source.needs(&servers), &args.consent)?;
    let programs = build(&backends, !args.backend.is_empty())?;
    let dir = directory();
    workspace::empty(&dir)?;
    let provided = args.source.provide_to_starters(&servers)?;

    let mut runs = Vec::new();
    for (backend, program) in &programs {
        let name = backend.name.as_str();
        if args.logins {
            let filter = args.filter.as_deref();
            runs.extend(logins(name).iter().map(|login| Run { name, program, login, filter }));
        } else if args.filter.is_none() && args.source.starts_all_of(name) {
            runs.extend(Run::all(name, program));
        } else {
            runs.push(Run { name, program, login: "", filter: args.filter.as_deref() });
        }
    }
    let mut broken = Vec::new();
    for (index, run) in runs.iter().enumerate() {
        println!("\n{run}, {} ({} of {})", run.program.name, index + 1, runs.len());
        let ended = provided.tell(run.command()).unchecked().run()?;
        if !ended.status.success() {
            broken.push(if run.login.is_empty() {
                run.name.to_owned()
            } else {
                format!("{} --logins", run.name)
            });
        }
    }

    drop(provided);

    let report = Report::read(&dir)?;
    if !report.is_empty() {
        println!("\n{report}\n\nEach property, with its time: {}", dir.display());
    }
    if !broken.is_empty() {
        bail!(
            "conformance: {} failed; to repeat: cargo xtask conformance --backend {}",
            broken.join(", "),
            broken[0]
        );
    }
    match (&args.filter, report.is_empty()) {
        (Some(text), true) => bail!("conformance: no property has {text:?} in its name"),
        (None, true) => {
            bail!("conformance: no property was reported; does the suite know {REPORT_VARIABLE}?")
        }
        _ => println!("conformance: {}", report.totals()),
    }
    Ok(())
}

/// One run of the suite for a backend.
pub(crate) struct Run<'a> {
    name: &'a str,
    program: &'a Program,
    /// The kind of login of its clients, or nothing.
    login: &'a str,
    filter: Option<&'a str>,
}

impl<'a> Run<'a> {
    /// All properties without logins, and some with each kind.
    pub(crate) fn all(name: &'a str, program: &'a Program) -> Vec<Self> {
        if LONG.contains(&program.name.as_str()) {
            return Vec::new();
        }
        let with =
            |login: &&'static str| WITH_LOGINS.map(|group| Run { name, program, login, filter: Some(group) });
        let plain = Run { name, program, login: "", filter: None };
        std::iter::once(plain).chain(logins(name).iter().flat_map(with)).collect()
    }

    /// Names it among all runs.
    pub(crate) fn label(&self) -> String {
        format!(
            "{self} {}{}",
            self.program.name,
            self.filter.map_or_else(String::new, |filter| format!(" {filter}"))
        )
    }

    /// Runs it, with its report among those of the last runs.
    pub(crate) fn command(&self) -> Expression {
        cmd(&self.program.path, self.filter)
            .dir(self.program.home())
            .env(LOGIN_VARIABLE, self.login)
            .env(REPORT_VARIABLE, directory().join(format!("{self}.jsonl")))
    }
}

impl fmt::Display for Run<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plus = if self.login.is_empty() { "" } else { "+" };
        write!(f, "{}{plus}{}", self.name, self.login)
    }
}

/// The kinds of logins with which a backend is tested. Those of etcd are its kinds of tokens.
fn logins(backend: &str) -> &'static [&'static str] {
    match backend {
        "lock-etcd" => &["simple", "jwt"],
        "lock-redlock" | "lock-setnx" | "lock-zk" => &["login"],
        _ => &[],
    }
}

/// Where a run leaves its reports, and nothing of earlier runs.
pub(crate) fn directory() -> PathBuf {
    workspace::target().join("conformance")
}

/// Removes what earlier runs reported of a backend.
pub(crate) fn forget(backend: &str) -> Result<()> {
    fs::create_dir_all(directory()).context("cannot keep reports")?;
    for login in std::iter::once("").chain(logins(backend).iter().copied()) {
        let plus = if login.is_empty() { "" } else { "+" };
        // There may be none.
        let _ = fs::remove_file(directory().join(format!("{backend}{plus}{login}.jsonl")));
    }
    Ok(())
}

/// Builds the programs of all `backends`: those alone, or with everything that `test-all` builds.
fn build<'a>(backends: &[&'a Package], alone: bool) -> Result<Vec<(&'a Package, Program)>> {
    let all = format!("{TEST}*");
    let mut words = vec!["test", "--no-run", "--test", &all];
    if alone {
        words.push("--all-features");
        words.extend(backends.iter().flat_map(|backend| ["--package", &backend.name]));
    } else {
        words.extend(programs::ALL);
    }
    let built = programs::build(words)?;
    // With tests, cargo builds the commands of their package too, in no order.
    let is_suite = |test: &str| test.starts_with(TEST) && (alone || !LONG.contains(&test));
    let mut suites = Vec::new();
    for program in built {
        let of = backends.iter().find(|backend| program.manifest == backend.manifest_path);
        suites.extend(of.filter(|_| is_suite(&program.name)).map(|backend| (*backend, program)));
    }
    let expected = backends.iter().flat_map(|backend| backend.tests()).filter(|test| is_suite(test)).count();
    if suites.len() != expected {
        bail!("cargo built {} suites of {expected}", suites.len());
    }
    suites
        .sort_by(|(one, first), (other, second)| (&one.name, &first.name).cmp(&(&other.name, &second.name)));
    Ok(suites)
}

/// The packages that run the suite: all, or those named.
fn choose<'a>(packages: &'a [Package], named: &[String]) -> Result<Vec<&'a Package>> {
    let known: Vec<_> =
        packages.iter().filter(|package| package.tests().any(|test| test.starts_with(TEST))).collect();
    if named.is_empty() {
        return Ok(known);
    }
    let find = |name: &String| {
        let is_meant =
            |package: &&&Package| package.name == *name || package.name.strip_prefix("lock-") == Some(name);
        known.iter().find(is_meant).copied().with_context(|| {
            let known: Vec<_> =
                known.iter().map(|package| package.name.trim_start_matches("lock-")).collect();
            format!("there is no backend {name:?}; the backends are {}", known.join(", "))
        })
    };
    named.iter().map(find).collect()
}

#[cfg(test)]
mod tests {
    use super::choose;
    use crate::workspace::tests::package;

    #[test]
    fn backends_are_chosen_by_name() {
        let packages = [("lock-core", "keys"), ("lock-local", "conformance"), ("lock-setnx", "conformance")]
            .map(|(name, test)| package(name, &[test], true));
        let chosen = |named: &[&str]| {
            let named: Vec<_> = named.iter().map(|name| (*name).to_owned()).collect();
            let chosen = choose(&packages, &named).map_err(|error| error.to_string());
            chosen
                .map(|chosen| chosen.iter().map(|package| package.name.clone()).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(chosen(&[]), Ok("lock-local lock-setnx".to_owned()));
        assert_eq!(chosen(&["setnx", "lock-local"]), Ok("lock-setnx lock-local".to_owned()));
        let unknown = "there is no backend \"core\"; the backends are local, setnx";
        assert_eq!(chosen(&["core"]), Err(unknown.to_owned()));
    }
}
