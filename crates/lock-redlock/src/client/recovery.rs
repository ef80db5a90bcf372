//! Lets a server that has lost its data vote again, once that is safe.
//!
//! Such a server could vote for a second holder, or for an old token. Each server therefore stores its token counters
//! in a metadata hash, and can't vote without it. A restarted server can't vote either, unless it used an append-only
//! file before the restart and still does. Otherwise it has loaded a snapshot, whose counters, votes and loss ID may
//! all be older than its last votes. To detect this, the metadata records the run ID for which it is valid, and the
//! handshake on each new connection compares that with the server's current run ID.
//!
//! Each loss gets a unique ID. The server's vote is restored once two things are certain:
//!
//! - No claim still counts one of its lost votes. The longest TTL of any client must have passed since a client saw the
//!   loss ID, either on that client's monotonic clock or on the servers' [`LossTimers`]. Each client announces its TTL
//!   to a majority before its first claim, so the longest TTL is known. It never decreases, because a client that is
//!   still connected can use its TTL at any time without announcing it again.
//! - The server only accepts tokens that are newer than every token ever granted. It is given the largest token of a
//!   majority that still has its data. That token is read after the wait, because a claim that counts a lost vote can
//!   collect more votes until then, but no later.
//!
//! For sharded locks, the server also gets the other servers' slot state; see [`ReadSlotState`].
//!
//! If all servers respond and no majority has its data, the set is new or must *start over*. All votes are then
//! restored without that wait, because the gate of each server delays its votes until earlier leases have expired.
//! Tokens continue from the remaining counters and the clients' clocks. Slot state can't be recovered like that, so a
//! set with sharded locks only starts over if no server has its data, and its slots then stay closed.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{OptionFuture, join, join_all, join3, try_join_all};
use lock_core::{
    Error, ErrorKind, Options, Result,
    backend::{BootInstant, BoxFuture},
};
use parking_lot::Mutex;
use tokio::time;

use crate::{
    client::{
        Servers,
        fan_out::indexed,
        loss_timers::LossTimers,
        membership::{self, Membership},
    },
    protocol::scripts::{DATA_LOST, Metadata, RESTORE_VOTE, Request},
};

/// How long a server's gate may keep admitting a client without another check, with a margin.
const GATE_CACHE: Duration = Duration::from_millis(300);

/// Reads the slot state that must be written to a server before it can vote again.
pub(crate) type ReadSlotState = fn(&Servers) -> BoxFuture<'_, Result<Vec<String>>>;

/// Tracks which servers have lost their data, and restores their votes.
pub(crate) struct DataLossRecovery {
    servers: Arc<Servers>,
    /// `None` if the locks are not sharded.
    read_slot_state: Option<ReadSlotState>,
    losses: Mutex<Vec<Option<Loss>>>,
    longest_ttl_ms: AtomicU64,
    /// The earliest time at which another run can make progress, in nanoseconds of a [`BootInstant`].
    next_run: AtomicU64,
    /// When [`check_for_loss`](Self::check_for_loss) can start the next run, in the same unit.
    next_check: AtomicU64,
    /// Whether a background task is running the recovery.
    is_running: AtomicBool,
    /// Whether a warning about a failed recovery has been logged.
    has_warned: AtomicBool,
}

#[derive(Clone)]
struct Loss {
    loss_id: String,
    detected_at: BootInstant,
    has_warned: bool,
}

/// Returns how long a lost vote may still be counted: the longest TTL, plus the maximum clock drift that the options
/// allow.
pub(crate) fn wait_after_loss(longest_ttl_ms: u64) -> Duration {
    Duration::from_millis(longest_ttl_ms).mul_f64(1.0 + 2.0 * Options::MAX_DRIFT)
}

impl DataLossRecovery {
    pub(crate) fn new(servers: Arc<Servers>, read_slot_state: Option<ReadSlotState>) -> Self {
        let ttl = servers.ttl.as_millis();
        Self {
            losses: Mutex::new(vec![None; servers.voters.len()]),
            longest_ttl_ms: AtomicU64::new(u64::try_from(ttl).unwrap_or(u64::MAX)),
            servers,
            read_slot_state,
            next_run: AtomicU64::new(0),
            next_check: AtomicU64::new(0),
            is_running: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Records that a server has lost its data, and starts a recovery run if one is due.
    pub(crate) fn report_loss(self: &Arc<Self>, index: usize, loss_id: &str) {
        if !loss_id.is_empty() {
            self.record_loss(index, loss_id);
        }
        self.start_if_due(&self.next_run);
    }

    /// Starts a recovery run if `error` is a recovery pause, during which a server doesn't report a loss.
    pub(crate) fn report_failure(self: &Arc<Self>, error: &Error) {
        if error.is_recovery_pause() {
            self.start_if_due(&self.next_run);
        }
    }

    /// Checks whether a server that didn't vote for a lock has lost its data.
    ///
    /// If a claim ends or is rejected before the slowest server responds, that response is discarded and never reaches
    /// [`report_loss`](Self::report_loss). Contention causes missing votes too, so this checks only once per TTL unless
    /// it finds a loss.
    pub(crate) fn check_for_loss(self: &Arc<Self>) {
        self.start_if_due(&self.next_check);
    }

    fn start_if_due(self: &Arc<Self>, due: &AtomicU64) {
        if BootInstant::now().as_nanos() >= due.load(Ordering::Relaxed)
            && !self.is_running.swap(true, Ordering::Relaxed)
        {
            let recovery = Arc::clone(self);
            self.servers.runtime.spawn(async move {
                let _running = RunningGuard(&recovery.is_running);
                match recovery.run(true).await {
                    Ok(()) => recovery.has_warned.store(false, Ordering::Relaxed),
                    // Recovery is retried, but one warning is enough.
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

    /// Records a loss, and returns when it was first detected. Another loss on the same server has a different ID.
    fn record_loss(&self, index: usize, loss_id: &str) -> BootInstant {
        let loss = &mut self.losses.lock()[index];
        if loss.as_ref().is_none_or(|known| known.loss_id != loss_id) {
            *loss = Some(Loss {
                loss_id: loss_id.to_owned(),
                detected_at: BootInstant::now(),
                has_warned: false,
            });
            self.next_run.store(0, Ordering::Relaxed);
        }
        loss.as_ref().expect("the loss was just recorded").detected_at
    }

    /// Warns that a server has no vote, once for each loss.
    fn warn(&self, index: usize, remaining_wait: Duration) {
        let is_first =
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

    /// Reads the metadata of all servers, and restores the votes that are due. Unless `waits_for_all` is set, servers
    /// that are much slower than a voting majority are left for a later run.
    ///
    /// # Errors
    ///
    /// Fails if no majority of the servers can vote, or if this client's list of servers is wrong.
    pub(crate) async fn run(&self, waits_for_all: bool) -> Result<()> {
        let servers = &self.servers;
        let mut retry_in = servers.request_timeout / 4;
        let (survey, starts_over) =
            self.settled_survey(waits_for_all).await.inspect_err(|_| self.schedule(retry_in, retry_in))?;
        let mut restored = 0;
        if starts_over || survey.voting >= servers.majority() {
            let mut due = Vec::new();
            for (index, detected_at, loss_id) in &survey.data_lost {
                let remaining = self.remaining_wait(&survey, *detected_at, loss_id);
                if starts_over || remaining.is_zero() {
                    due.push((*index, loss_id));
                } else {
                    retry_in = retry_in.min(remaining);
                    self.warn(*index, remaining);
                }
            }
            let loss_ids: Vec<&str> = survey.data_lost.iter().map(|(.., loss_id)| loss_id.as_str()).collect();
            (restored, ..) = join3(
                self.restore_votes(&due, &survey),
                survey.timers.update(servers, &loss_ids, survey.is_complete),
                OptionFuture::from(survey.set_id.as_deref().map(|id| survey.membership.update(servers, id))),
            )
            .await;
        }
        let next_check = if !waits_for_all && !survey.is_complete {
            Duration::ZERO
        } else if restored < survey.data_lost.len() {
            retry_in
        } else {
            servers.ttl
        };
        self.schedule(retry_in, next_check);
        if starts_over {
            // A client with another list may have initialized some of the servers at the same time.
            self.survey(waits_for_all).await.membership.stored_id(servers, false)?;
        }
        if survey.voting + restored >= servers.majority() {
            return Ok(());
        }
        if starts_over {
            // A server has failed or has lost its data again since the survey.
            return Err(servers.unavailable(survey.data_lost.len() - restored, Vec::new()).without_effect());
        }
        Err(self.no_quorum_error(survey))
    }

    fn schedule(&self, next_run: Duration, next_check: Duration) {
        self.next_run.store(BootInstant::now().after(next_run).as_nanos(), Ordering::Relaxed);
        self.next_check.store(BootInstant::now().after(next_check).as_nanos(), Ordering::Relaxed);
    }

    /// Returns how much of the wait for a loss was left when `survey` started.
    fn remaining_wait(&self, survey: &Survey, detected_at: BootInstant, loss_id: &str) -> Duration {
        let wait = wait_after_loss(self.longest_ttl_ms.load(Ordering::Relaxed));
        let age = survey.timers.age(loss_id, self.servers.majority()).unwrap_or_default();
        let age = age.saturating_sub(BootInstant::now().since(survey.started));
        detected_at.after(wait).since(survey.started).min(wait.saturating_sub(age))
    }

    /// Surveys the servers until it is safe to act on the result. Also returns whether the set starts over.
    async fn settled_survey(&self, waits_for_all: bool) -> Result<(Survey, bool)> {
        let servers = &self.servers;
        let deadline = BootInstant::now().after(servers.request_timeout);
        let mut pause = servers.request_timeout / 32;
        let mut has_extended = false;
        loop {
            let mut survey = self.survey(waits_for_all).await;
            let lacks_majority = survey.is_complete && survey.voting < servers.majority();
            let stored_id = survey.membership.stored_id(servers, lacks_majority)?;
            let starts_over = lacks_majority && self.can_start_over(&survey, stored_id.as_deref());
            if starts_over && survey.has_been_used {
                // The servers that lost their data may have forgotten the longest TTL too.
                let ttl = Duration::from_millis(self.longest_ttl_ms.load(Ordering::Relaxed));
                let extend = |(index, ..): &(usize, _, _)| servers.voters[*index].extend_pause(ttl);
                try_join_all(survey.data_lost.iter().map(extend)).await?;
                if !mem::replace(&mut has_extended, true) {
                    // why: a client with a shorter TTL may have just passed the gate
                    time::sleep(GATE_CACHE).await;
                    continue;
                }
            }
            if starts_over
                || !survey.is_partly_new(servers.majority())
                || survey.started.after(pause) >= deadline
            {
                survey.set_id = stored_id.or_else(|| survey.is_complete.then(|| membership::new_id(servers)));
                return Ok((survey, starts_over));
            }
            // why: another client may be initializing a new cluster right now. Tokens don't rule that out: they can be
            // from format 0, or from a lock that was granted between the responses of two servers.
            time::sleep(pause).await;
            pause *= 2;
        }
    }

    /// Returns whether servers without a voting majority can start over.
    fn can_start_over(&self, survey: &Survey, stored_id: Option<&str>) -> bool {
        // An empty server could be an unrelated one, while the missing members are still in use.
        let is_right_list = !survey.has_new
            || stored_id.map_or(survey.voting == 0, |id| survey.membership.confirms(&self.servers, id));
        is_right_list && (self.read_slot_state.is_none() || survey.voting == 0)
    }

    async fn survey(&self, waits_for_all: bool) -> Survey {
        let started = BootInstant::now();
        let mut survey = Survey {
            started,
            max_token: 0,
            voting: 0,
            is_complete: false,
            has_been_used: false,
            has_lost_votes: false,
            has_new: false,
            membership: Membership::default(),
            set_id: None,
            data_lost: Vec::new(),
            timers: LossTimers::default(),
            failure: None,
        };
        let servers = &self.servers;
        let send = |index: usize| {
            let run_id = servers.run_ids.of(index);
            let request = Request::check_metadata(&servers.names.metadata, servers.ttl, &run_id, None);
            indexed(index, Arc::clone(&servers.voters[index]).send::<Metadata>(Arc::new(request)))
        };
        // A short-lived client only surveys once, so it must not skip a slow server that is known to need recovery.
        let (needed, others): (Vec<usize>, Vec<usize>) =
            (0..servers.voters.len()).partition(|index| servers.voters[*index].connected_without_vote());
        let counts = |(state, ..): &Metadata| state == "votes" && !waits_for_all;
        let others = servers.collect(others.into_iter().map(send).collect(), counts);
        let (needed, others) = join(join_all(needed.into_iter().map(send)), others).await;
        for (index, response) in needed.into_iter().chain(others) {
            let (state, max_token, ttl, loss_id, ages, set) = match response {
                Ok(response) => response.value,
                Err(error) => {
                    survey.failure = survey.failure.or(Some(error));
                    continue;
                }
            };
            survey.max_token = survey.max_token.max(max_token);
            self.longest_ttl_ms.fetch_max(ttl, Ordering::Relaxed);
            survey.has_been_used |= state != "new";
            survey.has_lost_votes |= state == DATA_LOST;
            survey.has_new |= state == "new";
            survey.membership.add(index, state == "votes", set);
            if state == "votes" {
                survey.voting += 1;
                survey.timers.add(index, ages);
            } else {
                survey.data_lost.push((index, self.record_loss(index, &loss_id), loss_id));
            }
        }
        survey.is_complete = survey.voting + survey.data_lost.len() == servers.voters.len();
        survey
    }

    /// Restores the votes of the servers that are `due`, given by index and loss ID. Returns how many succeeded.
    async fn restore_votes(&self, due: &[(usize, &String)], survey: &Survey) -> usize {
        if due.is_empty() {
            return 0;
        }
        // Like the largest token, the slot state is read after the wait. If all servers lost their data, there are no
        // markers to restore, and the slots stay closed.
        let slot_fields = match self.read_slot_state.filter(|_| survey.voting > 0) {
            Some(read) => read(&self.servers).await,
            None => Ok(Vec::new()),
        };
        let mut fields = match slot_fields {
            Ok(slot_fields) => slot_fields,
            Err(error) => {
                tracing::debug!(%error, "servers that lost their data cannot vote yet");
                due.iter().for_each(|(index, _)| self.warn(*index, Duration::ZERO));
                return 0;
            }
        };
        let max_token = survey.max_token;
        fields.extend(survey.set_id.iter().flat_map(|id| membership::fields(&self.servers, id)));
        // The requests are concurrent, because other clients can't connect while only a minority of the servers votes.
        let requests =
            due.iter().map(|(index, loss_id)| self.restore_vote(*index, loss_id, max_token, &fields));
        let results: Vec<bool> = join_all(requests).await;
        let mut restored = 0;
        for ((index, _), is_restored) in due.iter().zip(results) {
            if is_restored {
                restored += 1;
                let server = self.servers.voters[*index].server();
                tracing::info!(server, newest = max_token, "the server can vote again");
            } else {
                self.warn(*index, Duration::ZERO);
            }
        }
        restored
    }

    async fn restore_vote(&self, index: usize, loss_id: &str, max_token: u64, fields: &[String]) -> bool {
        let longest_ttl = self.longest_ttl_ms.load(Ordering::Relaxed);
        let mut arguments = vec![loss_id.to_owned(), max_token.to_string(), longest_ttl.to_string()];
        arguments.extend_from_slice(fields);
        let keys = vec![self.servers.names.metadata.clone()];
        let request = Arc::new(Request { script: &RESTORE_VOTE, keys, arguments });
        let restored = Arc::clone(&self.servers.voters[index]).send::<bool>(request).await;
        restored.is_ok_and(|response| response.value)
    }

    fn no_quorum_error(&self, survey: Survey) -> Error {
        let (total, voting, data_lost) = (self.servers.voters.len(), survey.voting, survey.data_lost.len());
        if survey.is_partly_new(self.servers.majority()) && survey.max_token == 0 {
            let message = format!(
                "only {voting} of {total} servers can vote, so another client may still be initializing them; try \
                 again, and if this persists, it was interrupted or the others have lost their data: when no lock is \
                 held any more, delete {} on all servers to start over",
                self.servers.names.metadata
            );
            return Error::new(ErrorKind::Unavailable, message).without_effect();
        }
        let Some(failure) = survey.failure else {
            let problem = match self.read_slot_state {
                Some(_) => "have lost their data, which is too many to recover the shard slots",
                None => {
                    "have no data, and the others have never been used with these addresses; check the list"
                }
            };
            let message = format!(
                "{data_lost} of {total} servers {problem}; to start over, wait until no lock is held, and delete {} \
                 on all servers",
                self.servers.names.metadata
            );
            return Error::new(ErrorKind::UnsafeConfig, message).without_effect();
        };
        let mut message = if data_lost == 0 {
            format!("cannot connect to a majority of the {total} Redis servers")
        } else {
            format!(
                "{data_lost} of {total} servers are new or have lost their data, and the unreachable \
                 servers are needed to determine which; start all servers"
            )
        };
        lock_core::__private::note_paused_time(&mut message);
        Error::new(ErrorKind::Unavailable, message).with_source(failure).without_effect()
    }
}

/// A summary of the metadata of all servers.
struct Survey {
    /// The time before the first request was sent.
    started: BootInstant,
    max_token: u64,
    voting: usize,
    /// Whether all servers have responded.
    is_complete: bool,
    /// Whether any server is or was able to vote, which means that the cluster is not new.
    has_been_used: bool,
    /// Whether any server had its vote and lost it.
    has_lost_votes: bool,
    /// Whether any server was never able to vote.
    has_new: bool,
    membership: Membership,
    /// The ID that the servers should store, once the survey has settled. A new one needs a complete survey.
    set_id: Option<String>,
    /// The servers that can't vote: each one's index, when its loss was detected, and the loss ID.
    data_lost: Vec<(usize, BootInstant, String)>,
    timers: LossTimers,
    /// The error of the first server that failed.
    failure: Option<Error>,
}

impl Survey {
    /// Returns whether only a minority can vote, and all other servers that responded are new.
    fn is_partly_new(&self, majority: usize) -> bool {
        (1..majority).contains(&self.voting) && !self.has_lost_votes && self.failure.is_none()
    }
}

struct RunningGuard<'a>(&'a AtomicBool);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
