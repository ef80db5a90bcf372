//! What the processes do with their locks: acquire, hold, release, and drop futures at any await.

use std::{
    future::{self, Future},
    pin::Pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use lock_core::{AnyLocker, ErrorKind, LockGuard};
use tokio::time;

use crate::{
    checker,
    events::{self, Source},
    locks::Setting,
    network::{self, faults::Harm},
    rng::Dice,
    trace::tell,
    verdict::{count, fail},
    workload::{Access, Patience, Request},
};

/// How long after the last fault a locker must work again, in milliseconds, besides some request timeouts.
const RECOVERY: u64 = 2000;

/// A task of a program, which uses locks.
pub(crate) struct Worker {
    pub(crate) process: usize,
    pub(crate) number: u32,
    pub(crate) locks: AnyLocker,
    pub(crate) dice: Dice,
    pub(crate) setting: Setting,
}

/// Polls a future a few times.
struct FewPolls<'a, F> {
    future: &'a mut Pin<Box<F>>,
    left: u64,
}

impl<F: Future> Future for FewPolls<'_, F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        self.left -= 1;
        if self.left == 0 { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// Resolves when the program begins to compute. The runtime polls this before each task.
pub(crate) async fn computes() {
    future::poll_fn(|context| {
        checker::with(|checker| {
            checker.root = Some(context.waker().clone());
            if checker.computes.is_some() { Poll::Ready(()) } else { Poll::Pending }
        })
    })
    .await;
}

/// Blocks the program's thread for `time` milliseconds, while its background thread keeps running.
pub(crate) async fn stall(time: u64) {
    let root = checker::with(|checker| {
        checker.computes = Some(time);
        checker.root.take()
    });
    root.into_iter().for_each(Waker::wake);
    tokio::task::yield_now().await;
}

impl Worker {
    fn happens(&self) -> bool {
        events::happens(Source::Worker(self.number))
    }

    /// Returns whether the program does something unusual now.
    fn misbehaves(&self) -> bool {
        !self.setting.spares_majority && !checker::is_calm() && self.happens()
    }

    /// The worst moment for a fault of the network: a request is under way, and its caller does not wait for it.
    fn fail_connections(&mut self) {
        let (time, harm) = (self.dice.between(0, self.setting.ttl / 4) * 1000, Harm::choose(&mut self.dice));
        if self.dice.one_in(8) && self.misbehaves() {
            network::with(|network| network.fail_all(self.process, time, harm));
        }
    }

    /// Returns whether nothing that the lock need not bear has gone wrong for a while, and so many milliseconds more.
    fn must_work(&self, more: u64) -> bool {
        self.setting.spares_majority || checker::is_calm_for(more + 4 * self.setting.request_timeout)
    }

    fn tell(&self, line: impl FnOnce() -> String) {
        tell(|| format!("p{} w{} {}", self.process, self.number, line()));
    }

    /// Says what the worker does from now on, until it is idle.
    fn begins(&self, what: String) {
        self.tell(|| what.clone());
        checker::with(|checker| checker.busy.insert((self.process, self.number), what));
    }

    /// Runs a future. Now and then drops it at some await, or leaves it alone for a while.
    async fn perhaps<F: Future>(&mut self, future: F) -> Option<F::Output> {
        let (kind, polls) = (self.dice.between(0, 8), 1 + self.dice.skewed(16));
        let limit = Duration::from_millis(self.dice.skewed(self.setting.ttl));
        let mut future = Box::pin(future);
        if kind > 2 || !self.misbehaves() {
            return Some(future.await);
        }
        match kind {
            0 => FewPolls { future: &mut future, left: polls }.await,
            1 => time::timeout(limit, future).await.ok(),
            _ => {
                let output = FewPolls { future: &mut future, left: polls }.await;
                if output.is_some() {
                    return output;
                }
                self.tell(|| format!("does not look at its future for {limit:?}"));
                self.fail_connections();
                let calm = async {
                    while !checker::is_calm() {
                        time::sleep(Duration::from_millis(20)).await;
                    }
                };
                let _ = time::timeout(2 * limit, calm).await;
                Some(future.await)
            }
        }
    }

    /// Now and then the program computes on its only thread: nothing else of it goes on from this poll on.
    async fn compute(&mut self, odds: u64) {
        let time = if self.dice.one_in(2) {
            self.dice.skewed(self.setting.ttl)
        } else {
            self.dice.between(1, self.setting.ttl / 4)
        };
        if !self.dice.one_in(odds) || !self.misbehaves() {
            return;
        }
        self.tell(|| format!("computes for {time} ms"));
        stall(time).await;
    }

    pub(crate) async fn work(mut self) {
        let odds = self.dice.one_of(&[2, 8, 50]);
        loop {
            checker::with(|checker| checker.busy.remove(&(self.process, self.number)));
            time::sleep(Duration::from_millis(1 + self.dice.skewed(self.setting.ttl / 16))).await;
            if checker::with(|checker| checker.is_over) || !self.happens() {
                time::sleep(Duration::from_millis(20)).await;
                continue;
            }
            let timeout: Duration = Duration::from_millis(self.setting.ttl / 3);
            let request: Request = self.setting.workload.choose(self.setting.keys, timeout, &mut self.dice);
            let asked = checker::ask((self.process, self.number), request);
            if let Some(guard) = self.acquire(request, odds).await {
                self.hold(request.access, guard, asked, odds).await;
            }
        }
    }

    async fn acquire(&mut self, request: Request, odds: u64) -> Option<LockGuard> {
        let (worker, access): ((usize, u32), Access) = ((self.process, self.number), request.access);
        let what: &str = match request.patience {
            Patience::Forever => "locks",
            Patience::For(_) => "waits a while for",
            Patience::Never => "tries",
        };
        self.begins(format!("{what} {access}"));
        let must_work = self.must_work(RECOVERY);
        let acquired = self.perhaps(request.send(self.locks.clone())).await;
        checker::with(|checker| checker.requests.remove(&worker));
        match acquired {
            Some(Ok(Some(guard))) => return Some(guard),
            Some(Ok(None)) => {
                self.tell(|| format!("does not get {access}"));
                count("refusals");
            }
            Some(Err(error)) => {
                self.tell(|| format!("fails to get {access}: {error}"));
                count("errors");
                let is_closing = error.kind() == ErrorKind::Closed
                    && checker::with(|checker| checker.closing.contains(&self.process));
                let may_fail = error.kind() == ErrorKind::Unavailable && !must_work;
                if !may_fail && !is_closing {
                    fail(format!("error: {:?}: {error}", error.kind()));
                }
            }
            None => {
                self.tell(|| format!("drops its acquire of {access}"));
                count("dropped acquires");
                self.fail_connections();
                self.compute(odds).await;
            }
        }
        None
    }

    async fn hold(&mut self, access: Access, guard: LockGuard, asked: u64, odds: u64) {
        let key: Option<&str> = access.keys().iter().copied().find(|key| *key == guard.key().as_str());
        let Some(key) = key.filter(|key| guard.is_shared() == (access == Access::Shared(key))) else {
            return fail(format!("guard: p{} asked for {access}, and got {guard:?}", self.process));
        };
        let (number, must_work) = (checker::hold(key, self.process, guard, asked), self.must_work(0));
        self.begins(format!("holds {key}"));
        self.compute(4 * odds).await;
        // With long leases, such holds would leave no time for anything else.
        let longest = (2 * self.setting.ttl).min(4000);
        let (long, short) = (self.dice.between(0, longest), self.dice.skewed(self.setting.ttl / 16));
        let time = if self.dice.one_in(self.setting.long_holds) { long } else { short };
        time::sleep(Duration::from_millis(time)).await;
        let Some(guard) = checker::take(number) else { return };
        let is_evicted =
            network::with(|network| network.evictions.contains(key, guard.fencing_token().get()));
        if must_work && !guard.is_held() && !is_evicted {
            fail(format!("loss: p{} has lost {key} without a cause", self.process));
        }
        if self.dice.one_in(3) {
            drop(guard);
            return;
        }
        self.begins(format!("releases {key}"));
        if let Some(Err(error)) = self.perhaps(guard.release()).await {
            self.tell(|| format!("hears at the release of {key}: {error}"));
            count("lost holds");
        }
    }
}
