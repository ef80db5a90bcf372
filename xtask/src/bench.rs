//! `cargo xtask bench` and `cargo xtask choose`: build and run `lock-bench`.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::builder::PossibleValuesParser;
use duct::{Expression, cmd};
use test_cluster::{Kind, etcd, mysql, needs::Need, postgres, redis, zookeeper};

use crate::{
    setup::{self, Consent, Product, RELEASES},
    util::{artifacts, progress::step, workspace},
};

/// The benchmark crate. It is built in release mode, as applications are.
const PROGRAM: &str = "lock-bench";

const BACKENDS: [&str; 7] = ["local", "setnx", "redlock", "etcd", "zk", "postgres", "mysql"];
const CASES: [&str; 18] = [
    "uncontended",
    "keys",
    "reused",
    "frozen",
    "handover",
    "work",
    "long",
    "cold",
    "fleet",
    "trips",
    "held",
    "idle",
    "recovery",
    "contest",
    "permits",
    "readers",
    "writes",
    "failover",
];
const PARTS: [&str; 7] = ["backlog", "refusals", "holders", "features", "lock-all", "files", "registers"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Benchmark only this backend and the libraries that it is compared with (can be repeated)
    #[arg(long, value_name = "NAME", value_parser = PossibleValuesParser::new(BACKENDS))]
    backend: Vec<String>,
    /// Run only this case (can be repeated). The cases are described in docs/internals/benchmarks.md
    #[arg(long, value_name = "NAME", value_parser = PossibleValuesParser::new(CASES))]
    case: Vec<String>,
    /// Run a shorter benchmark that takes about five minutes after the build. It skips the slow cases unless --case
    /// selects them
    #[arg(long)]
    quick: bool,
    /// Write all results to FILE as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// First build the benchmark for etcd's Go client into target/bench, so that it is included
    #[arg(long)]
    peers: bool,
    /// Measure long backlogs, a full semaphore and keys with many holders instead. This takes about six minutes
    #[arg(long, group = "tables", conflicts_with_all = ["case", "quick", "json", "peers"])]
    overload: bool,
    /// Time the features other than single locks instead, on Redis unless --backend selects another server
    #[arg(long, group = "tables", conflicts_with_all = ["case", "quick", "json", "peers"])]
    features: bool,
    /// With --overload or --features, measure only this part (can be repeated)
    #[arg(long, value_name = "NAME", value_parser = PossibleValuesParser::new(PARTS))]
    #[arg(requires = "tables", conflicts_with_all = ["case", "quick", "json", "peers"])]
    part: Vec<String>,
    /// Measure the figures of the documentation, and write its tables and chart. This takes about 40 minutes
    #[arg(long, conflicts_with_all = ["backend", "case", "quick", "json", "tables", "part"])]
    docs: bool,
    #[command(flatten)]
    consent: Consent,
}

#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct ChooseArgs {
    /// Options that describe your servers and workload. Pass `--help` to list them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    arguments: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    setup::ensure(&needs(&args.backend), &args.consent)?;
    let dir = workspace::target().join("bench");
    if args.peers || args.docs {
        build_go_benchmark(&dir)?;
    }
    if args.docs {
        // The etcd of Debian 12 is older than our minimum version.
        let newest = RELEASES.iter().rfind(|release| release.server == Product::Etcd);
        let etcd = newest.expect("etcd is tested").get()?;
        return run_checked(&cmd!(build()?, "docs").env(etcd.variable, etcd.path));
    }
    let tables = [(args.overload, "overload"), (args.features, "features")];
    let command = tables.into_iter().find_map(|(is_set, command)| is_set.then_some(command));
    let mut arguments = vec![command.unwrap_or("run").to_owned()];
    arguments.extend(args.backend.iter().flat_map(|backend| ["--backend".to_owned(), backend.clone()]));
    if command.is_some() {
        arguments.extend(args.part.iter().flat_map(|part| ["--part".to_owned(), part.clone()]));
        return run_program(arguments.into_iter());
    }
    arguments.extend(args.case.iter().flat_map(|case| ["--case".to_owned(), case.clone()]));
    arguments.extend(args.quick.then(|| "--quick".to_owned()));
    let command_line = format!("cargo xtask bench {}", arguments[1..].join(" "));
    if let Some(json) = &args.json {
        arguments.extend(["--json".to_owned(), json.display().to_string()]);
    }
    run_program(arguments.into_iter().chain(["--called".to_owned(), command_line]))
}

/// The directory in which Debian installs Go libraries.
const GO_LIBRARIES: &str = "/usr/share/gocode";

/// Builds the benchmark for etcd's Go client. `lock-bench` runs it if it exists in `dir`.
fn build_go_benchmark(dir: &Path) -> Result<()> {
    if !Path::new(GO_LIBRARIES).join("src/go.etcd.io/etcd/clientv3/concurrency").exists() {
        println!("Skipping etcd's Go Mutex; install the Debian package golang-etcd-server-dev to build it");
        return Ok(());
    }
    let source = workspace::root().join("crates/lab/lock-bench/peers/etcd_mutex.go");
    let go = cmd!("go", "build", "-o", dir.join("etcd_mutex"), source)
        .env("GO111MODULE", "off")
        .env("GOPATH", GO_LIBRARIES)
        .env("GOCACHE", dir.join("go"));
    step("etcd's Go Mutex", &go, &dir.join("peers.log"))
}

/// Runs `lock-bench choose`. It needs no setup, because the user provides the servers.
pub(crate) fn choose(args: &ChooseArgs) -> Result<()> {
    run_program(["choose".to_owned()].into_iter().chain(args.arguments.iter().cloned()))
}

/// Returns the software that the servers of `backends` require. An empty list selects all backends.
fn needs(backends: &[String]) -> Vec<&'static Need> {
    let is_chosen = |name: &str| backends.is_empty() || backends.iter().any(|backend| backend == name);
    let servers: [(&str, Kind); 5] = [
        ("setnx", redis::VOLATILE),
        ("redlock", redis::DURABLE),
        ("etcd", etcd::KIND),
        ("zk", zookeeper::KIND),
        ("mysql", mysql::KIND),
    ];
    let needs = servers.iter().filter(|(name, _)| is_chosen(name)).flat_map(|(_, server)| server.needs);
    // `postgres::KIND` also requires a connection pooler, which only the tests use.
    needs.copied().chain(is_chosen("postgres").then_some(&postgres::NEED)).collect()
}

fn run_program(arguments: impl Iterator<Item = String>) -> Result<()> {
    run_checked(&cmd(build()?, arguments))
}

fn build() -> Result<PathBuf> {
    println!("Building {PROGRAM} in release mode; the first build takes a few minutes");
    artifacts::build_one(
        PROGRAM,
        ["build", "--release", "--package", PROGRAM, "--package", "lockctl", "--features=lockctl/etcd"],
    )
}

fn run_checked(command: &Expression) -> Result<()> {
    workspace::run_checked(command, &format!("{PROGRAM} failed; see above")).map(drop)
}
