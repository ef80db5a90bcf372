//! Shared locks: readers overlap with each other, and never with a writer.

mod admin;
mod failures;
mod waiting;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use lock_core::{
    AnyLocker, BlockingLocker, ErrorKind, Evict, Key, LockGuard, Result, backend::Effect,
    blocking::BlockingGuard, inspect::LockHolder,
};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::{
    task::{self, JoinSet},
    time,
};

use self::{admin::*, failures::*, waiting::*};
use crate::{
    AnyFixture,
    groups::holders::{assert_listed, current_holder, evict},
    steps::*,
};

properties! {
    shared_locks_are_supported_as_declared,
    readers_overlap_and_exclude_a_writer [Shared],
    a_writer_never_overlaps_under_contention [Shared, Waiting],
    timeout_and_scoped_forms_lock_in_shared_mode [Shared, Waiting],
    blocking_forms_lock_in_shared_mode [Shared, Waiting],
    readers_are_counted [Shared, Holders],
    an_immediate_eviction_removes_all_readers [Shared, Holders, Servers, ImmediateEviction],
    a_gentle_eviction_notifies_all_readers_first [Shared, Holders, Servers],
    a_hundred_readers_outlive_three_ttls [Shared, Servers, Slow],

    readers_are_listed_oldest_first [Shared, Holders],
    evicting_a_reader_spares_the_others [Shared, Holders, Servers, ImmediateEviction],
    the_lease_of_an_evicted_reader_expires [Shared, Holders, Servers],
    an_eviction_depends_on_the_described_reader [Shared, Holders, Servers],

    a_waiting_writer_stops_new_readers [Shared, Waiting],
    a_writer_gets_in_between_overlapping_readers [Shared, Waiting],
    waiting_readers_enter_together_after_a_writer [Shared, Waiting],
    a_reader_does_not_wait_for_a_later_writer [Shared, Fifo],
    a_writer_that_gives_up_lets_readers_in [Shared, Waiting],
    a_cancelled_writer_leaves_no_mark [Shared, Waiting],
    waiting_readers_do_not_keep_other_readers_out [Shared, Waiting],
    a_failed_attempt_to_write_does_not_keep_readers_out [Shared],
    a_killed_writer_lets_readers_in [Shared, Waiting, Processes],
    a_frozen_writer_lets_readers_in [Shared, Waiting, Processes, Servers],

    a_killed_reader_expires_while_another_renews [Shared, Holders, Processes],
    a_short_ttl_does_not_cut_a_longer_lease [Shared, Holders, Servers],
    a_reader_is_notified_of_its_loss [Shared, Servers],
    a_reader_whose_session_expired_is_not_granted [Shared, Waiting, Network],
    a_reader_dropped_at_any_poll_leaves_nothing [Shared, Waiting],
    a_waiting_reader_dropped_at_any_poll_leaves_nothing [Shared, Waiting],
}

/// Acquires a shared lock on a key that no writer has requested.
async fn read(locker: &AnyLocker, key: &Key) -> LockGuard {
    match locker.try_lock_shared(key).await.optional() {
        Ok(Some(guard)) => guard,
        Err(error) if error.is_transient() => read_within(SOON.get(), locker, key).await,
        other => panic!("no writer has {key:?}, so a reader must get it; the attempt returned {other:?}"),
    }
}

/// Waits for a shared lock, which must be granted within `timeout`.
async fn read_within(timeout: Duration, locker: &AnyLocker, key: &Key) -> LockGuard {
    let locked = within("a wait for a shared lock", timeout, with_retries(|| locker.lock_shared(key))).await;
    locked.unwrap_or_else(|error| panic!("a wait for a shared lock on {key:?}: {error:?}"))
}

/// Spawns a task that waits for a shared lock.
fn wait_to_read(locker: &AnyLocker, key: &Key) -> Waiter {
    let (locker, key): (AnyLocker, Key) = (locker.clone(), key.clone());
    tokio::spawn(async move { locker.lock_shared(key).await })
}

/// Waits until the holder of `key` is reported with `count` readers.
async fn wait_for_readers(timeout: Duration, locker: &AnyLocker, key: &Key, count: usize) {
    eventually(&format!("{key:?} to have {count} readers"), timeout, || async {
        let holder: LockHolder = current_holder(locker, key).await;
        if holder.readers == Some(count) { Ok(()) } else { Err(format!("{holder:?}")) }
    })
    .await;
}

/// A backend without shared locks rejects them as `Unsupported`, and lists the alternatives.
async fn shared_locks_are_supported_as_declared(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    if locker.capabilities().shared {
        let guard = read(&locker, &key).await;
        assert!(guard.is_shared() && guard.is_held() && guard.key() == &key, "{guard:?}");
        guard.verify().await.expect("the shared lock is held");
        release(guard).await;
    } else {
        let results: [Result<Option<LockGuard>>; 3] = [
            locker.try_lock_shared(&key).await.optional(),
            locker.lock_shared_timeout(&key, SOON.get()).await.optional(),
            locker.lock_shared(&key).await.map(Some),
        ];
        for result in results {
            let error =
                assert_rejected(result, ErrorKind::Unsupported, "use an exclusive lock, or one of lock-");
            assert_eq!(error.effect(), Effect::None, "nothing was sent: {error:?}");
        }
    }
    let guard = take(&locker, &key).await;
    assert!(!guard.is_shared(), "{guard:?} is exclusive");
    release(guard).await;
}

/// Readers hold a key together, and a writer only gets it after the last of them. Tokens increase across both changes.
async fn readers_overlap_and_exclude_a_writer(fx: &AnyFixture) {
    let key = fresh_key();
    let client_a = client(fx).await;
    let client_b = client(fx).await;
    let writer: LockGuard = take(&client_a, &key).await;
    for locker in [&client_a, &client_b] {
        let attempt: Result<Option<LockGuard>> = locker.try_lock_shared(&key).await.optional();
        assert!(matches!(attempt, Ok(None)), "a writer holds {key:?}, but a reader got {attempt:?}");
    }
    let written = writer.fencing_token();
    release(writer).await;
    let readers: [LockGuard; 3] =
        [read(&client_a, &key).await, read(&client_b, &key).await, read(&client_a, &key).await];
    let tokens = readers.each_ref().map(LockGuard::fencing_token);
    assert!(tokens.iter().all(|token| *token > written), "{tokens:?} must be larger than {written}");
    for reader in readers {
        assert_held(&client_b, &key).await;
        release(reader).await;
    }
    let writer: LockGuard = take(&client_b, &key).await;
    assert!(tokens.iter().all(|token| *token < writer.fencing_token()), "{writer:?} must follow {tokens:?}");
    release(writer).await;
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// A resource that checks for overlaps, and checks tokens as the documentation of `lock_shared` describes.
#[derive(Debug, Default)]
struct Resource {
    readers: usize,
    writers: usize,
    last_write: Option<u64>,
    last_access: Option<u64>,
}

impl Resource {
    fn enter(&mut self, guard: &LockGuard) {
        let token: Option<u64> = Some(guard.fencing_token().get());
        assert!(self.writers == 0, "{guard:?} overlaps a writer: {self:?}");
        assert!(token > self.last_write, "{guard:?} must have a larger token than the last write: {self:?}");
        if guard.is_shared() {
            self.readers += 1;
        } else {
            assert!(self.readers == 0, "{guard:?} overlaps a reader: {self:?}");
            assert!(token > self.last_access, "{guard:?} must have a larger token than any reader: {self:?}");
            (self.writers, self.last_write) = (1, token);
        }
        self.last_access = self.last_access.max(token);
    }

    fn leave(&mut self, guard: &LockGuard) {
        if guard.is_shared() {
            self.readers -= 1;
        } else {
            self.writers -= 1;
        }
    }
}

/// Among four readers and two writers that also give up and drop guards, no writer overlaps anyone, and of two
/// conflicting locks the later one has the larger token.
async fn a_writer_never_overlaps_under_contention(fx: &AnyFixture) {
    let key = fresh_key();
    let lockers = join_all((0..3).map(|_| client(fx))).await;
    let resource: Arc<Mutex<Resource>> = Arc::default();
    let mut users: JoinSet<()> = JoinSet::new();
    for (index, is_reader) in [(0, true), (0, true), (1, true), (2, true), (1, false), (2, false)] {
        let (locker, key, resource) = (lockers[index].clone(), key.clone(), Arc::clone(&resource));
        users.spawn(async move {
            for round in 0..12 {
                let lock = async {
                    if is_reader { locker.lock_shared(&key).await } else { locker.lock(key.as_str()).await }
                };
                let delay = Duration::from_micros(rand::rng().random_range(0..4_000));
                let timeout: Duration = if round % 4 == 1 { delay } else { Duration::MAX };
                let Ok(locked) = time::timeout(timeout, lock).await else { continue };
                let guard = locked.expect("the servers respond");
                assert_eq!(guard.is_shared(), is_reader, "{guard:?} has the wrong mode");
                resource.lock().enter(&guard);
                // why: gives a wrongly granted lock the time to overlap with this one
                time::sleep(delay).await;
                resource.lock().leave(&guard);
                if round % 3 != 0 {
                    release(guard).await;
                }
            }
        });
    }
    users.join_all().await;
    release(take_within(SOON.get(), &lockers[0], &key).await).await;
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// The timeout forms give up while a writer holds the key, and `with_lock_shared` holds it only during the work.
async fn timeout_and_scoped_forms_lock_in_shared_mode(fx: &AnyFixture) {
    let key = fresh_key();
    let client_a = client(fx).await;
    let client_b = client(fx).await;
    let writer: LockGuard = take(&client_a, &key).await;
    let short = Duration::from_millis(20);
    let waited = within("a short wait", SOON.get(), client_b.lock_shared_timeout(&key, short)).await;
    assert_eq!(assert_fails("a wait behind a writer", waited, ErrorKind::Busy).key(), Some(&key));
    release(writer).await;

    let work = async |guard: &LockGuard| {
        let second: LockGuard = client_b.lock_shared_timeout(&key, SOON.get()).await?;
        assert!(guard.is_shared() && second.is_shared(), "{guard:?} and {second:?} overlap");
        release(second).await;
        assert_held(&client_b, &key).await;
        anyhow::bail!("the work failed")
    };
    let failed: anyhow::Result<()> = client_a.with_lock_shared(&key, work).await;
    assert_eq!(failed.expect_err("the work fails").to_string(), "the work failed");
    release(take_within(SOON.get(), &client_b, &key).await).await;
}

/// Every blocking form acquires a shared lock, and dropping its guard waits for the release.
async fn blocking_forms_lock_in_shared_mode(fx: &AnyFixture) {
    let (client_a, client_b): (BlockingLocker, BlockingLocker) =
        (client(fx).await.blocking(), client(fx).await.blocking());
    let calls = move || -> Result<()> {
        let key = fresh_key();
        client_a.with_lock_shared(&key, |scoped: &BlockingGuard| -> Result<()> {
            let others: [BlockingGuard; 3] = [
                client_b.lock_shared(&key)?,
                client_b.lock_shared_timeout(&key, SOON.get())?,
                client_b.try_lock_shared(&key)?,
            ];
            assert!(scoped.is_shared() && others.iter().all(BlockingGuard::is_shared), "{others:?}");
            Ok(())
        })?;
        let writer: BlockingGuard = client_a.try_lock(&key)?;
        let waited = client_b.lock_shared_timeout(&key, Duration::from_millis(20));
        assert_fails("a wait behind a writer", waited, ErrorKind::Busy);
        writer.release()
    };
    task::spawn_blocking(calls).await.expect("no panic").expect("the blocking calls");
}

/// `holder` reports the number of readers, and no readers for an exclusive lock. A shared lock appears in listings.
async fn readers_are_counted(fx: &AnyFixture) {
    let key = fresh_key();
    let client_a = client(fx).await;
    let client_b = client(fx).await;
    let first: [LockGuard; 1] = [read(&client_a, &key).await];
    assert_eq!(current_holder(&client_b, &key).await.readers, Some(1));
    assert_listed(&client_b, &first).await;
    let second: LockGuard = read(&client_b, &key).await;
    assert_eq!(current_holder(&client_b, &key).await.readers, Some(2));
    join_all(first.map(release)).await;
    assert_eq!(current_holder(&client_b, &key).await.readers, Some(1));
    release(second).await;
    assert_eq!(
        client_b.holder(key.as_str()).await.expect("the servers respond"),
        None,
        "all readers have left"
    );
    let writer: LockGuard = take(&client_a, &key).await;
    assert_eq!(current_holder(&client_b, &key).await.readers, None, "a writer holds the key");
    release(writer).await;
}

/// An immediate eviction frees the key for a writer, and every reader learns that its lock is lost.
async fn an_immediate_eviction_removes_all_readers(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    let options = long_ttl().with_renew_every(TTL.get() / 5);
    let (client_a, client_b) = (client_with(fx, &options).await, client_with(fx, &options).await);
    let readers: [LockGuard; 2] = [read(&client_a, &key).await, read(&client_b, &key).await];
    evict(&operator, &current_holder(&operator, &key).await, Evict::AtOnce).await;
    let writer: LockGuard = take_within(SOON.get(), &operator, &key).await;
    for reader in readers {
        within("the loss of an evicted reader", SOON.get(), reader.lost()).await;
        assert!(writer.fencing_token() > reader.fencing_token(), "{writer:?} follows {reader:?}");
        assert_fails("the release of an evicted reader", reader.release().await, ErrorKind::Lost);
    }
    release(writer).await;
}

/// After a gentle eviction, a writer only gets the key once every reader knows that its lock is lost.
async fn a_gentle_eviction_notifies_all_readers_first(fx: &AnyFixture) {
    let key = fresh_key();
    let operator = client(fx).await;
    // The second reader has the longer lease, so waiting only for the first would not be enough.
    let client_a = client_with(fx, &short_ttl().with_name("reports")).await;
    let other = client_with(fx, &options_with_ttl(TTL.get() * 3 / 2).with_name("exports")).await;
    let readers: [LockGuard; 2] = [read(&client_a, &key).await, read(&other, &key).await];
    evict(&operator, &current_holder(&operator, &key).await, Evict::ToldFirst).await;
    let write_lock = acquire(&operator, &key);
    let writer: LockGuard =
        within("a wait behind evicted readers", 2 * TTL.get() + SOON.get(), write_lock).await;
    assert!(!readers.iter().any(LockGuard::is_held), "a writer has the key, but so do {readers:?}");
    drop(readers);
    release(writer).await;
}

/// A hundred readers keep their locks for three TTLs (redisson#1604).
async fn a_hundred_readers_outlive_three_ttls(fx: &AnyFixture) {
    let key = fresh_key();
    let writer = client(fx).await;
    let ttl = 2 * TTL.get();
    let mut readers: Vec<LockGuard> = Vec::new();
    for _ in 0..4 {
        let locker = client_with(fx, &options_with_ttl(ttl)).await;
        readers.extend(join_all((0..25).map(|_| read(&locker, &key))).await);
    }
    assert_held_for(&readers, 3 * ttl).await;
    assert_held(&writer, &key).await;
    join_all(readers.into_iter().map(release)).await;
    release(take_within(SOON.get(), &writer, &key).await).await;
}
