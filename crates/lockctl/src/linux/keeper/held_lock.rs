//! The lock, as long as the keeper process has it: renewed, and given back when nothing is left of the command.

use std::{
    io,
    os::fd::AsFd,
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use futures_util::future::{LocalBoxFuture, OptionFuture};
use lock_any::{AnyLocker, ErrorKind, LockGuard, LossReason};
use tokio::{
    net::unix::pipe::Sender,
    sync::mpsc::{self, UnboundedReceiver},
    time,
};

use super::{
    acquire::Lock,
    eviction::{KeyState, LostLock},
};
use crate::linux::{
    ipc::{FromKeeper, KeeperOrder, ToKeeper, fail, line, say},
    output::exit::{ExitReason, code},
    sys::{
        clock::{Alarm, Instant, Lease},
        process_tree::{STUBBORN, Traces},
        procfs::Process,
    },
};

/// The least time between two looks at the processes of a command that runs. Each takes some milliseconds.
const LOOK: Duration = Duration::from_secs(1);

/// How often the keeper checks that a broken lock is still locked, because `lockctl break --now` can free it.
const RECHECK: Duration = Duration::from_millis(250);

pub(crate) struct KeptLock {
    locks: AnyLocker,
    since: SystemTime,
    /// Who broke the lock, once that is known.
    cause: Option<String>,
    /// Whether the lock was broken, and the command has been given time to shut down.
    is_in_grace: bool,
    lock: Lock,
    principal: Process,
    told: UnboundedReceiver<ToKeeper>,
    traces: Traces,
    ttl: Duration,
    lease: Lease,
}

impl KeptLock {
    pub(crate) fn new(
        locks: &AnyLocker,
        lock: Lock,
        order: &KeeperOrder,
        told: UnboundedReceiver<ToKeeper>,
    ) -> Self {
        let traces = Traces::new(Some(order.cookie.clone()));
        let (ttl, lease) = (order.ttl, Lease::new(order.ttl, deadline(&lock)));
        let (locks, since): (AnyLocker, SystemTime) = (locks.clone(), SystemTime::now());
        Self {
            locks,
            since,
            cause: None,
            is_in_grace: false,
            lock,
            principal: order.guard,
            told,
            traces,
            ttl,
            lease,
        }
    }

    pub(crate) async fn keep(mut self) {
        let answers = io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd);
        let ((alarm, mut ticks), answers) = match ticking().and_then(|ticking| Ok((ticking, answers?))) {
            Ok(ready) => ready,
            Err(error) => {
                // The guard has heard nothing of the lock yet.
                fail(error.into());
                return drop(self.lock.release().await);
            }
        };
        let (token, slot) = (self.lock.guards()[0].fencing_token().get(), self.lock.slot());
        let run = self.lock.run().map(str::to_owned);
        say(&FromKeeper::Held { lease: self.lease, token, slot, run });
        let (mut is_told, mut looked) = (true, Instant::now());
        // Set once the lock is lost.
        let mut check: Option<LocalBoxFuture<'static, (KeyState, Option<String>)>> = None;
        loop {
            let kill = self.lease.kill_at();
            let now = Instant::now();
            if now >= kill && check.is_some() {
                return self.lose().await;
            }
            if now >= kill && self.lock.weakest().is_held() {
                // The guard does the same, unless it is stopped.
                self.traces.kill();
            }
            let look = now.after((self.ttl / 30).min(Duration::from_secs(2)));
            let _ = alarm.set(if now < kill { look.min(kill) } else { now.after(Duration::from_millis(5)) });
            tokio::select! {
                biased;
                told = self.told.recv() => match told {
                    Some(ToKeeper::Started { command, leads_group, strangers }) => {
                        self.traces.adopt(self.principal, strangers);
                        self.traces.command = Some((command, leads_group));
                    }
                    Some(ToKeeper::Reaped) => self.traces.command = None,
                    Some(ToKeeper::Record { outcome, is_done }) => self.record(&outcome, is_done).await,
                    Some(ToKeeper::Release) => return self.give_back().await,
                    Some(ToKeeper::Forsake(stubborn)) => {
                        self.traces.remember(stubborn);
                        return self.forsake().await;
                    }
                    None => return self.bury().await,
                },
                () = self.lock.lost(), if check.is_none() => {
                    if self.is_endless() || self.lock.weakest().loss_reason() == Some(LossReason::Deadline) {
                        return self.lose().await;
                    }
                    check = Some(Box::pin(self.lost_lock().check(Duration::ZERO)));
                }
                Some((state, cause)) = OptionFuture::from(check.as_mut()) => {
                    self.cause = cause.or(self.cause.take());
                    if !self.allow_grace(state) {
                        return self.lose().await;
                    }
                    check = Some(Box::pin(self.lost_lock().check(RECHECK)));
                }
                // Somebody may delete the file of a lock, and only a look tells. A lease has renewals for that.
                _ = ticks.recv() => {
                    if self.is_endless() {
                        for guard in self.lock.guards() {
                            let _ = guard.verify().await;
                        }
                    }
                    if Instant::now().since(looked) > LOOK {
                        // Once the guard and the command are dead, nothing else tells of a process without the cookie.
                        self.traces.look();
                        looked = Instant::now();
                    }
                }
                // A guard that was stopped for hours reads again, and must not go by the old news that filled the pipe.
                _ = answers.writable(), if !is_told => {}
            }
            let until = deadline(&self.lock);
            // Two looks at the same deadline differ by what is between two readings of the clock.
            if check.is_none() && until.since(self.lease.until) > Duration::from_millis(5) {
                self.lease.renew(until);
                is_told = false;
            }
            if !is_told {
                let told = answers.try_write(&line(&FromKeeper::Renewed { until: self.lease.until }));
                is_told = !told.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            }
        }
    }

    fn lost_lock(&self) -> LostLock {
        LostLock::new(&self.locks, self.lock.weakest(), self.since)
    }

    fn why_lost(&self) -> String {
        let guard: &LockGuard = self.lock.weakest();
        self.cause
            .clone()
            .or_else(|| guard.loss_reason().map(|reason| reason.to_string()))
            .unwrap_or_default()
    }

    /// Returns whether the command of a lost lock may keep running, and tells the guard the first time.
    fn allow_grace(&mut self, state: KeyState) -> bool {
        match state {
            KeyState::LockedUntil(until) if !self.is_in_grace => {
                self.is_in_grace = true;
                self.lease.until = self.lease.until.min(until);
                say(&FromKeeper::Lost { why: self.why_lost(), locked_until: Some(self.lease.until) });
                true
            }
            // Once the server has confirmed the time, it stays valid even if the server stops responding.
            KeyState::LockedUntil(_) | KeyState::Unknown => self.is_in_grace,
            KeyState::Free => false,
        }
    }

    /// Records the run. The command has ended or not begun, so there is nothing else to do meanwhile.
    async fn record(&self, outcome: &str, is_done: bool) {
        // Servers with a full memory may renew the lock for days, and take no record.
        match time::timeout(self.ttl, self.lock.record(outcome, is_done)).await {
            Ok(Ok(())) => say(&FromKeeper::Recorded { until: deadline(&self.lock) }),
            Ok(Err(error)) => fail(error.into()),
            Err(_) => {
                let why = format!("timed out after {:?} while writing the run history", self.ttl);
                fail(ExitReason::new(code::UNAVAILABLE, why).with_effect());
            }
        }
    }

    async fn give_back(self) {
        let lost: LostLock = self.lost_lock();
        match self.lock.release().await {
            Ok(()) => say(&FromKeeper::Released),
            Err(error) if error.kind() == ErrorKind::Lost => {
                // The command may have finished before a renewal noticed the loss.
                let cause: Option<String> = if self.is_in_grace { self.cause } else { lost.cause().await };
                fail(cause.map_or_else(|| error.into(), |why: String| ExitReason::new(code::LOST, why)));
            }
            Err(error) => fail(error.into()),
        }
    }

    /// The guard is dead, and the kernel has killed the command. What that had started is ended here, and then the next
    /// may have the lock.
    async fn bury(mut self) {
        if self.end_all().await {
            let _ = self.lock.release().await;
        } else {
            self.forsake().await;
        }
    }

    /// Whether the lock has no lease, as locks on files.
    fn is_endless(&self) -> bool {
        self.lease.until == Instant::NEVER
    }

    /// Does what can be done about processes that cannot be killed: lets the lease end by itself, or keeps a lock that
    /// has none until they are gone.
    async fn forsake(mut self) {
        if !self.is_endless() {
            return std::mem::forget(self.lock);
        }
        while !self.traces.kill().is_nothing() {
            time::sleep(Duration::from_secs(1)).await;
        }
        let _ = self.lock.release().await;
    }

    /// Another may hold the lock from now on. Usually nothing runs any more, since the guard ended it before.
    async fn lose(mut self) {
        say(&FromKeeper::Lost { why: self.why_lost(), locked_until: None });
        let mut has_stopped: bool = self.end_all().await;
        // The guard hears of it, and then ends.
        while let Some(told) = self.told.recv().await {
            has_stopped &= !matches!(told, ToKeeper::Forsake(_));
            if matches!(told, ToKeeper::Release | ToKeeper::Forsake(_)) {
                break;
            }
        }
        if !has_stopped {
            // Dropping a lock that was broken gently would free its key before the lease expires.
            std::mem::forget(self.lock);
        }
    }

    /// Kills until nothing is left. Returns whether that was possible.
    async fn end_all(&mut self) -> bool {
        let (start, mut clean) = (Instant::now(), 0);
        // One look can miss a process that begins when ids start again from the lowest.
        while clean < 2 {
            clean = if self.traces.kill().is_nothing() { clean + 1 } else { 0 };
            if let Some((_, leads_group)) = &mut self.traces.command {
                // The group may be gone now, and another group may soon have the id.
                *leads_group = false;
            }
            if Instant::now().since(start) > STUBBORN {
                return false;
            }
            if clean == 0 {
                time::sleep(Duration::from_millis(1)).await;
            }
        }
        true
    }
}

/// Never later than the real deadline: the clock is read before the remaining time.
fn deadline(lock: &Lock) -> Instant {
    let now = Instant::now();
    now.after(lock.remaining())
}

/// An alarm, and a channel that tells of each ring: the runtime's own timers stand still while the machine sleeps.
fn ticking() -> io::Result<(Arc<Alarm>, UnboundedReceiver<()>)> {
    let (tick, ticks) = mpsc::unbounded_channel();
    let alarm = Arc::new(Alarm::new()?);
    let waiting = Arc::clone(&alarm);
    thread::spawn(move || while waiting.wait().is_ok() && tick.send(()).is_ok() {});
    Ok((alarm, ticks))
}
