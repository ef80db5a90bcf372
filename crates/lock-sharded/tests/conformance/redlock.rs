//! Runs the suite on Redlock clusters of three servers each.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use lock_sharded::{Key, Slot};
use test_cluster::{Scaled, given};

use crate::{fixture::ClusterAdmin, servers::Kind};

/// How long the last votes may take on a busy machine.
const STRAGGLER_TIMEOUT: Scaled = Scaled::from_secs(1);

pub(crate) struct RedlockAdmin;

impl ClusterAdmin for RedlockAdmin {
    const NAME: &'static str = "sharded over Redlocks";
    const KIND: Kind = Kind::Redlock;
    /// Each fixture needs at least six servers.
    const CONCURRENCY: usize = 4;

    /// A lock on a majority of the servers counts as one entry. A minority is polled again, because requests to the
    /// other servers may still be in flight.
    async fn entries(servers: &[String], prefix: &str, key: &Key) -> Result<Vec<String>> {
        let encoded =
            key.percent_encoded(|byte| byte.is_ascii_graphic() && !matches!(byte, b'{' | b'}' | b'%'));
        let name = format!("{prefix}:{{redslot:{:02x}}}:{encoded}", Slot::of(key).index());
        let started_at = Instant::now();
        loop {
            let vote_count = votes(servers, &name)?;
            if vote_count > servers.len() / 2 {
                return Ok(vec![name]);
            }
            if vote_count == 0 || started_at.elapsed() > Duration::from_millis(200) {
                return Ok(vec![name; vote_count]);
            }
            // why: a bounded poll of a condition
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits for the last votes first. Their requests are still in flight when a majority has voted, and a vote that
    /// arrived after the deletion would remain.
    async fn delete(servers: &[String], entries: &[String]) -> Result<()> {
        let started_at = Instant::now();
        for entry in entries {
            while (1..servers.len()).contains(&votes(servers, entry)?)
                && started_at.elapsed() < STRAGGLER_TIMEOUT.get()
            {
                // why: a bounded poll of a condition
                thread::sleep(Duration::from_millis(1));
            }
        }
        for (url, entry) in servers.iter().flat_map(|url| entries.iter().map(move |entry| (url, entry))) {
            given::redis(url, &["DEL", entry])?;
        }
        Ok(())
    }
}

/// Returns the number of servers on which the Redis key `name` exists.
fn votes(servers: &[String], name: &str) -> Result<usize> {
    let count = |url: &String| given::redis(url, &["EXISTS", name])?.as_int().context("expected an integer");
    let counts = servers.iter().map(count).collect::<Result<Vec<_>>>()?;
    Ok(usize::try_from(counts.iter().sum::<i64>())?)
}
