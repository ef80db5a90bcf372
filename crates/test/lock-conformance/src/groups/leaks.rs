//! Leaks: clients that are dropped leave nothing behind, on the servers or in the process.

use std::time::Duration;

use lock_core::{AnyLocker, Key, backend::with_background, inspect::Waiting};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{runtime::Handle, task::JoinSet, time};

use crate::{AnyFixture, steps::*};

properties! {
    no_trace_and_no_task_is_left [OwnServers],
    no_connection_is_left [Servers, OwnServers],
}

/// After many clients have acquired, waited, cancelled and released, no record, waiter or task remains.
async fn no_trace_and_no_task_is_left(fx: &AnyFixture) {
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    // This runs the clients' background tasks in this runtime, so that they are counted too.
    let keys = with_background(Handle::current(), churn(fx)).await;
    eventually("the traces and tasks of the churn to be gone", SOON.get(), || async {
        let mut left = 0;
        for key in &keys {
            left += traces(fx, key).await;
        }
        let extra_tasks = tasks().saturating_sub(before);
        if left + extra_tasks == 0 {
            Ok(())
        } else {
            Err(format!("{left} traces and {extra_tasks} tasks left"))
        }
    })
    .await;
}

/// Dropping all handles of a client closes its connections.
async fn no_connection_is_left(fx: &AnyFixture) {
    let connections = || async { fx.connections().await.expect("the fixture counts connections") };
    let before = connections().await;
    let probe = client(fx).await;
    let _ = probe.try_lock(fresh_key().as_str()).await.optional();
    let open = connections().await;
    assert!(open > before, "a client in use must be counted: {before} connections before, {open} now");
    drop(probe);
    churn(fx).await;
    eventually("the connections of the churn to be closed", SOON.get(), || async {
        let left = connections().await;
        if left <= before { Ok(()) } else { Err(format!("{left} connections, {before} before")) }
    })
    .await;
}

/// Runs random operations on three keys with eight clients, and then drops the clients.
async fn churn(fx: &AnyFixture) -> [Key; 3] {
    let keys = [fresh_key(), fresh_key(), fresh_key()];
    let mut tasks = JoinSet::new();
    for seed in 0..8 {
        let locker = client(fx).await;
        let keys = keys.clone();
        tasks.spawn(async move {
            let mut rng = StdRng::seed_from_u64(seed);
            for _ in 0..40 {
                let key = keys[rng.random_range(0..keys.len())].as_str();
                random_operation(&locker, key, &mut rng).await;
            }
        });
    }
    tasks.join_all().await;
    keys
}

async fn random_operation(locker: &AnyLocker, key: &str, rng: &mut StdRng) {
    let can_wait = locker.capabilities().waiting != Waiting::Never;
    let delay = Duration::from_micros(rng.random_range(0..3_000));
    let acquired = match rng.random_range(0..4) {
        0 if can_wait => time::timeout(10 * delay, locker.lock(key)).await.ok(),
        1 if can_wait => Some(locker.lock_timeout(key, delay).await),
        2 => dropped_after(rng.random_range(1..6), locker.try_lock(key)).await,
        _ => Some(locker.try_lock(key).await),
    };
    let Some(guard) = acquired.transpose().optional().expect("the servers respond").flatten() else { return };
    time::sleep(delay / 10).await;
    match rng.random_range(0..3) {
        0 => drop(guard),
        1 => drop(dropped_after(rng.random_range(1..4), guard.release()).await),
        _ => guard.release().await.expect("the lock must still be held"),
    }
}
