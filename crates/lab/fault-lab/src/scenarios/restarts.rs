//! Servers that come back, or are replaced, with all, some or none of their data.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use test_cluster::{
    Behaviour, Direction, EtcdCluster, Postgres, Proxy, Redis, Server, ZooKeeperCluster, eventually,
};

use super::{EZ, Etcd, Expected, Postgres as OnPostgres, Q, REMOTE, RQ, Redlock, Row, Setnx, Zk};
use crate::{
    agent::{Command, Gap},
    event::{How, Invariant},
    lab::{Agent, Boot, LOCK, Lab, Load, PATIENCE, Special},
};

const BELIEF: &[Invariant] = &[Invariant::Belief];

const FORGETS: Expected = Expected::Limit(
    BELIEF,
    "a Redis that forgot its keys gives them to the next who asks, until the holder's next renewal",
);

/// Where tokens are the order of the queue, they are checked as that too.
const BEGINS_ANEW: Expected = Expected::Limit(
    &[Invariant::Belief, Invariant::Tokens, Invariant::Order],
    "a cluster that forgot everything is another one: its tokens begin anew, and its locks are free",
);

const LAGS: Expected = Expected::Limit(
    BELIEF,
    "replication is asynchronous: what is promoted may lack the hold, and the writes that it fenced",
);

const DELETED: &str =
    "what an operator deletes is given to the next at once, before the holder's next renewal";

pub(super) const ROWS: &[Row] = &[
    Row::new(6, "one voter of three restarted empty", Q, |lab, _| voter(lab, false)).overlapping().quick(Q),
    Row::new(7, "power lost: data of before", RQ, |lab, _| set_back(lab, true))
        .overlapping()
        .limits(&[(Setnx, FORGETS)]),
    Row::new(12, "leader cut off from the other servers", EZ, leader_cut_off).boot(Boot::Isolable).quick(EZ),
    Row::new(31, "memory full", RQ, memory_full).quick(&[Setnx]),
    Row::alone(33, "failover to a replica that lags", &[Setnx, OnPostgres], failover)
        .boot(Boot::Own)
        .overlapping()
        .limits(&[(Setnx, LAGS), (OnPostgres, LAGS)]),
    Row::new(38, "hold deleted by an operator", RQ, deleted)
        .overlapping()
        .quick(&[Redlock])
        .limits(&[
            (Setnx, Expected::Limit(BELIEF, DELETED)),
            // A deletion server by server may also hit a vote of the next holder.
            (Redlock, Expected::Limit(&[Invariant::Belief, Invariant::Owner], DELETED)),
        ]),
    Row::new(42, "servers restarted empty", &[Setnx, Redlock, Etcd, Zk], |lab, _| set_back(lab, false))
        .overlapping()
        .limits(&[(Setnx, FORGETS), (Etcd, BEGINS_ANEW), (Zk, BEGINS_ANEW)]),
    // On a busy machine an election takes seconds.
    Row {
        leases: 6,
        ..Row::new(43, "each server stopped and killed in turn, data kept", REMOTE, rolling)
            .quick(&[Setnx, Etcd, Zk])
    },
    Row::new(46, "one voter of three restarted from an older snapshot", Q, |lab, _| voter(lab, true))
        .overlapping()
        .limits(&[(
            Redlock,
            Expected::Limit(
                BELIEF,
                "what a server loads from its disk is believed: a snapshot older than a vote takes the vote back",
            ),
        )]),
];

/// Data as it is now, to be put back later: what a machine has on its disk when the power fails.
struct Snapshot<'a>(&'a Redis, tempfile::TempDir);

impl<'a> Snapshot<'a> {
    fn take(redis: &'a Redis) -> Result<Self> {
        let copy = tempfile::Builder::new().prefix("fault-lab-").tempdir()?;
        copy_all(&redis.data(), copy.path())?;
        Ok(Self(redis, copy))
    }

    /// Kills the server, and starts it with this data.
    fn put_back(&self) -> Result<()> {
        self.0.kill()?;
        std::fs::remove_dir_all(self.0.data())?;
        copy_all(self.1.path(), &self.0.data())?;
        self.0.restart()
    }
}

fn copy_all(from: &Path, to: &Path) -> Result<()> {
    let copied = std::process::Command::new("cp").arg("-RT").args([from, to]).status()?;
    ensure!(copied.success(), "cannot copy {}", from.display());
    Ok(())
}

/// A holder whose servers forgot its hold must be told by its next renewal, and what it does late be refused.
fn told_of_the_loss(lab: &Lab<'_>, holder: &Agent, lock: &str) -> Result<()> {
    lab.expect_lost(holder, lock);
    lab.expect(Invariant::ActsLate, !holder.work(lock, Gap::None)?, "and works no more");
    lab.release_lost(holder, lock)
}

/// All servers come back without data, or with the data of before the acquire; of several Redis, as many as the
/// majority can do without, which a hold with all votes outlives.
fn set_back(lab: &Lab<'_>, to_snapshots: bool) -> Result<()> {
    let (holder, rival): (Agent, Agent) = (lab.agent()?, lab.agent()?);
    let is_outlived = lab.backend == Redlock;
    let count = lab.servers.count() - if is_outlived { lab.servers.majority() } else { 0 };
    let snapshots =
        (0..if to_snapshots { count } else { 0 }).map(|index| Snapshot::take(lab.servers.redis(index)));
    let snapshots = snapshots.collect::<Result<Vec<_>>>()?;
    // A snapshot has the load's lock as held, so only another lock is free after it is restored.
    let lock = if is_outlived || to_snapshots { "kept" } else { LOCK };
    holder.hold(lock)?;
    let data = if to_snapshots { "with the data of before" } else { "without data" };
    let fault = lab.fault(format!("SIGKILL of {count} servers, and a restart {data}"));
    if to_snapshots {
        snapshots.iter().try_for_each(Snapshot::put_back)?;
    } else if is_outlived {
        (0..count).try_for_each(|index| lab.servers.redis(index).restart_without_data())?;
    } else {
        lab.servers.empty()?;
    }
    fault.fired(format!("process {:?} serves {data}", lab.servers.at(0).pid()));
    if !is_outlived {
        if to_snapshots && rival.acquire(lock, How::Try)?.is_ok() {
            rival.release(lock)?.ok();
        }
        fault.end();
        return told_of_the_loss(lab, &holder, lock);
    }
    lab.cycles("rounds of the majority", 3)?;
    lab.let_pass(lab.ttl);
    fault.end();
    lab.release_kept(&holder, lock)
}

/// A hold has three votes of five, and one of the three servers comes back without them: it must not vote again before
/// every lease of before is over. With a snapshot of before the vote, which it takes for the truth, it does.
fn voter(lab: &Lab<'_>, to_snapshot: bool) -> Result<()> {
    let (victim, other, redis) = (lab.agent()?, lab.agent()?, lab.servers.redis(0));
    for proxy in &victim.process.proxies[lab.servers.majority()..] {
        proxy.reject_connections(true);
        proxy.reset_all();
    }
    for _ in 0..2 {
        let snapshot = Snapshot::take(redis)?;
        let lock = if to_snapshot { "kept" } else { LOCK };
        victim.hold(lock)?;
        let fault = lab.fault("SIGKILL of one of three voters, and a restart without its vote");
        if to_snapshot {
            snapshot.put_back()?
        } else {
            redis.restart_without_data()?
        }
        fault.fired(format!("process {:?} serves older data, or none", redis.pid()));
        if to_snapshot && other.acquire(lock, How::For(lab.ttl.as_millis() as u64))?.is_ok() {
            other.release(lock)?.ok();
        }
        fault.end();
        lab.let_pass(lab.ttl * 3 / 2);
        victim.release(lock)?.ok();
        lab.cycles("rounds after the restart", 3)?;
    }
    Ok(())
}

/// Every server is stopped for a moment, and then killed and restarted with its data, one after another, the leader
/// too: neither the holder nor who waits for it loses anything.
fn rolling(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let (holder, waiter) = (lab.agent()?, lab.agent()?);
    holder.hold("kept")?;
    let waiting = waiter.wait_for("kept")?;
    let others_serve =
        || if lab.servers.count() > 1 { lab.cycles("rounds without the server", 3) } else { Ok(()) };
    for (index, server) in lab.servers.servers().into_iter().enumerate() {
        let fault = lab.fault(format!("SIGSTOP and SIGKILL of server {index}, and a restart with its data"));
        let old = server.pid();
        server.pause()?;
        others_serve()?;
        server.resume()?;
        lab.cycles("rounds when the server goes on", 3)?;
        server.kill()?;
        others_serve()?;
        server.restart()?;
        fault.fired(format!("process {old:?} was killed, {:?} serves", server.pid()));
        fault.end();
        lab.cycles("rounds after the restart", 3)?;
    }
    if let Some(cluster) = lab.servers.of::<EtcdCluster>() {
        change_members(lab, cluster)?;
    }
    let verified = holder.ask(Command::Verify { lock: "kept".to_owned() })?;
    lab.expect(Invariant::Owner, verified.is_ok(), format!("the servers still have the hold: {verified:?}"));
    lab.release_kept(&holder, "kept")?;
    lab.expect_served(&waiter, &waiting, "kept", lab.recovery())
}

/// A member joins, gets a vote, and leaves again.
fn change_members(lab: &Lab<'_>, cluster: &EtcdCluster) -> Result<()> {
    let fault = lab.fault("a member joins and leaves");
    // etcd lets nobody in before its members have seen each other for some seconds.
    let joined = eventually("a new member", PATIENCE, || cluster.add_learner())?;
    let status: Value = serde_json::from_str(&joined.call("/v3/maintenance/status", "{}")?)?;
    let id = status["header"]["member_id"].as_str().context("etcd tells no member")?.to_owned();
    let at_leader = |what: &str| {
        let path = format!("/v3/cluster/member/{what}");
        cluster[cluster.leader()?].call(&path, &format!(r#"{{"ID": "{id}"}}"#))
    };
    eventually("the vote of the new member", PATIENCE, || at_leader("promote"))?;
    lab.cycles("rounds with four members", 5)?;
    at_leader("remove")?;
    fault.fired(format!("member {id} was promoted and removed"));
    fault.end();
    lab.cycles("rounds with three members", 5)
}

/// The leader is cut off from the others, for more than a lease, with a holder that knows no other server.
fn leader_cut_off(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let leader = lab.servers.leader()?;
    let servers = Some(vec![lab.servers.at(leader).address()]);
    let (holder, rival) = (lab.special_agent(Special { servers, ..Special::default() })?, lab.agent()?);
    holder.hold("kept")?;
    let waiting = rival.wait_for("kept")?;
    let fault = lab.fault(format!("server {leader}, which leads, is cut off from the others"));
    lab.servers.isolate(leader)?;
    if let Some(ensemble) = lab.servers.of::<ZooKeeperCluster>() {
        let is_deserted = || match ensemble.node(leader).mode() {
            Ok(mode) => anyhow::bail!("it is {mode}"),
            Err(error) => Ok(format!("server {leader} serves nobody: {error:#}")),
        };
        fault.fired(eventually("a leader that serves nobody", PATIENCE, is_deserted)?);
        lab.expect_lost(&holder, "kept");
    } else {
        let next = eventually("another leader", PATIENCE, || {
            let next = lab.servers.leader()?;
            ensure!(next != leader, "server {next} leads");
            Ok(next)
        })?;
        fault.fired(format!("the others follow server {next}"));
        lab.cycles("rounds under the next leader", 3)?;
        // It still tells the next leader what its clients ask for, so the hold may stand, or not.
        lab.let_pass(lab.ttl);
    }
    lab.let_pass(lab.ttl);
    lab.servers.rejoin(leader)?;
    fault.end();
    holder.release("kept")?.ok();
    lab.expect_served(&rival, &waiting, "kept", lab.recovery() + lab.ttl)?;
    lab.expect_free("kept")
}

/// Redis has no memory for more keys: acquires fail, releases and renewals do not.
fn memory_full(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let holder = lab.agent()?;
    holder.hold("kept")?;
    let fault = lab.fault("maxmemory is below what is used");
    let set = |value: &str| {
        let command = ["CONFIG", "SET", "maxmemory", value];
        (0..lab.servers.count()).try_for_each(|index| lab.servers.redis(index).command(&command).map(drop))
    };
    set("1")?;
    let refused = holder.acquire("other", How::Try)?;
    fault.fired(format!("an acquire answers {refused:?}"));
    lab.expect_unavailable(&refused);
    lab.let_pass(lab.ttl * 2);
    lab.release_kept(&holder, "kept")?;
    set("0")?;
    fault.end();
    Ok(())
}

/// The primary dies before its replica has the hold, and the replica takes over.
fn failover(lab: &Lab<'_>) -> Result<()> {
    if lab.backend == OnPostgres {
        let primary = Postgres::start()?;
        let follow = || {
            let standby = primary.standby()?;
            standby.sql("ALTER SYSTEM SET primary_conninfo = ''")?;
            standby.sql("SELECT pg_reload_conf()")?;
            eventually("a standby that hears no more", PATIENCE, || {
                let receivers = standby.sql("SELECT count(*) FROM pg_stat_wal_receiver")?;
                ensure!(receivers == "0", "it still listens");
                Ok(())
            })?;
            Ok(standby)
        };
        return replaced(lab, &primary, follow, Postgres::promote);
    }
    let master = Redis::start()?;
    let link = Proxy::start(master.address())?;
    let follow = || {
        let replica = Redis::builder().replica_of(link.port()).start()?;
        link.set(Direction::ToClient, Behaviour::Stall);
        Ok(replica)
    };
    replaced(lab, &master, follow, |replica| {
        link.reject_connections(true);
        link.reset_all();
        replica.command(&["REPLICAOF", "NO", "ONE"]).map(drop)
    })
}

/// Replaces `primary` by a server that lacks all since it began to `follow`.
fn replaced<S: Server>(
    lab: &Lab<'_>,
    primary: &S,
    follow: impl FnOnce() -> Result<S>,
    promote: impl FnOnce(&S) -> Result<()>,
) -> Result<()> {
    // Not the load's lock, which the replica considers held until that lease has expired.
    let lock: &str = "kept";
    let of = |server: &S| Special { servers: Some(vec![server.address()]), ..Special::default() };
    let load = lab.load_with(|| of(primary))?;
    let (holder, rival) = (lab.special_agent(of(primary))?, lab.special_agent(of(primary))?);
    let replica = follow()?;
    holder.hold(lock)?;
    let fault = lab.fault("the primary is killed, and a replica that lags is promoted");
    primary.kill()?;
    promote(&replica)?;
    for agent in load.agents.iter().chain([&holder, &rival]) {
        agent.process.proxies[0].retarget(replica.address());
        agent.reset();
    }
    fault.fired(format!("{} is the primary now", replica.address()));
    if rival.acquire(lock, How::Try)?.is_ok() {
        rival.release(lock)?.ok();
    }
    fault.end();
    lab.expect_lost(&holder, lock);
    lab.release_lost(&holder, lock)?;
    lab.finish_with(Some(&load), || of(&replica))
}

/// An operator deletes what holds a lock.
fn deleted(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let holder = lab.agent()?;
    // Where the holder is told only by its next renewal, the next holder comes before.
    let is_watched = lab.backend.has_entries();
    let lock = if is_watched { "kept" } else { LOCK };
    holder.hold(lock)?;
    let fault = lab.fault("an operator deletes the hold");
    lab.servers.delete(&lab.prefix, lock)?;
    let at = Instant::now();
    fault.fired(format!("what held {lock:?} is gone"));
    lab.expect_lost(&holder, lock);
    let (took, bound) = (at.elapsed(), if is_watched { Duration::from_secs(1) } else { lab.ttl / 2 });
    let text = format!("the holder is told within {bound:?}: {took:?}");
    lab.expect(Invariant::Loss, took <= bound + Duration::from_millis(100), text);
    fault.end();
    lab.release_lost(&holder, lock)?;
    holder.hold(lock)?;
    lab.release_kept(&holder, lock)
}
