//! Unusual polling: a waker may use the locker, and a future that is no longer polled doesn't block other waiters.

use std::{
    pin::pin,
    sync::mpsc,
    task::{Context, Poll, Wake, Waker},
    thread,
};

use tokio::runtime::Builder;

use super::*;

/// A waker that starts to wait for the same key, and then cancels the wait.
struct ReentrantWaker(Memory);

impl Wake for ReentrantWaker {
    fn wake(self: Arc<Self>) {
        let _ = pin!(self.0.lock("a")).poll(&mut Context::from_waker(Waker::noop()));
    }
}

/// Runs `test` on its own thread with a waker that uses the locker, and fails if it hangs.
fn assert_completes<F: Future<Output = ()>>(
    test: impl FnOnce(MemoryServer, Memory, Waker) -> F + Send + 'static,
) {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let server = MemoryServer::default();
            let options = Options::default();
            let options = options.with_ttl(Duration::from_millis(500));
            let locks = memory(&server, &options);
            let waker = Waker::from(Arc::new(ReentrantWaker(locks.clone())));
            test(server, locks, waker).await;
        });
        sender.send(()).expect("the test is still waiting");
    });
    receiver.recv_timeout(HANG_TIMEOUT.get()).expect("no waker blocks a thread");
}

#[test]
fn a_waiter_may_use_the_locker_when_it_is_woken() {
    assert_completes(async |server, locks, waker| {
        let guard = locks.lock("a").await.expect("it is free");
        let key = Key::new("a").expect("a key");
        let mut waiter = pin!(locks.lock("a"));
        becomes("traces of the holder and the waiter", 2, || {
            assert!(waiter.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            Ok(server.traces(&key))
        })
        .await;
        guard.release().await.expect("it is held");
        becomes("the handoff", true, || {
            Ok(waiter.as_mut().poll(&mut Context::from_waker(&waker)).is_ready())
        })
        .await;
    });
}

#[test]
fn a_waker_may_use_the_locker_when_a_lock_is_lost() {
    assert_completes(async |server, locks, waker| {
        let guard = locks.lock("a").await.expect("it is free");
        let mut lost = Box::pin(guard.lost());
        assert!(lost.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        server.forget(guard.key());
        becomes("the loss", true, || Ok(!guard.is_held())).await;
        assert_eq!(lost.as_mut().poll(&mut Context::from_waker(&waker)), Poll::Ready(()));
        drop(lost);
        assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
    });
}

/// A guard is offered to the first waiter for half a second, and then to all waiters for another half second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_arrives_during_an_offer_is_served() {
    let server = MemoryServer::default();
    let locks = memory(&server, &Options::default());
    let guard = locks.lock("a").await.expect("it is free");
    let key = Key::new("a").expect("a key");
    let mut unpolled: Vec<_> = (0..3).map(|_| Box::pin(locks.lock("a"))).collect();
    becomes("the waiters to be queued", 2, || {
        for waiter in &mut unpolled {
            assert!(waiter.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        Ok(server.traces(&key))
    })
    .await;
    guard.release().await.expect("it is held");
    // why: after this time, the guard is offered to all waiters
    time::sleep(Duration::from_millis(700)).await;
    let _guard = soon("a late waiter", locks.lock("a")).await.expect("it is free");
}
