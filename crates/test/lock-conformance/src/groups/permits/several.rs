//! Requests for several permits: all or none, and without deadlocks.

use std::collections::BTreeMap;

use lock_core::{Backoff, FencingToken, MultiPermit, Traced};

use super::*;

fn key_of(name: &Key, suffix: &str) -> Key {
    Key::new(&format!("{name}#{suffix}")).expect("a short key")
}

/// Starts a request for both of two permits, while permit 0 is held.
async fn request_both(locker: &AnyLocker, name: &Key) -> JoinHandle<Result<MultiPermit>> {
    let permits = locker.permits(name.as_str(), 2);
    start_waiting(async move { permits.acquire_many(2).await }).await
}

async fn wait_until_held(locker: &AnyLocker, key: &Key) {
    eventually(&format!("{key:?} to be held"), HANG_TIMEOUT.get(), || async {
        let Some(guard) = locker.try_lock(key.as_str()).await.optional().expect("the servers respond") else {
            return Ok(());
        };
        guard.release().await.expect("the lock must still be held");
        Err("it is free")
    })
    .await;
}

/// An attempt gets the free permits with their tokens. If there are too few, it leaves them free.
pub(super) async fn try_acquire_many_gets_all_or_none(fx: &AnyFixture) {
    let (name, other) = (fresh_key(), client(fx).await);
    let permits = client(fx).await.permits(name.as_str(), 3);
    for n in [0, 4] {
        let attempt = permits.try_acquire_many(n).now_or_never().expect("the attempt must fail immediately");
        assert_rejected(attempt, ErrorKind::InvalidInput, "request 1 to 3");
        if other.capabilities().waiting != Waiting::Never {
            let wait = permits.acquire_many(n).now_or_never().expect("the wait must fail immediately");
            assert_rejected(wait, ErrorKind::InvalidInput, "request 1 to 3");
        }
    }
    let _first = take(&other, &name, 1).await;
    let attempt = permits.try_acquire_many(3).await.optional();
    assert!(matches!(attempt, Ok(None)), "only two permits are free; an attempt returned {attempt:?}");
    let attempt = other.permits(name.as_str(), 3).try_acquire_many(2).await.optional();
    let rest =
        attempt.expect("the servers respond").expect("the failed attempt must have released its permits");
    assert_eq!(rest.slots(), [1, 2]);
    let token = |slot| rest.fencing_token(&format!("{name}#permit{slot}")).expect("the permit is held");
    let tokens: BTreeMap<usize, FencingToken> = [1, 2].map(|slot| (slot, token(slot))).into();
    assert_eq!(rest.fencing_tokens(), tokens);
    assert_all_held(&other, &name, 3).await;
    rest.release().await.expect("both permits must still be held");
}

/// Two concurrent attempts that each need three of four permits usually split them. One must still succeed.
pub(super) async fn one_of_several_attempts_gets_the_permits(fx: &AnyFixture) {
    const ROUNDS: usize = 6;

    let lockers = join_all((0..2).map(|_| client(fx))).await;
    let mut successes = 0;
    for _ in 0..ROUNDS {
        let name = fresh_key();
        let semaphores: Vec<_> = lockers.iter().map(|locker| locker.permits(name.as_str(), 4)).collect();
        let attempts = join_all(semaphores.iter().map(|permits| permits.try_acquire_many(3))).await;
        let granted: Vec<MultiPermit> = attempts
            .into_iter()
            .filter_map(|attempt| attempt.optional().expect("the servers respond"))
            .collect();
        assert!(granted.len() <= 1, "there are only four permits: {granted:?}");
        successes += granted.len();
    }
    // A round can fail if the loser is slow to release its permits.
    assert!(successes >= ROUNDS / 2, "an attempt succeeded in only {successes} of {ROUNDS} rounds");
}

/// Clients that need one to four of four permits all finish, also through wrappers, and never share a permit.
pub(super) async fn requests_for_several_permits_do_not_deadlock(fx: &AnyFixture) {
    let name = fresh_key();
    let backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(50)).expect("a valid backoff");
    let lockers: [AnyLocker; 3] = [
        client(fx).await,
        AnyLocker::new(client(fx).await.observed(Traced)),
        AnyLocker::new(client(fx).await.retrying(backoff)),
    ];
    let in_use: Arc<[AtomicBool; 4]> = Arc::default();
    let mut users = JoinSet::new();
    for (locker, n) in lockers.iter().cycle().zip([3, 3, 2, 4, 1, 2]) {
        let (permits, in_use) = (locker.permits(name.as_str(), in_use.len()), Arc::clone(&in_use));
        users.spawn(async move {
            for _ in 0..3 {
                let held = permits.acquire_many(n).await.expect("the servers respond");
                assert_eq!(held.slots().len(), n, "{held:?}");
                for slot in held.slots() {
                    assert!(!in_use[slot].swap(true, Ordering::SeqCst), "two tasks held permit {slot}");
                }
                time::sleep(Duration::from_millis(1)).await; // why: the others must find the permits held
                held.slots().into_iter().for_each(|slot| in_use[slot].store(false, Ordering::SeqCst));
                held.release().await.expect("the permits must still be held");
            }
        });
    }
    users.join_all().await;
}

/// A request that is dropped while it holds some permits frees them and its gates long before their leases expire.
pub(super) async fn a_cancelled_request_for_several_permits_leaves_nothing(fx: &AnyFixture) {
    let (name, other) = (fresh_key(), client(fx).await);
    let first = take(&other, &name, 1).await;
    let request = request_both(&client(fx).await, &name).await;
    wait_until_held(&other, &key_of(&name, "permit1")).await;
    request.abort();
    request.await.expect_err("the request was aborted");
    release(first).await;
    for suffix in ["permit0", "permit1", "collect", "drain"] {
        assert_no_traces(fx, &key_of(&name, suffix), SOON.get()).await;
    }
}

/// A request that loses a gate or a permit while it waits acquires it again, and then gets all permits.
pub(super) async fn a_request_for_several_permits_starts_over_after_a_loss(fx: &AnyFixture) {
    join_all(["collect", "drain", "permit1"].map(|suffix| async move {
        let (name, other) = (fresh_key(), client(fx).await);
        let locker = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await;
        let first = take(&other, &name, 1).await;
        let request = request_both(&locker, &name).await;
        wait_until_held(&other, &key_of(&name, "permit1")).await;
        fx.lose(&key_of(&name, suffix)).await.expect("the fixture deletes the lock");
        wait_until_held(&other, &key_of(&name, suffix)).await;
        release(first).await;
        let both = soon("the request", request).await.expect("no panic").expect("a loss is not an error");
        assert_eq!(both.slots(), [0, 1], "a permit that was granted again must not count twice");
    }))
    .await;
}

/// While `lockctl hold --drain` has its gate, a request holds no permit, so the drain can complete.
pub(super) async fn a_request_for_several_permits_leaves_them_to_a_drain(fx: &AnyFixture) {
    let (name, drain) = (fresh_key(), client(fx).await);
    let mut held = vec![acquire(&drain, &key_of(&name, "drain")).await];
    held.push(acquire(&drain, &key_of(&name, "permit0")).await);
    let request = request_both(&client(fx).await, &name).await;
    wait_until_held(&drain, &key_of(&name, "collect")).await;
    time::sleep(Duration::from_millis(200)).await; // why: a request that ignored the drain would take the permit now
    held.push(soon("the last permit", acquire(&drain, &key_of(&name, "permit1"))).await);
    drop(held);
    drop(soon("the request", request).await.expect("no panic").expect("the drain is over"));
}

/// A request for all permits is served although there are always more requests for one permit than there are permits.
pub(super) async fn single_permits_do_not_starve_a_request_for_several(fx: &AnyFixture) {
    let name = fresh_key();
    let (served, mut turns) = mpsc::unbounded_channel();
    let mut singles = JoinSet::new();
    for locker in join_all((0..5).map(|_| client(fx))).await {
        let (permits, served) = (locker.permits(name.as_str(), 3), served.clone());
        singles.spawn(async move {
            while served.send(()).is_ok() {
                let permit = permits.acquire().await.expect("the servers respond");
                time::sleep(Duration::from_millis(20)).await; // why: the permits are rarely free
                release(permit).await;
            }
        });
    }
    for _ in 0..10 {
        soon("a turn", turns.recv()).await;
    }
    let all =
        soon("a request for all permits", client(fx).await.permits(name.as_str(), 3).acquire_many(3)).await;
    drop((all.expect("the servers respond"), turns));
    soon("the remaining turns", singles.join_all()).await;
}
