//! `cargo xtask conformance --servers`: runs the suite and each crate's own tests on all supported server versions.

use anyhow::{Result, bail, ensure};
use comfy_table::{Table, presets};
use test_cluster::timing;

use super::{Args, INCLUDE_SLOW, run::SHARDS};
use crate::{
    runner::{Failed, Job, Runner},
    setup::{self, Product, RELEASES, Release, Unpacked},
    util::{
        artifacts::{self, Features, Program},
        workspace::{self, Package, Target},
    },
};

/// The test results of one crate on one server version.
struct Row {
    server: String,
    backend: String,
    passed: u64,
    /// The tests that failed, but passed in isolation. The machine may have been too busy to renew all leases in time.
    flaky: Vec<String>,
    /// The tests that also failed in isolation, and the binaries that exited without reporting a result.
    failed: Vec<String>,
}

/// A downloaded server release, and the crates to test on it.
struct AvailableServer<'a> {
    release: &'static Release,
    unpacked: Unpacked,
    backends: Vec<&'a Package>,
}

pub(super) fn run(chosen: &[String], backends: &[&Package], args: &Args) -> Result<()> {
    let mut available = Vec::new();
    let mut missing = Vec::new();
    check_selection(chosen, backends, !args.backend.is_empty())?;
    for release in choose(chosen)? {
        let backends: Vec<_> = backends.iter().copied().filter(|backend| runs_on(backend, release)).collect();
        if backends.is_empty() {
            continue;
        }
        match release.get() {
            Ok(unpacked) => {
                println!("{} {}: {}", release.server, unpacked.version, unpacked.path.display());
                available.push(AvailableServer { release, unpacked, backends });
            }
            Err(reason) => missing.push(format!("cannot get {release}: {reason:#}")),
        }
    }
    missing.iter().for_each(|reason| println!("{reason}"));
    let has_zookeeper = available.iter().any(|server| server.release.server == Product::ZooKeeper);
    if has_zookeeper {
        setup::ensure(&[&test_cluster::zookeeper::JAVA], &args.consent)?;
    }

    let programs = if available.is_empty() { Vec::new() } else { build(&available)? };
    let logs = workspace::target().join("servers/logs");
    workspace::reset_dir(&logs)?;
    let runner = Runner::new(&logs);
    let mut rows = Vec::new();
    for (index, server) in available.iter().enumerate() {
        println!(
            "\n{} {} ({} of {})",
            server.release.server,
            server.unpacked.version,
            index + 1,
            available.len()
        );
        if let Some((part, tests)) = server.release.missing_feature {
            println!("  This build has no {part}, so tests with {tests} in their names are skipped.");
        }
        for backend in &server.backends {
            rows.push(server.test(backend, &programs, args.filter.as_deref(), &runner)?);
        }
    }
    summarize(&rows, &missing)
}

fn runs_on(backend: &Package, release: &Release) -> bool {
    release.server.backends().contains(&backend.name.as_str())
}

/// Fails if a server or a backend that the user has listed would not be tested.
fn check_selection(servers: &[String], backends: &[&Package], are_backends_listed: bool) -> Result<()> {
    let releases = choose(servers)?;
    for backend in backends.iter().filter(|_| are_backends_listed) {
        ensure!(
            releases.iter().any(|release| runs_on(backend, release)),
            "{} uses none of the selected server versions; test it without --servers",
            backend.name
        );
    }
    for release in releases.iter().filter(|_| !servers.is_empty()) {
        ensure!(
            backends.iter().any(|backend| runs_on(backend, release)),
            "none of the selected backends uses {release}; remove it from --servers"
        );
    }
    Ok(())
}

impl AvailableServer<'_> {
    /// Runs the test binaries of one crate, one at a time.
    fn test(
        &self,
        backend: &Package,
        programs: &[Program],
        filter: Option<&str>,
        runner: &Runner<'_>,
    ) -> Result<Row> {
        let Self { release, unpacked, .. } = self;
        let server = format!("{} {}", release.server, unpacked.version);
        let mut row =
            Row { server, backend: backend.name.clone(), passed: 0, flaky: Vec::new(), failed: Vec::new() };
        let scale = timing::requested_scale()?.unwrap_or(1);
        for program in programs.iter().filter(|program| program.manifest == backend.manifest_path) {
            let job = Job {
                label: format!("{release} {} {}", backend.name, program.name),
                // A filter doesn't have to match in every binary. `summarize` checks each crate instead.
                may_be_empty: true,
                flags: release
                    .missing_feature
                    .iter()
                    .flat_map(|(_, tests)| ["--skip", *tests])
                    .chain([INCLUDE_SLOW])
                    .map(str::to_owned)
                    .collect(),
                filter: filter.map(str::to_owned),
                variables: vec![
                    (unpacked.variable, unpacked.path.clone().into()),
                    ("RUST_LIB_BACKTRACE", "0".into()),
                    // Only the sharded suite reads this, and etcd is the only server whose versions it is tested on.
                    (SHARDS, "etcd".into()),
                ],
                ..Job::new(&backend.name, program)
            };
            row.run(runner, &job, scale);
        }
        Ok(row)
    }
}

impl Row {
    /// Runs `job` and adds its results. Each failed test is run again by itself, but counts as failed either way.
    fn run(&mut self, runner: &Runner<'_>, job: &Job, scale: u32) {
        let outcome = runner.run_one(job, scale, job.label.clone());
        self.passed += outcome.tally.passed;
        if let Some(Failed { log, .. }) = outcome.failed.first() {
            println!("  full output: {}", log.display());
        }
        for Failed { failure, .. } in outcome.failed {
            if failure.test.is_empty() {
                println!("{}", failure.output);
                self.failed.push(format!("{} exited without a result", job.label));
            } else if runner.passes_in_isolation(job, &failure.test, scale) {
                self.flaky.push(failure.test);
            } else {
                self.failed.push(failure.test);
            }
        }
    }
}

fn summarize(rows: &[Row], missing: &[String]) -> Result<()> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header(["server", "crate", "passed", "failed"]);
    let mut details = String::new();
    let mut count = 0;
    for Row { server, backend, passed, flaky, failed } in rows {
        let not_passed = flaky.len() + failed.len();
        table.add_row([server.clone(), format!("`{backend}`"), passed.to_string(), not_passed.to_string()]);
        let flaky = flaky.iter().map(|test| format!("{test} failed, but passed when it was run by itself"));
        let failed = failed.iter().map(|test| format!("{test} failed"));
        details.extend(flaky.chain(failed).map(|what| format!("{server}, {backend}: {what}\n")));
        count += not_passed;
    }
    println!("\n{table}\n{details}");
    missing.iter().for_each(|reason| println!("not tested: {reason}"));
    if count > 0 || !missing.is_empty() {
        bail!("conformance: {count} tests failed, and {} versions were not available", missing.len());
    }
    if let Some(Row { server, backend, .. }) = rows.iter().find(|row| row.passed == 0) {
        bail!(
            "conformance: no test of {backend} ran on {server}; check --filter, or select a crate with --backend"
        );
    }
    println!("conformance: every test passed on each version");
    Ok(())
}

/// Returns the releases that match `chosen`, such as `redis` or `redis@7.0`, or all releases if it is empty.
fn choose(chosen: &[String]) -> Result<Vec<&'static Release>> {
    if chosen.is_empty() {
        return Ok(RELEASES.iter().collect());
    }
    let mut releases = Vec::new();
    for text in chosen {
        let (server, version) =
            text.split_once('@').map_or((text.as_str(), None), |(server, version)| (server, Some(version)));
        let is_match = |release: &&Release| {
            release.server.to_string().eq_ignore_ascii_case(server)
                && version.is_none_or(|version| version == release.version)
        };
        let known = || {
            RELEASES
                .iter()
                .map(|release| release.to_string().replace(' ', "@").to_lowercase())
                .collect::<Vec<_>>()
                .join(", ")
        };
        let before = releases.len();
        releases.extend(RELEASES.iter().filter(is_match));
        if releases.len() == before {
            bail!("unknown server {text:?}; choose from {}", known());
        }
    }
    Ok(releases)
}

/// Builds the suite and the tests of the crates that are to be tested, with the same features as `test-all`.
fn build(available: &[AvailableServer]) -> Result<Vec<Program>> {
    let is_tested = |name: &str| {
        available.iter().any(|server| server.backends.iter().any(|backend| backend.name == name))
    };
    // Only ZooKeeper's tests need more features, for TLS.
    let features = if is_tested("lock-zk") { Features::All } else { Features::Common };
    let is_wanted = |package: &Package, target: &Target| target.kind == ["test"] && is_tested(&package.name);
    let mut programs = artifacts::build_tests(&workspace::packages()?, features, is_wanted)?;
    programs.retain(|program| program.is_test);
    programs.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(programs)
}

#[cfg(test)]
mod tests {
    use super::{Job, RELEASES, Row, Runner, check_selection, choose, summarize};
    use crate::util::workspace::tests::package;

    #[test]
    fn everything_that_is_listed_must_be_tested() {
        let [setnx, kube] = ["lock-setnx", "lock-kube"].map(|name| package(name, &[], true));
        assert!(check_selection(&[], &[&setnx, &kube], false).is_ok());
        assert!(check_selection(&[], &[&setnx], true).is_ok());
        assert!(check_selection(&[], &[&setnx, &kube], true).is_err());
        assert!(check_selection(&["redis".into(), "etcd".into()], &[&setnx], true).is_err());
    }

    #[test]
    fn a_version_without_tests_fails() {
        let row =
            |passed| Row { server: "a".into(), backend: "b".into(), passed, flaky: vec![], failed: vec![] };
        assert!(summarize(&[row(1)], &[]).is_ok());
        assert!(summarize(&[row(1), row(0)], &[]).is_err());
    }

    #[test]
    fn a_test_that_only_passes_its_retry_counts_as_failed() {
        let script = r"case $* in
            '--exact flaky') echo 'test result: ok. 1 passed; 0 failed' ;;
            *) printf '\nfailures:\n    flaky\n\ntest result: FAILED. 2 passed; 1 failed\n'; exit 1 ;;
        esac";
        let logs = tempfile::tempdir().unwrap();
        let binary = Some(("/bin/sh".into(), logs.path().to_owned()));
        let job = Job {
            label: "fake".into(),
            binary,
            flags: ["-c", script, "sh"].map(String::from).into(),
            ..Job::default()
        };
        let mut row =
            Row { server: "a".into(), backend: "b".into(), passed: 0, flaky: vec![], failed: vec![] };
        row.run(&Runner::new(logs.path()), &job, 1);
        assert_eq!(row.flaky, ["flaky"]);
        assert_eq!((row.passed, row.failed.len()), (2, 0));
        assert!(summarize(&[row], &[]).is_err());
    }

    #[test]
    fn the_weekly_workflow_tests_every_server() {
        let mut servers: Vec<_> =
            RELEASES.iter().map(|release| release.server.to_string().to_lowercase()).collect();
        servers.dedup();
        let matrix = format!("server: [{}]", servers.join(", "));
        assert!(
            include_str!("../../../.github/workflows/servers.yml").contains(&matrix),
            "expected {matrix}"
        );
    }

    #[test]
    fn servers_are_selected_by_name_and_optional_version() {
        let chosen = |text: &str| {
            choose(&[text.to_owned()]).unwrap().iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(chosen("zookeeper"), ["ZooKeeper 3.8", "ZooKeeper 3.9"]);
        assert_eq!(chosen("Redis@7.0"), ["Redis 7.0"]);
        let error = choose(&["redis@1".to_owned()]).unwrap_err().to_string();
        assert!(error.contains("redis@7.0"), "{error}");
    }
}
