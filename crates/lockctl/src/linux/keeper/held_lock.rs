//! The keeper's main loop: watches the held lock, and releases it once all of the command's processes have exited.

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
    ipc::{FromKeeper, KeeperRequest, ToKeeper, encode, send_failure, send_to_guard},
    output::exit::{ExitReason, code},
    sys::{
        clock::{Alarm, Instant, Lease},
        process_tree::{KILL_TIMEOUT, ProcessTree},
        procfs::Process,
    },
};

/// The minimum time between two scans for the processes of a running command. Each takes a few milliseconds.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// How often the keeper checks that a broken lock is still locked, because `lockctl break --now` can free it.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct HeldLock {
    locks: AnyLocker,
    since: SystemTime,
    /// Who broke the lock, once that is known.
    cause: Option<String>,
    /// Whether the lock was broken, and the command has been given time to shut down.
    is_in_grace: bool,
    lock: Lock,
    guard_process: Process,
    from_guard: UnboundedReceiver<ToKeeper>,
    tree: ProcessTree,
    ttl: Duration,
    lease: Lease,
}

impl HeldLock {
    pub(crate) fn new(
        locks: &AnyLocker,
        lock: Lock,
        request: &KeeperRequest,
        from_guard: UnboundedReceiver<ToKeeper>,
    ) -> Self {
        let tree = ProcessTree::new(Some(request.cookie.clone()));
        let ttl = request.ttl;
        let lease = Lease::new(request.ttl, deadline(&lock));
        let locks = locks.clone();
        let since = SystemTime::now();
        Self {
            locks,
            since,
            cause: None,
            is_in_grace: false,
            lock,
            guard_process: request.guard,
            from_guard,
            tree,
            ttl,
            lease,
        }
    }

    pub(crate) async fn keep(mut self) {
        let to_guard = io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd);
        let ((alarm, mut ticks), to_guard) =
            match start_alarm().and_then(|start_alarm| Ok((start_alarm, to_guard?))) {
                Ok(ready) => ready,
                Err(error) => {
                    // The guard has heard nothing of the lock yet.
                    send_failure(error.into());
                    return drop(self.lock.release().await);
                }
            };
        let token = self.lock.guards()[0].fencing_token().get();
        let slot = self.lock.slot();
        let run = self.lock.run().map(str::to_owned);
        send_to_guard(&FromKeeper::Held { lease: self.lease, token, slot, run });
        let mut is_told = true;
        let mut looked = Instant::now();
        // Set once the lock is lost.
        let mut check: Option<LocalBoxFuture<'static, (KeyState, Option<String>)>> = None;
        loop {
            let kill = self.lease.kill_at();
            let now = Instant::now();
            if now >= kill && check.is_some() {
                return self.on_lock_lost().await;
            }
            if now >= kill && self.lock.lost_or_first().is_held() {
                // The guard does the same, unless it is stopped.
                self.tree.kill();
            }
            let look = now.after((self.ttl / 30).min(Duration::from_secs(2)));
            let _ = alarm.set(if now < kill { look.min(kill) } else { now.after(Duration::from_millis(5)) });
            tokio::select! {
                biased;
                from_guard = self.from_guard.recv() => match from_guard {
                    Some(ToKeeper::Started { command, leads_group, inherited }) => {
                        self.tree.adopt(self.guard_process, inherited);
                        self.tree.command = Some((command, leads_group));
                    }
                    Some(ToKeeper::Reaped) => self.tree.command = None,
                    Some(ToKeeper::Record { outcome, is_done }) => self.record(&outcome, is_done).await,
                    Some(ToKeeper::Release) => return self.release().await,
                    Some(ToKeeper::Abandon(unkillable)) => {
                        self.tree.remember(unkillable);
                        return self.handle_unkillable_processes().await;
                    }
                    None => return self.on_guard_exit().await,
                },
                () = self.lock.lost(), if check.is_none() => {
                    if self.has_no_lease() || self.lock.lost_or_first().loss_reason() == Some(LossReason::Deadline) {
                        return self.on_lock_lost().await;
                    }
                    check = Some(Box::pin(self.lost_lock().check(Duration::ZERO)));
                }
                Some((state, cause)) = OptionFuture::from(check.as_mut()) => {
                    self.cause = cause.or(self.cause.take());
                    if !self.allow_grace(state) {
                        return self.on_lock_lost().await;
                    }
                    check = Some(Box::pin(self.lost_lock().check(RECHECK_INTERVAL)));
                }
                // Somebody may delete the file of a lock, and only a look tells. A lease has renewals for that.
                _ = ticks.recv() => {
                    if self.has_no_lease() {
                        for guard in self.lock.guards() {
                            let _ = guard.verify().await;
                        }
                    }
                    if Instant::now().since(looked) > SCAN_INTERVAL {
                        // Once the guard and the command are dead, nothing else tells of a process without the cookie.
                        self.tree.scan();
                        looked = Instant::now();
                    }
                }
                // A guard that was stopped for hours reads again, and must not go by the old news that filled the pipe.
                _ = to_guard.writable(), if !is_told => {}
            }
            let until = deadline(&self.lock);
            // Two looks at the same deadline differ by what is between two readings of the clock.
            if check.is_none() && until.since(self.lease.until) > Duration::from_millis(5) {
                self.lease.renew(until);
                is_told = false;
            }
            if !is_told {
                let from_guard =
                    to_guard.try_write(&encode(&FromKeeper::Renewed { until: self.lease.until }));
                is_told = !from_guard.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            }
        }
    }

    fn lost_lock(&self) -> LostLock {
        LostLock::new(&self.locks, self.lock.lost_or_first(), self.since)
    }

    fn loss_message(&self) -> String {
        let guard: &LockGuard = self.lock.lost_or_first();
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
                send_to_guard(&FromKeeper::Lost {
                    message: self.loss_message(),
                    locked_until: Some(self.lease.until),
                });
                true
            }
            // Once the server has confirmed the time, it stays valid even if the server stops responding.
            KeyState::LockedUntil(_) | KeyState::Unknown => self.is_in_grace,
            KeyState::Free => false,
        }
    }

    /// Records the run. The command has exited or not yet started, so nothing else needs attention meanwhile.
    async fn record(&self, outcome: &str, is_done: bool) {
        // A server that is out of memory can keep renewing the lock for days while it rejects the record.
        match time::timeout(self.ttl, self.lock.record(outcome, is_done)).await {
            Ok(Ok(())) => send_to_guard(&FromKeeper::Recorded { until: deadline(&self.lock) }),
            Ok(Err(error)) => send_failure(error.into()),
            Err(_) => {
                let message = format!("timed out after {:?} while writing the run history", self.ttl);
                send_failure(ExitReason::new(code::UNAVAILABLE, message).with_effect());
            }
        }
    }

    async fn release(self) {
        let lost = self.lost_lock();
        match self.lock.release().await {
            Ok(()) => send_to_guard(&FromKeeper::Released),
            Err(error) if error.kind() == ErrorKind::Lost => {
                // The command may have finished before a renewal noticed the loss.
                let cause: Option<String> = if self.is_in_grace { self.cause } else { lost.cause().await };
                send_failure(
                    cause.map_or_else(|| error.into(), |message| ExitReason::new(code::LOST, message)),
                );
            }
            Err(error) => send_failure(error.into()),
        }
    }

    /// Handles the death of the guard process. The kernel has already killed the command, so this kills the command's
    /// descendants, and only releases the lock if they are all gone.
    async fn on_guard_exit(mut self) {
        if self.kill_process_tree().await {
            let _ = self.lock.release().await;
        } else {
            self.handle_unkillable_processes().await;
        }
    }

    /// Returns whether the lock never expires, which is the case for file locks.
    fn has_no_lease(&self) -> bool {
        self.lease.until == Instant::NEVER
    }

    /// Lets the lease expire instead of releasing it. A lock without a lease is held until the processes have exited.
    async fn handle_unkillable_processes(mut self) {
        if !self.has_no_lease() {
            return std::mem::forget(self.lock);
        }
        while !self.tree.kill().are_all_gone() {
            time::sleep(Duration::from_secs(1)).await;
        }
        let _ = self.lock.release().await;
    }

    /// Kills the command, because another client may hold the lock from now on. The guard has usually done so already.
    async fn on_lock_lost(mut self) {
        send_to_guard(&FromKeeper::Lost { message: self.loss_message(), locked_until: None });
        let mut has_stopped = self.kill_process_tree().await;
        // Wait for the guard to handle the loss and exit.
        while let Some(message) = self.from_guard.recv().await {
            has_stopped &= !matches!(message, ToKeeper::Abandon(_));
            if matches!(message, ToKeeper::Release | ToKeeper::Abandon(_)) {
                break;
            }
        }
        if !has_stopped {
            // Dropping a lock that was broken without `--now` would free its key before the lease expires.
            std::mem::forget(self.lock);
        }
    }

    /// Kills all of the command's processes. Returns `false` if some remain after [`KILL_TIMEOUT`].
    async fn kill_process_tree(&mut self) -> bool {
        let start = Instant::now();
        let mut empty_scans = 0;
        // A single scan can miss a process that starts just as pids wrap around.
        while empty_scans < 2 {
            empty_scans = if self.tree.kill().are_all_gone() { empty_scans + 1 } else { 0 };
            if let Some((_, leads_group)) = &mut self.tree.command {
                // The process group may be gone now, and its ID may soon be reused.
                *leads_group = false;
            }
            if Instant::now().since(start) > KILL_TIMEOUT {
                return false;
            }
            if empty_scans == 0 {
                time::sleep(Duration::from_millis(1)).await;
            }
        }
        true
    }
}

/// Returns the lock's deadline. The clock is read before the remaining time, so the result is never too late.
fn deadline(lock: &Lock) -> Instant {
    let now = Instant::now();
    now.after(lock.remaining())
}

/// Returns an alarm, and a channel that receives a tick whenever it fires. Tokio's timers are not suitable, because
/// they don't advance while the machine is suspended.
fn start_alarm() -> io::Result<(Arc<Alarm>, UnboundedReceiver<()>)> {
    let (tick, ticks) = mpsc::unbounded_channel();
    let alarm = Arc::new(Alarm::new()?);
    let thread_alarm = Arc::clone(&alarm);
    thread::spawn(move || while thread_alarm.wait().is_ok() && tick.send(()).is_ok() {});
    Ok((alarm, ticks))
}
