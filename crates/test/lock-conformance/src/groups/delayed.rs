//! Delayed requests: an acquire that reaches the servers after its cleanup or its release has no effect.
//!
//! The suite doesn't know which bytes are the acquire. It therefore holds back the first thing that `try_lock` sends,
//! then the second, and so on. Each time it disconnects the client, which has to continue on another connection.

use std::time::Duration;

use futures_util::future::join;
use test_cluster::{Proxy, Scaled, proxy::DelayedRequest};
use tokio::time;

use crate::{AnyFixture, link::Link, steps::*};

/// More chunks than any acquire of a free key sends to one server.
pub(super) const MANY_CHUNKS: usize = 32;

/// How long it takes until requests that no caller waits for have been executed.
pub(super) const SETTLE: Scaled = Scaled::from_millis(300);

properties! {
    an_acquire_after_its_cleanup_has_no_effect [Network, OwnProtocol],
    an_acquire_after_its_retry_has_no_effect [Network, OwnProtocol],
}

/// What the caller does while its request is held back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caller {
    Cancels,
    Waits,
}

/// The request of a cancelled acquire doesn't lock the key if it arrives after the cleanup has finished.
async fn an_acquire_after_its_cleanup_has_no_effect(fx: &AnyFixture) {
    delay_each_chunk(fx, Caller::Cancels).await;
}

/// If a backend resends an acquire, the first request doesn't lock the key again after the release.
async fn an_acquire_after_its_retry_has_no_effect(fx: &AnyFixture) {
    delay_each_chunk(fx, Caller::Waits).await;
}

async fn delay_each_chunk(fx: &AnyFixture, caller: Caller) {
    for skip in 0..MANY_CHUNKS {
        // Some backends keep a record of each key, and create it with a different request than they update it.
        if join(delay_chunk(fx, caller, skip, false), delay_chunk(fx, caller, skip, true)).await
            == (false, false)
        {
            return assert!(skip > 0, "an acquire must send something through the fixture's address");
        }
    }
    panic!("an acquire of a free key must be done after {MANY_CHUNKS} chunks");
}

/// Delays what an acquire sends after `skip` chunks, and checks that the key stays free. Returns `false` if the acquire
/// doesn't send that much.
async fn delay_chunk(fx: &AnyFixture, caller: Caller, skip: usize, is_used_key: bool) -> bool {
    let (key, link) = (fresh_key(), Link::of(fx));
    let proxies = link.front.proxies();
    let locker = link.client(fx, &long_ttl()).await;
    // Closing a session would also stop its delayed requests, so this lock keeps it open.
    let session = take(&locker, &fresh_key()).await;
    if is_used_key {
        release(take(&locker, &key).await).await;
    }
    // why: a backend can still send watches or releases, which would be held back instead of the acquire
    time::sleep(SETTLE.get()).await;
    link.each(|proxy| proxy.intercept(skip));
    let mut attempt = tokio::spawn({
        let (locker, key) = (locker.clone(), key.clone());
        async move { locker.try_lock(key.as_str()).await.optional() }
    });
    let has_stopped = || Ok(attempt.is_finished() || proxies.iter().any(Proxy::has_intercepted));
    becomes("the acquire to finish or be held back", true, has_stopped).await;
    // why: the requests to other servers follow closely; missing one can hide a bug, but not invent one
    time::sleep(Duration::from_millis(20)).await;
    let delayed: Vec<DelayedRequest> = proxies.iter().filter_map(Proxy::take_intercepted).collect();
    if caller == Caller::Cancels {
        attempt.abort();
        drop((&mut attempt).await);
    }
    delayed.iter().for_each(DelayedRequest::disconnect_client);
    if caller == Caller::Waits {
        match soon("the acquire", attempt).await.expect("no panic") {
            // A release that meets a broken connection continues in the background.
            Ok(Some(guard)) => _ = guard.release().await,
            // A backend doesn't have to resend the acquire.
            Err(error) if error.is_transient() && !delayed.is_empty() => {}
            other => panic!("{key:?} must be free, but the acquire returned {other:?}"),
        }
    }
    if delayed.is_empty() {
        return false;
    }
    soon("the cleanup", locker.close()).await;
    assert_no_traces(fx, &key, SOON.get()).await;

    delayed.into_iter().for_each(DelayedRequest::deliver);
    // why: no client reads the response; too short a time can hide a bug, but not invent one
    time::sleep(SETTLE.get()).await;
    let left = traces(fx, &key).await;
    assert!(
        left == 0,
        "chunk {skip} of an acquire arrived after the cleanup, and has left {left} traces of {key:?}"
    );
    release(take(&client(fx).await, &key).await).await;
    eventually("the locker's other lock to be verified", SOON.get(), || session.verify()).await;
    true
}
