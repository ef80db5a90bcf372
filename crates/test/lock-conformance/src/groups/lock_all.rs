//! Several: keys that are taken together are held together, or not at all.

use std::{future, time::Duration};

use lock_core::{AnyLocker, ErrorKind, Key, MultiGuard, Waiting};

use crate::{AnyFixture, steps::*};

/// More polls than two free keys take.
const MANY_POLLS: usize = 128;

properties! {
    opposite_orders_make_no_circle [Waiting],
    a_busy_second_key_leaves_the_first_free,
    several_dropped_at_any_poll_leave_nothing [Waiting],
    the_loss_of_one_is_that_of_all [Waiting, Servers],
}

/// Two keys, the first by the order in which keys are taken.
fn two_keys() -> [Key; 2] {
    let mut keys = [fresh_key(), fresh_key()];
    keys.sort();
    keys
}

async fn take_both(locker: &AnyLocker, keys: [&Key; 2]) -> MultiGuard {
    let locked = within("a wait for two keys", SOON.get(), locker.lock_all(keys.map(Key::as_str))).await;
    locked.unwrap_or_else(|error| panic!("a wait for {keys:?} must end in their locks: {error:?}"))
}

/// Two who name the same keys in opposite orders both get them, again and again.
async fn opposite_orders_make_no_circle(fx: &AnyFixture) {
    let ([first, second], one, other) = (two_keys(), client(fx).await, client(fx).await);
    let use_often = async |locker: &AnyLocker, keys: [&Key; 2]| {
        for _ in 0..10 {
            // Where waiters have no order, this can wait for all of the other client's rounds.
            let locked = soon("a wait for two keys", locker.lock_all(keys.map(Key::as_str))).await;
            locked.expect("the wait ends in both locks").release().await.expect("both were held until now");
        }
    };
    tokio::join!(use_often(&one, [&first, &second]), use_often(&other, [&second, &first]));
}

/// When the second key is busy, the first is free again as soon as that is said.
async fn a_busy_second_key_leaves_the_first_free(fx: &AnyFixture) {
    let ([first, second], locker, other) = (two_keys(), client(fx).await, client(fx).await);
    let busy = take(&other, &second).await;
    let tried = locker.try_lock_all([second.as_str(), first.as_str()]).await;
    assert!(matches!(tried, Ok(None)), "{second:?} is held by another; a try for both gave {tried:?}");
    release(take(&other, &first).await).await;
    if locker.capabilities().waiting != Waiting::Never {
        let waited =
            locker.try_lock_all_for([&first, &second].map(Key::as_str), Duration::from_millis(20)).await;
        assert!(matches!(waited, Ok(None)), "{second:?} is held by another; a wait for both gave {waited:?}");
        release(take(&other, &first).await).await;
    }
    release(busy).await;
}

/// A wait for two free keys dropped after its first, second, … last poll leaves nothing that stays until a lease ends.
async fn several_dropped_at_any_poll_leave_nothing(fx: &AnyFixture) {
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

/// When one of the locks is lost, the work under all of them is dropped, and the others can be given back.
async fn the_loss_of_one_is_that_of_all(fx: &AnyFixture) {
    let locker = client_with(fx, &patient().with_renew_every(TTL.get() / 5)).await;
    let [first, second] = two_keys();
    let guard = take_both(&locker, [&first, &second]).await;
    guard.verify().await.expect("both locks stand");
    assert!(guard.is_held() && guard.fencing_token(first.as_str()).is_some(), "both are held: {guard:?}");
    let mut running = Box::pin(guard.run(future::pending::<()>()));
    assert!(dropped_after(1, &mut running).await.is_none(), "the work goes on while both are held");
    fx.lose(&second).await.expect("the fixture loses a key");
    let stopped = within("work under two locks, of which one is lost", SOON.get(), running).await;
    let error = assert_fails("run", stopped, ErrorKind::Lost);
    assert_eq!(error.key(), Some(&second), "the error names the key that was lost");
    assert!(!guard.is_held() && guard.remaining().is_zero(), "one is lost, so all are: {guard:?}");
    assert_held(&client(fx).await, &first).await;
    assert_fails("a release after the loss", guard.release().await, ErrorKind::Lost);
    release(take(&locker, &first).await).await;
}
