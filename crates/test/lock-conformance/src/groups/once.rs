//! Once: a run that is done is done for all, and one that is not goes to the next.

use std::time::{Duration, SystemTime};

use lock_core::{AnyLocker, ErrorKind, Key, Once, Run, RunGuard, RunRecord};
use test_cluster::scaled;
use tokio::time;

use crate::{AnyFixture, fixture::Data, log, steps::*};

properties! {
    a_run_that_is_done_is_given_to_nobody_again [Runs],
    a_run_that_was_given_up_goes_to_the_next_waiter [Runs],
    an_at_most_once_run_never_starts_again [Runs],
    a_run_that_a_later_one_overtook_is_still_to_be_done [Runs],
    a_run_whose_lock_was_lost_is_not_recorded [Runs, Servers],
    a_record_outlives_a_restart_with_data [Runs, Servers, StoppedServers],
    done_waits_out_servers_that_do_not_answer [Runs, Servers, PausedServers],
    each_key_has_a_record_of_its_own [Runs],
    records_are_kept_as_declared,
}

/// The n-th run of a test.
fn run(number: u32) -> Run {
    Run::named(format!("{number:03}"))
}

async fn mine(locker: &AnyLocker, key: &Key, run: &Run) -> RunGuard {
    match within("a run that nobody does", SOON.get(), locker.once(key.as_str(), run)).await {
        Ok(Once::Mine(run)) => run,
        other => panic!("the run of {key:?} is not done, so it must be given; once gave {other:?}"),
    }
}

async fn done(locker: &AnyLocker, key: &Key, run: &Run) -> RunRecord {
    match within("a run that is done", SOON.get(), locker.once(key.as_str(), run)).await {
        Ok(Once::Done(record)) => record,
        other => panic!("the run of {key:?} is done, so nobody may get it; once gave {other:?}"),
    }
}

/// After `done`, nobody gets that run or an earlier one, and whoever waited for it hears so. The next run is given.
async fn a_run_that_is_done_is_given_to_nobody_again(fx: &AnyFixture) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    assert_eq!(one.last_run(key.as_str()).await.expect("records are kept"), None, "nothing was done yet");
    let first = mine(&one, &key, &run(2)).await;
    let present = run(2);
    let waiting = other.once(key.as_str(), &present);
    let working = async {
        // why: the other waits meanwhile, and if it is slow to do so, the test is only easier
        time::sleep(Duration::from_millis(50)).await;
        first.done_with("7 files").await
    };
    let both = async { tokio::join!(waiting, working) };
    let (waited, finished) = within("a run for which another waits", SOON.get(), both).await;
    finished.expect("the lock is held, so the run can be recorded");
    assert!(matches!(waited, Ok(Once::Done(_))), "the waiter must hear that it is done; it got {waited:?}");
    for earlier in [1, 2] {
        let record = done(&other, &key, &run(earlier)).await;
        assert_eq!((&*record.run, &*record.outcome), ("002", "7 files"));
    }
    release(take(&one, &key).await).await;
    mine(&other, &key, &run(3)).await.done().await.expect("the next run is another");
    assert_eq!(done(&one, &key, &run(3)).await.run, "003");
}

/// Whoever drops a run leaves it to the next waiter, who is not told that it is done.
async fn a_run_that_was_given_up_goes_to_the_next_waiter(fx: &AnyFixture) {
    let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
    let run = run(1);
    let given_up = mine(&one, &key, &run).await;
    let busy = other.try_once_for(key.as_str(), &run, Duration::ZERO).await;
    assert!(matches!(busy, Ok(None)), "another does the run, so there is nothing to say yet: {busy:?}");
    let giving_up = async {
        // why: the other waits meanwhile, and if it is slow to do so, the test is only easier
        time::sleep(Duration::from_millis(50)).await;
        drop(given_up);
    };
    let (second, ()) = tokio::join!(mine(&other, &key, &run), giving_up);
    assert!(second.fencing_token().get() > 0);
    second.done().await.expect("the lock is held");
}

/// Only one of two concurrent callers gets an at-most-once run, and it is not retried however it ends.
async fn an_at_most_once_run_never_starts_again(fx: &AnyFixture) {
    let key = fresh_key();
    let (one, other) = (client(fx).await, client(fx).await);
    let abandoned = run(1).start_at_most_once();
    let starts = async |locker: &AnyLocker| {
        matches!(locker.once(key.as_str(), &abandoned).await.expect("the servers respond"), Once::Mine(_))
    };
    let (first, second) = soon("both callers", async { tokio::join!(starts(&one), starts(&other)) }).await;
    assert_ne!(first, second, "exactly one caller must start the run");

    let failed = mine(&one, &key, &run(2).start_at_most_once().reject_period_change()).await;
    assert_eq!(done(&other, &key, &run(2)).await.outcome, RunRecord::STARTED);
    failed.mark_failed("no paper").await.expect("the lock is held");
    drop(failed);
    assert_eq!(done(&other, &key, &run(2)).await.outcome, RunRecord::STARTED);

    // Without the option, an abandoned run stays pending.
    drop(mine(&one, &key, &run(3).reject_period_change()).await);
    mine(&one, &key, &run(3).start_at_most_once()).await.done_with("sent").await.expect("the lock is held");
    assert_eq!(done(&other, &key, &run(3)).await.outcome, "sent");
}

/// A queue may serve machines in another order than that of their runs. None of a schedule's runs is lost by that.
async fn a_run_that_a_later_one_overtook_is_still_to_be_done(fx: &AnyFixture) {
    const HOUR: Duration = Duration::from_secs(3600);
    let (key, locker) = (fresh_key(), client(fx).await);
    let yesterday = SystemTime::now() - 24 * HOUR;
    let hourly = |number: u32| Run::every(HOUR).at(yesterday + number * HOUR);
    for number in [1, 5, 3] {
        mine(&locker, &key, &hourly(number)).await.done().await.expect("the lock is held");
    }
    let last = done(&locker, &key, &hourly(5)).await;
    for number in [0, 1, 3] {
        assert_eq!(done(&locker, &key, &hourly(number)).await.run, last.run);
    }
    drop(mine(&locker, &key, &hourly(2)).await);
    for number in [4, 2] {
        mine(&locker, &key, &hourly(number)).await.done().await.expect("the lock is held");
        let record = done(&locker, &key, &hourly(number)).await;
        assert_eq!(
            (record.run, record.done),
            (last.run.clone(), last.done),
            "it stays that of the latest run"
        );
    }
}

/// Whoever has lost the lock cannot record the run, even if nobody else has taken it yet.
async fn a_run_whose_lock_was_lost_is_not_recorded(fx: &AnyFixture) {
    for has_successor in [false, true] {
        let (key, one, other) = (fresh_key(), client(fx).await, client(fx).await);
        let late = mine(&one, &key, &run(1)).await;
        fx.lose(&key).await.expect("the fixture loses a key");
        let successor = if has_successor { Some(mine(&other, &key, &run(1)).await) } else { None };
        assert_fails("done after the loss", late.done().await, ErrorKind::Lost);
        let last = other.last_run(key.as_str()).await.expect("records are kept");
        assert_eq!(last, None, "nobody has done the run");
        if let Some(successor) = successor {
            assert_held(&one, &key).await;
            successor.done().await.expect("this lock is held");
        }
    }
}

/// Servers that come back with their data know which run is done.
async fn a_record_outlives_a_restart_with_data(fx: &AnyFixture) {
    let key = fresh_key();
    mine(&client(fx).await, &key, &run(1)).await.done().await.expect("the lock is held");
    fx.restart(Data::Kept).await.expect("the fixture restarts its servers");
    done(&client(fx).await, &key, &run(1)).await;
}

/// A run is done work: its record is written as soon as the servers answer again, if the lock lasts so long.
async fn done_waits_out_servers_that_do_not_answer(fx: &AnyFixture) {
    log::capture();
    let key = fresh_key();
    let locker = client_with(fx, &patient().with_request_timeout(scaled(Duration::from_secs(1)))).await;
    let work = mine(&locker, &key, &run(1)).await;
    fx.pause().await.expect("the fixture pauses its servers");
    let resuming = async {
        let is_retrying =
            || Ok(log::warnings_containing(key.as_str()).concat().contains("cannot write the run history"));
        becomes("a retry after the first write has timed out", true, is_retrying).await;
        fx.resume().await.expect("the fixture resumes its servers");
    };
    let (recorded, ()) =
        tokio::join!(within("done at frozen servers", 4 * SOON.get(), work.done()), resuming);
    recorded.expect("the lock lasted longer than the outage");
    done(&client(fx).await, &key, &run(1)).await;
}

/// Names of keys that resemble each other, or those of records, have nothing in common.
async fn each_key_has_a_record_of_its_own(fx: &AnyFixture) {
    let (stem, locker) = (fresh_key(), client(fx).await);
    let keys = ["", "/a", ":a", "#run", "#run:a", ".run", "//run", "é\n\0 {x} \"", "A"];
    let long = "x".repeat(Key::MAX_LEN - stem.as_str().len());
    let key = |end: &&str| Key::new(&format!("{}{end}", stem.as_str())).expect("it is short enough");
    let keys: Vec<_> = keys.iter().chain([&&*long]).map(key).collect();
    for (number, key) in (1..).zip(&keys) {
        mine(&locker, key, &run(number)).await.done().await.expect("the lock is held");
    }
    for (number, key) in (1..).zip(&keys) {
        assert_eq!(done(&locker, key, &run(number)).await.run, format!("{number:03}"), "{key:?}");
    }
    locker.forget_runs(keys[0].as_str()).await.expect("a record can be forgotten");
    assert_eq!(locker.last_run(keys[0].as_str()).await.expect("records are kept"), None);
    done(&locker, &keys[1], &run(2)).await;
}

/// A backend that keeps no records says so before it takes a lock.
async fn records_are_kept_as_declared(fx: &AnyFixture) {
    let (key, locker) = (fresh_key(), client(fx).await);
    let last = locker.last_run(key.as_str()).await;
    if locker.capabilities().runs {
        assert_eq!(last.expect("records are kept, as declared"), None);
    } else {
        let told = assert_fails("last_run", last, ErrorKind::Unsupported);
        assert!(told.to_string().contains("use lock-setnx"), "it must say which locks do: {told}");
        let once = locker.once(key.as_str(), &run(1)).await;
        assert_fails("once", once, ErrorKind::Unsupported);
    }
    release(take(&locker, &key).await).await;
}
