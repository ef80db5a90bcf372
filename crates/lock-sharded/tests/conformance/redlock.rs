//! The suite over clusters of three independent Redis servers each.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use lock_sharded::{Key, Slot};
use test_cluster::{Scaled, given};

use crate::{fixture::Operator, servers::Kind};

/// How long the last votes may take on a busy machine.
const LAST_VOTES: Scaled = Scaled::from_secs(1);

pub(crate) struct OfRedlock;

impl Operator for OfRedlock {
    const NAME: &'static str = "sharded over Redlocks";
    const KIND: Kind = Kind::Redlock;
    /// Six servers or more for each.
    const CONCURRENCY: usize = 4;

    /// The record of a majority is one. Anything less is looked at once more: what goes to the others may still be on
    /// its way.
    async fn places(servers: &[String], prefix: &str, key: &Key) -> Result<Vec<String>> {
        let encoded =
            key.percent_encoded(|byte| byte.is_ascii_graphic() && !matches!(byte, b'{' | b'}' | b'%'));
        let name = format!("{prefix}:{{redslot:{:02x}}}:{encoded}", Slot::of(key).index());
        let look = Instant::now();
        loop {
            let there = votes(servers, &name)?;
            if there > servers.len() / 2 {
                return Ok(vec![name]);
            }
            if there == 0 || look.elapsed() > Duration::from_millis(200) {
                return Ok(vec![name; there]);
            }
            // why: a bounded poll of a condition
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits for the last votes first: they are still asked for when a majority has voted, and one that came after the
    /// deletion would stay.
    async fn delete(servers: &[String], places: &[String]) -> Result<()> {
        let look = Instant::now();
        for place in places {
            while (1..servers.len()).contains(&votes(servers, place)?) && look.elapsed() < LAST_VOTES.get() {
                // why: a bounded poll of a condition
                thread::sleep(Duration::from_millis(1));
            }
        }
        for (url, place) in servers.iter().flat_map(|url| places.iter().map(move |place| (url, place))) {
            given::redis(url, &["DEL", place])?;
        }
        Ok(())
    }
}

/// How many of the servers have something under this name.
fn votes(servers: &[String], name: &str) -> Result<usize> {
    let count = |url: &String| given::redis(url, &["EXISTS", name])?.as_int().context("a count");
    let counts = servers.iter().map(count).collect::<Result<Vec<_>>>()?;
    Ok(usize::try_from(counts.iter().sum::<i64>())?)
}
