//! An open connection to a server or a cluster.

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use futures_util::{
    StreamExt,
    future::{OptionFuture, join},
    stream,
};
use lock_core::backend::restart_timeout;
use redis::{Cmd, FromRedisValue, RedisResult, ServerErrorKind, Value, aio::MultiplexedConnection};

use crate::{
    client::{
        batch::{Collector, ScriptBatch},
        client_info::InfoCommands,
        gate::ConnectionGate,
    },
    error,
    protocol::scripts::{Script, eval_command, is_unknown_script},
};

/// A connection that many tasks share. A single server executes its requests in the order in which they were sent.
#[derive(Clone)]
pub struct Connection {
    kind: Kind,
    /// Batches acquires and releases, if that is enabled.
    collector: Option<Arc<Collector>>,
    client_info: Option<Arc<InfoCommands>>,
    gate: Option<Arc<ConnectionGate>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) script: &'a Script,
    pub(crate) keys: &'a [&'a str],
    pub(crate) arguments: &'a [&'a str],
    /// Whether the request must be sent immediately. Otherwise it may be batched; see `batch.rs`.
    pub(crate) is_unbatched: bool,
}

#[derive(Clone)]
enum Kind {
    Node(MultiplexedConnection),
    #[cfg(feature = "cluster")]
    Cluster(redis::cluster_async::ClusterConnection),
}

impl Connection {
    pub(crate) fn to_node(connection: MultiplexedConnection) -> Self {
        Self { kind: Kind::Node(connection), collector: None, client_info: None, gate: None }
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn to_cluster(connection: redis::cluster_async::ClusterConnection) -> Self {
        Self { kind: Kind::Cluster(connection), collector: None, client_info: None, gate: None }
    }

    /// Must be called before [`with_batch`](Self::with_batch).
    pub(crate) fn with_client_info(self, client_info: Option<Arc<InfoCommands>>) -> Self {
        Self { client_info, ..self }
    }

    /// Must be called before [`with_batch`](Self::with_batch).
    pub(super) fn with_gate(self, gate: Option<ConnectionGate>) -> Self {
        Self { gate: gate.map(Arc::new), ..self }
    }

    pub(super) fn gate(&self) -> Option<&ConnectionGate> {
        self.gate.as_deref()
    }

    /// Returns the version of `script` that this connection sends.
    fn version_of<'a>(&self, script: &'a Script) -> &'a Script {
        self.gate().and_then(|gate| gate.apply(script)).unwrap_or(script)
    }

    /// Enables batching for the scripts of `batch`, except on a cluster. `limit` is the callers' request timeout.
    pub(crate) fn with_batch(self, batch: &Arc<ScriptBatch>, limit: Duration) -> Self {
        let open_key = self.gate().and_then(ConnectionGate::open_key);
        let collector = self.to_one_server().zip(open_key).map(|(connection, open_key)| {
            Collector::new(Arc::clone(batch), connection, open_key.into(), self.client_info.clone(), limit)
        });
        Self { collector: collector.map(Arc::new), ..self }
    }

    /// Returns the client library's connection to a single server; `None` for a cluster.
    #[must_use]
    pub fn to_one_server(&self) -> Option<MultiplexedConnection> {
        match &self.kind {
            Kind::Node(connection) => Some(connection.clone()),
            #[cfg(feature = "cluster")]
            Kind::Cluster(_) => None,
        }
    }

    pub(crate) async fn query<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        self.kind.clone().send(command).await
    }

    /// Like [`run`](Self::run), but if many requests are in flight, the script may be batched with those of other
    /// callers. It may then never be sent if the future is dropped.
    pub(crate) async fn send(&self, request: Request<'_>) -> RedisResult<Value> {
        let Request { script, keys, arguments, is_unbatched } = request;
        let _unbatched = match self.collector.as_ref().filter(|_| !is_unbatched) {
            Some(collector) => match collector.run(script, keys, arguments).await {
                Ok(response) => {
                    return response
                        .map_err(|error| error::unwrap_script_error(error, &self.version_of(script).text));
                }
                Err(unbatched) => unbatched,
            },
            None => None,
        };
        // The client library's future is boxed, or it would make up most of the size of every batched request.
        match &self.client_info {
            None => Box::pin(self.run(script, keys, arguments)).await,
            Some(info) => Box::pin(self.run_with_info(info, script, keys, arguments)).await,
        }
    }

    async fn run_with_info(
        &self,
        info: &InfoCommands,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> RedisResult<Value> {
        let command: Option<Cow<'_, Cmd>> = if self.retries_requests() {
            keys.first().and_then(|lock| info.for_cluster(script, lock)).map(Cow::Owned)
        } else {
            info.is_acquire(script).then_some(Cow::Borrowed(&info.restore))
        };
        let store = OptionFuture::from(command.as_deref().map(|command| self.query::<Value>(command)));
        join(store, self.run::<Value>(script, keys, arguments)).await.1
    }

    /// Runs a script by its digest, or by its text if the server does not know the script (any more).
    ///
    /// # Errors
    ///
    /// The errors of the client library.
    ///
    /// # Cancel safety
    ///
    /// The script may or may not be executed.
    pub async fn run<T: FromRedisValue>(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> RedisResult<T> {
        let (script, open_key) = match self.gate().and_then(|gate| Some((gate, gate.apply(script)?))) {
            Some((gate, gated)) => (gated, Some(gate.open_key_for(keys[0]))),
            None => (script, None),
        };
        let open_key = open_key.as_deref();
        let result =
            match self.query(&eval_command("EVALSHA", script.digest(), keys, open_key, arguments)).await {
                Err(error) if is_unknown_script(&error) && !script.is_preloaded => {
                    restart_timeout();
                    let command = eval_command("EVAL", &script.text, keys, open_key, arguments);
                    Box::pin(async move { self.query(&command).await }).await
                }
                result => result,
            };
        result.map_err(|error| error::unwrap_script_error(error, &script.text))
    }

    /// Loads a script into the current run of this server. From Redis 7.0 on, the script is neither replicated nor
    /// persisted across a restart. On older servers, a script from [`require_handshake`](Script::require_handshake)
    /// checks the run ID itself.
    ///
    /// The script must do nothing when it is called without keys. Batch scripts that contain it are loaded too.
    ///
    /// # Errors
    ///
    /// The errors of the client library.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn preload(&self, script: &Script) -> RedisResult<()> {
        let preload = async |script: &Script| {
            let script = self.version_of(script);
            if self.knows(script).await? {
                return Ok(());
            }
            let [load, evaluate] = script.load_commands();
            let result = match self.query::<Value>(&load).await {
                Err(error) if !error.is_io_error() => self.query(&evaluate).await,
                loaded => loaded,
            };
            result.map(|_| ())
        };
        match &self.collector {
            Some(collector) if collector.batch.contains(script) => {
                tokio::try_join!(preload(script), preload(&collector.batch.script)).map(|_| ())
            }
            _ => preload(script).await,
        }
    }

    /// Returns whether the server has `script`, by running it without keys. `SCRIPT EXISTS` would need a permission.
    async fn knows(&self, script: &Script) -> RedisResult<bool> {
        match self.query::<Value>(redis::cmd("EVALSHA").arg(script.digest()).arg(0)).await {
            Err(error) if error.is_io_error() => Err(error),
            result => Ok(result.is_ok()),
        }
    }

    /// Returns whether the user is allowed to publish on `channel`.
    ///
    /// # Errors
    ///
    /// The errors of the client library.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn may_publish(&self, channel: &str) -> RedisResult<bool> {
        match self.query::<Value>(redis::cmd("PUBLISH").arg(channel).arg("")).await {
            Err(error) if error.kind() == redis::ErrorKind::Server(ServerErrorKind::NoPerm) => Ok(false),
            published => published.map(|_| true),
        }
    }

    /// Loads the scripts into the server, so that the first acquire needs no second round trip.
    ///
    /// An empty script that is named after all of them shows that an earlier connection has done that. If one of them
    /// is missing anyway, the first request that needs it sends it.
    ///
    /// A denied request is not an error, because a user without this permission only needs the extra round trip.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn load(&self, scripts: &[&Script]) -> RedisResult<()> {
        if scripts.is_empty() {
            return Ok(());
        }
        let digests: Vec<&str> = scripts.iter().map(|script| self.version_of(script).digest()).collect();
        let marker =
            Script::new(format!("-- script: lock-redis-common/loaded\n-- {}\nreturn 1", digests.join(" ")));
        if self.knows(&marker).await? {
            return Ok(());
        }
        // The marker is stored with `EVAL`, so that a user who isn't allowed to load scripts doesn't try every time.
        let [_, store_marker] = marker.load_commands();
        let loads =
            scripts.iter().map(|script| self.version_of(script).load_commands()).map(|[load, _]| load);
        let commands: Vec<Cmd> = loads.chain([store_marker]).collect();
        // The library's connection to a cluster may hang if several of these requests are sent together.
        let concurrency = if self.to_one_server().is_some() { commands.len() } else { 1 };
        let requests: Vec<_> = commands.iter().map(|command| self.query::<Value>(command)).collect();
        let loaded: Vec<_> = stream::iter(requests).buffered(concurrency).collect().await;
        match loaded.into_iter().filter_map(Result::err).find(redis::RedisError::is_io_error) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Returns whether the client library retries requests by itself. If it does, a response doesn't show whether an
    /// earlier attempt was executed.
    pub(crate) fn retries_requests(&self) -> bool {
        match self.kind {
            Kind::Node(_) => false,
            #[cfg(feature = "cluster")]
            Kind::Cluster(_) => true,
        }
    }

    /// Returns the server's `INFO` response. For a cluster, the responses of all nodes are concatenated.
    pub(crate) async fn info(&self) -> RedisResult<String> {
        fn collect(value: Value, text: &mut String) {
            match value {
                Value::BulkString(bytes) => text.push_str(&String::from_utf8_lossy(&bytes)),
                Value::SimpleString(line) | Value::VerbatimString { text: line, .. } => text.push_str(&line),
                Value::Array(values) => values.into_iter().for_each(|value| collect(value, text)),
                Value::Map(entries) => entries.into_iter().for_each(|(_, value)| collect(value, text)),
                _ => {}
            }
        }
        let mut text = String::new();
        collect(self.query(&redis::cmd("INFO")).await?, &mut text);
        Ok(text)
    }
}

impl Kind {
    async fn send<T: FromRedisValue>(&mut self, command: &Cmd) -> RedisResult<T> {
        match self {
            // This is the library's `query_async` without its box.
            Self::Node(connection) => {
                let value = connection.send_packed_command(command).await?;
                Ok(redis::from_redis_value(value.extract_error()?)?)
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(connection) => command.query_async(connection).await,
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}
