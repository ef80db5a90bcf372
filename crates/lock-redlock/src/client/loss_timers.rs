//! Timers on the servers that measure the time since a data loss, so that no client has to outlive the wait.
//!
//! A client that sees a loss ID makes each voting server store its current time under that ID. A survey of the servers'
//! metadata returns the ages of these timers. The age of a loss is the age that its timers have reached on a majority
//! of all servers. This is safe for the following reasons:
//!
//! - **Delayed requests.** A timer starts after its loss ID was read, and therefore after the last lost vote. A
//!   delayed, repeated or lost request can only start a timer later or delete it, which makes the wait longer.
//! - **Another loss.** A server gets a new loss ID if it loses its data again, or restarts or loads a replica's data
//!   while it has no vote. IDs never repeat, and `restore_vote.lua` rejects an old one. A server that stores timers and
//!   is rolled back has either no timer or a valid one.
//! - **Clock steps.** Each server only compares its clock with itself. A backward step makes the wait longer. Forward
//!   steps only make it shorter if they happen on a majority, and no lock is guaranteed to survive that anyway. The
//!   server that lost its data doesn't count, because a new machine is the most likely to step its clock.
//! - **Tokens and shard slots.** These must be read after the wait. The duration of a survey is subtracted from the
//!   ages, so one correct clock proves that the wait was over before any server was read.
//! - **Field names.** They contain a space, so they aren't read as token counters, and a hyphen, so they aren't read as
//!   slot registers.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;

use crate::{
    client::Servers,
    protocol::scripts::{LOSS_TIMERS, Request, TimerAges},
};

/// The timers that a survey found on the voting servers, with the index of each server.
#[derive(Default)]
pub(crate) struct LossTimers(Vec<(usize, TimerAges)>);

impl LossTimers {
    pub(crate) fn add(&mut self, index: usize, ages: TimerAges) {
        self.0.push((index, ages));
    }

    /// Returns the age that the timers for `loss_id` have reached on a majority, or `None` if too few are running.
    pub(crate) fn age(&self, loss_id: &str, majority: usize) -> Option<Duration> {
        let mut ages: Vec<u64> = self.0.iter().filter_map(|(_, ages)| ages.get(loss_id).copied()).collect();
        ages.sort_unstable();
        ages.into_iter().nth_back(majority - 1).map(Duration::from_millis)
    }

    /// Starts the missing timers for `loss_ids`. If `is_complete`, all servers have responded to the survey, so any
    /// other timer is obsolete and is deleted.
    pub(crate) async fn update(&self, servers: &Servers, loss_ids: &[&str], is_complete: bool) {
        let requests = self.0.iter().filter_map(|(index, ages)| {
            let mut arguments: Vec<String> = Vec::new();
            for loss_id in loss_ids.iter().filter(|loss_id| !ages.contains_key(**loss_id)) {
                arguments.extend(["start", loss_id].map(str::to_owned));
            }
            for loss_id in ages.keys().filter(|loss_id| is_complete && !loss_ids.contains(&loss_id.as_str()))
            {
                arguments.extend(["delete", loss_id].map(str::to_owned));
            }
            if arguments.is_empty() {
                return None;
            }
            let request =
                Request { script: &LOSS_TIMERS, keys: vec![servers.names.metadata.clone()], arguments };
            Some(Arc::clone(&servers.voters[*index]).send::<u8>(Arc::new(request)))
        });
        for error in join_all(requests).await.into_iter().filter_map(Result::err) {
            // The next survey retries this.
            tracing::debug!(%error, "cannot store when a data loss was detected");
        }
    }
}
