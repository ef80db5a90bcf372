//! Batches the acquires and releases of many callers into one request.
//!
//! Requests that arrive while others are in flight are collected and sent together; see [`Batches`]. The server runs
//! one batch script, which embeds the acquire and release scripts for the calls that need them.
//!
//! A batch is never retried. Only the caller retries an acquire, so that it knows when a cleanup is needed. A cleanup
//! that must follow a request over the same connection is not batched, because that connection may be unresponsive.

use std::{
    borrow::Cow,
    future::poll_fn,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures_util::future::join;
use lock_core::backend::{Batches, Unbatched, restart_timeout, send_eagerly};
use redis::{Cmd, RedisError, RedisResult, ServerErrorKind, Value, aio::MultiplexedConnection};
use tokio::{runtime::Handle, task::unconstrained, time};

use crate::{
    client::client_info::InfoCommands,
    protocol::{
        refusal::Refusal,
        scripts::{Purpose, Script, eval_command, is_unknown_script},
    },
};

/// The number of requests that can be in flight before batching starts. Fewer tasks than that gain nothing from it.
const MAX_UNBATCHED: usize = 8;

/// Describes how a backend batches the acquires and releases of many callers into one request.
///
/// A cancelled acquire can then be granted late, as after a lost connection, so the backend must reject delayed
/// requests itself.
#[derive(Clone, Debug)]
pub struct BatchScripts {
    /// The script that acquires a key. It must be [gated](Script::gated), and the node must have a gate.
    pub acquire: Script,
    /// The script that releases a key.
    pub release: Script,
    /// The source of the batch script. It returns the results of the acquires, followed by those of the releases, and
    /// must change nothing if it fails. The line `-- include the scripts` is replaced by the functions `acquire` and
    /// `release`, which take the keys and arguments of one call and return its result.
    pub text: &'static str,
    /// Returns the keys and the arguments for that script.
    pub arrange: Arrange,
}

/// Turns acquires and releases into the keys and the arguments of a script.
pub type Arrange = for<'a> fn(&[&'a Call], &[&'a Call]) -> (Vec<&'a str>, Vec<Cow<'a, str>>);

/// The scripts that can be batched, and the batch script that runs them.
pub(crate) struct ScriptBatch {
    pub(crate) script: Script,
    acquire: Script,
    release: Script,
    arrange: Arrange,
}

/// Collects the requests of one connection into batches.
pub(crate) struct Collector {
    pub(crate) batch: Arc<ScriptBatch>,
    batches: Arc<Batches<Call, CallResult>>,
    feedback: Arc<Feedback>,
}

/// What the tasks that send batches report to the callers.
#[derive(Default)]
struct Feedback {
    /// Whether the server rejects requests with the keys of several locks, as a sharding proxy may.
    rejects_batches: AtomicBool,
    /// The number of responses that those tasks have received.
    responses: AtomicUsize,
}

/// One call of a script. Its keys and arguments share a single string, because freeing many allocations on another
/// thread would slow down both threads.
#[derive(Debug)]
pub struct Call {
    is_acquire: bool,
    values: String,
    ends: [usize; MAX_VALUES],
    keys: usize,
    count: usize,
}

/// The maximum number of keys and arguments in a batched call. A call with more is sent unbatched.
const MAX_VALUES: usize = 12;

type CallResult = RedisResult<Value>;

impl ScriptBatch {
    pub(crate) fn new(BatchScripts { acquire, release, text, arrange }: BatchScripts) -> Self {
        let function =
            |script: &Script| format!("catch_errors(function(KEYS, ARGV)\n{}\nend)", script.parts().1);
        let functions = format!("local acquire, release = {}, {}\n", function(&acquire), function(&release));
        let functions = include_str!("../../scripts/catch_errors.lua").to_owned() + &functions;
        let text = text.replace("-- include the scripts\n", &functions);
        // A precondition costs the server as much as a short script, so it is checked once for the whole batch.
        let precondition = [&acquire, &release].map(|script| script.parts().0).concat();
        let script = Script::from_parts(&precondition, &text).gated(Purpose::Grant);
        let is_preloaded = acquire.is_preloaded || release.is_preloaded;
        let script = if is_preloaded { script.preloaded() } else { script };
        Self { script, acquire, release, arrange }
    }

    /// Returns the script that runs `calls`. A single call doesn't need the batch script.
    fn script_of(&self, calls: &[Call]) -> &Script {
        let script = match calls {
            [Call { is_acquire: true, .. }] => &self.acquire,
            [_] => &self.release,
            _ => &self.script,
        };
        script.behind_gate().unwrap_or(script)
    }

    fn command(&self, calls: &[Call], open_key: &str) -> Cmd {
        let digest = self.script_of(calls).digest();
        if let [call] = calls {
            let values: Vec<_> = (0..call.count).filter_map(|index| call.value(index)).collect();
            let (keys, arguments) = values.split_at(call.keys);
            return eval_command("EVALSHA", digest, keys, call.is_acquire.then_some(open_key), arguments);
        }
        let (acquires, releases): (Vec<_>, Vec<_>) = calls.iter().partition(|call| call.is_acquire);
        let (keys, arguments) = (self.arrange)(&acquires, &releases);
        eval_command("EVALSHA", digest, &keys, Some(open_key), &arguments)
    }

    /// Returns `true` for the acquire script, `false` for the release script, and `None` for any other.
    fn is_acquire(&self, script: &Script) -> Option<bool> {
        let is_acquire = *script == self.acquire;
        (is_acquire || *script == self.release).then_some(is_acquire)
    }

    pub(crate) fn contains(&self, script: &Script) -> bool {
        self.is_acquire(script).is_some()
    }
}

impl Collector {
    /// Creates a collector in the current runtime. `limit` is the callers' request timeout.
    pub(crate) fn new(
        batch: Arc<ScriptBatch>,
        connection: MultiplexedConnection,
        open_key: Arc<str>,
        client_info: Option<Arc<InfoCommands>>,
        limit: Duration,
    ) -> Self {
        let feedback = Arc::<Feedback>::default();
        let batches = Batches::new(Handle::current(), MAX_UNBATCHED, {
            let batch = Arc::clone(&batch);
            let feedback = Arc::clone(&feedback);
            move |calls: Vec<Call>| {
                // By then, the callers have timed out and decided whether to retire the connection.
                let timeout = 2 * limit;
                let info = client_info.clone().filter(|_| calls.iter().any(|call| call.is_acquire));
                let request = send(
                    Arc::clone(&batch),
                    connection.clone(),
                    Arc::clone(&open_key),
                    calls,
                    info,
                    timeout,
                    Arc::clone(&feedback),
                );
                send_eagerly(unconstrained(request))
            }
        });
        Self { batch, batches, feedback }
    }

    /// Runs a script as part of a batch.
    ///
    /// # Errors
    ///
    /// Fails if the caller must send the script unbatched. It must keep the error value until it has a response.
    pub(crate) async fn run(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<CallResult, Option<Unbatched<'_, Call, CallResult>>> {
        if keys.len() + arguments.len() > MAX_VALUES {
            return Err(None);
        }
        match self.batch.is_acquire(script) {
            Some(is_acquire) if !self.feedback.rejects_batches.load(Ordering::Relaxed) => {
                let mut call = pin!(self.batches.submit(None, || Call::new(is_acquire, keys, arguments)));
                // A call may have to wait for an earlier batch, or be sent again. Each gets its own timeout.
                let mut seen = None;
                poll_fn(|context| {
                    let polled = call.as_mut().poll(context);
                    let responses = self.feedback.responses.load(Ordering::Relaxed);
                    let has_progressed = seen.replace(responses).is_some_and(|seen| seen != responses);
                    if has_progressed && !matches!(polled, Poll::Ready(Ok(_))) {
                        restart_timeout();
                    }
                    polled.map_err(Some)
                })
                .await
            }
            _ => Err(None),
        }
    }
}

impl Feedback {
    fn count<E>(&self, response: &Result<CallResult, E>) {
        self.responses.fetch_add(usize::from(matches!(response, Ok(Ok(_)))), Ordering::Relaxed);
    }
}

impl Call {
    fn new(is_acquire: bool, keys: &[&str], arguments: &[&str]) -> Self {
        let all = keys.iter().chain(arguments);
        let mut values = String::with_capacity(all.clone().map(|text| text.len()).sum());
        let mut ends = [0; MAX_VALUES];
        for (end, text) in ends.iter_mut().zip(all) {
            values.push_str(text);
            *end = values.len();
        }
        Self { is_acquire, values, ends, keys: keys.len(), count: keys.len() + arguments.len() }
    }

    fn value(&self, index: usize) -> Option<&str> {
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        (index < self.count).then(|| &self.values[start..self.ends[index]])
    }

    /// Returns the key with this index, starting at 0.
    #[must_use]
    pub fn key(&self, index: usize) -> Option<&str> {
        self.value(index).filter(|_| index < self.keys)
    }

    /// Returns the argument with this index, starting at 0.
    #[must_use]
    pub fn argument(&self, index: usize) -> Option<&str> {
        self.value(self.keys + index)
    }
}

/// Sends the calls once. Returns `None` if the server has run none of them, and each must be sent unbatched.
async fn send(
    batch: Arc<ScriptBatch>,
    mut connection: MultiplexedConnection,
    open_key: Arc<str>,
    calls: Vec<Call>,
    client_info: Option<Arc<InfoCommands>>,
    limit: Duration,
    feedback: Arc<Feedback>,
) -> Option<Vec<CallResult>> {
    let request = async {
        let command = batch.command(&calls, &open_key);
        let Some(info) = client_info else { return connection.send_packed_command(&command).await };
        let mut same_connection = connection.clone();
        Box::pin(join(
            same_connection.send_packed_command(&info.restore),
            connection.send_packed_command(&command),
        ))
        .await
        .1
    };
    let response = time::timeout(limit, request).await;
    feedback.count(&response);
    let failure: RedisError = match response {
        Ok(Ok(Value::ServerError(error))) => {
            let error = RedisError::from(error);
            let script = batch.script_of(&calls);
            let is_unknown = is_unknown_script(&error);
            if is_unknown && calls.len() > 1 && !script.is_preloaded {
                // Only load the script. A caller may have been cancelled and cleaned up its acquire in the meantime.
                for command in script.load_commands() {
                    let loaded = time::timeout(limit, connection.send_packed_command(&command)).await;
                    feedback.count(&loaded);
                    if !matches!(loaded, Ok(Ok(Value::ServerError(_)))) {
                        break;
                    }
                }
            }
            // The gate only asks once before the term runs out, so a caller must see that.
            let needs_proof = matches!(Refusal::parse(&error), Some(Refusal::Term(_)));
            let is_final = if is_unknown { script.is_preloaded } else { calls.len() == 1 || needs_proof };
            if !is_final {
                // A batch returns each call's error as an element, so this error means that none of them has run.
                let is_permanent = matches!(
                    error.kind(),
                    redis::ErrorKind::Server(ServerErrorKind::CrossSlot | ServerErrorKind::ResponseError)
                );
                feedback.rejects_batches.fetch_or(is_permanent, Ordering::Relaxed);
                return None;
            }
            error
        }
        Ok(Ok(response)) if calls.len() == 1 => return Some(vec![response.extract_error()]),
        Ok(Ok(Value::Array(mut acquires))) if acquires.len() == calls.len() => {
            let releases = acquires.split_off(calls.iter().filter(|call| call.is_acquire).count());
            let mut acquires = acquires.into_iter();
            let mut releases = releases.into_iter();
            let response = |call: &Call| if call.is_acquire { acquires.next() } else { releases.next() };
            return Some(calls.iter().filter_map(response).map(Value::extract_error).collect());
        }
        Ok(Ok(_)) => (
            redis::ErrorKind::UnexpectedReturnType,
            "the response to a batch doesn't have one result for each request",
        )
            .into(),
        Ok(Err(error)) => error,
        Err(_) => io::Error::from(io::ErrorKind::TimedOut).into(),
    };
    Some(calls.iter().map(|_| Err(failure.clone())).collect())
}
