//! Implements the minimal lock's requests on Redis, either on independent servers or on one server with queues.
//! Connection handling is as simple as possible.

use std::time::Duration;

use futures_util::{StreamExt, future::join_all};
use lock_core::{Error, ErrorKind, Key, Result};
use lock_redis_common::Prefix;
use parking_lot::Mutex;
use planted_locks::{LockBug, Request, Servers, Token, Votes};
use redis::{Client, FromRedisValue, Script, aio::MultiplexedConnection};
use tokio::time;

/// Grants the key if it is free and the token is larger than all earlier ones. Returns `{1, token}` on success, `{0,
/// 0}` if the key is held, and `{0, largest token}` if the token is too small.
const ACQUIRE: &str = "
if redis.call('EXISTS', KEYS[1]) == 1 then return {0, 0} end
local last = tonumber(redis.call('GET', KEYS[2]) or '0')
local token = tonumber(ARGV[3])
if ARGV[4] == 'count' then token = last + 1 elseif ARGV[4] == '' and token <= last then return {0, last} end
redis.call('SET', KEYS[2], string.format('%.0f', token))
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return {1, token}";
const RENEW: &str = "
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return {0, 0} end
return {redis.call('PEXPIRE', KEYS[1], ARGV[2]), 0}";
const RELEASE: &str = "
if ARGV[2] == '' and redis.call('GET', KEYS[1]) ~= ARGV[1] then return {0, 0} end
return {redis.call('DEL', KEYS[1]), 0}";
const HOLDS: &str = "return {redis.call('GET', KEYS[1]) == ARGV[1] and 1 or 0, 0}";

/// Returns `{1, position}` if the caller is first in the queue and therefore holds the lock, and `{0, position}`
/// otherwise. A caller that isn't in the queue, or has been removed from it, joins at the back.
const QUEUE_ACQUIRE: &str = "
local position = tonumber(redis.call('ZSCORE', KEYS[1], ARGV[1])
  or (ARGV[4] == 'OwnEntryNotChecked' and ARGV[3]) or '0')
redis.call('SET', ARGV[1], '', 'PX', ARGV[2])
if position == 0 then
  position = redis.call('INCR', KEYS[2])
  redis.call('ZADD', KEYS[1], position, ARGV[1])
end
local is_first = 1
for _, owner in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
  local other = redis.call('ZSCORE', KEYS[1], owner)
  local is_before = tonumber(other) < position
  if ARGV[4] == 'OrderAsText' then is_before = other < tostring(position) end
  if redis.call('EXISTS', owner) == 0 then redis.call('ZREM', KEYS[1], owner) elseif is_before then is_first = 0 end
end
return {is_first, position}";
const QUEUE_RENEW: &str = "
if not redis.call('ZSCORE', KEYS[1], ARGV[1]) then return {0, 0} end
return {redis.call('PEXPIRE', ARGV[1], ARGV[2]), 0}";
const QUEUE_RELEASE: &str = "
local is_alive = redis.call('DEL', ARGV[1])
redis.call('PUBLISH', KEYS[1], '')
return {redis.call('ZREM', KEYS[1], ARGV[1]) * is_alive, 0}";

/// A single Redis server with a queue for each key. Each entry has its own renewed key, and expires with that key.
pub(super) struct Queued {
    server: Server,
    prefix: Prefix,
    lock_bug: String,
}

impl Queued {
    pub(super) fn new(url: &str, prefix: &str, lock_bug: Option<LockBug>) -> Result<Self> {
        let lock_bug = lock_bug.map(|lock_bug| format!("{lock_bug:?}")).unwrap_or_default();
        Ok(Self { server: Server::new(url)?, prefix: Prefix::new(prefix)?, lock_bug })
    }
}

impl Servers for Queued {
    fn count(&self) -> usize {
        1
    }

    fn has_queues(&self) -> bool {
        true
    }

    async fn wait_for_release(&self, key: &Key) {
        let notification = async {
            let mut pubsub = self.server.client.get_async_pubsub().await?;
            pubsub.subscribe(self.prefix.names(key).lock()).await?;
            pubsub.into_on_message().next().await;
            redis::RedisResult::Ok(())
        };
        // A waiter that fails to subscribe gets no notification.
        notification.await.ok();
    }

    async fn send(&self, key: &Key, owner: &str, request: Request, timeout: Option<Duration>) -> Votes {
        let (script, ttl, position) = match request {
            Request::Acquire(ttl, Token::Any(position)) => (QUEUE_ACQUIRE, ttl, position),
            Request::Renew(ttl, _) => (QUEUE_RENEW, ttl, 0),
            Request::Release(_) => (QUEUE_RELEASE, Duration::ZERO, 0),
            _ => unreachable!("queues assign their own tokens, and no scenario verifies a queued lock"),
        };
        let script = Script::new(script);
        let names = self.prefix.names(key);
        let arguments = [owner, &ttl.as_millis().to_string(), &position.to_string(), &self.lock_bug];
        let response = self.server.run(&script, &[names.lock(), names.fence()], &arguments, timeout).await;
        Votes::of([response])
    }
}

pub(super) struct Independent {
    servers: Vec<Server>,
    prefix: Prefix,
}

impl Independent {
    pub(super) fn new(urls: &str, prefix: &str) -> Result<Self> {
        let servers = urls.split(',').map(Server::new).collect::<Result<_>>()?;
        Ok(Self { servers, prefix: Prefix::new(prefix)? })
    }
}

impl Servers for Independent {
    fn count(&self) -> usize {
        self.servers.len()
    }

    async fn send(&self, key: &Key, owner: &str, request: Request, timeout: Option<Duration>) -> Votes {
        let ms = |ttl: Duration| ttl.as_millis().to_string();
        let (script, arguments) = match request {
            Request::Acquire(ttl, token) => {
                let (token, mode) = match token {
                    Token::Newest(token) => (token, ""),
                    Token::Any(token) => (token, "any"),
                    Token::Counted => (0, "count"),
                };
                (ACQUIRE, vec![ms(ttl), token.to_string(), mode.to_owned()])
            }
            Request::Renew(ttl, _) => (RENEW, vec![ms(ttl)]),
            Request::Release(any) => (RELEASE, vec![if any { "any" } else { "" }.to_owned()]),
            Request::Holds => (HOLDS, Vec::new()),
        };
        let arguments: Vec<_> = [owner].into_iter().chain(arguments.iter().map(String::as_str)).collect();
        let script = Script::new(script);
        let names = self.prefix.names(key);
        let keys = [names.lock(), names.fence()];
        let requests =
            self.servers.iter().map(|server| server.run::<(usize, u64)>(&script, &keys, &arguments, timeout));
        Votes::of(join_all(requests).await)
    }
}

/// One server. A broken connection is replaced, but an unresponsive one is kept, so that requests stay in order.
struct Server {
    client: Client,
    connection: Mutex<Option<MultiplexedConnection>>,
}

impl Server {
    fn new(url: &str) -> Result<Self> {
        let client = Client::open(url).map_err(unavailable)?;
        Ok(Self { client, connection: Mutex::new(None) })
    }

    async fn connection(&self) -> Result<MultiplexedConnection> {
        if let Some(open) = self.connection.lock().clone() {
            return Ok(open);
        }
        let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
        let opened = self.client.get_multiplexed_async_connection_with_config(&config);
        let opened = opened.await.map_err(unavailable)?;
        Ok(self.connection.lock().get_or_insert(opened).clone())
    }

    /// Runs `script`, and waits at most `timeout` for the response.
    async fn run<T: FromRedisValue>(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
        timeout: Option<Duration>,
    ) -> Result<T> {
        let response = async {
            let mut connection = self.connection().await?;
            let mut call = script.prepare_invoke();
            for key in keys {
                call.key(*key);
            }
            for argument in arguments {
                call.arg(*argument);
            }
            call.invoke_async(&mut connection).await.map_err(|error| {
                self.connection.lock().take_if(|_| error.is_unrecoverable_error());
                unavailable(error)
            })
        };
        match timeout {
            None => response.await,
            Some(timeout) => {
                time::timeout(timeout, response).await.map_err(|_| Error::no_response(timeout))?
            }
        }
    }
}

fn unavailable(error: redis::RedisError) -> Error {
    Error::new(ErrorKind::Unavailable, "a request to Redis failed").with_source(error)
}
