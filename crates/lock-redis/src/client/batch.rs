//! Acquires and releases of many callers in a single request.
//!
//! Requests that come while others are under way are collected and sent together; see [`Batches`]. The server then runs
//! a script for all of them, which contains the text of both scripts for the calls that need these.
//!
//! A batch is sent once. Only the caller of an acquire sends the acquire again, and therefore knows when to undo it. An
//! undo that has to follow a request over the same connection is not collected, since the connection may be silent.

use std::{
    borrow::Cow,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use lock_core::backend::{Batches, Unbatched, send_eagerly};
use redis::{Cmd, RedisError, RedisResult, ServerErrorKind, Value, aio::MultiplexedConnection};
use tokio::{runtime::Handle, task::unconstrained, time};

use crate::protocol::scripts::{Script, evaluation, is_unknown_script};

/// How many requests go out alone before others are collected. Fewer tasks than that gain nothing from batches.
const MOST_ALONE: usize = 8;

/// Describes how a backend batches the acquires and releases of many callers into one request.
///
/// A cancelled acquire can then be granted late, as after a lost connection, so the backend must reject delayed
/// requests itself.
#[derive(Clone, Debug)]
pub struct BatchScripts {
    /// The script that acquires a key.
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

/// The scripts that may run in a single request, and the script that runs them.
pub(crate) struct ScriptBatch {
    pub(crate) script: Script,
    acquire: Script,
    release: Script,
    arrange: Arrange,
}

pub(crate) struct Collector {
    pub(crate) batch: Arc<ScriptBatch>,
    batches: Arc<Batches<Call, Answer>>,
    /// Whether what is there refuses keys of many locks in one request, as a proxy may that spreads them over servers.
    refuses_many: Arc<AtomicBool>,
}

/// One call of a script. Its keys and arguments share a single string, because freeing many allocations on another
/// thread would slow down both threads.
#[derive(Debug)]
pub struct Call {
    is_acquire: bool,
    texts: String,
    ends: [usize; MOST_TEXTS],
    keys: usize,
    count: usize,
}

/// How many keys and arguments a script has at most that goes with others.
const MOST_TEXTS: usize = 12;

type Answer = RedisResult<Value>;

impl ScriptBatch {
    pub(crate) fn new(BatchScripts { acquire, release, text, arrange }: BatchScripts) -> Self {
        let function = |script: &Script| format!("alone(function(KEYS, ARGV)\n{}\nend)", script.parts().1);
        let functions = format!("local acquire, release = {}, {}\n", function(&acquire), function(&release));
        let functions = include_str!("../../scripts/catch_errors.lua").to_owned() + &functions;
        let text = text.replace("-- include the scripts\n", &functions);
        // A condition of one script holds for the whole batch, and costs the server as much as a short script.
        let condition = [&acquire, &release].map(|script| script.parts().0).concat();
        let script = Script::new(condition + &text);
        let is_left_before = acquire.is_left_before || release.is_left_before;
        let script = if is_left_before { script.preloaded() } else { script };
        Self { script, acquire, release, arrange }
    }

    /// Returns the script that runs the calls: for a single call its own.
    fn script_of(&self, calls: &[Call]) -> &Script {
        match calls {
            [Call { is_acquire: true, .. }] => &self.acquire,
            [_] => &self.release,
            _ => &self.script,
        }
    }

    fn command(&self, calls: &[Call]) -> Cmd {
        let digest = self.script_of(calls).digest();
        if let [call] = calls {
            let texts: Vec<_> = (0..call.count).filter_map(|number| call.text(number)).collect();
            let (keys, arguments) = texts.split_at(call.keys);
            return evaluation("EVALSHA", digest, keys, arguments);
        }
        let (acquires, releases): (Vec<_>, Vec<_>) = calls.iter().partition(|call| call.is_acquire);
        let (keys, arguments) = (self.arrange)(&acquires, &releases);
        evaluation("EVALSHA", digest, &keys, &arguments)
    }

    /// Returns whether a script is the acquire, or the release; `None` if it is neither.
    fn is_acquire(&self, script: &Script) -> Option<bool> {
        let is_acquire = *script == self.acquire;
        (is_acquire || *script == self.release).then_some(is_acquire)
    }

    pub(crate) fn contains(&self, script: &Script) -> bool {
        self.is_acquire(script).is_some()
    }
}

impl Collector {
    /// Collects requests for `connection` in the present runtime. Callers wait for an answer no longer than `limit`.
    pub(crate) fn new(batch: Arc<ScriptBatch>, connection: MultiplexedConnection, limit: Duration) -> Self {
        let refuses_many = Arc::<AtomicBool>::default();
        let (sent, refuses) = (Arc::clone(&batch), Arc::clone(&refuses_many));
        let batches = Batches::new(Handle::current(), MOST_ALONE, move |calls: Vec<Call>| {
            // The callers have given up by then, and judged the connection.
            let late = 2 * limit;
            let sending = send(Arc::clone(&sent), connection.clone(), calls, late, Arc::clone(&refuses));
            send_eagerly(unconstrained(sending))
        });
        Self { batch, batches, refuses_many }
    }

    /// Runs a script together with others.
    ///
    /// # Errors
    ///
    /// The script must be sent alone. Keep the value until there is an answer.
    pub(crate) async fn run(
        &self,
        script: &Script,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<Answer, Option<Unbatched<'_, Call, Answer>>> {
        match self.batch.is_acquire(script) {
            Some(is_acquire) if !self.refuses_many.load(Ordering::Relaxed) => {
                self.batches.submit(None, || Call::new(is_acquire, keys, arguments)).await.map_err(Some)
            }
            _ => Err(None),
        }
    }
}

impl Call {
    fn new(is_acquire: bool, keys: &[&str], arguments: &[&str]) -> Self {
        let all = keys.iter().chain(arguments);
        let mut texts = String::with_capacity(all.clone().map(|text| text.len()).sum());
        let mut ends = [0; MOST_TEXTS];
        for (end, text) in ends.iter_mut().zip(all) {
            texts.push_str(text);
            *end = texts.len();
        }
        Self { is_acquire, texts, ends, keys: keys.len(), count: keys.len() + arguments.len() }
    }

    fn text(&self, number: usize) -> Option<&str> {
        let begin = number.checked_sub(1).map_or(0, |before| self.ends[before]);
        (number < self.count).then(|| &self.texts[begin..self.ends[number]])
    }

    /// Returns the key with this index, starting at 0.
    #[must_use]
    pub fn key(&self, number: usize) -> Option<&str> {
        self.text(number).filter(|_| number < self.keys)
    }

    /// Returns the argument with this index, starting at 0.
    #[must_use]
    pub fn argument(&self, number: usize) -> Option<&str> {
        self.text(self.keys + number)
    }
}

/// Sends the calls once. Returns `None` if the server has run none of them, and each is to go out alone.
async fn send(
    batch: Arc<ScriptBatch>,
    mut connection: MultiplexedConnection,
    calls: Vec<Call>,
    limit: Duration,
    refuses_many: Arc<AtomicBool>,
) -> Option<Vec<Answer>> {
    let answer = time::timeout(limit, connection.send_packed_command(&batch.command(&calls))).await;
    let failure: RedisError = match answer {
        Ok(Ok(Value::ServerError(error))) => {
            let (error, script) = (RedisError::from(error), batch.script_of(&calls));
            let is_unknown = is_unknown_script(&error);
            if is_unknown && calls.len() > 1 && !script.is_left_before {
                // Without calls, since a caller may have gone meanwhile and undone its acquire.
                for leaving in script.leaving() {
                    let left = time::timeout(limit, connection.send_packed_command(&leaving)).await;
                    if !matches!(left, Ok(Ok(Value::ServerError(_)))) {
                        break;
                    }
                }
            }
            let is_an_answer = if is_unknown { script.is_left_before } else { calls.len() == 1 };
            if !is_an_answer {
                // An error within a batch is the answer to one call, so the server has run none of them.
                let is_lasting = matches!(
                    error.kind(),
                    redis::ErrorKind::Server(ServerErrorKind::CrossSlot | ServerErrorKind::ResponseError)
                );
                refuses_many.fetch_or(is_lasting, Ordering::Relaxed);
                return None;
            }
            error
        }
        Ok(Ok(answer)) if calls.len() == 1 => return Some(vec![answer.extract_error()]),
        Ok(Ok(Value::Array(mut acquires))) if acquires.len() == calls.len() => {
            let releases = acquires.split_off(calls.iter().filter(|call| call.is_acquire).count());
            let (mut acquires, mut releases) = (acquires.into_iter(), releases.into_iter());
            let answer = |call: &Call| if call.is_acquire { acquires.next() } else { releases.next() };
            return Some(calls.iter().filter_map(answer).map(Value::extract_error).collect());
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
