//! Several independent Redis, or one with queues, as the small lock asks them, and connections as simple as they can
//! be.

use std::time::Duration;

use futures_util::{StreamExt, future::join_all};
use lock_core::{Error, ErrorKind, Key, Result};
use lock_redis::Prefix;
use parking_lot::Mutex;
use planted_locks::{Mistake, Request, Servers, Token, Votes};
use redis::{Client, FromRedisValue, Script, aio::MultiplexedConnection};
use tokio::time;

/// Grants the key if it is free and the token is newer than all before: {1, token} or {0, the newest token}.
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

/// Makes the first in a queue the holder: {1, number}, or {0, number}. Who was lost from it enters at its end.
const ENTER: &str = "
local place = tonumber(redis.call('ZSCORE', KEYS[1], ARGV[1]) or (ARGV[4] == 'OwnPlaceNotChecked' and ARGV[3]) or '0')
redis.call('SET', ARGV[1], '', 'PX', ARGV[2])
if place == 0 then
  place = redis.call('INCR', KEYS[2])
  redis.call('ZADD', KEYS[1], place, ARGV[1])
end
local is_first = 1
for _, owner in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
  local other = redis.call('ZSCORE', KEYS[1], owner)
  local is_before = tonumber(other) < place
  if ARGV[4] == 'OrderAsText' then is_before = other < tostring(place) end
  if redis.call('EXISTS', owner) == 0 then redis.call('ZREM', KEYS[1], owner) elseif is_before then is_first = 0 end
end
return {is_first, place}";
const STAY: &str = "
if not redis.call('ZSCORE', KEYS[1], ARGV[1]) then return {0, 0} end
return {redis.call('PEXPIRE', ARGV[1], ARGV[2]), 0}";
const LEAVE: &str = "
local is_alive = redis.call('DEL', ARGV[1])
redis.call('PUBLISH', KEYS[1], '')
return {redis.call('ZREM', KEYS[1], ARGV[1]) * is_alive, 0}";

/// One Redis with a queue for each key. A place lasts as long as a key of its own, which is renewed.
pub(super) struct Queued {
    server: Server,
    prefix: Prefix,
    mistake: String,
}

impl Queued {
    pub(super) fn new(url: &str, prefix: &str, mistake: Option<Mistake>) -> Result<Self> {
        let mistake = mistake.map(|mistake| format!("{mistake:?}")).unwrap_or_default();
        Ok(Self { server: Server::new(url)?, prefix: Prefix::new(prefix)?, mistake })
    }
}

impl Servers for Queued {
    fn count(&self) -> usize {
        1
    }

    fn has_queues(&self) -> bool {
        true
    }

    async fn heard(&self, key: &Key) {
        let listening = async {
            let mut heard = self.server.client.get_async_pubsub().await?;
            heard.subscribe(self.prefix.names(key).lock()).await?;
            heard.into_on_message().next().await;
            redis::RedisResult::Ok(())
        };
        // Who cannot listen hears nothing.
        listening.await.ok();
    }

    async fn ask(&self, key: &Key, owner: &str, request: Request, limit: Option<Duration>) -> Votes {
        let (script, ttl, place) = match request {
            Request::Acquire(ttl, Token::Any(place)) => (ENTER, ttl, place),
            Request::Renew(ttl, _) => (STAY, ttl, 0),
            Request::Release(_) => (LEAVE, Duration::ZERO, 0),
            _ => unreachable!("a queue numbers its places, and nobody verifies"),
        };
        let (script, names) = (Script::new(script), self.prefix.names(key));
        let arguments = [owner, &ttl.as_millis().to_string(), &place.to_string(), &self.mistake];
        let answer = self.server.run(&script, &[names.lock(), names.fence()], &arguments, limit).await;
        Votes::of([answer])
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

    async fn ask(&self, key: &Key, owner: &str, request: Request, limit: Option<Duration>) -> Votes {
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
        let (script, names) = (Script::new(script), self.prefix.names(key));
        let keys = [names.lock(), names.fence()];
        let asked =
            self.servers.iter().map(|server| server.run::<(usize, u64)>(&script, &keys, &arguments, limit));
        Votes::of(join_all(asked).await)
    }
}

/// One server. A connection that broke is replaced, one that is silent is kept, so that requests stay in order.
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

    /// Runs `script`, and waits at most `limit` for the answer.
    async fn run<T: FromRedisValue>(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
        limit: Option<Duration>,
    ) -> Result<T> {
        let answer = async {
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
        match limit {
            None => answer.await,
            Some(limit) => time::timeout(limit, answer).await.map_err(|_| Error::no_response(limit))?,
        }
    }
}

fn unavailable(error: redis::RedisError) -> Error {
    Error::new(ErrorKind::Unavailable, "a request to Redis failed").with_source(error)
}
