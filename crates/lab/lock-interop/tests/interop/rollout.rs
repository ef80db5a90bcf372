//! Three processes switch backends while they share a counter.

use std::{
    ffi::OsString,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
};

use anyhow::Result;
use test_cluster::{Etcd, Redis};

use crate::{
    agent,
    client::Client,
    counter::{self, Counter},
};

pub(crate) fn redis_to_etcd() -> Result<u32> {
    let (redis, etcd) = (Redis::start()?, Etcd::start()?);
    let etcd_url = format!("etcd:{}", etcd.url());
    let old = agent::command_line(&["ours", &redis.url()])?;
    let both = agent::command_line(&["ours", &etcd_url, &redis.url(), "{key}"])?;
    let new = agent::command_line(&["ours", &etcd_url])?;

    let mut fleet: [Client; 3] = [Client::start(&old)?, Client::start(&old)?, Client::start(&old)?];
    Counter::expect_lost_updates(&Client::start(&new)?, &fleet[0])?;

    let counter = Counter::default();
    for release in [both, new] {
        for _ in 0..fleet.len() {
            replace_first(&mut fleet, &release, &counter)?;
            // These are the newest and the oldest process.
            counter.take_turns(&fleet[0], &fleet[1])?;
            fleet.rotate_left(1);
        }
    }
    counter.check()
}

/// Restarts the first process with the command line `release`. The others keep working until it has done its rounds.
fn replace_first(fleet: &mut [Client; 3], release: &[OsString], counter: &Counter) -> Result<()> {
    let [first, second, third] = fleet;
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        let others = [second, third].map(|client| {
            scope.spawn(move || {
                while !is_done.load(SeqCst) {
                    counter.increment(client)?;
                }
                Ok(())
            })
        });
        let replaced: Result<()> = restart(first, release, counter);
        is_done.store(true, SeqCst);
        counter::join(others).and(replaced)
    })
}

fn restart(client: &mut Client, release: &[OsString], counter: &Counter) -> Result<()> {
    counter.increment(client)?;
    client.call("close")?;
    *client = Client::start(release)?;
    counter.work(client)
}
