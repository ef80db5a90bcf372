//! Tests each kind of server through the common `Server` and `Cluster` interface.

use std::time::Duration;

use anyhow::{Result, ensure};
use test_cluster::{Cluster, Etcd, Kind, Postgres, ZooKeeper, etcd, eventually, postgres, redis, zookeeper};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Kills and restarts each server in turn, the leader last, and then deletes all data.
#[track_caller]
fn check_is_killed_restarted_and_emptied(kind: Kind, count: usize) {
    let cluster = (kind.start)(count).unwrap();
    let leader = if count == 3 { cluster.leader().unwrap() } else { 0 };
    for index in (leader + 1..=leader + count).map(|index| index % count) {
        let server = cluster.at(index);
        let port = server.address().port();
        assert!((kind.url)(port).contains(&port.to_string()));
        server.pause().unwrap();
        server.kill().unwrap();
        assert!(server.pid().is_none() && (kind.leads)(port).is_err(), "the killed server is still running");
        if count == 3 {
            assert_ne!(cluster.leader().unwrap(), index);
        }
        server.restart().unwrap();
        eventually("the server to be ready", TIMEOUT, || (kind.leads)(port)).unwrap();
    }
    assert!(cluster.requests().is_ok());
    cluster.empty().unwrap();
}

#[test]
fn redis_is_killed_restarted_and_emptied() {
    check_is_killed_restarted_and_emptied(redis::VOLATILE, 1);
    check_is_killed_restarted_and_emptied(redis::DURABLE, 2);
}

#[test]
fn etcd_is_killed_restarted_and_emptied() {
    check_is_killed_restarted_and_emptied(etcd::KIND, 3);
}

#[test]
fn zookeeper_is_killed_restarted_and_emptied() {
    check_is_killed_restarted_and_emptied(zookeeper::KIND, 3);
}

#[test]
fn postgres_commits_survive_a_kill() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql("CREATE TABLE kept AS SELECT 1 AS number")?;
    postgres.pause()?;
    postgres.kill()?;
    assert!((postgres::KIND.leads)(postgres.port()).is_err());
    postgres.restart()?;
    assert_eq!(postgres.sql("SELECT number FROM kept")?, "1");
    ensure!(postgres.requests()? > 0, "no requests were counted");
    Ok(())
}

/// An isolated member can't receive or can't send writes until it rejoins, so the others must elect a new leader.
fn check_isolated_leader_is_replaced(cluster: &dyn Cluster) -> Result<()> {
    let old = cluster.leader()?;
    cluster.isolate(old)?;
    eventually("another leader", TIMEOUT, || {
        ensure!(cluster.leader()? != old, "the isolated member is still the leader");
        Ok(())
    })?;
    cluster.rejoin(old)
}

#[test]
fn an_isolated_etcd_leader_is_replaced() -> Result<()> {
    check_isolated_leader_is_replaced(&Etcd::builder().proxied_peers().start_cluster(3)?)
}

#[test]
fn an_isolated_zookeeper_follower_stops_serving() -> Result<()> {
    let ensemble = ZooKeeper::builder().proxied().start_cluster(3)?;
    let follower = (ensemble.leader()? + 1) % 3;
    ensemble.isolate(follower);
    eventually("the follower to detect the partition", TIMEOUT, || {
        let mode = ensemble.node(follower).mode();
        ensure!(mode.is_err(), "its mode is {mode:?}");
        Ok(())
    })?;
    ensemble.rejoin(follower);
    eventually("the follower to rejoin", TIMEOUT, || ensemble.node(follower).mode().map(drop))
}

#[test]
fn default_config_uses_the_server_defaults() -> Result<()> {
    let redis = test_cluster::Redis::builder().default_config().start()?;
    let save = redis.command(&["CONFIG", "GET", "save"])?.texts();
    assert!(save[1].contains("3600 1"), "{save:?}");

    let settings = ZooKeeper::builder().default_config().start()?.command("conf")?;
    assert!(settings.contains("minSessionTimeout=4000\nmaxSessionTimeout=40000"), "{settings}");

    let cluster_id = |etcd: Etcd| -> Result<String> {
        let status = etcd.call("/v3/maintenance/status", "{}")?;
        Ok(status.split("\"cluster_id\":\"").nth(1).unwrap_or_default().split('"').next().unwrap().to_owned())
    };
    let default_cluster_id = || cluster_id(Etcd::builder().default_config().start()?);
    assert_eq!(
        default_cluster_id()?,
        default_cluster_id()?,
        "default servers should have the same cluster ID"
    );
    assert_ne!(default_cluster_id()?, cluster_id(Etcd::start()?)?);
    Ok(())
}
