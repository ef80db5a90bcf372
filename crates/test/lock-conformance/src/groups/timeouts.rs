//! Timeouts: a wait with a timeout returns on time, however often it is woken.

use std::time::Duration;

use lock_core::{ErrorKind, Result, backend::BootInstant};
use tokio::{runtime, sync::oneshot, task::JoinSet, time};

use crate::{AnyFixture, steps::*};

const SHORT: Duration = Duration::from_millis(200);

properties! {
    a_timeout_of_zero_makes_one_attempt [Waiting],
    a_short_timeout_is_honored [Waiting],
    a_key_freed_in_time_is_acquired [Waiting],
    wakeups_do_not_extend_the_timeout [Notified],
    waiters_that_leave_do_not_extend_the_timeout [Waiting],
    errors_in_paused_time_name_the_cause [Servers, Processes, Waiting],
}

/// With a timeout of zero, the call acquires a free key and fails for a held one.
async fn a_timeout_of_zero_makes_one_attempt(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = holder.lock_timeout(key.as_str(), Duration::ZERO).await.expect("the key is free");
    let result = within("a wait of zero", SOON.get(), other.lock_timeout(key.as_str(), Duration::ZERO)).await;
    assert_fails("one attempt on a held key", result, ErrorKind::Busy);
    release(guard).await;
}

/// A wait for a key that stays held fails, not before its timeout and not long after.
async fn a_short_timeout_is_honored(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let start = BootInstant::now();
    let result = within("a wait of 200 ms", SOON.get(), other.lock_timeout(key.as_str(), SHORT)).await;
    let waited = BootInstant::now().since(start);
    assert_fails("a wait for a held key", result, ErrorKind::Busy);
    assert!(waited >= SHORT, "a wait of {SHORT:?} must not return after only {waited:?}");
    release(guard).await;
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// A wait returns a guard if the key is released before the timeout. `Duration::MAX` is a valid timeout.
async fn a_key_freed_in_time_is_acquired(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    for timeout in [2 * SOON.get(), Duration::MAX] {
        let guard = holder.lock_timeout(key.as_str(), timeout).await.expect("the key is free");
        let wait = other.lock_timeout(key.as_str(), timeout);
        let hold = async {
            time::sleep(SHORT / 2).await;
            release(guard).await;
        };
        let (acquired, ()) =
            within("a wait for a key that is released", SOON.get(), async { tokio::join!(wait, hold) }).await;
        release(acquired.expect("the key was freed long before the timeout")).await;
    }
}

/// A waiter that is notified of many releases, and loses the race each time, still times out on schedule.
async fn wakeups_do_not_extend_the_timeout(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let (stop, mut stopped) = oneshot::channel();
    let guard = take(&holder, &key).await;
    let churn_key = key.clone();
    let churn = tokio::spawn(async move {
        let mut guard = guard;
        while stopped.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
            time::sleep(Duration::from_millis(20)).await;
            // The next attempt follows the release so closely that a notified waiter finds the key held.
            let (released, next) = tokio::join!(guard.release(), holder.try_lock(churn_key.as_str()));
            released.expect("the key must still be held");
            guard = match next.optional().expect("an attempt") {
                Some(guard) => guard,
                None => acquire(&holder, &churn_key).await,
            };
        }
        release(guard).await;
    });
    let wait = other.lock_timeout(key.as_str(), 5 * SHORT);
    let waited = within("a wait of 1 s among many wake-ups", SOON.get(), wait).await;
    drop(waited.optional().expect("the wait"));
    stop.send(()).expect("the task runs until it is stopped");
    within("the churn", SOON.get(), churn).await.expect("the churn");
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// A waiter times out on schedule while the waiters ahead of it time out one by one.
async fn waiters_that_leave_do_not_extend_the_timeout(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let other = client(fx).await;
    let guard = take(&holder, &key).await;
    let mut earlier_waiters = JoinSet::new();
    for number in 1..=20 {
        let (other, key) = (other.clone(), key.clone());
        earlier_waiters
            .spawn(async move { other.lock_timeout(key.as_str(), number * SHORT / 5).await.optional() });
    }
    let wait = other.lock_timeout(key.as_str(), 5 * SHORT);
    let waited = within("a wait of 1 s behind others", SOON.get(), wait).await.optional();
    assert!(matches!(waited, Ok(None)), "{key:?} was held all the time; the wait returned {waited:?}");
    for result in earlier_waiters.join_all().await {
        assert!(matches!(result, Ok(None)), "{key:?} was held all the time; a wait returned {result:?}");
    }
    release(guard).await;
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// While tokio's time is paused, a call to a healthy server either works or reports that time is paused.
async fn errors_in_paused_time_name_the_cause(fx: &AnyFixture) {
    fn check<T>(call: &str, result: Result<T>) {
        if let Err(error) = result {
            assert!(error.to_string().contains("time is paused"), "{call} blames the server: {error:?}");
        }
    }
    let calls = async {
        let locker = client(fx).await;
        let guard = take(&locker, &fresh_key()).await;
        time::pause();
        check("connect", fx.connect(&fx.address().expect("it is required"), &long_ttl()).await);
        check("verify", guard.verify().await);
        if fx.lists_holders {
            check("holder", locker.holder(guard.key().as_str()).await);
        }
        check("release", guard.release().await);
        check("try_lock", locker.try_lock(fresh_key().as_str()).await.optional());
        check("lock", locker.lock(fresh_key().as_str()).await);
        time::resume();
        locker.close().await;
    };
    on_own_thread(|| {
        runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(calls)
    });
}
