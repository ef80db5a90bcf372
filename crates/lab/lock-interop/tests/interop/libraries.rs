//! Our clients share a counter with those of another library.

use std::{ffi::OsString, net::SocketAddr};

use anyhow::Result;
use test_cluster::{Cluster, Etcd, Postgres, Redis, ZooKeeper, peers, redis::DURABLE, tools};

use crate::{
    agent::{self, KEY, TTL},
    client::Client,
    counter::Counter,
};

pub(crate) fn rslock_on_one_server() -> Result<u32> {
    let redis = Redis::start()?;
    share_counter(&redis.url(), "plain", "{key}", &agent::command_line(&["rslock", &redis.url()])?)
}

pub(crate) fn rslock_on_three_servers() -> Result<u32> {
    let servers: Box<dyn Cluster> = (DURABLE.start)(3)?;
    let urls: String = DURABLE.urls(servers.addresses().iter().map(SocketAddr::port));
    share_counter(&format!("redlock:{urls}"), "plain", "{key}", &agent::command_line(&["rslock", &urls])?)
}

pub(crate) fn etcdctl_lock() -> Result<u32> {
    let etcd = Etcd::start()?;
    let theirs = agent::command_line(&["etcdctl", &etcd.url()])?;
    share_counter(&format!("etcd:{}", etcd.url()), "mutex", "{key}", &theirs)
}

pub(crate) fn pg_advisory_lock() -> Result<u32> {
    let postgres = Postgres::start()?;
    let theirs = agent::command_line(&["advisory", &postgres.url()])?;
    share_counter(&postgres.url(), "advisory", "hashtext:{key}", &theirs)
}

pub(crate) fn redis_py() -> Result<u32> {
    let redis = Redis::start()?;
    let theirs = script(peers::python()?, "peer.py", &["redis-py", &redis.url(), KEY]);
    share_counter(&redis.url(), "plain", "{key}", &theirs)
}

pub(crate) fn kazoo() -> Result<u32> {
    let zookeeper = ZooKeeper::start()?;
    let server: String = zookeeper.address().to_string();
    let theirs = script(peers::python()?, "peer.py", &["kazoo", &server, &format!("/{KEY}")]);
    share_counter(&format!("zk://{server}"), "kazoo", "/{key}", &theirs)
}

pub(crate) fn curator() -> Result<u32> {
    let zookeeper = ZooKeeper::start()?;
    let server: String = zookeeper.address().to_string();
    let theirs = script(peers::java_with_curator()?, "Curator.java", &[&server, &format!("/{KEY}")]);
    share_counter(&format!("zk://{server}"), "curator", "/{key}", &theirs)
}

/// Appends a `file` in `peers/`, its `arguments` and the TTL to the command line of an interpreter.
fn script(mut argv: Vec<OsString>, file: &str, arguments: &[&str]) -> Vec<OsString> {
    argv.push(tools::workspace_root().join("crates/lab/lock-interop/peers").join(file).into());
    argv.extend(arguments.iter().map(OsString::from));
    argv.push(TTL.get().as_secs().to_string().into());
    argv
}

/// Runs two clients with the command line `theirs`, and two of ours that also lock `name` with `protocol`.
fn share_counter(url: &str, protocol: &str, name: &str, theirs: &[OsString]) -> Result<u32> {
    let [mut their_victim, mut their_survivor] = [Client::start(theirs)?, Client::start(theirs)?];
    let without_secondary = Client::start(&agent::command_line(&["ours", url])?)?;
    Counter::expect_lost_updates(&without_secondary, &their_victim)?;
    without_secondary.call("close")?;

    let ours = agent::command_line(&["ours", url, &format!("{protocol}+{url}"), name])?;
    let [mut our_victim, mut our_survivor] = [Client::start(&ours)?, Client::start(&ours)?];
    let counter = Counter::default();
    counter.take_turns(&our_victim, &their_victim)?;
    counter.contend([&mut our_victim, &mut their_victim, &mut our_survivor, &mut their_survivor])?;
    counter.kill_holder(our_victim, &their_survivor)?;
    counter.kill_holder(their_victim, &our_survivor)?;
    counter.contend([&mut our_survivor, &mut their_survivor])?;
    counter.check()
}
