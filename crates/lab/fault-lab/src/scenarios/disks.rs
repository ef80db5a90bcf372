//! Disks that take their time.

use std::time::Duration;

use anyhow::{Context, Result};
use test_cluster::{Persistence, Redis};

use super::{EZ, Etcd, Expected, OLD_ETCD, Q, R, Row, Setnx};
use crate::{
    event::{Answer, How, Invariant},
    lab::{Boot, LOCK, Lab, Load, PATIENCE, Special},
    slow_disk::SlowDisk,
};

pub(super) const ROWS: &[Row] = &[
    Row::new(21, "disks of a minority stuck", Q, of_a_minority).overlapping(),
    Row::new(21, "the leader's disk stuck", EZ, of_the_leader)
        .boot(Boot::Isolable)
        .overlapping()
        .limits(&[(Etcd, OLD_ETCD)]),
    Row::alone(47, "killed while a log synced each second is stuck", R, unsynced)
        .boot(Boot::Own)
        .long_leases()
        .overlapping()
        .limits(&[(
            Setnx,
            Expected::Limit(
                &[Invariant::Belief],
                "appendfsync everysec answers before the disk has it: use always",
            ),
        )]),
];

/// The disks of as many servers as the majority can do without take two seconds to sync, and Redis waits for them.
fn of_a_minority(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let holder = lab.agent()?;
    holder.hold("kept")?;
    let minority = lab.servers.count() - lab.servers.majority();
    let fault = lab.fault(format!("syncs of {minority} servers take two seconds"));
    let slow =
        |index| SlowDisk::begin(lab.servers.redis(index).pid().context("it runs")?, Duration::from_secs(2));
    let disks = (0..minority).map(slow).collect::<Result<Vec<_>>>()?;
    let proofs = disks.iter().map(|disk| disk.wait_until_stuck("redis")).collect::<Result<Vec<_>>>()?;
    fault.fired(proofs.join("; "));
    lab.cycles("rounds of the majority", 3)?;
    lab.let_pass(lab.ttl * 2);
    drop(disks);
    fault.end();
    lab.release_kept(&holder, "kept")
}

/// Each sync of the leader takes longer than a lease, with a holder that knows no other server.
fn of_the_leader(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let leader = lab.servers.leader()?;
    let server = lab.servers.at(leader);
    let servers = Some(vec![server.address()]);
    let (holder, other) = (lab.special_agent(Special { servers, ..Special::default() })?, lab.agent()?);
    holder.hold(LOCK)?;
    let fault = lab.fault(format!("each sync of server {leader}, which leads, takes four leases"));
    let disk = SlowDisk::begin(server.pid().context("it runs")?, lab.ttl * 4)?;
    // Only what is written is synced.
    let writing = other.wait_for("other")?;
    fault.fired(disk.wait_until_stuck(if lab.backend == Etcd { "etcd" } else { "SyncThread" })?);
    lab.let_pass(lab.ttl * 3);
    drop(disk);
    fault.end();
    holder.release(LOCK)?.ok();
    lab.expect_served(&other, &writing, "other", lab.recovery() + PATIENCE)
}

/// While a sync of the log is stuck, Redis answers from memory, and a kill takes that with it.
fn unsynced(lab: &Lab<'_>) -> Result<()> {
    let redis = Redis::builder().persistence(Persistence::Aof).start()?;
    let own = || Special { servers: Some(vec![redis.address()]), ..Special::default() };
    let load = lab.load_with(own)?;
    let (holder, other) = (lab.special_agent(own())?, lab.special_agent(own())?);
    // Every two seconds Redis writes without waiting for the sync, and then a kill takes nothing with it.
    const TRIES: usize = 8;
    for _ in 0..TRIES {
        let disk = SlowDisk::begin(redis.pid().context("Redis runs")?, Duration::from_secs(20))?;
        let fault = lab.fault("a sync of the log takes 20 s, and the server is killed meanwhile");
        let proof = disk.wait_until_stuck("bio_aof")?;
        holder.hold(LOCK)?;
        disk.kill_the_process()?;
        redis.restart()?;
        // Those who queue hear of it later than the holder.
        let is_taken = other.acquire(LOCK, How::Try)?.is_ok_and(|answer| answer != Answer::Busy);
        fault.fired(proof);
        fault.end();
        if is_taken {
            other.release(LOCK)?.ok();
            lab.expect_lost(&holder, LOCK);
            lab.release_lost(&holder, LOCK)?;
            break;
        }
        holder.release(LOCK)?.ok();
    }
    lab.finish_with(Some(&load), own)
}
