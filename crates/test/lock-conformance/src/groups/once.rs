//! Scheduled jobs: a completed run is complete for all clients, and a pending run passes to the next caller.

use std::time::{Duration, SystemTime};

use lock_core::{AnyLocker, ErrorKind, Key, Once, Run, RunGuard, RunRecord};
use test_cluster::scaled;
use tokio::time;

use crate::{AnyFixture, fixture::Data, log, steps::*};

properties! {
    a_completed_run_is_not_granted_again [Runs],
    an_abandoned_run_passes_to_the_next_waiter [Runs],
    a_waiter_does_not_need_the_lock_of_a_completed_run [Runs, Servers],
    an_at_most_once_run_never_starts_again [Runs],
    a_run_stays_pending_if_a_later_one_completes_first [Runs],
    a_run_whose_lock_was_lost_is_not_recorded [Runs, Servers],
    the_run_history_survives_a_restart_with_data [Runs, Servers, StoppedServers],
    done_retries_until_the_servers_respond [Runs, Servers, PausedServers],
    each_key_has_its_own_run_history [Runs],
    run_history_is_supported_as_declared,
}

/// The n-th run of a test.
fn run(number: u32) -> Run {
    Run::named(format!("{number:03}"))
}

async fn start_run(locker: &AnyLocker, key: &Key, run: &Run) -> RunGuard {
    match within("a pending run", SOON.get(), locker.once(key.as_str(), run)).await {
        Ok(Once::Mine(run)) => run,
        other => panic!("the run of {key:?} is pending, so it must be granted; once returned {other:?}"),
    }
}

async fn assert_done(locker: &AnyLocker, key: &Key, run: &Run) -> RunRecord {
    match within("a run that is done", SOON.get(), locker.once(key.as_str(), run)).await {
        Ok(Once::Done(record)) => record,
        other => panic!("the run of {key:?} is done, so it must not be granted; once returned {other:?}"),
    }
}

/// Waiters read that their run is done, instead of passing the lock from one to the next.
async fn a_waiter_does_not_need_the_lock_of_a_completed_run(fx: &AnyFixture) {
    let (key, current) = (fresh_key(), run(1));
    let (holder, waiter) = (client(fx).await, client(fx).await);
    let job = start_run(&holder, &key, &current).await;
    let work = async {
        // why: lets the other client start waiting; if it starts later, that can't make the test fail
        time::sleep(Duration::from_millis(300)).await;
        job.mark_done("7 files").await.expect("the job has its lock");
    };
    let (once, ()) = tokio::join!(soon("a run that is done", waiter.once(key.as_str(), &current)), work);
    assert!(matches!(once, Ok(Once::Done(_))) && job.is_held(), "once returned {once:?}");
}

/// After `done`, no client is granted that run, and waiters get `Once::Done`. An earlier run is an error, and the next
/// one is granted.
async fn a_completed_run_is_not_granted_again(fx: &AnyFixture) {
    let key = fresh_key();
    let client_a = client(fx).await;
    let client_b = client(fx).await;
    assert_eq!(
        client_a.last_run(key.as_str()).await.expect("the backend stores a run history"),
        None,
        "nothing was done yet"
    );
    let first = start_run(&client_a, &key, &run(2)).await;
    let current = run(2);
    let waiting = client_b.once(key.as_str(), &current);
    let work = async {
        // why: lets the other client start waiting; if it starts later, that can't make the test fail
        time::sleep(Duration::from_millis(50)).await;
        first.run_and_release(async |run| run.mark_done("7 files").await).await
    };
    let both = async { tokio::join!(waiting, work) };
    let (waited, finished) = within("a run with a waiter", SOON.get(), both).await;
    finished.expect("the lock is held, so the run can be recorded");
    assert!(matches!(waited, Ok(Once::Done(_))), "the waiter must find the run done; it got {waited:?}");
    let record = assert_done(&client_b, &key, &run(2)).await;
    assert_eq!((&*record.run, &*record.outcome), ("002", "7 files"));
    assert_fails("an earlier run", client_b.once(key.as_str(), &run(1)).await, ErrorKind::RunSkipped);
    release(take(&client_a, &key).await).await;
    start_run(&client_b, &key, &run(3)).await.done().await.expect("the next run is independent");
    assert_eq!(assert_done(&client_a, &key, &run(3)).await.run, "003");
}

/// If a run's guard is dropped, the run stays pending and passes to the next waiter.
async fn an_abandoned_run_passes_to_the_next_waiter(fx: &AnyFixture) {
    let key = fresh_key();
    let client_a = client(fx).await;
    let client_b = client(fx).await;
    let run = run(1);
    let abandoned = start_run(&client_a, &key, &run).await;
    let busy = client_b.once_timeout(key.as_str(), &run, Duration::ZERO).await.optional();
    assert!(matches!(busy, Ok(None)), "the run is in progress in another client: {busy:?}");
    let abandon = async {
        // why: lets the other client start waiting; if it starts later, that can't make the test fail
        time::sleep(Duration::from_millis(50)).await;
        drop(abandoned);
    };
    let (second, ()) = tokio::join!(start_run(&client_b, &key, &run), abandon);
    assert!(second.fencing_token().get() > 0);
    second.done().await.expect("the lock is held");
}

/// Returns whether the servers are external, and reject at-most-once runs because they don't persist their data.
pub(super) async fn rejects_at_most_once(fx: &AnyFixture) -> bool {
    let is_unsafe = |error: lock_core::Error| error.kind() == ErrorKind::UnsafeConfig;
    let run = run(1).start_at_most_once();
    !fx.may_stop() && client(fx).await.once(fresh_key().as_str(), &run).await.is_err_and(is_unsafe)
}

/// Only one of two concurrent callers gets an at-most-once run. It is not retried however it ends, and other callers
/// learn whether it has succeeded.
async fn an_at_most_once_run_never_starts_again(fx: &AnyFixture) {
    if rejects_at_most_once(fx).await {
        return;
    }
    let key = fresh_key();
    let (client_a, client_b) = (client(fx).await, client(fx).await);
    let abandoned = run(1).start_at_most_once();
    let starts = async |locker: &AnyLocker| match locker.once(key.as_str(), &abandoned).await {
        Ok(Once::Mine(_)) => true,
        Err(error) if error.kind() == ErrorKind::RunFailed => false,
        other => panic!("the run has not succeeded, but once returned {other:?}"),
    };
    let (first, second) =
        soon("both callers", async { tokio::join!(starts(&client_a), starts(&client_b)) }).await;
    assert_ne!(first, second, "exactly one caller must start the run");

    let failed = start_run(&client_a, &key, &run(2).start_at_most_once().reject_period_change()).await;
    let running = client_b.once_timeout(key.as_str(), &run(2), Duration::ZERO).await.optional();
    assert!(matches!(running, Ok(None)), "the run is still in progress: {running:?}");
    failed.mark_failed("no paper").await.expect("the lock is held");
    drop(failed);
    let error =
        assert_fails("a failed run", client_b.once(key.as_str(), &run(2)).await, ErrorKind::RunFailed);
    assert!(format!("{error:?}").contains("no paper"), "{error:?}");

    // Without the option, an abandoned run stays pending.
    drop(start_run(&client_a, &key, &run(3).reject_period_change()).await);
    start_run(&client_a, &key, &run(3).start_at_most_once())
        .await
        .run_and_release(async |run| run.mark_done("sent").await)
        .await
        .expect("the lock is held");
    assert_eq!(assert_done(&client_b, &key, &run(3)).await.outcome, "sent");
}

/// A queue may serve clients in a different order than their runs. That doesn't cause any scheduled run to be skipped.
async fn a_run_stays_pending_if_a_later_one_completes_first(fx: &AnyFixture) {
    const HOUR: Duration = Duration::from_secs(3600);
    let key = fresh_key();
    let locker = client(fx).await;
    let yesterday = SystemTime::now() - 24 * HOUR;
    let hourly = |number: u32| Run::every(HOUR).at(yesterday + number * HOUR);
    for number in [1, 5, 3] {
        start_run(&locker, &key, &hourly(number)).await.done().await.expect("the lock is held");
    }
    let last = assert_done(&locker, &key, &hourly(5)).await;
    for number in [1, 3] {
        assert_eq!(assert_done(&locker, &key, &hourly(number)).await.run, last.run);
    }
    drop(start_run(&locker, &key, &hourly(2)).await);
    for number in [4, 2, 0] {
        start_run(&locker, &key, &hourly(number)).await.done().await.expect("the lock is held");
        let record = assert_done(&locker, &key, &hourly(number)).await;
        assert_eq!(
            (record.run, record.done),
            (last.run.clone(), last.done),
            "the record must still describe the latest run"
        );
    }
}

/// A client that has lost the lock can't record the run, even if no other client has acquired the lock yet.
async fn a_run_whose_lock_was_lost_is_not_recorded(fx: &AnyFixture) {
    for has_successor in [false, true] {
        let key = fresh_key();
        let client_a = client(fx).await;
        let client_b = client(fx).await;
        let stale = start_run(&client_a, &key, &run(1)).await;
        fx.lose(&key).await.expect("the fixture deletes the lock");
        let successor = if has_successor { Some(start_run(&client_b, &key, &run(1)).await) } else { None };
        assert_fails("done after the loss", stale.done().await, ErrorKind::Lost);
        let last = client_b.last_run(key.as_str()).await.expect("the backend stores a run history");
        assert_eq!(last, None, "the run must still be pending");
        if let Some(successor) = successor {
            assert_held(&client_a, &key).await;
            successor.done().await.expect("this lock is held");
        }
    }
}

/// The run history survives if the servers restart with their data.
async fn the_run_history_survives_a_restart_with_data(fx: &AnyFixture) {
    let key = fresh_key();
    start_run(&client(fx).await, &key, &run(1)).await.done().await.expect("the lock is held");
    fx.restart(Data::Kept).await.expect("the fixture restarts its servers");
    assert_done(&client(fx).await, &key, &run(1)).await;
}

/// The work has already happened, so `done` retries until the servers respond, for as long as the lock is held.
async fn done_retries_until_the_servers_respond(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client_with(fx, &long_ttl().with_request_timeout(scaled(Duration::from_secs(1)))).await;
    let work = start_run(&locker, &key, &run(1)).await;
    fx.pause().await.expect("the fixture pauses its servers");
    let resume = async {
        let is_retrying =
            || Ok(log::warnings_containing(key.as_str()).concat().contains("cannot write the run history"));
        becomes("a retry after the first write has timed out", true, is_retrying).await;
        fx.resume().await.expect("the fixture resumes its servers");
    };
    let (recorded, ()) = tokio::join!(within("done on paused servers", 4 * SOON.get(), work.done()), resume);
    recorded.expect("the lock lasted longer than the outage");
    assert_done(&client(fx).await, &key, &run(1)).await;
}

/// Keys have separate run histories, even if their names resemble each other or the names of run records.
async fn each_key_has_its_own_run_history(fx: &AnyFixture) {
    let stem = fresh_key();
    let locker = client(fx).await;
    let keys = ["", "/a", ":a", "#run", "#run:a", ".run", "//run", "é\n\0 {x} \"", "A"];
    let long = "x".repeat(Key::MAX_LEN - stem.as_str().len());
    let key = |suffix: &&str| Key::new(&format!("{}{suffix}", stem.as_str())).expect("it is short enough");
    let keys: Vec<_> = keys.iter().chain([&&*long]).map(key).collect();
    for (number, key) in (1..).zip(&keys) {
        start_run(&locker, key, &run(number)).await.done().await.expect("the lock is held");
    }
    for (number, key) in (1..).zip(&keys) {
        assert_eq!(assert_done(&locker, key, &run(number)).await.run, format!("{number:03}"), "{key:?}");
    }
    locker.forget_runs(keys[0].as_str()).await.expect("the run history can be deleted");
    assert_eq!(locker.last_run(keys[0].as_str()).await.expect("the backend stores a run history"), None);
    assert_done(&locker, &keys[1], &run(2)).await;
}

/// A backend without a run history reports that before it acquires a lock.
async fn run_history_is_supported_as_declared(fx: &AnyFixture) {
    let key = fresh_key();
    let locker = client(fx).await;
    let last = locker.last_run(key.as_str()).await;
    if locker.capabilities().runs {
        assert_eq!(last.expect("the backend stores a run history, as declared"), None);
    } else {
        let error = assert_fails("last_run", last, ErrorKind::Unsupported);
        assert!(error.to_string().contains("use lock-setnx"), "the error must list alternatives: {error}");
        let once = locker.once(key.as_str(), &run(1)).await;
        assert_fails("once", once, ErrorKind::Unsupported);
    }
    release(take(&locker, &key).await).await;
}
