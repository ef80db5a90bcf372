//! Computing: a hold needs no thread of the program, which may compute for as long as it likes.

use std::{pin::pin, thread, time::Duration};

use futures_util::FutureExt;
use lock_core::{ErrorKind, Key, LockGuard, Options};
use test_cluster::scaled;
use tokio::{
    runtime::{Builder, Runtime},
    task, time,
};

use crate::{AnyFixture, steps::*};

properties! {
    a_holder_that_computes_keeps_its_lock [Servers],
    a_guard_dropped_before_computing_frees_its_key [Servers],
    a_try_dropped_before_computing_leaves_nothing [Servers],
    an_acquire_under_way_before_computing_holds_up_no_other [Servers],
    a_locker_serves_others_though_nothing_drives_its_runtime [Servers],
    a_locker_is_closed_though_nothing_drives_its_runtime [Servers],
    calls_outside_of_a_runtime_fail_and_do_not_panic [Servers],
    a_locker_is_made_within_a_runtime [Servers],
}

/// A runtime of one thread that nothing drives holds its lock beyond the lease, and gives it back when it is driven.
async fn a_holder_that_computes_keeps_its_lock(fx: &AnyFixture) {
    let (key, rival, mut program) = (fresh_key(), client(fx).await, Program::new());
    let guard = program.take(fx, &brief(), &key);
    // why: that a lock outlives its lease can only be shown by letting leases pass
    task::block_in_place(|| thread::sleep(2 * TTL.get()));
    assert!(
        guard.is_held(),
        "{key:?} must be held after two leases in which its program computed: {:?}",
        guard.loss_reason()
    );
    assert_held(&rival, &key).await;
    program.run(async { release(guard).await });
    release(take_within(GRACE.get(), &rival, &key).await).await;
}

/// A guard that is dropped frees its key at once, though the program does nothing but compute from then on.
async fn a_guard_dropped_before_computing_frees_its_key(fx: &AnyFixture) {
    let (key, rival, mut program) = (fresh_key(), client(fx).await, Program::new());
    let guard = program.take(fx, &patient(), &key);
    program.run(async { drop(guard) });
    release(take_within(GRACE.get(), &rival, &key).await).await;
}

/// A try that is dropped while it is under way leaves nothing, though the program does nothing but compute from then
/// on.
async fn a_try_dropped_before_computing_leaves_nothing(fx: &AnyFixture) {
    let (rival, mut program) = (client(fx).await, Program::new());
    let locker = program.run(client_with(fx, &answered_soon()));
    for polls in 1..4 {
        let key = fresh_key();
        drop(program.run(dropped_after(polls, locker.try_lock(key.as_str()))));
        assert_no_traces(fx, &key, 2 * GRACE.get()).await;
        release(take_within(GRACE.get(), &rival, &key).await).await;
    }
}

/// An acquire is under way, and then nothing polls it: others of its locker hear at once of a key that becomes free.
async fn an_acquire_under_way_before_computing_holds_up_no_other(fx: &AnyFixture) {
    let (key, other, rival, locker) = (fresh_key(), fresh_key(), client(fx).await, client(fx).await);
    let awaited = take(&rival, &key).await;
    release(take(&locker, &other).await).await;
    let mut left = pin!(locker.try_lock(other.as_str()));
    let freed = async {
        // why: a waiter that does not wait by then takes a free key, which it may as well
        time::sleep(scaled(Duration::from_millis(300))).await;
        let answered = dropped_after(1, left.as_mut()).await;
        assert!(answered.is_none(), "a server has not answered before it is asked");
        release(awaited).await;
    };
    let (guard, ()) =
        within("lock", GRACE.get(), async { tokio::join!(acquire(&locker, &key), freed) }).await;
    release(guard).await;
}

/// Tasks elsewhere take a key and give it back, though nothing drives the runtime in which the locker was made.
async fn a_locker_serves_others_though_nothing_drives_its_runtime(fx: &AnyFixture) {
    let (key, rival, mut program) = (fresh_key(), client(fx).await, Program::new());
    let locker = program.run(client_with(fx, &answered_soon()));
    let guard = take_within(2 * GRACE.get(), &locker, &key).await;
    assert_held(&rival, &key).await;
    within("release", 2 * GRACE.get(), release(guard)).await;
    release(take(&rival, &key).await).await;
}

/// `close` ends, called from elsewhere, though nothing drives the runtime in which the locker was made.
async fn a_locker_is_closed_though_nothing_drives_its_runtime(fx: &AnyFixture) {
    let (key, rival, mut program) = (fresh_key(), client(fx).await, Program::new());
    let (locker, guard) = program.run(async {
        let locker = client_with(fx, &answered_soon()).await;
        let guard = take(&locker, &key).await;
        (locker, guard)
    });
    drop(guard);
    within("close", 2 * GRACE.get(), locker.close()).await;
    release(take(&rival, &key).await).await;
}

/// A thread without a runtime is refused as by `connect`, and told why. A guard that it gives back is given back.
async fn calls_outside_of_a_runtime_fail_and_do_not_panic(fx: &AnyFixture) {
    let (key, other, locker) = (fresh_key(), fresh_key(), client(fx).await);
    let guard = take(&locker, &key).await;
    let outside = || {
        let refused = [
            locker.lock(other.as_str()).now_or_never().expect("it does not wait").err(),
            locker.try_lock(other.as_str()).now_or_never().expect("it does not wait").err(),
            guard.verify().now_or_never().expect("it does not wait").err(),
            guard.release().now_or_never().expect("it does not wait").err(),
        ];
        refused.map(|error| error.map(|error| error.kind()))
    };
    assert_eq!(on_own_thread(outside), [Some(ErrorKind::Closed); 4]);
    for key in [key, other] {
        release(take_within(GRACE.get(), &locker, &key).await).await;
    }
}

/// A thread without a runtime is told that it needs one, before anything is sent.
async fn a_locker_is_made_within_a_runtime(fx: &AnyFixture) {
    let options = patient();
    let connect = || fx.locker(&options).now_or_never().expect("there is nothing to wait for");
    assert_fails("connect without a runtime", on_own_thread(connect), ErrorKind::Closed);
}

/// Options with which what the program's own connection leaves without an answer is soon sent over another.
fn answered_soon() -> Options {
    patient().with_request_timeout(scaled(Duration::from_secs(1)))
}

/// A program with one thread, which does nothing for its runtime between two calls.
struct Program(Option<Runtime>);

impl Program {
    fn new() -> Self {
        Self(Some(Builder::new_current_thread().enable_all().build().expect("a runtime")))
    }

    fn run<T: Send>(&mut self, work: impl Future<Output = T> + Send) -> T {
        let runtime = self.0.as_ref().expect("it is there until it is dropped");
        on_own_thread(|| runtime.block_on(work))
    }

    fn take(&mut self, fx: &AnyFixture, options: &Options, key: &Key) -> LockGuard {
        self.run(async { take(&client_with(fx, options).await, key).await })
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // A runtime is not dropped within another.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
