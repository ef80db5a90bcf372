//! Listing the readers of a key, and evicting them.

use std::collections::HashSet;

use lock_core::{
    AnyLocker, ErrorKind, Evict, Key, LockGuard,
    inspect::{Identity, LockHolder, Scope},
};

use super::read;
use crate::{
    AnyFixture,
    groups::holders::{current_holder, evict},
    steps::*,
};

async fn readers<const N: usize>(operator: &AnyLocker, key: &Key) -> [LockHolder; N] {
    let readers: Vec<LockHolder> = operator.readers(key.as_str()).await.expect("the servers respond");
    readers.try_into().unwrap_or_else(|readers| panic!("expected {N} readers, but found {readers:?}"))
}

async fn evict_reader(operator: &AnyLocker, reader: &LockHolder, mode: Evict) -> bool {
    operator.evict_reader(reader, mode, Identity::here("bob")).await.expect("the servers respond")
}

/// `readers` lists each reader with its own details, oldest first, and `holder` describes the first of them.
pub(super) async fn readers_are_listed_oldest_first(fx: &AnyFixture) {
    const NAMES: [&str; 3] = ["stuck", "reports", "exports"];
    let key = fresh_key();
    let operator = client(fx).await;
    let writer: LockGuard = take(&operator, &key).await;
    readers::<0>(&operator, &key).await;
    release(writer).await;
    let first: LockGuard = read(&operator, &key).await;
    let start = current_holder(&operator, &key).await.since;
    let mut guards: Vec<LockGuard> = Vec::new();
    // The leases expire in a different order than they were granted.
    for (name, factor) in NAMES.into_iter().zip([3, 4, 2]) {
        let options = options_with_ttl(TTL.get() * factor).with_name(name);
        guards.push(read(&client_with(fx, &options).await, &key).await);
    }
    release(first).await;
    let listed: [LockHolder; 3] = readers(&operator, &key).await;
    assert_eq!(listed.iter().flat_map(|reader| &reader.reader_id).collect::<HashSet<_>>().len(), 3);
    for (reader, guard) in listed.iter().zip(&guards) {
        assert_eq!(reader.fencing_token, guard.fencing_token());
    }
    let holder: LockHolder = current_holder(&operator, &key).await;
    assert_eq!(holder.reader_id, listed[0].reader_id);
    if operator.capabilities().scope == Scope::Servers {
        let names = listed.iter().flat_map(|reader| &reader.identity).map(|identity| &identity.name);
        assert_eq!(names.collect::<Vec<_>>(), NAMES);
        assert_eq!((&holder.identity, holder.since), (&listed[0].identity, listed[0].since));
        assert!(listed[2].since > start, "a reader has the age of its group: {listed:?}");
    }
}

/// An evicted reader loses its lock, and the others keep theirs. After a gentle eviction, it keeps writers out until it
/// releases the lock or is evicted immediately.
pub(super) async fn evicting_a_reader_spares_the_others(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    let locker = client_with(fx, &long_ttl().with_name("reports").with_renew_every(TTL.get() / 5)).await;
    for modes in [&[Evict::ToldFirst][..], &[Evict::AtOnce], &[Evict::ToldFirst, Evict::AtOnce]] {
        let [stuck, healthy]: [LockGuard; 2] = [read(&locker, &key).await, read(&locker, &key).await];
        let [reader, other] = readers(&operator, &key).await;
        for mode in modes {
            assert!(evict_reader(&operator, &reader, *mode).await, "{mode:?} must evict {reader:?}");
        }
        within("the loss of an evicted reader", SOON.get(), stuck.lost()).await;
        let holder: LockHolder = current_holder(&operator, &key).await;
        assert_eq!((holder.reader_id, holder.readers, holder.is_evicted), (other.reader_id, Some(1), false));
        let eviction = operator.last_eviction(key.as_str()).await.expect("the servers respond");
        let eviction = eviction.expect("the eviction is recorded");
        assert_eq!((eviction.fencing_token, &eviction.reader_id), (stuck.fencing_token(), &reader.reader_id));
        release(healthy).await;
        if modes == [Evict::ToldFirst] {
            let [left] = readers(&operator, &key).await;
            assert_eq!((left.reader_id, left.is_evicted), (reader.reader_id, true));
            assert_held(&operator, &key).await;
            assert_fails("the release of an evicted reader", stuck.release().await, ErrorKind::Lost);
        }
        release(take_within(SOON.get(), &operator, &key).await).await;
    }
}

/// An evicted reader that never releases the lock only keeps a writer out until its lease has expired.
pub(super) async fn the_lease_of_an_evicted_reader_expires(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    let locker = client_with(fx, &short_ttl().with_name("reports")).await;
    let stuck: LockGuard = read(&locker, &key).await;
    assert!(evict_reader(&operator, &current_holder(&operator, &key).await, Evict::ToldFirst).await);
    let writer: LockGuard =
        within("a wait behind an evicted reader", 2 * TTL.get() + SOON.get(), acquire(&operator, &key)).await;
    assert!(!stuck.is_held(), "a writer has the key, but so does {stuck:?}");
    release(writer).await;
}

/// An eviction takes effect exactly if the described reader still holds the lock, whatever the other readers do.
pub(super) async fn an_eviction_depends_on_the_described_reader(fx: &AnyFixture) {
    let operator = client(fx).await;
    let locker = client_with(fx, &long_ttl().with_name("reports")).await;
    for mode in [Evict::ToldFirst, Evict::AtOnce].repeat(3) {
        let key = fresh_key();
        let [first, stuck]: [LockGuard; 2] = [read(&locker, &key).await, read(&locker, &key).await];
        let gone: LockHolder = current_holder(&operator, &key).await;
        release(first).await;
        // On etcd, this reader reuses the name of the one that has left.
        let later: LockGuard = read(&locker, &key).await;
        let evicted = operator.evict(&gone, mode, Identity::here("ann")).await;
        assert!(!evicted.expect("the servers respond"), "{mode:?} evicted the readers after {gone:?}");
        assert!(!evict_reader(&operator, &gone, mode).await, "{mode:?} evicted {gone:?}, which had left");
        release(later).await;

        let holder: LockHolder = current_holder(&operator, &key).await;
        let come_and_go = async {
            loop {
                drop(locker.try_lock_shared(&key).await.optional());
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = evict(&operator, &holder, mode) => {}
            () = come_and_go => {}
        }
        assert_fails("the check of an evicted reader", stuck.verify().await, ErrorKind::Lost);
    }
}
