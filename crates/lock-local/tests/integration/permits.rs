//! Semaphores within one process.

use lock_local::Permit;

use super::*;

#[tokio::test]
async fn there_is_no_limit_on_permits() {
    let permits = AnyLocker::from(LocalLocker::new()).permits("gpu", usize::MAX);
    let held: [Permit; 2] = [permits.acquire().await.unwrap(), permits.try_acquire().await.unwrap()];
    assert_eq!(permits.holders().await.unwrap().len(), held.len());
}

/// The second caller queues behind the first, which is delayed. It must not wait for each of the permits.
#[cfg(feature = "testing")]
#[tokio::test(start_paused = true)]
async fn a_failure_of_a_huge_semaphore_is_reported() {
    let locks = lock_local::testing::TestLocker::new();
    locks.delay(Duration::from_millis(1));
    locks.fail_with(Some(ErrorKind::Unavailable));
    let permits = AnyLocker::from(locks).permits("gpu", usize::MAX);
    let (first, second) = tokio::join!(permits.acquire(), permits.acquire());
    assert_rejected(first, ErrorKind::Unavailable, "simulated");
    assert_rejected(second, ErrorKind::Unavailable, "simulated");
}

#[test]
fn n_callers_always_fit_into_n_permits() {
    const CALLERS: usize = 3;
    // Let other threads run between the attempts of one caller.
    let permits = spy::spy_on(LocalLocker::new().into(), thread::yield_now).permits("gpu", CALLERS);
    let call = async || {
        for _ in 0..100 {
            let _permit = permits.try_acquire().await.expect("each caller has a permit");
            thread::yield_now();
        }
    };
    thread::scope(|scope| {
        for _ in 0..CALLERS {
            scope.spawn(|| tokio_test::block_on(call()));
        }
    });
}

#[tokio::test]
async fn keys_that_were_locked_before_the_first_semaphore_are_skipped() {
    let locks = LocalLocker::new();
    let _direct = [0, usize::MAX].map(|index| locks.blocking_lock(&format!("gpu#permit{index}")).unwrap());
    assert_eq!(locks.permits("gpu", 2).try_acquire().await.unwrap().slot(), 1);
}

/// The caller is dropped after it has found the permit, and before it has locked it.
#[cfg(feature = "testing")]
#[tokio::test]
async fn a_cancelled_caller_does_not_keep_its_permit_from_others() {
    let locks = lock_local::testing::TestLocker::new();
    let permits = locks.permits("gpu", 1);
    for has_waiter in [false, true] {
        locks.delay(Duration::from_secs(3600));
        let mut cancelled = tokio_test::task::spawn(permits.acquire());
        assert!(cancelled.poll().is_pending());
        locks.delay(Duration::ZERO);
        if has_waiter {
            let (permit, ()) = tokio::join!(soon("a permit", permits.acquire()), async { drop(cancelled) });
            assert!(permit.is_ok());
        } else {
            drop(cancelled);
            drop(permits.try_acquire().await.unwrap());
        }
    }
}
