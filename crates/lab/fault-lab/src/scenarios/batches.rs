//! Many tasks of each client, whose requests go out together.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt;
use test_cluster::Behaviour;

use super::{REZP, Row};
use crate::lab::{Agent, BOTH, Lab, Load, PACE};

pub(super) const ROWS: &[Row] =
    &[Row::new(70, "many tasks of each client, on a bad network", REZP, bad_network)];

/// The keys of each client, for which two of its tasks contend. All clients share every fourth.
const KEYS: usize = 24;

/// Requests and replies are slow, then replies are lost too, then connections are cut.
fn bad_network(lab: &Lab<'_>, load: &Load) -> Result<()> {
    const ROUNDS: usize = 300;
    const TIMES: usize = 15;
    for agent in &load.agents {
        for key in 0..KEYS {
            let owner = if key % 4 == 0 { 0 } else { agent.number };
            agent.contend(&format!("keys of {owner}/{key}"), 2, PACE)?;
        }
        // A new key costs several requests. If all began at once, a busy server would answer none in time.
        lab.cycles("rounds of many tasks", ROUNDS / 3)?;
    }
    // Each key has its queue then.
    lab.cycles("rounds of all tasks", ROUNDS)?;

    let fault = lab.fault("requests and replies take 1 to 50 ms");
    slow_down(lab, load);
    let before = lab.servers.requests()?;
    lab.cycles("rounds on a slow network", ROUNDS)?;
    fault.fired(format!("{ROUNDS} rounds took {} requests", lab.servers.requests()? - before));
    fault.end();

    for is_cut in [false, true] {
        let fault = lab.fault(if is_cut { "connections are cut" } else { "replies are lost" });
        let connections = || load.agents.iter().map(Agent::connections).sum::<u64>();
        let before = connections();
        for _ in 0..TIMES {
            slow_down(lab, load);
            load.agents.iter().for_each(if is_cut { Agent::reset } else { Agent::lose_next_reply });
            lab.let_pass(lab.about(Duration::from_millis(60)));
        }
        ensure!(connections() > before, "no connection broke");
        fault.fired(format!("{} connections broke and were made anew", connections() - before));
        fault.end();
    }
    Ok(())
}

fn slow_down(lab: &Lab<'_>, load: &Load) {
    for agent in &load.agents {
        for direction in BOTH {
            let delay = Duration::from_millis(lab.dice.lock().random_range(1..=50));
            agent.network(&[direction], Behaviour::Delay(delay));
        }
    }
}
