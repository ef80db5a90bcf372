//! The procedures under "Maintenance" in the backends' READMEs, none of which may cost a lock.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use test_cluster::{EtcdCluster, Mysql, Postgres, Proxy, Redis, Sentinel, eventually, process, scaled};

use super::{ETCD_ZK, FaultSpec, Mysql as OnMysql, Postgres as OnPostgres, SETNX};
use crate::{
    event::Invariant,
    lab::{
        AgentOptions, Lab, ServerSetup, mysql,
        workload::{TIMEOUT, Workload},
    },
};

const KEY: &str = "kept";

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::custom(75, "planned Sentinel failover", SETNX, sentinel_failover)
        .server_setup(ServerSetup::Custom)
        .mixed()
        .quick(SETNX),
    FaultSpec::custom(75, "planned switchover", &[OnPostgres], switchover)
        .server_setup(ServerSetup::Custom)
        .mixed()
        .quick(&[OnPostgres]),
    FaultSpec::custom(75, "planned switchover", &[OnMysql], mysql_switchover)
        .server_setup(ServerSetup::Custom)
        .mixed(),
    FaultSpec::custom(75, "planned restart of the leader", ETCD_ZK, restart_leader).long_ttl().mixed(),
];

/// Runs `procedure` under the mixed workload, while another client holds a lock with the default TTL.
fn maintain(lab: &Lab<'_>, urls: Option<String>, procedure: impl FnOnce() -> Result<String>) -> Result<()> {
    let options = AgentOptions { urls, ..AgentOptions::default() };
    let ttl = Some(scaled(Duration::from_secs(10)));
    let holder = lab.start_agent_with(AgentOptions { ttl, ..options.clone() })?;
    holder.hold(KEY)?;
    let workload = Workload::start(lab, options)?;
    let fault = lab.begin_fault("planned maintenance");
    fault.fired(procedure()?);
    lab.wait_for_cycles("lock cycles after the maintenance", 10)?;
    fault.end();
    lab.release_held(&holder, KEY)?;
    workload.finish()
}

fn wait_until(what: &str, condition: impl Fn() -> Result<bool>) -> Result<()> {
    eventually(what, TIMEOUT.get(), || {
        ensure!(condition()?, "not yet");
        Ok(())
    })
}

fn sentinel_failover(lab: &Lab<'_>) -> Result<()> {
    const PING_PERIOD: &str = "repl-ping-replica-period";
    let builder = Redis::builder().config(PING_PERIOD, "1");
    let old = builder.clone().start()?;
    let new = builder.clone().replica_of(old.port()).start()?;
    let other = builder.replica_of(old.port()).config("replica-priority", "0").start()?;
    let sentinel = Sentinel::start(&old, "locks")?;
    let info = |redis: &Redis, field: &str| -> Result<String> {
        let info = redis.command(&["INFO"])?.text();
        let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        Ok(value.with_context(|| format!("INFO has no {field}"))?.to_owned())
    };
    let offset = |redis| info(redis, "master_repl_offset");
    maintain(lab, Some(format!("redis+sentinel://127.0.0.1:{}/locks", sentinel.port())), || {
        old.command(&["CONFIG", "SET", PING_PERIOD, "1000000"])?;
        old.command(&["CLIENT", "PAUSE", "60000", "WRITE"])?;
        for replica in [&new, &other] {
            wait_until("a replica to catch up", || Ok(offset(replica)? == offset(&old)?))?;
        }
        // A primary only pings while it has a replica, so Sentinel must not move this one yet.
        other.pause()?;
        sentinel.command(&["SENTINEL", "FAILOVER", "locks"])?;
        wait_until("the promotion", || Ok(sentinel.master_port("locks")? == new.port()))?;
        // Without the first step, a ping would now put both other servers ahead of the new primary.
        lab.sleep(Duration::from_secs(2));
        other.resume()?;
        old.follow(new.port())?;
        old.command(&["CLIENT", "UNPAUSE"])?;
        old.command(&["CONFIG", "SET", PING_PERIOD, "1"])?;
        wait_until("both servers to follow", || Ok(info(&new, "connected_slaves")? == "2"))?;
        let full_syncs = info(&new, "sync_full")?;
        let text = format!("no server needs a full sync: sync_full:{full_syncs}");
        lab.expect(Invariant::Progress, full_syncs == "0", text);
        Ok(format!("Sentinel reports the primary {}", new.address()))
    })
}

fn switchover(lab: &Lab<'_>) -> Result<()> {
    let old = Postgres::start()?;
    let new = old.standby()?;
    maintain(lab, Some(format!("postgres://postgres@{},{}", old.address(), new.address())), || {
        wait_until("replication", || Ok(old.sql("SELECT state FROM pg_stat_replication")? == "streaming"))?;
        old.sql("CHECKPOINT")?;
        let pid = old.pid().context("the primary is running")?;
        process::signal(pid, Signal::INT)?;
        wait_until("the fast shutdown", || Ok(!process::is_running(pid)))?;
        new.promote()?;
        new.end_recovery_pause()?;
        Ok(format!("{} was promoted", new.address()))
    })
}

fn mysql_switchover(lab: &Lab<'_>) -> Result<()> {
    let [old, new] = Mysql::semi_synchronous()?;
    let balancer = Proxy::start(old.address())?;
    maintain(lab, Some(test_cluster::mysql::url(balancer.port())), || {
        old.sql("SET GLOBAL read_only = ON")?;
        mysql::catch_up(&old, &new)?;
        mysql::promote(&new)?;
        balancer.retarget(new.address());
        new.end_recovery_pause()?;
        Ok(format!("{} was promoted", new.address()))
    })
}

fn restart_leader(lab: &Lab<'_>) -> Result<()> {
    maintain(lab, None, || {
        let leader = lab.servers.leader()?;
        if let Some(cluster) = lab.servers.downcast::<EtcdCluster>() {
            cluster.move_leader(cluster.follower()?)?;
            cluster[leader].call("/v3/maintenance/defragment", "{}")?;
        }
        lab.servers.at(leader).restart()?;
        Ok(format!("server {leader} was restarted, and server {} leads", lab.servers.leader()?))
    })
}
