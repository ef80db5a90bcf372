//! Tests `also_locking` with real processes. See "Other libraries and rollouts" in `docs/internals/testing.md`.

mod agent;
mod client;
mod counter;
mod libraries;
mod rollout;

use std::{env, process::ExitCode};

use anyhow::Result;
use libtest_mimic::{Arguments, Trial};
use test_cluster::peers;

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    if let [agent::FLAG, arguments @ ..] = &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        let Err(error) = agent::run(arguments) else { return ExitCode::SUCCESS };
        // The test reads this instead of a response, and includes it in its failure.
        println!("{error:#}");
        return ExitCode::FAILURE;
    }

    let mut trials: Vec<Trial> = vec![
        trial("rslock_on_one_server", libraries::rslock_on_one_server),
        trial("rslock_on_three_servers", libraries::rslock_on_three_servers),
        trial("etcdctl_lock", libraries::etcdctl_lock),
        trial("pg_advisory_lock", libraries::pg_advisory_lock),
        trial("rollout_from_redis_to_etcd", rollout::redis_to_etcd),
    ];
    // These aren't marked as ignored, because `test-all --full` runs ignored tests.
    if env::var_os(peers::ALL_VARIABLE).is_some() {
        trials.extend([
            trial("redis_py", libraries::redis_py),
            trial("kazoo", libraries::kazoo),
            trial("curator", libraries::curator),
        ]);
    }
    let mut arguments = Arguments::from_args();
    // The default is one test per core, but these spend most of their time waiting for leases to expire.
    arguments.test_threads.get_or_insert(5);
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Wraps a test that returns how many updates its clients made.
fn trial(name: &'static str, test: fn() -> Result<u32>) -> Trial {
    Trial::test(name, move || {
        let updates: u32 = test().map_err(|error| format!("{error:#}"))?;
        println!("{name}: none of {updates} updates was lost");
        Ok(())
    })
}
