//! The guarantees that the conformance suite doesn't cover, with real tasks and threads.

use std::{
    future,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use lock_conformance::{assert_rejected, soon};
use lock_local::{AnyLocker, ErrorKind, LocalLocker, OptionalExt, lock_core::Locker};
use tokio::{
    task::{self, JoinSet},
    time::{self, Instant},
};

mod permits;
mod queue;
mod scale;
mod shared;
mod spy;

const KEY: &str = "orders/42";

#[test]
fn threads_can_block_on_a_lock() {
    let locks = LocalLocker::new();
    let guard = locks.blocking_lock(KEY).unwrap();
    for timeout in [Duration::ZERO, Duration::from_millis(1)] {
        assert!(locks.blocking_lock_timeout(KEY, timeout).optional().unwrap().is_none());
    }
    assert!(
        LocalLocker::new().try_lock_now(KEY).optional().unwrap().is_some(),
        "only clones share their locks"
    );
    thread::scope(|scope| {
        let waiter =
            scope.spawn(|| locks.blocking_lock_timeout(KEY, Duration::MAX).optional().unwrap().is_some());
        drop(guard);
        assert!(waiter.join().unwrap());
    });
    assert_eq!(locks.keys_in_use(), 0);
}

#[tokio::test]
async fn lock_all_acquires_every_key_and_rejects_invalid_lists() {
    let locks = LocalLocker::new();
    let earlier = locks.lock("b").await.unwrap().fencing_token();
    let both = locks.lock_all(["b", "a"]).await.unwrap();
    assert!(both.fencing_token("b").unwrap() > earlier);
    assert!(both.fencing_token("a").is_some() && both.fencing_token("c").is_none());
    for (keys, expected) in [(&["a", "b", "a"][..], "twice"), (&[], "one key"), (&["a", ""], "empty")] {
        assert_rejected(locks.lock_all(keys).await, ErrorKind::InvalidInput, expected);
    }
}

/// A waiter for the same keys is woken by the release of the first key, and should then find the others free.
#[tokio::test]
async fn lock_all_releases_in_reverse_order() {
    let locks = LocalLocker::new();
    let served = Arc::new(Mutex::new(Vec::new()));
    for is_released in [false, true] {
        let all = locks.lock_all(["b", "c", "a"]).await.unwrap();
        let waiters: JoinSet<_> = ["a", "b", "c"]
            .map(|key| {
                let locks = locks.clone();
                let served = Arc::clone(&served);
                async move {
                    let _guard = locks.lock(key).await.unwrap();
                    served.lock().unwrap().push(key);
                }
            })
            .into_iter()
            .collect();
        task::yield_now().await;
        if is_released {
            all.release().await.unwrap()
        } else {
            drop(all)
        }
        waiters.join_all().await;
        assert_eq!(std::mem::take(&mut *served.lock().unwrap()), ["c", "b", "a"], "{is_released}");
    }
}

// Locks in one process have no deadline on the boot clock, so the time can be paused.
#[tokio::test(start_paused = true)]
async fn the_timeout_covers_all_keys() {
    let locks = LocalLocker::new();
    let start = Instant::now();
    let first = locks.lock("a").await.unwrap();
    let _second = locks.lock("b").await.unwrap();
    let release = async {
        // why: advances the paused clock
        time::sleep(Duration::from_secs(6)).await;
        drop(first);
    };
    let (result, ()) = tokio::join!(locks.lock_all_timeout(["a", "b"], Duration::from_secs(10)), release);
    assert!(result.optional().unwrap().is_none());
    assert_eq!(start.elapsed().as_secs(), 10);
    drop(locks.try_lock("a").await.unwrap());
}

#[tokio::test]
async fn lead_returns_permanent_errors() {
    let locks = LocalLocker::new();
    let run_forever = |_| future::pending::<()>();
    assert_rejected(locks.lead("", run_forever).await, ErrorKind::InvalidInput, "");
    let cannot_wait = AnyLocker::try_only(Locker::clone(&locks));
    assert_rejected(cannot_wait.lead(KEY, run_forever).await, ErrorKind::Unsupported, "");
    locks.close().await;
    assert_rejected(locks.lead(KEY, run_forever).await, ErrorKind::Closed, "");
}

#[cfg(feature = "testing")]
#[tokio::test]
async fn lead_repeats_work_that_completes_after_the_lock_is_lost() {
    let locks = lock_local::testing::TestLocker::new();
    let mut terms = 0;
    let election = locks.lead(KEY, |term| {
        terms += 1;
        assert!(term.is_held());
        let is_lost = terms == 1 && locks.lose(KEY);
        assert_eq!(term.is_held(), !is_lost, "a loss is visible immediately, without an await");
        future::ready(term.fencing_token().get())
    });
    assert_eq!(election.await.unwrap(), 2, "the first term completed without the lock");
}

#[cfg(feature = "testing")]
#[tokio::test(start_paused = true)]
async fn a_published_term_notices_the_loss_of_a_lock_without_a_lease() {
    let (locks, leadership) = (lock_local::testing::TestLocker::new(), lock_local::Leadership::new());
    let old = locks.campaign(KEY).await.unwrap();
    let _term = old.publish_term(&leadership);
    let term = leadership.elected().await;
    lock_conformance::soon("the loss", async {
        tokio::join!(biased; term.lost(), async { locks.lose(KEY) })
    })
    .await;

    let new = locks.campaign(KEY).await.unwrap();
    let _terms = [new.publish_term(&leadership), old.publish_term(&leadership)];
    assert!(leadership.is_leader(), "a lost guard must not replace a newer term");
}
