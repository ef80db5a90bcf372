//! Leader election: the work continues with one leader at a time, even if leaders, locks or servers fail.

use std::{
    future,
    sync::{Arc, Weak},
};

use lock_core::{AnyLocker, Key, Leadership, Term, inspect::Scope};
use tokio::{
    sync::mpsc::{self, UnboundedReceiver, UnboundedSender},
    task::JoinHandle,
};

use crate::{AnyFixture, log, steps::*};

properties! {
    lead_releases_the_key_before_it_returns [Waiting],
    a_waiter_takes_over_when_the_leader_is_dropped [Waiting],
    a_leader_that_lost_its_lock_drops_the_work_and_leads_again [Waiting, Servers],
    leadership_follows_the_lock [Waiting, Servers],
    a_guard_publishes_its_term_until_it_is_dropped_or_lost [Waiting],
    a_leader_waits_out_an_outage [Waiting, Servers, PausedServers],
}

/// `lead` returns the output of the work, and the key is free by then.
async fn lead_releases_the_key_before_it_returns(fx: &AnyFixture) {
    let key = fresh_key();
    let leader = client(fx).await;
    let other = client(fx).await;
    let work = |term: Term| async {
        assert!(term.is_held(), "the lock must be held when the work starts: {term:?}");
        assert_held(&other, &key).await;
        term
    };
    let result = within("lead with short work", SOON.get(), leader.lead(key.as_str(), work)).await;
    let term = result.expect("the key is free, so the work is done");
    assert!(!term.is_held(), "the term must end when the work completes: {term:?}");
    release(take(&other, &key).await).await;
}

/// A waiting client takes over as soon as the leader's future is dropped, long before the lease expires.
async fn a_waiter_takes_over_when_the_leader_is_dropped(fx: &AnyFixture) {
    let key = fresh_key();
    let (started, mut terms) = mpsc::unbounded_channel();
    let leader = lead(client(fx).await, &key, &started);
    let first = next(&mut terms).await;
    let successor = lead(client(fx).await, &key, &started);
    assert!(first.0.is_held(), "the first leader is still running");
    tokio::join!(within("Term::lost", SOON.get(), first.0.lost()), async { leader.abort() });
    assert_follows(&next(&mut terms).await, &first);
    successor.abort();
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// When the lock is lost, the work is cancelled, and the same locker leads again.
async fn a_leader_that_lost_its_lock_drops_the_work_and_leads_again(fx: &AnyFixture) {
    let key = fresh_key();
    let (started, mut terms) = mpsc::unbounded_channel();
    let leader = lead(client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await, &key, &started);
    let first = next(&mut terms).await;
    fx.lose(&key).await.expect("the fixture deletes the lock");
    assert_follows(&next(&mut terms).await, &first);
    leader.abort();
}

/// `Leadership` reports a term only until the lock is lost or `lead` is dropped. `campaign` can then win.
async fn leadership_follows_the_lock(fx: &AnyFixture) {
    let (key, leadership) = (fresh_key(), Leadership::new());
    let (locker, other) =
        (client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await, client(fx).await);
    assert!(!leadership.is_leader(), "the election has not started");
    let observe = async {
        let first = leadership.elected().await;
        assert!(leadership.is_leader(), "the first term has started");
        fx.lose(&key).await.expect("the fixture deletes the lock");
        first.lost().await;
        let second = leadership.elected().await;
        assert!(first.fencing_token() < second.fencing_token(), "first {first:?}, then {second:?}");
    };
    tokio::select! {
        result = locker.lead(key.as_str(), |term| leadership.hold(term)) => panic!("lead returned {result:?}"),
        () = within("two terms", HANG_TIMEOUT.get(), observe) => {}
    }
    assert!(!leadership.is_leader() && leadership.term().is_none(), "the leader has stepped down");
    release(soon("campaign", other.campaign(key.as_str())).await.expect("the key is free")).await;
}

/// The guard of `campaign` is reported by `Leadership` until its published term is dropped, or the lock is lost.
async fn a_guard_publishes_its_term_until_it_is_dropped_or_lost(fx: &AnyFixture) {
    let (key, leadership) = (fresh_key(), Leadership::new());
    let locker = client_with(fx, &long_ttl().with_renew_every(TTL.get() / 5)).await;
    let guard = soon("campaign", locker.campaign(key.as_str())).await.expect("the key is free");
    let published = guard.publish_term(&leadership);
    let term = soon("the term", leadership.elected()).await;
    assert_eq!(term.fencing_token(), guard.fencing_token());
    tokio::join!(soon("the end of the term", term.lost()), async { drop(published) });
    assert!(!leadership.is_leader() && guard.is_held(), "the term must be over before the release");
    if fx.capabilities.scope == Scope::Servers {
        let _published = guard.publish_term(&leadership);
        let term = leadership.term().expect("the lock is still held");
        fx.lose(&key).await.expect("the fixture deletes the lock");
        soon("the loss", guard.lost()).await;
        assert!(!leadership.is_leader() && !term.is_held(), "the lock was lost");
    }
}

/// `lead` keeps retrying while the servers are unresponsive, and starts the work once they respond.
async fn a_leader_waits_out_an_outage(fx: &AnyFixture) {
    let key = fresh_key();
    let (started, mut terms) = mpsc::unbounded_channel();
    let locker = client_with(fx, &long_ttl().with_request_timeout(TTL.get() / 4)).await;
    fx.pause().await.expect("the fixture pauses its servers");
    let leader = lead(locker, &key, &started);
    eventually("a warning about the leader election", SOON.get(), || async {
        let warnings = log::warnings_containing(key.as_str());
        if warnings.is_empty() { Err("no warning") } else { Ok(()) }
    })
    .await;
    fx.resume().await.expect("the fixture resumes its servers");
    next(&mut terms).await;
    leader.abort();
}

/// A leader's term, and a reference that stays alive until its work is dropped.
type Work = (Term, Weak<()>);

/// Leads until the task is aborted, and sends to `started` each time the work starts.
fn lead(locker: AnyLocker, key: &Key, started: &UnboundedSender<Work>) -> JoinHandle<()> {
    let (key, started) = (key.clone(), started.clone());
    tokio::spawn(async move {
        let work = |term| async {
            let alive = Arc::new(());
            started.send((term, Arc::downgrade(&alive))).expect("the property is still receiving");
            future::pending::<()>().await;
        };
        let result = locker.lead(key.as_str(), work).await;
        panic!("the work never completes, but lead returned {result:?}");
    })
}

async fn next(terms: &mut UnboundedReceiver<Work>) -> Work {
    within("the start of a leader's work", SOON.get(), terms.recv())
        .await
        .expect("the property has a sender too")
}

fn assert_follows((second, _): &Work, (first, work): &Work) {
    assert_eq!(work.strong_count(), 0, "a leader's work must be dropped before the next leader starts");
    assert!(!first.is_held() && second.is_held(), "terms must not overlap: first {first:?}, then {second:?}");
    assert!(
        first.fencing_token() < second.fencing_token(),
        "tokens must increase: first {first:?}, then {second:?}"
    );
}
