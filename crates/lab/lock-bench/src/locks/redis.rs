//! The subjects on one or several Redis servers: the bare protocol, our scripts without a locker, and rslock.
//!
//! The difference between the first two is the server-side cost of our scripts, which maintain fencing tokens and
//! Redlock's metadata. The difference between our scripts and our lock is the cost of the locker itself.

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

use super::{TTL, ours, subject_for};
use crate::{
    load::Lock,
    setup::{Backend, Setup},
    subject::{Role, Subject},
};

/// Deletes a key if it has the given value. This is the standard way to release a lock on Redis.
const COMPARE_AND_DELETE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// The key of a Redlock server's metadata under the default prefix.
const REDLOCK_METADATA_KEY: &str = "lock:{redlock}#memory";

pub(super) fn subjects(setup: Setup, urls: &[String]) -> Vec<Subject> {
    let bare_protocol = move |urls: Vec<String>| async move { RawClient::connect(&urls, None).await };
    let scripts_only = move |urls: Vec<String>| async move {
        // A Redlock server can't vote until a locker has initialized it.
        ours(setup, &urls, TTL).await?.close().await;
        RawClient::connect(&urls, Some(setup.backend)).await
    };
    vec![
        subject_for(urls, "SET NX, compare and delete", Role::BareProtocol, bare_protocol),
        subject_for(urls, "our scripts without a locker", Role::ScriptsOnly, scripts_only),
        subject_for(urls, "rslock", Role::OtherLibrary, |urls| async { Ok(LockManager::new(urls)) }),
    ]
}

/// Sends handwritten requests to all servers concurrently.
struct RawClient {
    connections: Vec<MultiplexedConnection>,
    /// The backend whose scripts are called, or `None` for the bare protocol.
    backend: Option<Backend>,
    /// The digests of the loaded scripts.
    acquire: String,
    release: String,
    next_owner: AtomicU64,
}

impl RawClient {
    async fn connect(urls: &[String], backend: Option<Backend>) -> Result<Self> {
        let sources = match backend {
            // The bare protocol acquires with SET, so it has no acquire script.
            None => [String::new(), COMPARE_AND_DELETE.to_owned()],
            Some(Backend::Redlock) => lock_redlock::script_sources(REDLOCK_METADATA_KEY),
            Some(_) => lock_setnx::script_sources(),
        };
        let scripts = sources.map(|source| Script::new(&source));
        // Use the same settings as our lockers: Nagle's algorithm doesn't delay requests, and the buffer is large
        // enough that tasks don't wait for each other.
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
        Ok(Self { connections, backend, acquire, release, next_owner: AtomicU64::new(rand::random()) })
    }

    async fn broadcast(&self, request: &Cmd) -> Result<Vec<Value>> {
        let requests = self
            .connections
            .iter()
            .map(async |connection| request.query_async(&mut connection.clone()).await);
        Ok(try_join_all(requests).await?)
    }
}

fn evalsha(digest: &str, keys: &[&str], arguments: &[&str]) -> Cmd {
    let mut command = cmd("EVALSHA");
    command.arg(digest).arg(keys.len()).arg(keys).arg(arguments);
    command
}

impl Lock for RawClient {
    type Held<'a> = (&'static str, String);

    async fn acquire(&self, key: &'static str) -> Result<Self::Held<'_>> {
        let owner = format!("{:032x}", self.next_owner.fetch_add(1, Ordering::Relaxed));
        let ttl = TTL.as_millis().to_string();
        let fence = format!("{key}#fence");
        let queue = format!("{key}#queue");
        let request = match self.backend {
            None => {
                let mut set = cmd("SET");
                set.arg(key).arg(&owner).arg("NX").arg("PX").arg(&ttl);
                set
            }
            Some(Backend::Redlock) => {
                let token = SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros().to_string();
                evalsha(
                    &self.acquire,
                    &[key, REDLOCK_METADATA_KEY, &queue],
                    &[&owner, &ttl, "go", &fence, &token],
                )
            }
            Some(_) => evalsha(&self.acquire, &[key, &fence, &queue], &[&owner, &ttl, "", "!"]),
        };
        let is_granted = |response: &Value| match (self.backend, response) {
            (None, response) => *response != Value::Nil,
            // If the key is busy, the script returns an array instead of a token.
            (_, response) => !matches!(response, Value::Array(_)),
        };
        let responses = self.broadcast(&request).await?;
        ensure!(responses.iter().all(is_granted), "it does not wait, and {key} was taken: {responses:?}");
        Ok((key, owner))
    }

    async fn release(&self, (key, owner): Self::Held<'_>) -> Result<()> {
        let queue = format!("{key}#queue");
        let keys = if self.backend.is_some() { &[key, &*queue][..] } else { &[key] };
        self.broadcast(&evalsha(&self.release, keys, &[&owner])).await.map(drop)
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
