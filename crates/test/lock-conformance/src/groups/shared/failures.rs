//! Readers that crash, lose their lock or are cancelled.

use std::time::Duration;

use lock_core::{ErrorKind, Key, LockGuard};
use rustix::process::Signal;
use test_cluster::Behaviour::{Pass, Stall};
use tokio::time;

use super::{read, read_within, wait_for_readers, wait_to_read};
use crate::{
    AnyFixture,
    agent::Agent,
    groups::cancellation::{MANY_POLLS, PARKED},
    link::Link,
    steps::*,
};

/// The lock of a killed reader expires after its own TTL, while another reader keeps renewing (redisson#1458,
/// redisson#7098).
pub(super) async fn a_killed_reader_expires_while_another_renews(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await;
    let mut killed = Agent::start(fx, TTL.get()).await;
    killed.read(&key).await;
    let survivor: LockGuard = read(&locker, &key).await;
    killed.signal(Signal::KILL);
    wait_for_readers(TTL.get() + SOON.get(), &locker, &key, 1).await;
    assert_held(&locker, &key).await;
    release(survivor).await;
    // The survivor's lease would have lasted much longer than this.
    release(take_within(SOON.get(), &locker, &key).await).await;
}

/// A reader with a short TTL doesn't shorten the lease of another reader, whichever came first (Redisson 3.11.1).
pub(super) async fn a_short_ttl_does_not_cut_a_longer_lease(fx: &AnyFixture) {
    let keys: [Key; 2] = [fresh_key(), fresh_key()];
    let locker = client_with(fx, &very_long_ttl()).await;
    let earlier: LockGuard = read(&locker, &keys[0]).await;
    // Their runtime is gone afterwards, so these locks are neither renewed nor released.
    let _orphans: [LockGuard; 2] = in_own_runtime(async {
        let short = client_with(fx, &short_ttl()).await;
        [read(&short, &keys[0]).await, read(&short, &keys[1]).await]
    });
    let later: LockGuard = read(&locker, &keys[1]).await;
    // On PostgreSQL, a writer that finds the key busy also updates the key's row.
    for key in &keys {
        assert_held(&locker, key).await;
    }
    for guard in [earlier, later] {
        wait_for_readers(TTL.get() + SOON.get(), &locker, guard.key(), 1).await;
        assert_held(&locker, guard.key()).await;
        release(guard).await;
    }
}

/// A reader whose lock was deleted on the servers learns of that long before its deadline.
pub(super) async fn a_reader_is_notified_of_its_loss(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await;
    let reader: LockGuard = read(&locker, &key).await;
    fx.lose(&key).await.expect("the fixture deletes the lock");
    // The reader must neither mistake the writer's lock for its own, nor release it.
    let writer: LockGuard = take_within(SOON.get(), &client(fx).await, &key).await;
    within("the loss of a deleted shared lock", SOON.get(), reader.lost()).await;
    assert!(writer.fencing_token() > reader.fencing_token(), "{writer:?} follows {reader:?}");
    assert_fails("a release after the loss", reader.release().await, ErrorKind::Lost);
    release(writer).await;
}

/// A waiting reader that is partitioned until a writer has overtaken it is not granted the lock when the network
/// recovers (etcd#16221).
pub(super) async fn a_reader_whose_session_expired_is_not_granted(fx: &AnyFixture) {
    let key = fresh_key();
    let link = Link::of(fx);
    let write_client = client(fx).await;
    let first: LockGuard = take(&write_client, &key).await;
    let mut reader = wait_to_read(&link.client(fx, &short_ttl()).await, &key);
    // why: a reader that isn't queued by then blocks no writer, which can't make the test fail
    time::sleep(TTL.get() / 10).await;
    link.set(Stall);
    release(first).await;
    let timeout: Duration = 2 * TTL.get() + SOON.get();
    let second: LockGuard =
        within("a wait behind a partitioned reader", timeout, acquire(&write_client, &key)).await;
    link.set(Pass);
    // The reader may fail, or queue again.
    let waited = time::timeout(TTL.get() / 4, &mut reader).await;
    assert!(!matches!(waited, Ok(Ok(Ok(_)))), "a writer holds {key:?}, but a reader got {waited:?}");
    reader.abort();
    release(second).await;
}

/// An acquire that is dropped after any poll leaves nothing that blocks a writer, and doesn't affect another reader
/// (CURATOR-462).
pub(super) async fn a_reader_dropped_at_any_poll_leaves_nothing(fx: &AnyFixture) {
    let (locker, other) = (client(fx).await, client(fx).await);
    for has_other_reader in [false, true] {
        let key = fresh_key();
        for polls in 1.. {
            assert!(polls <= MANY_POLLS, "the acquire must be done after {MANY_POLLS} polls");
            let reader: Option<LockGuard> =
                if has_other_reader { Some(read_within(SOON.get(), &other, &key).await) } else { None };
            let is_done = dropped_after(polls, locker.lock_shared(&key)).await.is_some();
            if let Some(reader) = reader {
                release(reader).await;
            }
            release(take_within(SOON.get(), &other, &key).await).await;
            if is_done {
                break;
            }
        }
        assert_no_traces(fx, &key, SOON.get()).await;
    }
}

/// The same holds for a reader that is waiting for a writer.
pub(super) async fn a_waiting_reader_dropped_at_any_poll_leaves_nothing(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let other = client(fx).await;
    for polls in 1.. {
        assert!(polls <= MANY_POLLS, "the waiter must be parked after {MANY_POLLS} polls");
        let writer: LockGuard = take_within(SOON.get(), &other, &key).await;
        let waited = time::timeout(PARKED, dropped_after(polls, locker.lock_shared(&key))).await;
        assert!(!matches!(waited, Ok(Some(_))), "a writer holds {key:?}, but a reader got {waited:?}");
        release(writer).await;
        if waited.is_err() {
            break;
        }
    }
    assert_no_traces(fx, &key, SOON.get()).await;
    release(take_within(SOON.get(), &other, &key).await).await;
}
