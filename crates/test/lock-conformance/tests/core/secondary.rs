//! What `also_locking` does when only one of its locks is held, lost or unavailable. The suite tests the rest.

use futures_util::{FutureExt, future::join_all};
use lock_conformance::{assert_rejected, served, wait};
use lock_core::{AnyLocker, OptionalExt, Secondary};

use super::*;

const KEY: &str = "orders/42";

struct Sides {
    servers: [MemoryServer; 2],
    both: AnyLocker,
    old: Memory,
}

impl Sides {
    fn new() -> Self {
        let servers = [MemoryServer::default(), MemoryServer::default()];
        let options = lock_conformance::options_with_ttl(test_cluster::Scaled::from_secs(1).get());
        let both = memory(&servers[0], &options).also_locking(memory(&servers[1], &options)).into();
        Self { old: memory(&servers[1], &Options::default()), servers, both }
    }

    async fn expect_traces(&self, expected: [bool; 2]) {
        let traces = || Ok(self.servers.each_ref().map(|server| server.traces(&key()) > 0));
        becomes("whether each server has the key", expected, traces).await;
    }
}

fn key() -> Key {
    Key::new(KEY).unwrap()
}

#[tokio::test]
async fn a_caller_that_gives_up_on_the_secondary_releases_the_primary() {
    let sides = Sides::new();
    let _old = sides.old.lock(KEY).await.unwrap();
    assert!(sides.both.try_lock(KEY).await.optional().unwrap().is_none());
    assert_eq!(sides.servers[0].traces(&key()), 0);

    let waiter = wait(&sides.both, KEY);
    sides.expect_traces([true, true]).await;
    waiter.abort();
    sides.expect_traces([false, true]).await;

    let waiter = wait(&sides.both, KEY);
    sides.expect_traces([true, true]).await;
    soon("close", sides.both.close()).await;
    assert_rejected(waiter.await.unwrap(), ErrorKind::Closed, "closed");
    sides.expect_traces([false, true]).await;
}

#[tokio::test]
async fn an_attempt_that_is_no_longer_polled_keeps_neither_lock() {
    let servers = [MemoryServer::default(), MemoryServer::default()];
    let [new, old] = servers.each_ref().map(|server| memory(server, &Options::default()));
    let both = new.also_locking(old.clone());
    servers[1].pause();
    let mut attempt = Box::pin(both.try_lock(KEY));
    assert!(time::timeout(Duration::from_millis(100), &mut attempt).await.is_err());
    servers[1].resume();
    for side in [new, old] {
        soon("the lock", side.lock(KEY)).await.unwrap().release().await.unwrap();
    }
    assert!(attempt.await.unwrap().is_held());
}

#[tokio::test]
async fn losing_one_lock_frees_the_other_even_if_the_holder_hangs() {
    for lost in [0, 1] {
        let sides = Sides::new();
        let guard = sides.both.lock(KEY).await.unwrap();
        sides.servers[lost].forget(&key());
        sides.expect_traces([false, false]).await;
        assert!(!guard.is_held() && guard.lost().now_or_never().is_some());
        assert_rejected(guard.release().await, ErrorKind::Lost, KEY);
    }
}

#[tokio::test]
async fn a_waiter_that_loses_the_primary_gets_a_new_token() {
    let sides = Sides::new();
    let old = sides.old.lock(KEY).await.unwrap();
    let waiter = wait(&sides.both, KEY);
    sides.expect_traces([true, true]).await;
    sides.servers[0].forget(&key());
    let new = memory(&sides.servers[0], &Options::default());
    let between = new.lock(KEY).await.unwrap();
    let token = between.fencing_token();
    between.release().await.unwrap();
    sides.expect_traces([true, true]).await;
    old.release().await.unwrap();
    assert!(served(waiter).await.fencing_token() > token);
}

#[tokio::test]
async fn an_outage_of_the_secondary_fails_all_waiters_together() {
    let sides = Sides::new();
    sides.servers[1].pause();
    for result in soon("the waiters", join_all((0..200).map(|_| sides.both.lock(KEY)))).await {
        assert_rejected(result, ErrorKind::Unavailable, KEY);
    }
}

#[tokio::test]
async fn what_cannot_exclude_another_library_is_unsupported() {
    let [new, old] = [(); 2].map(|()| memory(&MemoryServer::default(), &Options::default()));
    let both = new.also_locking(Secondary::foreign(old));
    assert_rejected(both.lock_shared(KEY).await, ErrorKind::Unsupported, "secondary");
    assert_rejected(both.permits(KEY, 2).acquire().await, ErrorKind::Unsupported, "another library");
}

#[tokio::test]
async fn waiting_for_the_secondary_is_not_hold_time() {
    let limit = test_cluster::Scaled::from_secs(1).get();
    let limited = Options::default().with_max_hold(limit);
    let [new, old] = [limited, Options::default()].map(|options| memory(&MemoryServer::default(), &options));
    let old_holder = old.lock(KEY).await.unwrap();
    let waiter = wait(&new.also_locking(old), KEY);
    time::sleep(limit * 3 / 2).await; // why: the wait must be longer than the limit
    let still_waiting = time::Instant::now();
    old_holder.release().await.unwrap();
    soon("the limit", served(waiter).await.lost()).await;
    assert!(still_waiting.elapsed() >= limit);
}

#[tokio::test]
async fn work_has_time_to_stop_if_both_locks_reach_their_maximum_hold_time() {
    let options =
        Options::default().with_ttl(Duration::from_secs(3600)).with_max_hold(Duration::from_millis(500));
    let servers = [MemoryServer::default(), MemoryServer::default()];
    let [new, old] = servers.each_ref().map(|server| memory(server, &options));
    let traces = || servers.each_ref().map(|server| server.traces(&key()));
    let guard = new.also_locking(old).lock(KEY).await.unwrap();
    soon("the limit", guard.lost()).await;
    time::sleep(Duration::from_millis(100)).await; // why: an early release would happen in the background
    assert_eq!(traces(), [1, 1]);
    assert_rejected(guard.release().await, ErrorKind::Lost, "maximum hold time");
    assert_eq!(traces(), [0, 0]);
}

#[tokio::test]
async fn the_gates_of_a_semaphore_follow_its_name() {
    let sides = Sides::new();
    let secondary = Secondary::new(sides.old.clone()).with_names(|name| format!("{name}.old"));
    let both = memory(&sides.servers[0], &Options::default()).also_locking(secondary);
    for gate in ["collect", "drain"] {
        let _old = sides.old.lock(&format!("gpu.old#{gate}")).await.unwrap();
        assert!(both.try_lock(&format!("gpu#{gate}")).await.optional().unwrap().is_none());
    }
}
