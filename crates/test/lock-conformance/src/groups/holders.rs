//! Administration: inspecting, listing and evicting the holders of locks.

use std::{
    collections::{BTreeSet, HashMap},
    process,
    time::{Duration, SystemTime},
};

use lock_core::{
    AnyLocker, ErrorKind, Evict, Key, LockGuard,
    inspect::{HolderPage, Identity, LockHolder, Scope},
};
use tokio::time;

use crate::{AnyFixture, steps::*};

properties! {
    the_holder_of_a_key_is_reported [Holders],
    a_watch_reports_each_new_holder [Holders],
    waiters_are_counted [Holders, Fifo, Servers],
    all_held_keys_are_listed [Holders],
    a_gentle_eviction_causes_no_overlap [Holders, Servers],
    a_second_eviction_does_not_restore_the_lock [Holders, Servers],
    an_immediate_eviction_frees_the_key [Holders, Servers],
    an_eviction_spares_later_holders [Holders, Servers],
    a_gentle_eviction_keeps_the_token_and_can_be_escalated [Holders, Servers, ImmediateEviction],
    the_age_of_a_lock_excludes_the_wait [Holders, Waiting, Servers],
    waiters_that_left_are_not_counted [Holders, Waiting, Notifications, Servers, KnownWaiters],
    holders_are_listed_by_prefix [Holders],
    a_damaged_cursor_is_rejected [Holders],
    an_inspect_only_locker_lists_and_evicts_but_cannot_acquire [Holders, Servers, ImmediateEviction],
}

async fn holder(locker: &AnyLocker, key: &Key) -> Option<LockHolder> {
    let holder = locker.holder(key.as_str()).await;
    holder.unwrap_or_else(|error| panic!("the servers must report the holder of {key:?}: {error:?}"))
}

/// Returns the holder that another client sees.
pub(super) async fn current_holder(locker: &AnyLocker, key: &Key) -> LockHolder {
    holder(locker, key).await.unwrap_or_else(|| panic!("{key:?} is held, but no holder is reported"))
}

/// Asserts that the holder of `key` has this name, without waiting for it.
pub(super) async fn assert_named(locker: &AnyLocker, key: &Key, name: &str) {
    let holder = current_holder(locker, key).await;
    assert_eq!(holder.identity.as_ref().map(|identity| &*identity.name), Some(name), "{holder:?}");
}

/// Evicts `holder`, which must still hold its lock.
pub(super) async fn evict(operator: &AnyLocker, holder: &LockHolder, mode: Evict) {
    let evicted = operator.evict(holder, mode, Identity::here("ann")).await;
    assert!(evicted.expect("the servers respond"), "{mode:?} must evict {holder:?}");
}

/// `holder` reports the holder's token, and its identity if the locker has a name. A free key has no holder.
async fn the_holder_of_a_key_is_reported(fx: &AnyFixture) {
    let key = fresh_key();
    let unnamed = client(fx).await;
    assert_eq!(holder(&unnamed, &key).await, None, "the key has not been acquired yet");
    let named = client_with(fx, &long_ttl().with_name("billing").with_reason("ask ann")).await;
    let guard = take(&named, &key).await;
    let reported = current_holder(&unnamed, &key).await;
    let identity = reported.identity.expect("the name is stored by the time the acquire returns");
    assert_eq!((&reported.key, reported.fencing_token), (&key, guard.fencing_token()));
    assert_eq!(identity.pid, process::id());
    if named.capabilities().scope == Scope::Servers {
        assert_eq!((&*identity.name, identity.reason.as_deref()), ("billing", Some("ask ann")));
    }
    release(guard).await;
    assert_eq!(holder(&unnamed, &key).await, None, "the key was released");
    let guard = take(&unnamed, &key).await;
    assert_eq!(current_holder(&named, &key).await.fencing_token, guard.fencing_token());
}

/// A watch reports the current holder, then only changes, and fails once its locker is closed.
async fn a_watch_reports_each_new_holder(fx: &AnyFixture) {
    let key = fresh_key();
    let leader = client_with(fx, &long_ttl().with_name("web-1")).await;
    let follower = client(fx).await;
    let interval = Duration::from_millis(10);
    let mut watch = follower.watch_holder(key.as_str()).with_interval(interval);
    assert_eq!(soon("the first report", watch.changed()).await.expect("the servers respond"), None);
    for is_successor in [false, true] {
        let guard = take(&leader, &key).await;
        let mut holder = soon("the new holder", watch.changed()).await.expect("the servers respond");
        // The poll of the cancelled call below can reach the server while the key is free.
        if is_successor && holder.is_none() {
            holder = soon("the next holder", watch.changed()).await.expect("the servers respond");
        }
        assert_eq!(holder.map(|holder| holder.fencing_token), Some(guard.fencing_token()));
        let repeated = time::timeout(5 * interval, watch.changed()).await;
        assert!(repeated.is_err(), "the holder has not changed: {repeated:?}");
        release(guard).await;
    }
    assert_eq!(soon("the release", watch.changed()).await.expect("the servers respond"), None);
    // Other properties may be using the same in-process locker.
    if follower.capabilities().scope == Scope::Servers {
        let (closed, ()) = tokio::join!(soon("the watch to end", watch.changed()), follower.close());
        assert_eq!(closed.map_err(|error| error.kind()), Err(ErrorKind::Closed));
    }
}

/// `holder` reports the number of waiting clients.
async fn waiters_are_counted(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let guard = take(&locker, &key).await;
    assert_eq!(current_holder(&locker, &key).await.waiting, Some(0));
    let others = [client(fx).await, client(fx).await];
    let waiting = async { tokio::join!(others[0].lock(key.as_str()), others[1].lock(key.as_str())) };
    let count_waiters = eventually("two waiters", SOON.get(), || async {
        match current_holder(&locker, &key).await.waiting {
            Some(2) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    tokio::select! {
        _ = waiting => panic!("the key is still held"),
        () = count_waiters => {}
    }
    release(guard).await;
}

/// Every held key is listed with its token, whatever characters it contains.
async fn all_held_keys_are_listed(fx: &AnyFixture) {
    let locker = client(fx).await;
    let stem = fresh_key();
    let mut guards = Vec::new();
    for suffix in ["", "/a", ":b", "é\n {x}*", "#run", "7"] {
        let key = Key::new(&format!("{stem}{suffix}")).expect("it is short");
        guards.push(take(&locker, &key).await);
    }
    assert_listed(&locker, &guards).await;
}

/// A cursor that no listing has returned is an error.
async fn a_damaged_cursor_is_rejected(fx: &AnyFixture) {
    let locker = client(fx).await;
    for cursor in ["", "18446744073709551615 0", "0000000000000000.0 0", &"x".repeat(1 << 20)] {
        assert_fails("a listing", locker.holders(Some(cursor)).await, ErrorKind::InvalidInput);
    }
}

/// Reads all pages of the listing, and asserts that it contains every lock in `guards`.
pub(super) async fn assert_listed(locker: &AnyLocker, guards: &[LockGuard]) {
    let mut after = None::<String>;
    let mut listed = HashMap::new();
    loop {
        let page = locker.holders(after.as_deref()).await.expect("the servers list the locks");
        listed.extend(page.holders.into_iter().map(|holder| (holder.key, holder.fencing_token)));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    for guard in guards {
        assert_eq!(listed.get(guard.key()), Some(&guard.fencing_token()), "{:?} is held", guard.key());
    }
}

/// After a gentle eviction, the holder knows that its lock is lost before another client gets the key.
async fn a_gentle_eviction_causes_no_overlap(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    let next = client_with(fx, &short_ttl()).await;
    let guard = take(&client_with(fx, &short_ttl()).await, &key).await;
    let by = Identity::here("ann").with_reason("it hangs");
    let evict_holder = async {
        let reported: LockHolder = current_holder(&operator, &key).await;
        let evicted = operator.evict(&reported, Evict::ToldFirst, by.clone()).await;
        assert!(evicted.expect("the servers respond"), "the key was held");
    };
    let (successor, ()) = within("the wait behind an evicted holder", TTL.get() + SOON.get(), async {
        tokio::join!(acquire(&next, &key), evict_holder)
    })
    .await;
    assert!(
        !guard.is_held(),
        "the next client has the key, so the evicted one must know that its lock is lost"
    );
    assert!(successor.fencing_token() > guard.fencing_token());
    let eviction = operator.last_eviction(key.as_str()).await.expect("the servers respond");
    let eviction = eviction.expect("the eviction was a moment ago");
    assert_eq!((eviction.fencing_token, eviction.by), (guard.fencing_token(), by));
    drop(guard);
    successor.verify().await.expect("the evicted client's release must not free the next holder's lock");
}

/// Evicting again while the key is still locked doesn't restore the lock of the evicted holder.
async fn a_second_eviction_does_not_restore_the_lock(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    let guard = take(&client(fx).await, &key).await;
    for is_evicted in [false, true, true] {
        let reported = current_holder(&operator, &key).await;
        assert_eq!(reported.is_evicted, is_evicted, "{reported:?}");
        let evicted = operator.evict(&reported, Evict::ToldFirst, Identity::here("ann")).await;
        evicted.expect("the servers respond");
        assert_fails("verify after the eviction", guard.verify().await, ErrorKind::Lost);
        assert_held(&operator, &key).await;
    }
}

/// After an immediate eviction, another client can acquire the key, and the evicted holder detects its loss.
async fn an_immediate_eviction_frees_the_key(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    let next = client(fx).await;
    let guard = take(&client_with(fx, &short_ttl()).await, &key).await;
    let by = Identity::here("ann");
    let evicted = operator.evict(&current_holder(&operator, &key).await, Evict::AtOnce, by).await;
    assert!(evicted.expect("the servers respond"), "the key was held");
    let successor = take_within(SOON.get(), &next, &key).await;
    within("the evicted client's loss", TTL.get() + GRACE.get(), guard.lost()).await;
    drop(guard);
    successor.verify().await.expect("the evicted client's release must not free the next holder's lock");
}

/// An eviction doesn't affect a client that acquired the key after the operator inspected it.
async fn an_eviction_spares_later_holders(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    let locker = client(fx).await;
    let guard = take(&locker, &key).await;
    let reported = current_holder(&operator, &key).await;
    release(guard).await;
    let later = take(&locker, &key).await;
    for mode in [Evict::ToldFirst, Evict::AtOnce] {
        let evicted = operator.evict(&reported, mode, Identity::here("ann")).await;
        assert!(!evicted.expect("the servers respond"), "the holder has changed since it was inspected");
        assert_held(&operator, &key).await;
        later.verify().await.expect("the eviction was meant for an earlier holder");
    }
    release(later).await;
}

/// After a gentle eviction, the holder is reported with its original token, and an immediate eviction frees the key.
async fn a_gentle_eviction_keeps_the_token_and_can_be_escalated(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    let guard = take(&client_with(fx, &long_ttl().with_name("billing")).await, &key).await;
    evict(&operator, &current_holder(&operator, &key).await, Evict::ToldFirst).await;
    let evicted: LockHolder = current_holder(&operator, &key).await;
    assert_eq!((evicted.is_evicted, evicted.fencing_token), (true, guard.fencing_token()), "{evicted:?}");
    evict(&operator, &evicted, Evict::AtOnce).await;
    let eviction = operator.last_eviction(key.as_str()).await.expect("the servers respond");
    assert_eq!(eviction.map(|eviction| eviction.fencing_token), Some(guard.fencing_token()));
    let successor: LockGuard = take_within(SOON.get(), &operator, &key).await;
    assert!(successor.fencing_token() > guard.fencing_token(), "{successor:?} follows {guard:?}");
    release(successor).await;
}

/// `since` is when the lock was granted, and not when its holder started to wait.
async fn the_age_of_a_lock_excludes_the_wait(fx: &AnyFixture) {
    const WAIT: Duration = Duration::from_millis(600);
    let key = fresh_key();
    let options = long_ttl().with_name("billing");
    let (first, second) = (client_with(fx, &options).await, client_with(fx, &options).await);
    let guard = take(&first, &key).await;
    // Comparing two grants instead of reading this machine's clock also works with remote servers.
    let earlier: SystemTime = current_holder(&first, &key).await.since.expect("the time of the first grant");
    let waiter = wait(&second, key.as_str());
    // why: the wait must be long enough to measure, and a slow machine only makes it longer
    time::sleep(WAIT).await;
    release(guard).await;
    let guard = served(waiter).await;
    // Some backends store the time shortly after the grant.
    eventually("the time of the second grant", SOON.get(), || async {
        let later: Option<SystemTime> = current_holder(&first, &key).await.since;
        let is_after_wait = later.is_some_and(|later| later >= earlier + WAIT * 9 / 10);
        if is_after_wait { Ok(()) } else { Err(format!("{later:?}, and the first grant was at {earlier:?}")) }
    })
    .await;
    release(guard).await;
}

/// A waiter that has given up is no longer counted, even though its locker is still connected.
async fn waiters_that_left_are_not_counted(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    let guard = take(&locker, &key).await;
    let waiter = wait(&other, key.as_str());
    for expected in [1, 0] {
        eventually(&format!("{expected} waiters"), SOON.get(), || async {
            let waiting: Option<usize> = current_holder(&locker, &key).await.waiting;
            if waiting == Some(expected) { Ok(()) } else { Err(format!("{waiting:?}")) }
        })
        .await;
        waiter.abort();
    }
    release(guard).await;
}

/// A listing by prefix contains exactly the held keys that start with it. No character of the prefix is a wildcard.
async fn holders_are_listed_by_prefix(fx: &AnyFixture) {
    let locker = client(fx).await;
    let stem = fresh_key();
    let mut guards = Vec::<LockGuard>::new();
    for suffix in ["", "/a", "/B", ".c:d", "[*?]\\1", "%_2", "é{x}", "#permit7"] {
        guards.push(take(&locker, &Key::new(&format!("{stem}{suffix}")).expect("a short key")).await);
    }
    for suffix in ["", "/", "/B", ".c:", "[*?]\\", "%_", "é{", "#permit", "*"] {
        let prefix = format!("{stem}{suffix}");
        let held = guards.iter().map(|guard| guard.key().to_string());
        let expected: BTreeSet<String> = held.filter(|key| key.starts_with(&prefix)).collect();
        assert_eq!(keys_with_prefix(&locker, &prefix).await, expected, "the keys that start with {prefix:?}");
    }
}

async fn keys_with_prefix(locker: &AnyLocker, prefix: &str) -> BTreeSet<String> {
    let mut after: Option<String> = None;
    let mut keys: BTreeSet<String> = BTreeSet::new();
    loop {
        let page: HolderPage =
            locker.holders_with_prefix(prefix, after.as_deref()).await.expect("the servers respond");
        keys.extend(page.holders.iter().map(|holder| holder.key.to_string()));
        after = page.next;
        if after.is_none() {
            return keys;
        }
    }
}

/// An inspect-only locker lists and breaks locks, and rejects every kind of acquire.
async fn an_inspect_only_locker_lists_and_evicts_but_cannot_acquire(fx: &AnyFixture) {
    let key = fresh_key();
    let free = fresh_key();
    let locker = client(fx).await;
    let guards: [LockGuard; 1] = [take(&locker, &key).await];
    let operator = client_with(fx, &long_ttl().with_inspect_only(true)).await;
    assert_listed(&operator, &guards).await;
    let kind = ErrorKind::InvalidInput;
    let expected = "with_inspect_only";
    assert_rejected(operator.try_lock(free.as_str()).await, kind, expected);
    assert_rejected(operator.lock(free.as_str()).await, kind, expected);
    assert_rejected(operator.permits(free.as_str(), 2).try_acquire().await, kind, expected);
    if operator.capabilities().shared {
        assert_rejected(operator.lock_shared(&free).await, kind, expected);
    }
    evict(&operator, &current_holder(&operator, &key).await, Evict::AtOnce).await;
    release(take_within(SOON.get(), &locker, &key).await).await;
}
