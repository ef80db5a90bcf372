//! Clients with many tasks, whose requests are batched.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt;
use test_cluster::Behaviour;

use super::{FaultSpec, REMOTE_EXCEPT_REDLOCK};
use crate::lab::{Agent, BOTH, Lab, Load, PACE};

pub(super) const FAULTS: &[FaultSpec] =
    &[FaultSpec::new(70, "many tasks per client on a bad network", REMOTE_EXCEPT_REDLOCK, bad_network)];

/// The number of keys per client. Two of its tasks contend for each, and every fourth key is shared by all clients.
const KEYS: usize = 24;

/// Delays requests and responses, then also drops responses, and finally resets connections.
fn bad_network(lab: &Lab<'_>, load: &Load) -> Result<()> {
    const CYCLES: usize = 300;
    const REPETITIONS: usize = 15;
    for agent in &load.agents {
        for key in 0..KEYS {
            let owner = if key % 4 == 0 { 0 } else { agent.number };
            agent.contend(&format!("keys of {owner}/{key}"), 2, PACE)?;
        }
        // A new key costs several requests. If all clients started together, they would all time out on a busy server.
        lab.wait_for_cycles("lock cycles of many tasks", CYCLES / 3)?;
    }
    // After this, every key has its queue.
    lab.wait_for_cycles("lock cycles of all tasks", CYCLES)?;

    let fault = lab.begin_fault("requests and replies take 1 to 50 ms");
    slow_down(lab, load);
    let before = lab.servers.requests()?;
    lab.wait_for_cycles("lock cycles on a slow network", CYCLES)?;
    fault.fired(format!("{CYCLES} lock cycles took {} requests", lab.servers.requests()? - before));
    fault.end();

    for is_reset in [false, true] {
        let fault = lab.begin_fault(if is_reset { "connections are reset" } else { "replies are lost" });
        let connections = || load.agents.iter().map(Agent::connections).sum::<u64>();
        let before = connections();
        for _ in 0..REPETITIONS {
            slow_down(lab, load);
            load.agents.iter().for_each(if is_reset { Agent::reset } else { Agent::lose_next_reply });
            lab.sleep(lab.jittered(Duration::from_millis(60)));
        }
        ensure!(connections() > before, "no connection broke");
        fault.fired(format!("{} connections were reopened", connections() - before));
        fault.end();
    }
    Ok(())
}

fn slow_down(lab: &Lab<'_>, load: &Load) {
    for agent in &load.agents {
        for direction in BOTH {
            let delay = Duration::from_millis(lab.rng.lock().random_range(1..=50));
            agent.set_network(&[direction], Behaviour::Delay(delay));
        }
    }
}
