//! Locks on one Redis, and on several: the fewest requests that do it, the requests of our locks sent by nothing but
//! the client library, and rslock.
//!
//! What the same requests take beyond the fewest is what the scripts do on the servers: tokens, and a memory of votes.
//! What ours takes beyond the same requests is its own.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use redis::{
    AsyncConnectionConfig, Client, Cmd, IntoConnectionInfo as _, Script, Value, aio::MultiplexedConnection,
    cmd,
};
use rslock::LockManager;

use super::{TTL, on, ours};
use crate::{
    load::Lock,
    setup::{Backend, Setup},
    subject::{Role, Subject},
};

/// Deletes a key if it has this value: what every lock on Redis releases by.
const COMPARE_AND_DELETE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// The scripts of a lock: its queue, which the others include, and those that acquire and release.
macro_rules! scripts {
    ($lock:literal) => {
        [
            include_str!(concat!("../../../../", $lock, "/scripts/queue.lua")),
            include_str!(concat!("../../../../", $lock, "/scripts/acquire.lua")),
            include_str!(concat!("../../../../", $lock, "/scripts/release.lua")),
        ]
    };
}

/// Where lockers of the default prefix have a Redlock server remember things.
const MEMORY: &str = "lock:{redlock}#memory";

/// What stands before each script that gives a vote.
const TRUSTING: &str = include_str!("../../../../lock-redis/scripts/require_handshake.lua");

pub(super) fn subjects(setup: Setup, urls: &[String]) -> Vec<Subject> {
    let least = move |urls: Vec<String>| async move { Requests::connect(&urls, None).await };
    let same = move |urls: Vec<String>| async move {
        // A server of Redlock has no vote before a locker has set it up.
        ours(setup, &urls, TTL).await?.close().await;
        Requests::connect(&urls, Some(setup.backend)).await
    };
    vec![
        on(urls, "SET NX, compare and delete", Role::Floor, least),
        on(urls, "the same scripts, bare", Role::Raw, same),
        on(urls, "rslock", Role::Peer, |urls| async { Ok(LockManager::new(urls)) }),
    ]
}

/// Requests that are written by hand, to all servers at once.
struct Requests {
    connections: Vec<MultiplexedConnection>,
    /// Whose requests they are; none for the fewest.
    of: Option<Backend>,
    /// The digests of what the servers have loaded.
    acquire: String,
    release: String,
    owners: AtomicU64,
}

impl Requests {
    async fn connect(urls: &[String], of: Option<Backend>) -> Result<Self> {
        let [queue, acquire, release] = match of {
            None => ["", "", COMPARE_AND_DELETE],
            Some(Backend::Redlock) => scripts!("lock-redlock"),
            Some(_) => scripts!("lock-setnx"),
        };
        let mut acquire = acquire.to_owned();
        if of == Some(Backend::Redlock) {
            acquire
                .insert_str(0, &TRUSTING.replace("JUDGED", &format!("'HMGET', '{MEMORY}', 'run', 'line'")));
        }
        let scripts =
            [&*acquire, release].map(|text| Script::new(&text.replace("-- include queue.lua\n", queue)));
        // As those of our locks: requests are not held back to be sent together, and tasks need not wait for each
        // other.
        let config = AsyncConnectionConfig::new().set_response_timeout(None).set_pipeline_buffer_size(1024);
        let mut connections = Vec::with_capacity(urls.len());
        for url in urls {
            let info = url.as_str().into_connection_info()?;
            let settings = info.tcp_settings().clone().set_nodelay(true);
            let client = Client::open(info.set_tcp_settings(settings))?;
            let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
            for script in &scripts {
                script.prepare_invoke().load_async(&mut connection).await?;
            }
            connections.push(connection);
        }
        let [acquire, release] = scripts.map(|script| script.get_hash().to_owned());
        Ok(Self { connections, of, acquire, release, owners: AtomicU64::new(rand::random()) })
    }

    async fn ask(&self, request: &Cmd) -> Result<Vec<Value>> {
        let asked = self.connections.iter().map(async |it| request.query_async(&mut it.clone()).await);
        Ok(try_join_all(asked).await?)
    }
}

fn call(digest: &str, keys: &[&str], arguments: &[&str]) -> Cmd {
    let mut call = cmd("EVALSHA");
    call.arg(digest).arg(keys.len()).arg(keys).arg(arguments);
    call
}

impl Lock for Requests {
    type Held<'a> = (&'static str, String);

    async fn acquire(&self, key: &'static str) -> Result<Self::Held<'_>> {
        let owner = format!("{:032x}", self.owners.fetch_add(1, Ordering::Relaxed));
        let (ttl, fence, queue) =
            (TTL.as_millis().to_string(), format!("{key}#fence"), format!("{key}#queue"));
        let request = match self.of {
            None => {
                let mut set = cmd("SET");
                set.arg(key).arg(&owner).arg("NX").arg("PX").arg(&ttl);
                set
            }
            Some(Backend::Redlock) => {
                let token = SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros().to_string();
                call(&self.acquire, &[key, MEMORY, &queue], &[&owner, &ttl, "go", &fence, &token])
            }
            Some(_) => call(&self.acquire, &[key, &fence, &queue], &[&owner, &ttl, "", "!"]),
        };
        let granted = |answer: &Value| match (self.of, answer) {
            (None, answer) => *answer != Value::Nil,
            // A refusal is a list, and no token.
            (_, answer) => !matches!(answer, Value::Array(_)),
        };
        let answers = self.ask(&request).await?;
        ensure!(answers.iter().all(granted), "it does not wait, and {key} was taken: {answers:?}");
        Ok((key, owner))
    }

    async fn release(&self, (key, owner): Self::Held<'_>) -> Result<()> {
        let queue = format!("{key}#queue");
        let keys = if self.of.is_some() { &[key, &*queue][..] } else { &[key] };
        self.ask(&call(&self.release, keys, &[&owner])).await.map(drop)
    }
}

impl Lock for LockManager {
    type Held<'a> = rslock::Lock;

    async fn acquire(&self, key: &'static str) -> Result<rslock::Lock> {
        self.acquire_no_guard(key, TTL).await.context("rslock could not acquire")
    }

    async fn release(&self, held: Self::Held<'_>) -> Result<()> {
        self.unlock(&held).await;
        Ok(())
    }
}
