//! Multiple keys: `lock_all` holds either all of its keys or none of them.

use std::{future, time::Duration};

use lock_core::{AnyLocker, ErrorKind, Key, MultiGuard, inspect::Waiting};
use tokio::time;

use crate::{AnyFixture, steps::*};

/// More polls than two free keys take.
const MANY_POLLS: usize = 128;

properties! {
    opposite_orders_do_not_deadlock [Waiting],
    a_busy_second_key_leaves_the_first_free,
    a_wait_among_many_keys_holds_no_later_key [Waiting],
    lock_all_dropped_at_any_poll_leaves_nothing [Waiting],
    losing_one_lock_invalidates_the_guard [Waiting, Servers],
}

/// Returns two new keys, in the order in which `lock_all` acquires them.
fn two_keys() -> [Key; 2] {
    let mut keys = [fresh_key(), fresh_key()];
    keys.sort();
    keys
}

async fn take_both(locker: &AnyLocker, keys: [&Key; 2]) -> MultiGuard {
    let locked = within("a wait for two keys", SOON.get(), locker.lock_all_timeout(keys, SOON.get())).await;
    locked.unwrap_or_else(|error| panic!("a wait for {keys:?} must succeed: {error:?}"))
}

/// Two clients that repeatedly lock the same keys in opposite orders don't deadlock.
async fn opposite_orders_do_not_deadlock(fx: &AnyFixture) {
    let [first, second] = two_keys();
    let client_a = client(fx).await;
    let client_b = client(fx).await;
    let lock_repeatedly = async |locker: &AnyLocker, keys: [&Key; 2]| {
        for _ in 0..10 {
            // Where waiters have no order, this can wait for all of the other client's rounds.
            let locked = soon("a wait for two keys", locker.lock_all(keys.map(Key::as_str))).await;
            locked.expect("the wait succeeds").release().await.expect("both must still be held");
        }
    };
    tokio::join!(
        lock_repeatedly(&client_a, [&first, &second]),
        lock_repeatedly(&client_b, [&second, &first])
    );
}

/// If the second key is busy, the first key is free again by the time the call returns.
async fn a_busy_second_key_leaves_the_first_free(fx: &AnyFixture) {
    let [first, second] = two_keys();
    let locker = client(fx).await;
    let other = client(fx).await;
    let busy = take(&other, &second).await;
    let attempt = locker.try_lock_all([second.as_str(), first.as_str()]).await.optional();
    assert!(
        matches!(attempt, Ok(None)),
        "{second:?} is held by another client; an attempt on both returned {attempt:?}"
    );
    release(take(&other, &first).await).await;
    if locker.capabilities().waiting != Waiting::Never {
        let waited = locker
            .lock_all_timeout([&first, &second].map(Key::as_str), Duration::from_millis(20))
            .await
            .optional();
        assert!(
            matches!(waited, Ok(None)),
            "{second:?} is held by another client; a wait for both returned {waited:?}"
        );
        release(take(&other, &first).await).await;
        let waited = locker.lock_all_timeout([&second, &first], Duration::from_millis(20)).await;
        let error = assert_fails("a wait for a held key", waited, ErrorKind::Busy);
        assert_eq!(error.key(), Some(&second), "the error must include the key that is held");
        release(take(&other, &first).await).await;
    }
    release(busy).await;
}

/// Keys are requested together, but a call only waits while it holds no later key. Otherwise it would deadlock with a
/// client that locks them one by one in the same order.
async fn a_wait_among_many_keys_holds_no_later_key(fx: &AnyFixture) {
    let mut keys: Vec<Key> = (0..6).map(|_| fresh_key()).collect();
    keys.sort();
    let (locker, other) = (client(fx).await, client(fx).await);
    let busy = take(&other, &keys[2]).await;
    let waited = locker.lock_all_timeout(&keys, Duration::from_millis(20)).await;
    assert_eq!(assert_fails("a wait for a held key", waited, ErrorKind::Busy).key(), Some(&keys[2]));
    let one_by_one = async {
        // why: lets the call reach the held key; if it is later, that can't make the test fail
        time::sleep(Duration::from_millis(200)).await;
        release(acquire(&other, &keys[4]).await).await;
        release(busy).await;
    };
    let (locked, ()) = tokio::join!(soon("a wait for six keys", locker.lock_all(&keys)), one_by_one);
    let guard = locked.expect("the wait succeeds");
    for key in &keys {
        assert!(guard.fencing_token(key.as_str()).is_some(), "{guard:?} must have {key:?}");
        assert_held(&other, key).await;
    }
    guard.release().await.expect("all must still be held");
}

/// A `lock_all` on two free keys that is dropped after any poll is cleaned up before its leases expire.
async fn lock_all_dropped_at_any_poll_leaves_nothing(fx: &AnyFixture) {
    let locker = client(fx).await;
    for polls in 1..=MANY_POLLS {
        let keys = two_keys();
        let locked = dropped_after(polls, locker.lock_all(keys.iter().map(Key::as_str))).await;
        let done = locked.is_some();
        drop(locked);
        for key in &keys {
            assert_no_traces(fx, key, SOON.get()).await;
        }
        if done {
            return;
        }
    }
    panic!("a wait for two free keys must be done after {MANY_POLLS} polls");
}

/// If one of the locks is lost, the work is cancelled, and the other locks can still be released.
async fn losing_one_lock_invalidates_the_guard(fx: &AnyFixture) {
    let locker = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await;
    let [first, second] = two_keys();
    let guard = take_both(&locker, [&first, &second]).await;
    guard.verify().await.expect("both locks are held");
    assert!(guard.is_held() && guard.fencing_token(first.as_str()).is_some(), "both are held: {guard:?}");
    let mut running = Box::pin(guard.run(future::pending::<()>()));
    assert!(dropped_after(1, &mut running).await.is_none(), "the work continues while both are held");
    fx.lose(&second).await.expect("the fixture deletes the lock");
    let result = within("work under two locks, of which one is lost", SOON.get(), running).await;
    let error = assert_fails("run", result, ErrorKind::Lost);
    assert_eq!(error.key(), Some(&second), "the error must include the lost key");
    assert!(
        !guard.is_held() && guard.remaining().is_zero(),
        "losing one lock must invalidate the guard: {guard:?}"
    );
    assert_held(&client(fx).await, &first).await;
    assert_fails("a release after the loss", guard.release().await, ErrorKind::Lost);
    release(take(&locker, &first).await).await;
}
