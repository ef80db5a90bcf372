//! Tokens: each hold of a key has a larger one than all holds before it.

use lock_core::{AnyLocker, FencingToken, Key, Options};

use crate::{AnyFixture, Data, steps::*};

properties! {
    tokens_grow_from_client_to_client,
    tokens_grow_past_dropped_guards_and_refusals,
    tokens_grow_past_the_end_of_a_lease [Servers],
    tokens_grow_past_the_deletion_of_the_key [Servers],
    tokens_grow_past_a_restart_with_data [Servers, StoppedServers, TokensWithData],
    tokens_grow_past_a_restart_without_data [Servers, StoppedServers, TokensWithoutData],
}

/// Of two holds one after the other, by whichever client, the later has the larger token.
async fn tokens_grow_from_client_to_client(fx: &AnyFixture) {
    let (key, clients) = (fresh_key(), [client(fx).await, client(fx).await, client(fx).await]);
    let mut last = None;
    for locker in clients.iter().cycle().take(30) {
        last = Some(hold_after(last, locker, &key).await);
    }
}

/// Refused tries, and guards dropped instead of released, do not disturb the order.
async fn tokens_grow_past_dropped_guards_and_refusals(fx: &AnyFixture) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    let mut last = None;
    for _ in 0..10 {
        let guard = take_within(SOON.get(), &one, &key).await;
        last = Some(check_grown(last, guard.fencing_token()));
        assert_held(&other, &key).await;
        drop(guard);
    }
}

/// The hold after one whose lease ran out has a larger token.
async fn tokens_grow_past_the_end_of_a_lease(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let orphan = orphan(fx, &brief(), &key);
    let guard = take_within(TTL.get() + GRACE.get(), &locker, &key).await;
    check_grown(Some(orphan.fencing_token()), guard.fencing_token());
    release(guard).await;
}

/// The hold after one whose record was deleted has a larger token.
async fn tokens_grow_past_the_deletion_of_the_key(fx: &AnyFixture) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    let mut last = None;
    for locker in [&one, &other, &one, &other] {
        let guard = take(locker, &key).await;
        last = Some(check_grown(last, guard.fencing_token()));
        fx.lose(&key).await.expect("the fixture loses a key");
    }
}

/// The hold after a restart of the servers with their data has a larger token.
async fn tokens_grow_past_a_restart_with_data(fx: &AnyFixture) {
    past_a_restart(fx, Data::Kept, &patient()).await;
}

/// The hold after a restart of the servers without their data has a larger token.
async fn tokens_grow_past_a_restart_without_data(fx: &AnyFixture) {
    // A backend may grant nothing for one TTL after it has lost its data.
    past_a_restart(fx, Data::Erased, &options_with_ttl(SOON.get())).await;
}

async fn past_a_restart(fx: &AnyFixture, data: Data, options: &Options) {
    let (key, locker) = (fresh_key(), client_with(fx, options).await);
    let mut last = None;
    for _ in 0..3 {
        last = Some(hold_after(last, &locker, &key).await);
    }
    fx.restart(data).await.expect("the fixture restarts its servers");
    let guard = take_within(2 * SOON.get(), &locker, &key).await;
    check_grown(last, guard.fencing_token());
    release(guard).await;
    hold_after(last, &client(fx).await, &key).await;
}

async fn hold_after(last: Option<FencingToken>, locker: &AnyLocker, key: &Key) -> FencingToken {
    let guard = take(locker, key).await;
    let token = check_grown(last, guard.fencing_token());
    release(guard).await;
    token
}

fn check_grown(last: Option<FencingToken>, token: FencingToken) -> FencingToken {
    if let Some(last) = last {
        assert!(token > last, "a token must be larger than the one before: {last}, then {token}");
    }
    token
}
