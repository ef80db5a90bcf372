//! The number of steps doesn't depend on the number of waiters or holders.

use std::{
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    task::{Context, Poll, Wake, Waker},
};

use lock_core::OptionalExt;

use super::*;

const MANY: usize = 10_000;

/// Counts wakeups, or attempts to lock a key.
#[derive(Clone, Default)]
struct Steps(Arc<AtomicUsize>);

impl Steps {
    fn take(&self) -> usize {
        self.0.swap(0, Relaxed)
    }
}

impl Wake for Steps {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Relaxed);
    }
}

#[test]
fn each_waiter_is_woken_once_whichever_others_are_cancelled() {
    let (locks, wakeups) = (&LocalLocker::new(), Steps::default());
    let waker = Waker::from(Arc::new(wakeups.clone()));
    let mut context = Context::from_waker(&waker);
    let mut join = |n: usize| {
        let mut waiter =
            Box::pin(
                async move { if n % 5 < 2 { locks.lock_shared(KEY).await } else { locks.lock(KEY).await } },
            );
        assert!(waiter.as_mut().poll(&mut context).is_pending());
        Some(waiter)
    };
    let holder = locks.blocking_lock(KEY).unwrap();
    let mut waiters: Vec<_> = (0..MANY).map(&mut join).collect();
    // Half of the waiters leave in a scattered order, and as many join.
    (0..MANY / 2).for_each(|n| waiters[n * 7919 % MANY] = None);
    waiters.extend((0..MANY / 2).map(join));
    drop(holder);
    for mut waiter in waiters.into_iter().flatten() {
        assert!(matches!(waiter.as_mut().poll(&mut context), Poll::Ready(Ok(_))));
    }
    assert_eq!((wakeups.take(), locks.keys_in_use()), (MANY, 0));
}

#[tokio::test]
async fn a_permit_takes_one_attempt_and_a_refusal_none() {
    let lockers = [
        AnyLocker::from(LocalLocker::new()),
        #[cfg(feature = "testing")]
        AnyLocker::from(lock_local::testing::TestLocker::new()),
    ];
    for locks in lockers {
        let attempts = Steps::default();
        let count = Arc::clone(&attempts.0);
        let permits = spy::spy_on(locks, move || _ = count.fetch_add(1, Relaxed)).permits("gpu", MANY);
        let mut held = Vec::new();
        while let Some(permit) = permits.try_acquire().await.optional().unwrap() {
            held.push(permit);
        }
        assert_eq!((held.len(), attempts.take()), (MANY, MANY));

        let mut waiter = pin!(permits.acquire());
        assert!(time::timeout(Duration::from_millis(10), &mut waiter).await.is_err());
        let released = held.swap_remove(MANY / 2).slot();
        assert_eq!(soon("a permit", waiter).await.unwrap().slot(), released);
        assert_eq!(attempts.take(), 1);
    }
}
