//! Leases: a lease is renewed for as long as possible, and a loss is detected in time and is final.

use std::{future, thread, time::Duration};

use lock_core::{AnyLocker, ErrorKind, LockGuard, Options, backend::BootInstant};
use rand::RngExt;
use test_cluster::scaled;
use tokio::{sync::oneshot, time};

use crate::{AnyFixture, Data, log, steps::*};

/// The interval at which the properties check a lock.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

properties! {
    a_renewed_lock_outlives_ten_ttls [Servers],
    a_lock_outlives_its_locker [Servers],
    a_lock_survives_a_restart_with_data [Servers, StoppedServers],
    a_deleted_lock_is_detected_by_the_next_renewal [Servers],
    a_lost_lock_is_logged [Servers],
    losing_one_lock_does_not_affect_the_others [Servers],
    a_renewal_does_not_recreate_a_deleted_lock [Servers],
    nothing_is_renewed_after_a_release [Servers],
    a_loss_is_seen_by_the_deadline_when_servers_freeze [Servers, PausedServers],
    a_loss_is_final [Servers, PausedServers],
    a_starved_holder_sees_its_loss_on_the_first_check [Servers, Expiry],
    a_lease_starts_when_the_request_is_sent [Servers, PausedServers],
}

/// A lock stays held, and unavailable to other clients, for ten TTLs.
async fn a_renewed_lock_outlives_ten_ttls(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client_with(fx, &short_ttl()).await;
    let contender = client(fx).await;
    let guard = take(&holder, &key).await;
    assert_held_for(10 * TTL.get(), &guard, &contender).await;
    release(guard).await;
}

/// A guard is still renewed after every handle of its locker was dropped.
async fn a_lock_outlives_its_locker(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let holder = client_with(fx, &short_ttl()).await;
    let guard = take(&holder, &key).await;
    drop(holder);
    assert_held_for(2 * TTL.get(), &guard, &contender).await;
    release(guard).await;
    release(take(&contender, &key).await).await;
}

/// A lock survives if the servers are killed and restarted with their data.
async fn a_lock_survives_a_restart_with_data(fx: &AnyFixture) {
    let key = fresh_key();
    let holder = client(fx).await;
    let contender = client(fx).await;
    let guard = take(&holder, &key).await;
    fx.restart(Data::Kept).await.expect("the fixture restarts its servers");
    eventually("the lock to be verified after the restart", 2 * SOON.get(), || guard.verify()).await;
    assert!(guard.is_held(), "a verified lock must be held: {:?}", guard.loss_reason());
    eventually("a rejected attempt after the restart", 2 * SOON.get(), || async {
        let attempt = contender.try_lock(key.as_str()).await.optional();
        attempt.map(|guard| assert!(guard.is_none(), "{key:?} is held, so an attempt must be rejected"))
    })
    .await;
    release(guard).await;
}

/// If a lock is deleted on the servers, its holder detects that by the next renewal, long before the deadline.
async fn a_deleted_lock_is_detected_by_the_next_renewal(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client_with(fx, &frequent_renewals()).await;
    let guard = take(&locker, &key).await;
    fx.lose(&key).await.expect("the fixture deletes the lock");
    within("the loss of a deleted lock", GRACE.get(), guard.lost()).await;
    assert!(!guard.is_held(), "once lost() has resolved, the lock is not held");
    assert_eq!(guard.remaining(), Duration::ZERO, "a lost lock has no time remaining");
    assert_fails("a release after the loss", guard.release().await, ErrorKind::Lost);
}

/// Every lost lock is logged with its key and token, even if its guard is dropped immediately. A released lock is not.
async fn a_lost_lock_is_logged(fx: &AnyFixture) {
    let locker = client_with(fx, &frequent_renewals()).await;
    let [lost, healthy, dropped] = [
        take(&locker, &fresh_key()).await,
        take(&locker, &fresh_key()).await,
        take(&locker, &fresh_key()).await,
    ];
    // This is long enough for the background tasks that monitor the locks to start.
    assert_held_for(TTL.get() / 4, &healthy, &client(fx).await).await;
    let key = healthy.key().clone();
    release(healthy).await;
    let names =
        [&lost, &dropped].map(|guard| (guard.key().clone(), format!("token={}", guard.fencing_token())));
    for (key, _) in &names {
        fx.lose(key).await.expect("the fixture deletes the lock");
    }
    let result = within("the loss", GRACE.get(), dropped.run(future::pending::<()>())).await;
    drop(dropped);
    assert_fails("work under a lost lock", result, ErrorKind::Lost);
    for (key, token) in &names {
        eventually("a warning of the loss", GRACE.get(), || async {
            match &log::warnings_containing(key.as_str())[..] {
                [warning] if warning.contains(token) => Ok(()),
                // Each backend logs its own lock and token, unless the guard is dropped before it notices.
                [_] | [_, _] if fx.capabilities.secondary => Ok(()),
                warnings => Err(format!("{warnings:?}")),
            }
        })
        .await;
    }
    assert_eq!(log::warnings_containing(key.as_str()), [""; 0], "{key:?} was released");
}

/// When one lock is lost, the other locks of the same client stay held.
async fn losing_one_lock_does_not_affect_the_others(fx: &AnyFixture) {
    let holder = client_with(fx, &frequent_renewals()).await;
    let contender = client(fx).await;
    let mut guards = Vec::new();
    for _ in 0..5 {
        guards.push(take(&holder, &fresh_key()).await);
    }
    let lost = guards.swap_remove(2);
    fx.lose(lost.key()).await.expect("the fixture deletes the lock");
    within("the loss of a deleted lock", GRACE.get(), lost.lost()).await;
    drop(lost);
    for guard in guards {
        let verified = guard.verify().await;
        assert!(
            verified.is_ok() && guard.is_held(),
            "the loss of another lock must not affect {guard:?}: {verified:?}"
        );
        assert_held(&contender, guard.key()).await;
        release(guard).await;
    }
}

/// A renewal doesn't recreate a lock that was deleted on the servers.
async fn a_renewal_does_not_recreate_a_deleted_lock(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client_with(fx, &frequent_renewals()).await;
    let guard = take(&locker, &key).await;
    fx.lose(&key).await.expect("the fixture deletes the lock");
    let start = BootInstant::now();
    while BootInstant::now().since(start) < TTL.get() {
        assert_eq!(traces(fx, &key).await, 0, "a renewal must not create {key:?} again");
        time::sleep(POLL_INTERVAL).await;
    }
    drop(guard);
}

/// No renewal follows a release, at whatever point between two renewals the release happens.
async fn nothing_is_renewed_after_a_release(fx: &AnyFixture) {
    let options = options_with_ttl(scaled(Duration::from_secs(9))).with_renew_every(2 * POLL_INTERVAL);
    let locker = client_with(fx, &options).await;
    let mut keys = Vec::new();
    for _ in 0..20 {
        keys.push(fresh_key());
        let guard = take(&locker, &keys[keys.len() - 1]).await;
        let delay = POLL_INTERVAL.mul_f64(rand::rng().random_range(0.0..5.0));
        time::sleep(delay).await;
        release(guard).await;
    }
    time::sleep(10 * POLL_INTERVAL).await;
    for key in &keys {
        assert_eq!(traces(fx, key).await, 0, "a renewal must not follow the release of {key:?}");
    }
}

/// When the servers are paused, the holder detects the loss before another client could acquire the key.
async fn a_loss_is_seen_by_the_deadline_when_servers_freeze(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client_with(fx, &short_ttl()).await;
    let guard = take(&locker, &key).await;
    fx.pause().await.expect("the fixture pauses its servers");
    // No renewal that the servers have seen was sent later than this.
    let paused_at = BootInstant::now();
    let poll = async {
        loop {
            let checked_at = BootInstant::now();
            if !guard.is_held() {
                break;
            }
            let since = checked_at.since(paused_at);
            assert!(
                since < TTL.get(),
                "the lock was still considered held {since:?} after the last possible renewal"
            );
            time::sleep(POLL_INTERVAL).await;
        }
    };
    within("the expiry of a lock on paused servers", TTL.get() + GRACE.get(), poll).await;
    within("lost() after the deadline", GRACE.get(), guard.lost()).await;
    let outcome = within("run after the loss", GRACE.get(), guard.run(std::future::pending::<()>())).await;
    assert_fails("run after the loss", outcome, ErrorKind::Lost);
    fx.resume().await.expect("the fixture resumes its servers");
}

/// A lost lock stays lost when the servers resume, even though they still store it.
async fn a_loss_is_final(fx: &AnyFixture) {
    let ttl = scaled(Duration::from_secs(3));
    // The margin is so large that the servers store the lock long after the holder considers it lost.
    let options =
        options_with_ttl(ttl).with_renew_every(ttl / 12).with_request_timeout(ttl / 6).with_margin(ttl / 2);
    let key = fresh_key();
    let locker = client_with(fx, &options).await;
    let guard = take(&locker, &key).await;
    fx.pause().await.expect("the fixture pauses its servers");
    within("the loss of a lock on paused servers", ttl + GRACE.get(), guard.lost()).await;
    fx.resume().await.expect("the fixture resumes its servers");
    let start = BootInstant::now();
    while BootInstant::now().since(start) < ttl / 3 {
        assert!(!guard.is_held(), "a lost lock must not be held again: {guard:?}");
        time::sleep(POLL_INTERVAL).await;
    }
    assert_fails("a release after the loss", guard.release().await, ErrorKind::Lost);
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// A holder whose runtime was blocked for longer than its TTL sees the loss immediately. No contender gets the key
/// before the holder's deadline.
async fn a_starved_holder_sees_its_loss_on_the_first_check(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let (sender, receiver) = oneshot::channel();
    let contender = tokio::spawn({
        let key = key.clone();
        async move {
            receiver.await.expect("the holder signals that it has the lock");
            let guard = take_within(TTL.get() + GRACE.get(), &contender, &key).await;
            (BootInstant::now(), guard)
        }
    });
    let (valid_until, is_held, released) = in_own_runtime(async {
        let guard = take(&client_with(fx, &short_ttl()).await, &key).await;
        let valid_until = BootInstant::now().after(guard.remaining());
        sender.send(()).expect("the contender waits for the signal");
        // No task of this runtime can renew the lease or record its expiry.
        thread::sleep(2 * TTL.get());
        (valid_until, guard.is_held(), guard.release().await)
    });
    assert!(!is_held, "a holder that was blocked for two TTLs must see the loss on its first check");
    assert_fails("a release after the loss", released, ErrorKind::Lost);
    let (acquired, guard) = contender.await.expect("the contender");
    assert!(
        valid_until <= acquired,
        "the lock was valid for another {:?} when the contender acquired the key",
        valid_until.since(acquired)
    );
    guard.verify().await.expect("the contender's lock survives the stale release");
    release(guard).await;
}

/// A lock is valid for one TTL from when its request was sent, however late the response arrives.
async fn a_lease_starts_when_the_request_is_sent(fx: &AnyFixture) {
    // No session renewal is due while the servers are paused. It would extend the lease from when it was sent.
    let ttl = scaled(Duration::from_secs(20));
    let delay = scaled(Duration::from_secs(1));
    // If the key migrated, the old servers would reject the request, and the lease would correctly count from the
    // retry.
    let key = fresh_key();
    let _pinned = fx.pin(&key).await;
    let locker = client_with(fx, &options_with_ttl(ttl)).await;
    // This lets the locker find the key's servers and connect to them.
    release(take(&locker, &key).await).await;
    fx.pause().await.expect("the fixture pauses its servers");
    let sent = BootInstant::now();
    let resume = async {
        time::sleep(delay).await;
        fx.resume().await.expect("the fixture resumes its servers");
    };
    let (guard, ()) = tokio::join!(take(&locker, &key), resume);
    let validity = BootInstant::now().after(guard.remaining()).since(sent);
    assert!(
        validity < ttl + delay / 2,
        "the response came {delay:?} late, and the lock is considered valid for {validity:?} after the request; \
         its TTL is {ttl:?}"
    );
    release(guard).await;
}

async fn assert_held_for(duration: Duration, guard: &LockGuard, contender: &AnyLocker) {
    let start = BootInstant::now();
    while BootInstant::now().since(start) < duration {
        // The attempt comes first, so that a lease that expires during it is reported as lost.
        let attempt = contender.try_lock(guard.key().as_str()).await.optional();
        let after = BootInstant::now().since(start);
        let lost = guard.loss_reason();
        assert!(lost.is_none(), "a renewed lock must be held forever; it was lost after {after:?}: {lost:?}");
        assert!(
            matches!(attempt, Ok(None)),
            "{guard:?} is held, but another client's attempt returned {attempt:?}"
        );
        time::sleep(10 * POLL_INTERVAL).await;
    }
}

/// Options with a long TTL and frequent renewals.
fn frequent_renewals() -> Options {
    long_ttl().with_renew_every(TTL.get() / 5)
}
