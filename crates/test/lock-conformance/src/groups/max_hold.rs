//! Maximum hold time: a holder that hangs loses its lock, and another client gets the key.

use std::{future, time::Duration};

use futures_util::{FutureExt, future::join_all};
use lock_core::{AnyLocker, ErrorKind, LossReason, Once, Run, Term, Traced, backend::BootInstant};
use test_cluster::Scaled;
use tokio::{sync::Notify, time};

use super::blocked_runtime::BlockedRuntime;
use crate::{AnyFixture, form::Form, log, steps::*};

properties! {
    a_hung_holder_loses_only_its_overdue_lock [Servers],
    a_guard_can_have_its_own_limit,
    a_guard_can_outlast_the_limit_of_its_locker [Servers],
    readers_that_waited_together_have_separate_limits [Servers, Waiting, Shared],
    the_hold_time_counts_from_the_grant [Servers],
    an_unpolled_release_does_not_escape_the_limit [Servers],
    every_form_stops_at_the_limit_and_frees_its_keys [Servers, Waiting],
    waiting_for_another_key_is_not_hold_time [Servers, Waiting],
    an_unpolled_wait_for_another_key_does_not_escape_the_limit [Servers, Waiting],
    an_overrun_is_recorded_while_the_job_hangs [Servers, Waiting, Runs],
    a_standby_takes_over_from_a_hung_leader [Servers, Waiting],
}

const SHORT_LIMIT: Scaled = Scaled::from_secs(1);

/// A lock is renewed until its limit, and is then freed although the holder's runtime is blocked and no client waits
/// for it. Neither the locker's other locks nor the next holder are affected.
async fn a_hung_holder_loses_only_its_overdue_lock(fx: &AnyFixture) {
    let key = fresh_key();
    let limit = TTL.get() * 3 / 2;
    let contender = client(fx).await;
    let mut runtime = BlockedRuntime::new();
    let locker = runtime.run(client_with(fx, &short_ttl().with_max_hold(limit)));
    let start = BootInstant::now();
    let hung = runtime.run(take(&locker, &key));
    time::sleep(limit * 5 / 6).await; // why: the second lock needs a later limit than the first
    let newer_start = BootInstant::now();
    let newer = runtime.run(take(&locker, &fresh_key()));
    within("the loss of the lock", limit + GRACE.get(), hung.lost()).await;
    assert_eq!(hung.loss_reason(), Some(LossReason::MaxHold));
    assert!(BootInstant::now() >= start.after(limit), "the lock must last for {limit:?}");

    assert_no_traces(fx, &key, TTL.get() + GRACE.get()).await;
    let verified = runtime.run(newer.verify());
    assert!(
        verified.is_ok() || BootInstant::now() >= newer_start.after(limit),
        "a newer lock of the same locker must last until its own limit: {verified:?}"
    );

    let next = take_within(GRACE.get(), &contender, &key).await;
    assert_eq!(hung.loss_reason(), Some(LossReason::MaxHold), "a reported loss must never disappear");
    assert_rejected(runtime.run(hung.release()), ErrorKind::Lost, "maximum hold time");
    runtime.run(locker.close());
    release(next).await;
}

/// `limit_hold` frees only the keys of its guard, on a locker without a limit. A lock that can't expire rejects it.
async fn a_guard_can_have_its_own_limit(fx: &AnyFixture) {
    let keys = Form::SeveralKeys.keys(&fresh_key());
    let locker = AnyLocker::new(client_with(fx, &short_ttl()).await.observed(Traced));
    let unlimited = take(&locker, &fresh_key()).await;
    let hung = with_retries(|| locker.try_lock_all(&keys)).await.expect("the keys are free");
    let start = BootInstant::now();
    let limited = hung.limit_hold(SHORT_LIMIT.get());
    if unlimited.remaining() == Duration::MAX {
        assert_rejected(limited, ErrorKind::Unsupported, "maximum hold time");
        return;
    }
    limited.expect("the locks are held");
    within("the loss of the locks", SHORT_LIMIT.get() + GRACE.get(), hung.lost()).await;
    assert!(BootInstant::now() >= start.after(SHORT_LIMIT.get()), "the locks must last until their limit");
    let contender = client(fx).await;
    for key in &keys {
        release(take_within(TTL.get() + GRACE.get(), &contender, key).await).await;
        let guard = hung.guard(key.as_str()).expect("the guard has each key");
        assert_rejected(guard.limit_hold(Duration::MAX), ErrorKind::Lost, "maximum hold time");
    }
    release(unlimited).await;
}

/// `limit_hold` replaces the locker's limit, even with a later one.
async fn a_guard_can_outlast_the_limit_of_its_locker(fx: &AnyFixture) {
    let locker = client_with(fx, &long_ttl().with_max_hold(SHORT_LIMIT.get() * 2)).await;
    let extended = take(&locker, &fresh_key()).await;
    extended.limit_hold(HANG_TIMEOUT.get()).expect("the lock is held");
    soon("the loss of a newer lock", take(&locker, &fresh_key()).await.lost()).await;
    release(extended).await;
}

/// Readers can share one lease. An overdue reader doesn't affect the other, and doesn't keep the key after it.
async fn readers_that_waited_together_have_separate_limits(fx: &AnyFixture) {
    let key = fresh_key();
    let (locker, other) = (client_with(fx, &short_ttl()).await, client(fx).await);
    let writer = take(&other, &key).await;
    let (hung, healthy, ()) = tokio::join!(locker.lock_shared(&key), locker.lock_shared(&key), async {
        time::sleep(Duration::from_millis(200)).await; // why: both readers should be waiting
        release(writer).await;
    });
    let (hung, healthy) = (hung.expect("the key is free"), healthy.expect("the key is free"));
    hung.limit_hold(Duration::from_millis(50)).expect("the lock is held");
    soon("the loss of the limited reader", hung.lost()).await;
    assert_eq!(hung.loss_reason(), Some(LossReason::MaxHold));
    release(healthy).await;
    release(take_within(TTL.get() + GRACE.get(), &other, &key).await).await;
}

/// A waiter gets the key of a hung holder only after that lock is lost, and its wait doesn't count as hold time.
async fn the_hold_time_counts_from_the_grant(fx: &AnyFixture) {
    let key = fresh_key();
    let limit = SHORT_LIMIT.get();
    let locker = client_with(fx, &short_ttl().with_max_hold(limit)).await;
    let start = BootInstant::now();
    let hung = take(&locker, &key).await;
    assert!(hung.remaining() <= limit, "{hung:?} must not be considered valid beyond its limit of {limit:?}");
    let next = within("the wait", limit + TTL.get() + GRACE.get(), acquire(&locker, &key)).await;
    assert_eq!(hung.remaining(), Duration::ZERO, "{key:?} has a new holder, so the old lock must be lost");
    drop(hung);
    within("the loss of the second lock", limit + GRACE.get(), next.lost()).await;
    assert_eq!(next.loss_reason(), Some(LossReason::MaxHold));
    assert!(BootInstant::now() >= start.after(2 * limit), "each lock must last for {limit:?}");
}

/// The limit still applies after the locker was closed, and while a release has started but is no longer polled.
async fn an_unpolled_release_does_not_escape_the_limit(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let mut runtime = BlockedRuntime::new();
    let locker = runtime.run(client_with(fx, &short_ttl().with_max_hold(SHORT_LIMIT.get())));
    let mut unpolled = Box::pin(runtime.run(take(&locker, &key)).release());
    runtime.run(locker.close());
    let result = runtime.run(dropped_after(1, &mut unpolled));
    let next = take_within(SHORT_LIMIT.get() + TTL.get() + GRACE.get(), &contender, &key).await;
    // The result depends on how far the first poll got.
    let _ = result.unwrap_or_else(|| runtime.run(unpolled));
    release(next).await;
}

/// Work that reaches the limit is cancelled with a warning. Its keys are free when the form returns, so that the
/// process can exit. A leader doesn't return, because it rejoins the election.
async fn every_form_stops_at_the_limit_and_frees_its_keys(fx: &AnyFixture) {
    let locker = &client_with(fx, &long_ttl().with_max_hold(SHORT_LIMIT.get() * 2)).await;
    let other = &client(fx).await;
    join_all(Form::all(fx).into_iter().filter(|form| *form != Form::Leader).map(|form| async move {
        let name = fresh_key();
        let error = form.run(locker, &name, future::pending().boxed()).await.expect_err("the work hangs");
        assert!(error.to_string().contains("maximum hold time"), "{form:?}: {error}");
        for key in form.keys(&name) {
            release(take(other, &key).await).await;
        }
        let has_warned =
            || Ok(log::warnings_containing(name.as_str()).concat().contains("maximum hold time"));
        crate::becomes("a warning", true, has_warned).await;
    }))
    .await;
}

/// `lock_all` and `acquire_many` can wait for longer than the limit without losing the keys that they already have, and
/// their caller then still gets the full time.
async fn waiting_for_another_key_is_not_hold_time(fx: &AnyFixture) {
    let limit = SHORT_LIMIT.get() * 2;
    join_all([Form::SeveralKeys, Form::SeveralPermits].map(|form| async move {
        let name = fresh_key();
        let keys = form.keys(&name);
        let locker = client_with(fx, &long_ttl().with_max_hold(limit)).await;
        let last = take(&client(fx).await, &keys[1]).await;
        let work = future::pending().boxed();
        let (result, still_waiting) = tokio::join!(soon("the loss", form.run(&locker, &name, work)), async {
            time::sleep(limit * 3 / 2).await; // why: the wait must be longer than the limit
            let warnings = log::warnings_containing(name.as_str()).concat();
            assert!(
                !warnings.contains("maximum hold time"),
                "{form:?} lost a key during the wait: {warnings}"
            );
            let now = BootInstant::now();
            release(last).await;
            now
        });
        let error = result.expect_err("the work hangs");
        assert!(error.to_string().contains("maximum hold time"), "{form:?}: {error}");
        assert!(BootInstant::now() >= still_waiting.after(limit), "{form:?} must last for {limit:?}");
    }))
    .await;
}

/// If a caller hangs in the middle of `lock_all`, the keys that it already has are freed.
async fn an_unpolled_wait_for_another_key_does_not_escape_the_limit(fx: &AnyFixture) {
    let keys = Form::SeveralKeys.keys(&fresh_key());
    let limit = SHORT_LIMIT.get() * 2;
    let locker = client_with(fx, &short_ttl().with_max_hold(limit)).await;
    let other = client(fx).await;
    let _last = take(&other, &keys[1]).await;
    let mut unpolled = Box::pin(locker.lock_all(&keys));
    time::timeout(SHORT_LIMIT.get(), &mut unpolled).await.expect_err("the last key is held");
    release(take_within(limit + TTL.get() + GRACE.get(), &other, &keys[0]).await).await;
}

/// The history shows a job that has reached the limit, although its runtime is blocked. The run stays pending.
async fn an_overrun_is_recorded_while_the_job_hangs(fx: &AnyFixture) {
    let key = fresh_key();
    let limit = SHORT_LIMIT.get() * 2;
    let other = client(fx).await;
    let mut runtime = BlockedRuntime::new();
    let locker = runtime.run(client(fx));
    let once = runtime.run(locker.once(key.as_str(), &Run::named("1")));
    let Ok(Once::Mine(job)) = once else { panic!("the run is pending: {once:?}") };
    job.limit_hold(limit).expect("the lock is held");
    let history = || async { other.run_history(key.as_str()).await.expect("the servers respond") };
    let failure = eventually("a record of the overrun", limit + SOON.get(), || async {
        history().await.failed(None).cloned().ok_or("there is none")
    })
    .await;
    assert!(failure.outcome.contains("maximum hold time"), "{failure:?}");
    assert_rejected(runtime.run(job.done()), ErrorKind::Lost, "maximum hold time");
    assert_eq!(history().await.done(None), None, "work that was told to stop may be incomplete");
}

/// A leader that reaches the limit doesn't win the next election, even if the standby has to poll.
async fn a_standby_takes_over_from_a_hung_leader(fx: &AnyFixture) {
    let key = fresh_key();
    let hung = client(fx).await;
    let standby = client(fx).await;
    let is_leading = Notify::new();
    let mut terms = 0;
    let hang = |term: Term| {
        term.limit_hold(SHORT_LIMIT.get() * 2).expect("the term has just started");
        terms += 1;
        assert_eq!(terms, 1, "the standby must lead next");
        is_leading.notify_one();
        future::pending::<()>()
    };
    let take_over = is_leading.notified().then(|()| standby.lock(key.as_str()));
    tokio::select! {
        result = hung.lead(key.as_str(), hang) => panic!("the work never completes: {result:?}"),
        guard = soon("the takeover", take_over) => release(guard.expect("the standby gets the key")).await,
    }
}
