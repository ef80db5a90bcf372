//! Gives servers that forgot their votes a vote again, once that is safe.
//!
//! A server that lost its data would give its vote away a second time, and to an older token. So each server keeps a
//! hash of its counters, and has no vote without that hash. A restarted server has no vote either, unless the server
//! logged all its writes before and does so now. Otherwise the server comes back with a snapshot, and everything in a
//! snapshot (counters, votes, the mark of an earlier loss) may be older than the last votes. So the hash names the run
//! of the server for which the hash is true, and the first request over each new connection compares that run with the
//! server's run id.
//!
//! Each loss has a mark of its own. The server gets its vote back once two things are certain:
//!
//! - No claim still counts an old vote of the server. For that the longest lease that any client asks for must have
//!   passed since a client saw the mark, either on that client's monotonic clock or on the servers' [`LossTimers`].
//!   Each client tells its TTL to a majority before its first claim, so the longest TTL is known. It never decreases,
//!   because a client that is still connected can use its TTL at any time without announcing it again.
//! - The server refuses all tokens that are not newer than every token ever granted. For that the server is told the
//!   newest token known to a majority that still remembers. These servers are asked after the wait, since a claim that
//!   counts the old vote may collect other votes until then, and no longer.
//!
//! With slots, the server is also told what the others know of the slots; see [`Remembered`].
//!
//! If all servers answer and none ever had a vote, the set is new, and nothing has to be waited for. A single server
//! that has or had a vote, even if unused, shows that the others may have voted too.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{join, join_all};
use lock_core::{
    Error, ErrorKind, Options, Result,
    backend::{BootInstant, BoxFuture},
};
use parking_lot::Mutex;
use tokio::time;

use crate::{
    client::{Servers, fan_out::indexed, loss_timers::LossTimers},
    protocol::scripts::{Memory, RESTORE_VOTE, Request},
};

/// Finds what a server must be told of slots before the server gets its vote back.
pub(crate) type Remembered = fn(&Servers) -> BoxFuture<'_, Result<Vec<String>>>;

/// Notices which servers forgot their votes, and gives the votes back.
pub(crate) struct AmnesiaRecovery {
    servers: Arc<Servers>,
    /// `None` if locks have no slots.
    remembered: Option<Remembered>,
    losses: Mutex<Vec<Option<Loss>>>,
    longest_ttl_ms: AtomicU64,
    /// When the next run can achieve anything, in nanoseconds of a [`BootInstant`].
    due: AtomicU64,
    /// When [`suspect`](Self::suspect) can start the next run, in the same unit.
    next_check: AtomicU64,
    /// Whether a background task is running the recovery.
    under_way: AtomicBool,
    /// Whether a warning said that servers stay without their votes.
    has_warned: AtomicBool,
}

#[derive(Clone)]
struct Loss {
    mark: String,
    noticed: BootInstant,
    has_warned: bool,
}

/// Returns how long votes from before a loss may count: the longest lease, with the largest drift of clocks that
/// options allow.
pub(crate) fn wait_after_loss(longest_ttl_ms: u64) -> Duration {
    Duration::from_millis(longest_ttl_ms).mul_f64(1.0 + 2.0 * Options::MAX_DRIFT)
}

impl AmnesiaRecovery {
    pub(crate) fn new(servers: Arc<Servers>, remembered: Option<Remembered>) -> Self {
        let ttl = servers.ttl.as_millis();
        Self {
            losses: Mutex::new(vec![None; servers.voters.len()]),
            longest_ttl_ms: AtomicU64::new(u64::try_from(ttl).unwrap_or(u64::MAX)),
            servers,
            remembered,
            due: AtomicU64::new(0),
            next_check: AtomicU64::new(0),
            under_way: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Notes that a server forgot its votes, and starts what can be done by now.
    pub(crate) fn notice(self: &Arc<Self>, index: usize, mark: &str) {
        if !mark.is_empty() {
            self.noticed(index, mark);
        }
        self.start_if_due(&self.due);
    }

    /// Checks whether a server that didn't vote for a lock has lost its data.
    ///
    /// If a claim ends or is refused before the slowest server responds, that response is discarded and never reaches
    /// [`notice`](Self::notice). Contention causes missing votes too, so this checks only once per TTL unless it finds
    /// a loss.
    pub(crate) fn suspect(self: &Arc<Self>) {
        self.start_if_due(&self.next_check);
    }

    fn start_if_due(self: &Arc<Self>, due: &AtomicU64) {
        if BootInstant::now().as_nanos() >= due.load(Ordering::Relaxed)
            && !self.under_way.swap(true, Ordering::Relaxed)
        {
            let recovery = Arc::clone(self);
            self.servers.runtime.spawn(async move {
                let _under_way = RecoveryUnderWay(&recovery.under_way);
                match recovery.run(true).await {
                    Ok(()) => recovery.has_warned.store(false, Ordering::Relaxed),
                    // The attempts go on, but a single warning is enough.
                    Err(error) if recovery.has_warned.swap(true, Ordering::Relaxed) => {
                        tracing::debug!(%error, "servers that lost their data still cannot vote");
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot restore the votes of servers that lost their data");
                    }
                }
            });
        }
    }

    /// Returns when this loss was first seen. A server that forgets once more has another mark.
    fn noticed(&self, index: usize, mark: &str) -> BootInstant {
        let loss = &mut self.losses.lock()[index];
        if loss.as_ref().is_none_or(|known| known.mark != mark) {
            *loss = Some(Loss { mark: mark.to_owned(), noticed: BootInstant::now(), has_warned: false });
            self.due.store(0, Ordering::Relaxed);
        }
        loss.as_ref().expect("it was just noted").noticed
    }

    fn wait(&self) -> Duration {
        wait_after_loss(self.longest_ttl_ms.load(Ordering::Relaxed))
    }

    /// Warns that a server has no vote, once for each loss.
    fn warn(&self, index: usize, remaining_wait: Duration) {
        let is_first: bool =
            self.losses.lock()[index].as_mut().is_some_and(|loss| !mem::replace(&mut loss.has_warned, true));
        if is_first {
            tracing::warn!(
                server = self.servers.voters[index].server(),
                remaining_wait = format_args!("{remaining_wait:.1?}"),
                "a server is new or has lost its data, and cannot vote yet; don't restart or replace another \
                 server until `lockctl servers` shows that all of them vote"
            );
        }
    }

    /// Asks all servers what they remember, and restores the votes that may be restored by now. Unless the run
    /// `waits_for_all`, servers that are much slower than a majority with votes are left for later.
    ///
    /// # Errors
    ///
    /// Fewer than a majority of the servers have their votes; the error says why.
    pub(crate) async fn run(&self, waits_for_all: bool) -> Result<()> {
        let servers = &self.servers;
        let (all, majority) = (servers.voters.len(), servers.majority());
        let (patience, mut pause) = (BootInstant::now().after(servers.limit), servers.limit / 32);
        let Survey { started, newest, remember, used, forgot, timers, failure, .. } = loop {
            let survey = self.survey(waits_for_all).await;
            let begun = (1..majority).contains(&survey.remember) && !survey.lost;
            if !begun || survey.failure.is_some() || survey.started.after(pause) >= patience {
                break survey;
            }
            // why: another client may be setting up a new set right now, one server after the other.
            time::sleep(pause).await;
            pause *= 2;
        };
        let took: Duration = BootInstant::now().since(started);
        let is_complete: bool = remember + forgot.len() == all;
        // If no server has a vote, none can have given a vote since the last loss was noticed. All servers then get
        // their votes back together: a server that had its vote before the others would be a minority that knows too
        // little to tell them.
        let none = forgot.len() == all;
        let last = forgot.iter().map(|(_, noticed, _)| *noticed).max();
        let mut next = servers.limit / 4;
        let mut restored: usize = 0;
        if none || remember >= majority {
            let mut due = Vec::new();
            for (index, noticed, mark) in &forgot {
                let noticed = if none { last.unwrap_or(*noticed) } else { *noticed };
                let back = if none && !used { started } else { noticed.after(self.wait()) };
                let age: Duration = timers.age(mark, majority).unwrap_or_default().saturating_sub(took);
                let remaining: Duration = back.since(started).min(self.wait().saturating_sub(age));
                if !remaining.is_zero() {
                    next = next.min(remaining);
                    self.warn(*index, remaining);
                } else {
                    due.push((*index, mark));
                }
            }
            let marks: Vec<&str> = forgot.iter().map(|(.., mark)| mark.as_str()).collect();
            (restored, ()) =
                join(self.restore_votes(&due, newest, none), timers.update(servers, &marks, is_complete))
                    .await;
        }
        self.due.store(BootInstant::now().after(next).as_nanos(), Ordering::Relaxed);
        let has_skipped: bool = !waits_for_all && !is_complete;
        let next_check: Duration = if has_skipped {
            Duration::ZERO
        } else if restored < forgot.len() {
            next
        } else {
            servers.ttl
        };
        self.next_check.store(BootInstant::now().after(next_check).as_nanos(), Ordering::Relaxed);
        if remember + restored >= majority {
            return Ok(());
        }
        Err(self.too_few(forgot.len(), failure))
    }

    async fn survey(&self, waits_for_all: bool) -> Survey {
        let started = BootInstant::now();
        let mut survey = Survey {
            started,
            newest: 0,
            remember: 0,
            used: false,
            lost: false,
            forgot: Vec::new(),
            timers: LossTimers::default(),
            failure: None,
        };
        let servers = &self.servers;
        let ask = |index: usize| {
            let run = servers.run_ids.of(index);
            let survey = Request::survey(&servers.names.memory, servers.ttl, &run, None);
            indexed(index, Arc::clone(&servers.voters[index]).ask::<Memory>(Arc::new(survey)))
        };
        // A short-lived client only surveys once, so it must not skip a slow server that is known to need recovery.
        let (needed, others): (Vec<usize>, Vec<usize>) =
            (0..servers.voters.len()).partition(|index| servers.voters[*index].connected_without_vote());
        let counts = |(state, ..): &Memory| state == "votes" && !waits_for_all;
        let others = servers.collect(others.into_iter().map(ask).collect(), counts);
        let (needed, others) = join(join_all(needed.into_iter().map(ask)), others).await;
        for (index, answer) in needed.into_iter().chain(others) {
            let (state, newest, ttl, mark, ages) = match answer {
                Ok(answer) => answer.value,
                Err(error) => {
                    survey.failure = survey.failure.or(Some(error));
                    continue;
                }
            };
            survey.newest = survey.newest.max(newest);
            self.longest_ttl_ms.fetch_max(ttl, Ordering::Relaxed);
            survey.used |= state != "new";
            survey.lost |= state == "forgot";
            if state == "votes" {
                survey.remember += 1;
                survey.timers.add(index, ages);
            } else {
                survey.forgot.push((index, self.noticed(index, &mark), mark));
            }
        }
        survey
    }

    /// Gives the votes back to the servers that are `due`, each known by the mark of its loss. Returns how many servers
    /// got their votes.
    async fn restore_votes(&self, due: &[(usize, &String)], newest: u64, none: bool) -> usize {
        if due.is_empty() {
            return 0;
        }
        // The other servers are asked after the wait, as they were for the newest token. If all servers lost their
        // data, there are no markers to restore, and the slots stay closed.
        let told = match self.remembered.filter(|_| !none).map(|remembered| remembered(&self.servers)) {
            Some(told) => told.await,
            None => Ok(Vec::new()),
        };
        let told = match told {
            Ok(told) => told,
            Err(error) => {
                tracing::debug!(%error, "servers that lost their data cannot vote yet");
                due.iter().for_each(|(index, _)| self.warn(*index, Duration::ZERO));
                return 0;
            }
        };
        let mut restored = 0;
        for (index, mark) in due {
            if self.restore_vote(*index, mark, newest, &told).await {
                restored += 1;
                let server = self.servers.voters[*index].server();
                tracing::info!(server, newest, "the server can vote again");
            } else {
                self.warn(*index, Duration::ZERO);
            }
        }
        restored
    }

    async fn restore_vote(&self, index: usize, mark: &str, newest: u64, told: &[String]) -> bool {
        let longest = self.longest_ttl_ms.load(Ordering::Relaxed);
        let mut arguments = vec![mark.to_owned(), newest.to_string(), longest.to_string()];
        arguments.extend_from_slice(told);
        let keys = vec![self.servers.names.memory.clone()];
        let request = Arc::new(Request { script: &RESTORE_VOTE, keys, arguments });
        let restored = Arc::clone(&self.servers.voters[index]).ask::<bool>(request).await;
        restored.is_ok_and(|answer| answer.value)
    }

    fn too_few(&self, forgot: usize, failure: Option<Error>) -> Error {
        let all = self.servers.voters.len();
        let Some(failure) = failure else {
            let message = format!(
                "{forgot} of {all} servers have lost their data, which is too many to recover from; when no \
                 lock is held any more, delete {} on all servers to start over",
                self.servers.names.memory
            );
            return Error::new(ErrorKind::UnsafeConfig, message).without_effect();
        };
        let message = if forgot == 0 {
            format!("cannot connect to a majority of the {all} Redis servers")
        } else {
            format!(
                "{forgot} of {all} servers are new or have lost their data, and the unreachable servers are \
                 needed to determine which; start all servers"
            )
        };
        Error::new(ErrorKind::Unavailable, message).with_source(failure).without_effect()
    }
}

struct Survey {
    /// The time before the first server was asked.
    started: BootInstant,
    newest: u64,
    remember: usize,
    /// Whether any server has or had its vote, so that the set is not new.
    used: bool,
    /// Whether any server had its vote and lost it.
    lost: bool,
    /// The servers that forgot their votes, since when, and their marks.
    forgot: Vec<(usize, BootInstant, String)>,
    timers: LossTimers,
    /// Why the first server without an answer did not answer.
    failure: Option<Error>,
}

struct RecoveryUnderWay<'a>(&'a AtomicBool);

impl Drop for RecoveryUnderWay<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
