//! Waits until a write would survive a crash, because a replica has it or it is on disk.
//!
//! This polls `INFO`. A long `WAIT` or `WAITAOF` would block a connection that other tasks share, only covers the
//! writes of that connection, and needs more permissions.

use std::{collections::HashMap, time::Duration};

use lock_core::{
    Error, ErrorKind, Result,
    backend::{Effect, restart_timeout},
};
use redis::{FromRedisValue, Value};
use tokio::time::{self, Instant};

use crate::{
    client::{Node, Response},
    protocol::{
        info::fields,
        scripts::{INFO, Script},
    },
};

/// Replicas acknowledge once per second, and `appendfsync everysec` syncs as often. The server's timer can be late.
const SYNC_INTERVAL: Duration = Duration::from_millis(1200);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// When a server syncs its append-only file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncPolicy {
    Never,
    EverySecond,
    Always,
}

/// What `INFO` shows about where a server's writes are.
struct Copies {
    /// Changes if the server restarts or is replaced.
    history: String,
    offset: u64,
    /// The offset that each online replica has acknowledged.
    replicas: Vec<u64>,
    has_aof: bool,
    /// Whether a sync is running, or writes can't reach the append-only file.
    is_busy: bool,
}

impl Copies {
    fn parse(info: &str) -> Self {
        let field = |name| fields(Some(info), name).next().unwrap_or_default();
        // A tool that reads the replication stream has port 0.
        let replicas = info
            .lines()
            .filter(|line| !line.contains(",port=0,"))
            .filter_map(|line| line.split_once(",state=online,offset=")?.1.split(',').next()?.parse().ok());
        Self {
            history: [field("run_id"), field("master_replid")].concat(),
            offset: field("master_repl_offset").parse().unwrap_or(u64::MAX),
            replicas: replicas.collect(),
            has_aof: field("aof_enabled") == "1",
            is_busy: field("aof_pending_bio_fsync") != "0"
                || field("aof_last_write_status") != "ok"
                // The file is being created.
                || field("aof_rewrite_in_progress") == "1" && field("aof_base_size") == "0",
        }
    }
}

impl Node {
    /// How long [`run_durably`](Self::run_durably) waits for the disk or the replicas.
    pub const MAX_SYNC_TIME: Duration = Duration::from_secs(4);

    /// Like [`run`](Self::run), but waits until the script's writes are on a replica and in the append-only file, as
    /// far as the server has those.
    ///
    /// # Errors
    ///
    /// [`UnsafeConfig`](ErrorKind::UnsafeConfig) if the server has neither, and the script then doesn't run. Otherwise
    /// as [`run`](Self::run), or [`Unavailable`](ErrorKind::Unavailable) if the writes aren't confirmed in time.
    ///
    /// # Cancel safety
    ///
    /// As [`run`](Self::run).
    pub async fn run_durably<T: FromRedisValue>(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<Response<T>> {
        let read = async || {
            let info = self.run::<String>(&INFO, &keys[..1], &[]).await;
            restart_timeout();
            info.map(|info| Copies::parse(&info.value))
        };
        let before = read().await.map_err(Error::without_effect)?;
        let policy = if before.has_aof { self.sync_policy().await } else { SyncPolicy::Never };
        if before.replicas.is_empty() && policy == SyncPolicy::Never {
            let message = "the server would lose the record of this run in a crash, because it has no replica online \
                           and doesn't sync an append-only file; see \"Server settings\" in lock-setnx's README";
            return Err(Error::new(ErrorKind::UnsafeConfig, message)
                .with_server(self.server())
                .without_effect());
        }
        let response = self.run(script, keys, arguments).await?;
        restart_timeout();

        let started = Instant::now();
        let (mut offset, mut idle_since) = (None, None);
        while started.elapsed() < Self::MAX_SYNC_TIME {
            let sent = Instant::now();
            let now = read().await.map_err(|error| error.with_effect(Effect::Possible))?;
            if now.history != before.history {
                break;
            }
            let offset = *offset.get_or_insert(now.offset);
            let acks = now.replicas.iter().filter(|acked| **acked >= offset).count();
            // Any replica may be promoted, so all of them get a chance.
            let is_replicated =
                acks > 0 && (acks == now.replicas.len() || started.elapsed() >= SYNC_INTERVAL);
            let is_synced = match policy {
                SyncPolicy::Never => true,
                SyncPolicy::Always => !now.is_busy,
                // Once no earlier sync is running, the one that covers the write starts within the interval.
                SyncPolicy::EverySecond => {
                    !now.is_busy && sent >= *idle_since.get_or_insert_with(Instant::now) + SYNC_INTERVAL
                }
            };
            if is_synced && (is_replicated || before.replicas.is_empty()) {
                return Ok(response);
            }
            // The acknowledgment excludes this request, so it must come after the offset was read.
            self.hurry_replicas(now.replicas.len()).await;
            // why: Redis has no notification for an acknowledgment or a sync.
            time::sleep(POLL_INTERVAL + started.elapsed() / 4).await;
        }
        let message = "the write was not confirmed by a replica or the disk, and may be lost; check INFO replication \
                       and INFO persistence on the server";
        Err(Error::new(ErrorKind::Unavailable, message).with_server(self.server()))
    }

    /// Assumes the default if the user isn't allowed to read the settings.
    async fn sync_policy(&self) -> SyncPolicy {
        let mut settings = HashMap::<String, String>::new();
        if self.has_all_keys()
            && let Ok(live) = self.live(self.runtime_kind()).await
        {
            // Before Redis 7 the command takes only a single pattern.
            let mut command = redis::cmd("CONFIG");
            settings =
                live.connection.query(command.arg("GET").arg("*appendfsync*")).await.unwrap_or_default();
        }
        match ["appendfsync", "no-appendfsync-on-rewrite"].map(|name| settings.get(name).map(String::as_str))
        {
            [Some("no"), _] | [_, Some("yes")] => SyncPolicy::Never,
            [Some("always"), _] => SyncPolicy::Always,
            _ => SyncPolicy::EverySecond,
        }
    }

    /// Makes the replicas acknowledge now, if the user is allowed to run `WAIT`.
    async fn hurry_replicas(&self, count: usize) {
        if count > 0
            && self.has_all_keys()
            && let Ok(live) = self.live(self.runtime_kind()).await
        {
            let _ = live
                .connection
                .query::<Value>(redis::cmd("WAIT").arg(count).arg(POLL_INTERVAL.as_millis().to_string()))
                .await;
        }
    }
}
