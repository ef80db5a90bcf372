//! `cargo xtask tutorial`: runs the examples in order, and starts the servers that they need.

use std::{
    io::{BufRead, BufReader},
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use duct::cmd;
use test_cluster::{KINDS, Kind, etcd, kube, minio, needs::Need, postgres, redis, zookeeper};

use crate::{
    servers::{ProvidedServers, Source},
    setup::{self, Consent, Skipped},
    util::{
        artifacts::{self, Program},
        progress::{format_duration, heading},
        workspace,
    },
};

/// The prefix of the lines in which an example prints its results. The summary repeats them.
const RESULT_PREFIX: &str = "=> ";

#[derive(Debug)]
struct Example {
    name: &'static str,
    servers: &'static [&'static Kind],
}

const EXAMPLES: &[Example] = &[
    Example { name: "01_local", servers: &[] },
    Example { name: "02_trylock", servers: &[] },
    Example { name: "03_setnx", servers: &[&redis::VOLATILE] },
    Example { name: "04_zk", servers: &[&zookeeper::KIND] },
    Example { name: "05_etcd", servers: &[&etcd::KIND] },
    Example { name: "06_redlock", servers: &[&redis::DURABLE] },
    Example { name: "07_shards", servers: &[&etcd::KIND, &etcd::SECOND] },
    Example { name: "08_once", servers: &[&redis::VOLATILE] },
    Example { name: "09_postgres", servers: &[&postgres::KIND] },
    Example { name: "10_read_write", servers: &[&redis::VOLATILE] },
    Example { name: "11_kube", servers: &[&kube::KIND] },
    Example { name: "12_s3", servers: &[&minio::KIND] },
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
    let selected: Vec<&Example> =
        if args.examples.is_empty() { EXAMPLES.iter().collect() } else { args.examples.clone() };
    let local: Vec<&Kind> = args.source.local(&servers_of(&selected));
    let mut needs: Vec<&Need> = args.source.needs(&local);
    // Only the tests use the pooler.
    needs.retain(|need| need.what != postgres::POOLER.what);
    let skipped: Skipped = if args.examples.is_empty() {
        setup::try_all(&local, &needs, &args.consent)?
    } else {
        // An example that is selected by name is never skipped.
        setup::ensure(&needs, &args.consent)?;
        Skipped::default()
    };
    let (unavailable, chosen): (Vec<&Example>, Vec<&Example>) = selected
        .iter()
        .partition(|example| skipped.servers().any(|server| example.servers.contains(&server)));
    println!("Building the examples");
    let programs = artifacts::build(["build", "--examples"].into_iter().chain(artifacts::ALL))?;

    let provided = args.source.provide(&servers_of(&chosen))?;
    let mut summary = String::new();
    let mut failed = Vec::new();
    for example in &chosen {
        let started = Instant::now();
        let (succeeded, results) = run_example(example, &programs, &provided)?;
        let mark = if succeeded { "✓" } else { "✗" };
        summary += &format!("{mark} {} ({})\n{results}", example.name, format_duration(started.elapsed()));
        failed.extend((!succeeded).then_some(example.name));
    }
    drop(provided);
    summary.extend(unavailable.iter().map(|example| format!("- {} (skipped)\n", example.name)));
    heading("Summary");
    println!("{summary}");
    skipped.print("the examples");
    let count = chosen.len();
    ensure!(failed.is_empty(), "{} of {count} examples failed: {}", failed.len(), failed.join(", "));
    println!("tutorial: {count} of {} examples ran", selected.len());
    Ok(())
}

fn servers_of(examples: &[&Example]) -> Vec<&'static Kind> {
    let is_used = |server: &&Kind| examples.iter().any(|example| example.servers.contains(server));
    KINDS.iter().copied().filter(is_used).collect()
}

/// Runs `example` and streams its output. Returns whether it succeeded, and its result lines.
fn run_example(
    example: &Example,
    programs: &[Program],
    provided: &ProvidedServers,
) -> Result<(bool, String)> {
    let name = example.name;
    heading(name);
    let program = programs.iter().find(|program| program.name == name);
    let program = program.with_context(|| format!("cargo built no example {name}"))?;
    let command = provided.configure(cmd!(&program.path).dir(workspace::root()).unchecked());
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
