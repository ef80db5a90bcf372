//! Leading: work goes on, with one leader at a time, whatever becomes of leaders, locks and servers.

use std::{
    future,
    sync::{Arc, Weak},
};

use lock_core::{AnyLocker, Key, Term};
use tokio::{
    sync::mpsc::{self, UnboundedReceiver, UnboundedSender},
    task::JoinHandle,
};

use crate::{AnyFixture, log, steps::*};

properties! {
    the_output_of_a_leader_comes_when_the_key_is_free [Waiting],
    the_next_leads_when_the_leader_is_dropped [Waiting],
    a_leader_that_lost_its_lock_drops_the_work_and_leads_again [Waiting, Servers],
    a_leader_waits_out_an_outage [Waiting, Servers, PausedServers],
}

/// Work that ends gives its output, and the key is free by then.
async fn the_output_of_a_leader_comes_when_the_key_is_free(fx: &AnyFixture) {
    let (key, leader, other) = (fresh_key(), client(fx).await, client(fx).await);
    let work = |term: Term| async {
        assert!(term.is_held(), "the work begins when the lock is held: {term:?}");
        assert_held(&other, &key).await;
        term
    };
    let led = within("lead with short work", SOON.get(), leader.lead(key.as_str(), work)).await;
    let term = led.expect("the key is free, so the work is done");
    assert!(!term.is_held(), "the work has ended, and its term too: {term:?}");
    release(take(&other, &key).await).await;
}

/// Whoever waits leads as soon as the future of the leader is dropped, long before the lease ends.
async fn the_next_leads_when_the_leader_is_dropped(fx: &AnyFixture) {
    let (key, (begun, mut works)) = (fresh_key(), mpsc::unbounded_channel());
    let leader = lead(client(fx).await, &key, &begun);
    let first = next(&mut works).await;
    let successor = lead(client(fx).await, &key, &begun);
    assert!(first.0.is_held(), "nobody has dropped the leader");
    leader.abort();
    assert_follows(&next(&mut works).await, &first);
    successor.abort();
    assert_no_traces(fx, &key, SOON.get()).await;
}

/// When the lock is lost, the work is dropped, and the same locker leads again.
async fn a_leader_that_lost_its_lock_drops_the_work_and_leads_again(fx: &AnyFixture) {
    let (key, (begun, mut works)) = (fresh_key(), mpsc::unbounded_channel());
    let leader = lead(client_with(fx, &patient().with_renew_every(TTL.get() / 5)).await, &key, &begun);
    let first = next(&mut works).await;
    fx.lose(&key).await.expect("the fixture loses a key");
    assert_follows(&next(&mut works).await, &first);
    leader.abort();
}

/// Servers that do not answer are no reason to give up: the work begins when they do.
async fn a_leader_waits_out_an_outage(fx: &AnyFixture) {
    log::capture();
    let (key, (begun, mut works)) = (fresh_key(), mpsc::unbounded_channel());
    let locker = client_with(fx, &patient().with_request_timeout(TTL.get() / 4)).await;
    fx.pause().await.expect("the fixture pauses its servers");
    let leader = lead(locker, &key, &begun);
    eventually("a warning that nobody can lead", SOON.get(), || async {
        let warnings = log::warnings_containing(key.as_str());
        if warnings.is_empty() { Err("no warning") } else { Ok(()) }
    })
    .await;
    fx.resume().await.expect("the fixture resumes its servers");
    next(&mut works).await;
    leader.abort();
}

/// The term of a leader, and what is there as long as its work is.
type Work = (Term, Weak<()>);

/// Leads until the task is aborted, and tells of each begin of the work.
fn lead(locker: AnyLocker, key: &Key, begun: &UnboundedSender<Work>) -> JoinHandle<()> {
    let (key, begun) = (key.clone(), begun.clone());
    tokio::spawn(async move {
        let work = |term| async {
            let present = Arc::new(());
            begun.send((term, Arc::downgrade(&present))).expect("the property hears of it");
            future::pending::<()>().await;
        };
        let led = locker.lead(key.as_str(), work).await;
        panic!("endless work under a lock that may be lost must not end; lead gave {led:?}");
    })
}

async fn next(works: &mut UnboundedReceiver<Work>) -> Work {
    within("the begin of a leader's work", SOON.get(), works.recv())
        .await
        .expect("the property has a sender too")
}

fn assert_follows((second, _): &Work, (first, work): &Work) {
    assert_eq!(work.strong_count(), 0, "the work of a leader must be dropped before the next leads");
    assert!(!first.is_held() && second.is_held(), "one leads at a time: first {first:?}, then {second:?}");
    assert!(first.fencing_token() < second.fencing_token(), "tokens grow: first {first:?}, then {second:?}");
}
