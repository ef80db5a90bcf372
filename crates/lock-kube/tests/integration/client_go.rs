//! Mutual exclusion with client-go's leader election.

use std::{
    sync::Arc,
    time::{Instant, SystemTime},
};

use anyhow::{Context, Result};
use lock_conformance::{assert_held_for, becomes, options_with_ttl, soon};
use lock_kube::{Key, KubeRegister, Lease, LockGuard};
use lock_register::{Register, State};
use test_cluster::{Scaled, kube::Elector};
use tokio::time;

use crate::common::{Namespace, long_ttl};

const OUR_TTL: Scaled = Scaled::from_secs(8);
const GO_TTL: Scaled = Scaled::from_secs(12);

#[tokio::test(flavor = "multi_thread")]
async fn go_and_rust_leaders_succeed_each_other() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(options_with_ttl(OUR_TTL.get())).await?;
    let first: [LockGuard; 1] = [locks.lock("leader").await?];
    let go = Elector::start(namespace.kube, &namespace.name, "leader", GO_TTL.get())?;
    assert_held_for(&first, OUR_TTL.get() * 5 / 4).await;
    assert!(!go.has_led(), "Go became the leader while we held the lock");

    let [first] = first;
    let token = first.fencing_token();
    let released = Instant::now();
    first.release().await?;
    becomes("Go to lead", true, || Ok(go.has_led())).await;
    drop(go);

    // The Lease still has our annotation, but Go's duration is the one that counts.
    let second = soon("the takeover from Go", locks.lock("leader")).await?;
    assert!(released.elapsed() >= GO_TTL.get(), "we took the lock while Go's lease was valid");
    assert!(second.fencing_token() > token);
    Ok(second.release().await?)
}

/// The holder's wall clock is frozen, so all of its renewals happen within the same second.
#[tokio::test(flavor = "multi_thread")]
async fn go_sees_every_renewal_within_one_second() -> Result<()> {
    let namespace = Namespace::create().await?;
    let locks = namespace.locker(long_ttl()).await?;
    let register: &Arc<KubeRegister> = locks.backend().store().register();
    let mut state = State::free(Key::new("leader")?);
    (state.holder, state.ttl, state.stamp) = (Some("rust".to_owned()), GO_TTL.get(), SystemTime::now());
    let mut renewed = Instant::now();
    let mut version: Lease = register.write(&state, None).await?.context("the Lease is new")?;
    let go = Elector::start(namespace.kube, &namespace.name, "leader", GO_TTL.get())?;

    let started = Instant::now();
    while started.elapsed() < GO_TTL.get() / 2 {
        let sent = Instant::now();
        state.nonce += 1;
        let Some(next) = register.write(&state, Some(&version)).await? else { break };
        (version, renewed) = (next, sent);
        time::sleep(GO_TTL.get() / 10).await; // why: the interval between renewals
    }
    becomes("Go to lead", true, || Ok(go.has_led())).await;
    assert!(renewed.elapsed() >= GO_TTL.get(), "Go became the leader while our lease was valid");
    Ok(())
}
