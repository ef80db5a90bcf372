//! `cargo xtask tutorial`: runs the examples in order. Each starts as soon as its own dependencies are ready.

mod builds;

use std::{
    io::{BufRead, BufReader},
    path::Path,
    thread::{self, Scope},
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use duct::cmd;
use test_cluster::{Kind, etcd, kube, minio, mysql, needs::Need, postgres, redis, zookeeper};

use self::builds::Builds;
use crate::{
    servers::{ProvidedServers, Source},
    setup::{self, Consent, Skipped},
    util::{
        artifacts::{self, WORKSPACE},
        progress::{format_duration, heading},
        workspace,
    },
};

/// The prefix of the lines in which an example prints its results. The summary repeats them.
const RESULT_PREFIX: &str = "=> ";

#[derive(Debug)]
struct Example {
    name: &'static str,
    /// The feature of the `examples` package that it requires.
    feature: Option<&'static str>,
    servers: &'static [&'static Kind],
}

const EXAMPLES: &[Example] = &[
    Example { name: "01_local", feature: None, servers: &[] },
    Example { name: "02_trylock", feature: None, servers: &[] },
    Example { name: "03_setnx", feature: Some("lock-setnx"), servers: &[&redis::VOLATILE] },
    Example { name: "04_zk", feature: Some("lock-zk"), servers: &[&zookeeper::KIND] },
    Example { name: "05_etcd", feature: Some("lock-etcd"), servers: &[&etcd::KIND] },
    Example { name: "06_redlock", feature: Some("lock-redlock"), servers: &[&redis::DURABLE] },
    Example { name: "07_shards", feature: Some("lock-sharded"), servers: &[&etcd::KIND, &etcd::SECOND] },
    Example { name: "08_once", feature: Some("lock-setnx"), servers: &[&redis::VOLATILE] },
    Example { name: "09_postgres", feature: Some("lock-postgres"), servers: &[&postgres::KIND] },
    Example { name: "10_read_write", feature: Some("lock-setnx"), servers: &[&redis::VOLATILE] },
    Example { name: "11_kube", feature: Some("lock-kube"), servers: &[&kube::KIND] },
    Example { name: "12_s3", feature: Some("lock-object"), servers: &[&minio::KIND] },
    Example { name: "13_failover", feature: Some("lock-setnx"), servers: &[&redis::REPLICATED] },
    Example { name: "14_mysql", feature: Some("lock-mysql"), servers: &[&mysql::KIND] },
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The examples to run, such as `01 03`. By default, all of them run, except those whose server is missing and
    /// cannot be downloaded
    #[arg(value_name = "EXAMPLE", value_parser = find_example)]
    examples: Vec<&'static Example>,
    /// Has no effect. The examples always share their dependencies with the tests
    #[arg(long, hide = true)]
    workspace: bool,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    args.source.check()?;
    thread::scope(|scope| run_all(args, scope))
}

fn run_all<'scope>(args: &Args, scope: &'scope Scope<'scope, '_>) -> Result<()> {
    let selected: Vec<&Example> =
        if args.examples.is_empty() { EXAMPLES.iter().collect() } else { args.examples.clone() };
    let mut skipped = Skipped::default();
    let mut summary = String::new();
    let mut failed = Vec::new();
    let mut count = 0;
    let mut builds: Option<Builds> = None;
    for (index, example) in selected.iter().enumerate() {
        heading(example.name);
        if !example.download_servers(args, &mut skipped)? {
            println!("Skipped, because its server is missing. The summary explains how to get it.");
            summary += &format!("- {} (skipped)\n", example.name);
            continue;
        }
        let program = match &builds {
            Some(builds) => builds.wait_for(example.name)?,
            None => artifacts::build_one(example.name, example.build_arguments().split(' '))?,
        };
        // The in-process examples measure throughput, which a build would distort.
        if builds.is_none() && selected[index..].iter().all(|example| !example.servers.is_empty()) {
            let later = selected[index + 1..].iter().map(|later| (later.name, later.build_arguments()));
            builds = Some(Builds::start(scope, later.collect()));
        }
        let provided = args.source.provide(example.servers)?;
        println!();
        let started = Instant::now();
        let (succeeded, results) = run_example(example.name, &program, &provided)?;
        let mark = if succeeded { "✓" } else { "✗" };
        summary += &format!("{mark} {} ({})\n{results}", example.name, format_duration(started.elapsed()));
        failed.extend((!succeeded).then_some(example.name));
        count += 1;
    }
    heading("Summary");
    println!("{summary}");
    skipped.print("the examples");
    ensure!(failed.is_empty(), "{} of {count} examples failed: {}", failed.len(), failed.join(", "));
    println!("tutorial: {count} of {} examples ran", selected.len());
    Ok(())
}

impl Example {
    /// Downloads the missing servers, and returns whether all are available. Adds the others to `skipped`.
    fn download_servers(&self, args: &Args, skipped: &mut Skipped) -> Result<bool> {
        let is_available =
            |skipped: &Skipped| !skipped.servers().any(|server| self.servers.contains(&server));
        let mut needs: Vec<&Need> = args.source.needs(self.servers);
        // Only the tests use the pooler.
        needs.retain(|need| need.what != postgres::POOLER.what);
        if !args.examples.is_empty() {
            // An example that is selected by name is never skipped.
            setup::ensure(&needs, &args.consent)?;
        } else if is_available(skipped) {
            skipped.append(setup::try_all(&args.source.local(self.servers), &needs, &args.consent)?);
        }
        Ok(is_available(skipped))
    }

    /// Returns the cargo arguments that build the example, with the features that its dependencies have in the tests.
    fn build_arguments(&self) -> String {
        const FEW_PACKAGES: &str = "-p examples -p shared-features -p xtask";
        let selection: String = match self.feature {
            // In the whole workspace, `lock-sharded` depends on every backend.
            Some("lock-sharded") => {
                format!("{FEW_PACKAGES} --features shared-features/etcd,examples/lock-sharded")
            }
            Some(feature) => {
                format!("{} --features shared-features/backends,examples/{feature}", WORKSPACE.join(" "))
            }
            // Cargo downloads the dependencies of all selected packages, even those that it doesn't build.
            None => FEW_PACKAGES.to_owned(),
        };
        format!("build --no-default-features --example {} {selection}", self.name)
    }
}

/// Runs an example and streams its output. Returns whether it succeeded, and its result lines.
fn run_example(name: &str, program: &Path, provided: &ProvidedServers) -> Result<(bool, String)> {
    let command = provided.configure(cmd!(program).dir(workspace::root()).unchecked());
    let output = command.reader().with_context(|| format!("cannot run example {name}"))?;
    let mut results = String::new();
    for line in BufReader::new(&output).lines() {
        let line = line.with_context(|| format!("cannot read the output of example {name}"))?;
        println!("{line}");
        results.extend(line.strip_prefix(RESULT_PREFIX).map(|result| format!("    {result}\n")));
    }
    let exit = output.try_wait()?.expect("duct waits for the process at EOF");
    Ok((exit.status.success(), results))
}

/// Finds an example by its number or its name.
fn find_example(text: &str) -> Result<&'static Example, String> {
    let is_match = |example: &&Example| {
        let number = example.name.split('_').next().unwrap_or_default();
        text == example.name || text == number || text == number.trim_start_matches('0')
    };
    EXAMPLES.iter().find(is_match).ok_or_else(|| {
        let known = EXAMPLES.iter().map(|example| example.name).collect::<Vec<_>>();
        format!("the examples are {}", known.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::find_example;

    #[test]
    fn every_example_is_in_the_tutorial() {
        let packages = crate::util::workspace::packages().unwrap();
        let examples = packages.iter().find(|package| package.name == "examples").unwrap();
        let targets = examples.targets.iter().filter(|target| target.kind == ["example"]);
        let listed: Vec<_> = super::EXAMPLES.iter().map(|example| example.name).collect();
        assert_eq!(targets.map(|target| &target.name).collect::<Vec<_>>(), listed);
    }

    #[test]
    fn examples_are_found_by_number_and_by_name() {
        for text in ["03", "3", "03_setnx"] {
            assert_eq!(find_example(text).unwrap().name, "03_setnx");
        }
        assert!(find_example("99").unwrap_err().starts_with("the examples are 01_local, 02_trylock, "));
    }
}
