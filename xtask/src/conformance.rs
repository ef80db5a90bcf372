//! `cargo xtask conformance`: runs the conformance suite, which tests the guarantees of each backend.

mod report;
mod run;
mod servers;

use anyhow::{Context, Result, bail, ensure};
use test_cluster::{KINDS, Kind, needs::Need, redis, timing, zookeeper};

pub(crate) use self::{
    report::Report,
    run::{Run, directory},
};
use crate::{
    runner::{Job, Runner},
    servers::Source,
    setup::{self, Consent, Skipped},
    util::{
        artifacts::{self, Features, Program},
        workspace::{self, Package, Tier},
    },
};

/// The name prefix of the test targets that run the conformance suite.
pub(crate) const TARGET_PREFIX: &str = "conformance";

/// Makes a test binary run its slow tests too.
const INCLUDE_SLOW: &str = "--include-ignored";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Test only this backend, such as `local` or `lock-local`. Can be given more than once
    #[arg(long, value_name = "NAME")]
    backend: Vec<String>,
    /// Run only the tests whose names contain this text
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// Run the suite and each crate's own tests against all supported server versions, or only against the listed ones,
    /// such as `redis` or `redis@7.0`
    #[arg(long, value_name = "SERVER[@VERSION]", num_args = 0.., conflicts_with = "docker")]
    servers: Option<Vec<String>>,
    /// Run the whole suite as a user that has a password and minimal permissions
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
    let mut backends = choose(&packages, &args.backend)?;
    if let Some(chosen) = &args.servers {
        return servers::run(chosen, &backends, args);
    }
    let skipped: Skipped =
        if args.backend.is_empty() { setup::try_optional(&args.consent)? } else { Skipped::default() };
    backends
        .retain(|backend| !skipped.servers().any(|server| server.backends.contains(&backend.name.as_str())));
    let is_used =
        |server: &&Kind| backends.iter().any(|backend| server.backends.contains(&backend.name.as_str()));
    let servers: Vec<&Kind> = KINDS.iter().copied().filter(is_used).collect();
    let mut needs: Vec<&Need> = args.source.needs(&servers);
    if backends.iter().any(|backend| backend.name == "lock-sharded") {
        // Besides etcd, its suites start these themselves.
        needs.extend([redis::VOLATILE, zookeeper::KIND].into_iter().flat_map(|server| server.needs));
    }
    setup::ensure(&needs, &args.consent)?;
    let programs = build(&backends)?;
    let dir = directory();
    workspace::reset_dir(&dir)?;
    let provided = args.source.start_containers(&servers)?;

    let tier = if args.backend.is_empty() { Tier::Full } else { Tier::Weekly };
    let mut runs: Vec<Run<'_>> = Vec::new();
    for (backend, program) in &programs {
        for mut run in Run::all(&backend.name, program, tier) {
            let is_unrestricted = args.filter.is_none() && args.source.starts_all_of(&backend.name);
            if args.logins || args.filter.is_some() {
                run.filter = args.filter.as_deref();
            }
            if run.authenticates() == args.logins || run.authenticates() && is_unrestricted {
                runs.push(run);
            }
        }
    }
    let mut failed: Vec<String> = Vec::new();
    let runner = Runner::new(&dir);
    let scale = timing::requested_scale()?.unwrap_or(1);
    // The suites run one at a time, because they may share servers.
    for (index, run) in runs.iter().enumerate() {
        // A filter doesn't have to match in every suite. The reports are checked below instead.
        let mut job = Job { may_be_empty: true, ..run.job().with_flag(INCLUDE_SLOW) };
        provided.configure_job(&mut job);
        let outcome = runner.run_one(&job, scale, format!("[{}/{}] {run}", index + 1, runs.len()));
        outcome.print_failures();
        if !outcome.failed.is_empty() {
            failed.push(format!("{}{}", run.backend, if run.authenticates() { " --logins" } else { "" }));
        }
    }

    drop(provided);

    let report = Report::read(&dir)?;
    if !report.is_empty() {
        println!("\n{report}\n\nThe duration of each test is in {}", dir.display());
    }
    skipped.print("the suite");
    if !failed.is_empty() {
        bail!(
            "conformance: {} failed; to repeat: cargo xtask conformance --backend {}",
            failed.join(", "),
            failed[0]
        );
    }
    let advice = "check --filter and --logins, and the reasons for any skipped tests above";
    ensure!(report.has_passes(), "conformance: no test ran; {advice}");
    for Package { name, .. } in backends.iter().filter(|_| !args.backend.is_empty()) {
        let reports = runs.iter().filter(|run| run.backend == name).map(Run::report);
        let files: Vec<_> = reports.filter(|file| file.exists()).collect();
        ensure!(Report::read_files(&files)?.has_passes(), "conformance: no test of {name} ran; {advice}");
    }
    println!("conformance: {}", report.totals());
    Ok(())
}

/// Builds the suites of `backends`, with the same features as `test-all`, so that nothing is compiled twice.
fn build<'a>(backends: &[&'a Package]) -> Result<Vec<(&'a Package, Program)>> {
    let names =
        || backends.iter().flat_map(|backend| backend.tests()).filter(|test| test.starts_with(TARGET_PREFIX));
    let arguments = ["test", "--no-run"].into_iter().chain(Features::Common.arguments());
    let built: Vec<Program> = artifacts::build(arguments.chain(names().flat_map(|name| ["--test", name])))?;
    // Cargo also builds the binaries of each tested package, and reports them in any order.
    let mut suites = Vec::new();
    for program in built {
        let owner = backends.iter().find(|backend| program.manifest == backend.manifest_path);
        suites.extend(
            owner.filter(|_| program.name.starts_with(TARGET_PREFIX)).map(|backend| (*backend, program)),
        );
    }
    if suites.len() != names().count() {
        bail!("cargo built {} suites of {}", suites.len(), names().count());
    }
    suites.sort_by(|(a, a_program), (b, b_program)| {
        (&a.name, &a_program.name).cmp(&(&b.name, &b_program.name))
    });
    Ok(suites)
}

/// Returns the packages that run the suite and are listed in `names`, or all of them if it is empty.
fn choose<'a>(packages: &'a [Package], names: &[String]) -> Result<Vec<&'a Package>> {
    let known: Vec<_> = packages
        .iter()
        .filter(|package| package.tests().any(|test| test.starts_with(TARGET_PREFIX)))
        .collect();
    if names.is_empty() {
        return Ok(known);
    }
    let find = |name: &String| {
        let is_match =
            |package: &&&Package| package.name == *name || package.name.strip_prefix("lock-") == Some(name);
        known.iter().find(is_match).copied().with_context(|| {
            let known: Vec<_> =
                known.iter().map(|package| package.name.trim_start_matches("lock-")).collect();
            format!("there is no backend {name:?}; the backends are {}", known.join(", "))
        })
    };
    names.iter().map(find).collect()
}

#[cfg(test)]
mod tests {
    use super::choose;
    use crate::util::workspace::tests::package;

    #[test]
    fn backends_are_chosen_by_name() {
        let packages = [("lock-core", "keys"), ("lock-local", "conformance"), ("lock-setnx", "conformance")]
            .map(|(name, test)| package(name, &[test], true));
        let chosen = |names: &[&str]| {
            let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
            let chosen = choose(&packages, &names).map_err(|error| error.to_string());
            chosen
                .map(|chosen| chosen.iter().map(|package| package.name.clone()).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(chosen(&[]), Ok("lock-local lock-setnx".to_owned()));
        assert_eq!(chosen(&["setnx", "lock-local"]), Ok("lock-setnx lock-local".to_owned()));
        let unknown = "there is no backend \"core\"; the backends are local, setnx";
        assert_eq!(chosen(&["core"]), Err(unknown.to_owned()));
    }
}
