//! The command line of `choose`.

use std::time::Duration;

use anyhow::{Result, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::runtime::Runtime;

use super::{Candidate, Finding, advice::Requirements, drive::Workload, measure, render, validate};

/// The servers to test, the workload and its limits, and requirements that can't be measured.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The servers to test, as a `lockctl` URL: redis://…, redlock:redis://…,…, postgres://…, etcd:http://…,… or
    /// zk://… (can be repeated)
    #[arg(long, value_name = "ADDRESS")]
    at: Vec<String>,
    /// A single Redis server. For every backend, credentials go in the URL: redis://user:password@host:port
    #[arg(long, value_name = "URL")]
    redis: Option<String>,
    /// Independent Redis servers, separated by commas. Use an odd number, and at least three
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    redlock: Vec<String>,
    /// The members of an etcd cluster, separated by commas
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    etcd: Vec<String>,
    /// The members of a ZooKeeper ensemble, separated by commas
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    zk: Vec<String>,
    /// How many locks your application acquires per second
    #[arg(long, value_name = "LOCKS/S", default_value_t = 100.0)]
    rate: f64,
    /// How long each lock is held, for example 5ms
    #[arg(long, value_name = "TIME", default_value = "5ms", value_parser = humantime::parse_duration)]
    hold: Duration,
    /// The number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 1000)]
    keys: usize,
    /// The percentage of acquires that use a single hot key. The rest use random keys
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0)]
    contention: f64,
    /// Test each backend for at most this many seconds
    #[arg(long, value_name = "S", default_value_t = 10)]
    max_seconds: u64,
    /// Never acquire more than this many locks per second, even if --rate is higher
    #[arg(long, value_name = "LOCKS/S", default_value_t = 2000.0)]
    max_rate: f64,
    /// Stop early if more than this percentage of operations fails
    #[arg(long, value_name = "PERCENT", default_value_t = 1.0)]
    max_errors: f64,
    /// All users of the lock are in one process
    #[arg(long)]
    one_process: bool,
    /// The lock must survive any single failure, including a failover or a power failure
    #[arg(long)]
    any_fault: bool,
    /// Clients race for one item and give up if they lose, and you can repair the rare case of two winners
    #[arg(long)]
    contest: bool,
}

impl Args {
    fn candidates(&self) -> Result<Vec<Candidate>> {
        let redlock = (!self.redlock.is_empty()).then(|| format!("redlock:{}", self.redlock.join(",")));
        let from_backend_flags =
            [self.redis.clone(), redlock, cluster_url("etcd", &self.etcd), cluster_url("zk", &self.zk)];
        self.at
            .iter()
            .cloned()
            .chain(from_backend_flags.into_iter().flatten())
            .map(|address| Candidate::new(&address))
            .collect()
    }

    /// Runs the workload, and prints the findings and the recommendation.
    pub(crate) fn run(&self) -> Result<()> {
        let candidates = self.candidates()?;
        ensure!(
            self.one_process || !candidates.is_empty(),
            "no servers specified; pass one with --at, for example --at redis://127.0.0.1:6379, or start local servers \
             with `cargo xtask cluster up`"
        );
        let workload = Workload {
            rate: self.rate.min(self.max_rate),
            hold: self.hold,
            keys: self.keys,
            hot_fraction: self.contention / 100.0,
            duration: Duration::from_secs(self.max_seconds),
            max_error_rate: self.max_errors / 100.0,
        };
        validate(&workload)?;
        if workload.rate < self.rate {
            println!(
                "--rate {} exceeds --max-rate, so the test runs at {} locks/s",
                self.rate, workload.rate
            );
        }
        let bar = ProgressBar::new(candidates.len() as u64);
        let style = ProgressStyle::with_template("{spinner} {pos}/{len} {elapsed} {wide_msg}");
        bar.set_style(style.expect("the template is a constant"));
        bar.enable_steady_tick(Duration::from_millis(200));
        let runtime = Runtime::new()?;
        let findings = runtime.block_on(measure(&candidates, &workload, &bar));
        bar.finish_and_clear();
        let &Self { one_process, any_fault, contest, rate, .. } = self;
        let requirements = Requirements { one_process, any_fault, contest, rate, tested_rate: workload.rate };
        println!("{}", render(&findings, &requirements));
        let failed: Vec<_> = findings
            .iter()
            .filter(|finding| finding.has_failed())
            .map(|finding| finding.backend.package())
            .collect();
        ensure!(failed.is_empty(), "the servers for {} failed during the test; see above", failed.join(", "));
        Ok(())
    }
}

impl Finding {
    /// Returns whether the servers failed, as opposed to just being too slow.
    pub(super) fn has_failed(&self) -> bool {
        self.stats.as_ref().map_or(true, |stats| stats.stop_reason.is_some() && stats.failed > 0)
    }
}

/// Joins `urls` into one `lock-any` URL. The flags accept credentials before any or all of the servers, but `lock-any`
/// only accepts them before the first, so they are moved there.
fn cluster_url(backend: &str, urls: &[String]) -> Option<String> {
    let split_userinfo = |url: &str| {
        let (scheme, rest) = url.split_at(url.find("://").map_or(0, |end| end + 3));
        let (credentials, server) =
            rest.rsplit_once('@').map_or((None, rest), |(credentials, server)| (Some(credentials), server));
        (credentials.map(str::to_owned), format!("{scheme}{server}"))
    };
    let (all_credentials, servers): (Vec<_>, Vec<_>) = urls.iter().map(|url| split_userinfo(url)).unzip();
    let (first, others) = servers.split_first()?;
    let (scheme, server) = first.split_at(first.find("://").map_or(0, |end| end + 3));
    let credentials = all_credentials
        .into_iter()
        .flatten()
        .next()
        .map_or_else(String::new, |credentials| credentials + "@");
    let others: String = others.iter().map(|server| format!(",{server}")).collect();
    Some(format!("{backend}:{scheme}{credentials}{server}{others}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::setup::Backend;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn servers_can_be_specified_by_url_or_by_backend_flag() {
        let ann = Some(("ann", "s,1"));
        for (args, backend, urls, credentials) in [
            ("--at redis://a", Backend::Setnx, vec!["redis://a"], None),
            ("--redis redis://:x@a", Backend::Setnx, vec!["redis://:x@a"], None),
            ("--at redlock:redis://a,redis://b", Backend::Redlock, vec!["redis://a", "redis://b"], None),
            ("--redlock redis://a,redis://b", Backend::Redlock, vec!["redis://a", "redis://b"], None),
            (
                "--at etcd:http://ann:s%2C1@a:1,http://b:1",
                Backend::Etcd,
                vec!["http://a:1", "http://b:1"],
                ann,
            ),
            (
                "--etcd http://ann:s%2C1@a:1,http://ann:s%2C1@b:1",
                Backend::Etcd,
                vec!["http://a:1", "http://b:1"],
                ann,
            ),
            ("--at postgres://b/shop", Backend::Postgres, vec!["postgres://b/shop"], None),
            ("--at zk://a,b/shop", Backend::Zk, vec!["a", "b/shop"], None),
            ("--zk a:2181,ann:s%2C1@b:2181/shop", Backend::Zk, vec!["a:2181", "b:2181/shop"], ann),
        ] {
            let program = Program::parse_from(["choose"].into_iter().chain(args.split(' ')));
            let candidates = program.args.candidates().unwrap_or_else(|error| panic!("{args}: {error}"));
            let [candidate] = &*candidates else { panic!("{args}: {candidates:?}") };
            let actual = candidate
                .credentials
                .as_ref()
                .map(|credentials| (&*credentials.user, &*credentials.password));
            assert_eq!(
                (candidate.backend, &*candidate.urls, actual),
                (backend, &*urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>(), credentials),
                "{args}"
            );
        }
    }
}
