//! Runs each recipe on a real server with cancellation, repeated deliveries, lost locks and SIGTERM.

mod process;

use anyhow::{Result, ensure};
use process::Recipe;
use test_cluster::{Redis, Scaled, eventually};

fn lose_locks(redis: &Redis) -> Result<()> {
    redis.command(&["FLUSHALL"]).map(drop)
}

#[test]
fn leader_finishes_its_round_before_it_steps_down() -> Result<()> {
    let redis = Redis::start()?;
    let first = Recipe::start(&redis, "leader_election", &[])?;
    first.expect("started jobs")?;
    let second = Recipe::start(&redis, "leader_election", &[])?;
    first.terminate()?;
    for _ in 0..3 {
        second.expect("not the leader")?;
    }
    first.send("ok")?;
    first.expect("finished jobs")?;
    ensure!(first.succeeds()?);
    second.expect("started jobs")?;
    lose_locks(&redis)?;
    second.expect("cancelled jobs")?;
    second.finish("jobs")
}

#[test]
fn consumer_continues_after_a_loss_and_hands_over_when_it_is_cancelled() -> Result<()> {
    let redis = Redis::start()?;
    let first = Recipe::start(&redis, "running_work_only_on_the_leader", &[])?;
    let run_job = |consumer: &Recipe| consumer.send("job").and_then(|()| consumer.expect("running job"));
    let with_first_token = run_job(&first)?;
    lose_locks(&redis)?;
    eventually("a new term", Scaled::from_secs(30).get(), || {
        ensure!(run_job(&first)? != with_first_token);
        Ok(())
    })?;
    let second = Recipe::start(&redis, "running_work_only_on_the_leader", &[])?;
    first.terminate()?;
    ensure!(first.succeeds()?);
    run_job(&second).map(drop)
}

#[test]
fn operator_shuts_down_on_sigterm_and_fails_after_a_loss() -> Result<()> {
    let redis = Redis::start()?;
    let start = || Recipe::start(&redis, "exiting_when_the_lock_is_lost", &[]);
    let first = start()?;
    first.expect("started controllers")?;
    let (second, standby) = (start()?, start()?);
    standby.expect("waiting")?;
    standby.terminate()?;
    ensure!(standby.succeeds()?);
    first.terminate()?;
    first.finish("shutdown")?;
    ensure!(first.succeeds()?);
    second.expect("started controllers")?;
    lose_locks(&redis)?;
    ensure!(!second.succeeds()?);
    Ok(())
}

#[test]
fn follower_sees_itself_take_over() -> Result<()> {
    let redis = Redis::start()?;
    let first = Recipe::start(&redis, "following_the_leader", &["first"])?;
    first.expect("the leader is first")?;
    let second = Recipe::start(&redis, "following_the_leader", &["second"])?;
    second.expect("the leader is first")?;
    first.terminate()?;
    second.expect("the leader is second").map(drop)
}

#[test]
fn permit_and_transfer_stop_their_work_when_cancelled_or_lost() -> Result<()> {
    let redis = Redis::start()?;
    for name in ["semaphores", "holding_several_permits", "locking_multiple_keys"] {
        let cancelled = Recipe::start(&redis, name, &[])?;
        cancelled.expect("started work")?;
        cancelled.terminate()?;
        cancelled.expect("cancelled work")?;
        ensure!(cancelled.succeeds()?);
        let lost = Recipe::start(&redis, name, &[])?;
        lost.expect("started work")?;
        lose_locks(&redis)?;
        lost.expect("cancelled work")?;
        ensure!(!lost.succeeds()?);
    }
    Ok(())
}

#[test]
fn third_job_gets_the_gpus_of_a_finished_one() -> Result<()> {
    let redis = Redis::start()?;
    let start = || Recipe::start(&redis, "holding_several_permits", &[]);
    let (first, second) = (start()?, start()?);
    let gpus: String = first.expect("using")?;
    ensure!(second.expect("using")? != gpus);
    let third = start()?;
    first.finish("work")?;
    ensure!(third.expect("using")? == gpus);
    Ok(())
}

#[test]
fn waiting_jobs_follow_a_raised_limit() -> Result<()> {
    let redis = Redis::start()?;
    let recipe = Recipe::start(&redis, "changing_a_limit", &[])?;
    recipe.send("1")?;
    recipe.expect("using permit 0")?;
    recipe.send("not a number\n2")?;
    recipe.expect("using permit 1")?;
    ensure!(recipe.succeeds()?);
    Ok(())
}

#[test]
fn writer_outlasts_terminated_readers_and_lost_readers_fail() -> Result<()> {
    let redis = Redis::start()?;
    let start = || {
        let recipe = Recipe::start(&redis, "read_write_locks", &[])?;
        (0..2).try_for_each(|_| recipe.expect("started report").map(drop)).map(|()| recipe)
    };
    let (terminated, writer) = (start()?, start()?);
    terminated.terminate()?;
    writer.send("ok\nok")?;
    writer.expect("updating the prices")?;
    ensure!(writer.succeeds()?);
    let lost = start()?;
    lose_locks(&redis)?;
    ensure!(!lost.succeeds()?);
    Ok(())
}

#[test]
fn backup_passes_to_the_next_machine_until_one_completes_it() -> Result<()> {
    let redis = Redis::start()?;
    let start = || Recipe::start(&redis, "scheduled_jobs", &[]);
    let lost = start()?;
    lost.expect("started backup")?;
    lose_locks(&redis)?;
    lost.expect("cancelled backup")?;
    drop(lost);
    let terminated = start()?;
    terminated.expect("started backup")?;
    let last = start()?;
    terminated.terminate()?;
    last.finish("backup")?;
    start()?.expect("nothing to do").map(drop)
}

#[test]
fn refresh_is_skipped_while_it_runs_and_after_it_has_finished() -> Result<()> {
    let redis = Redis::start()?;
    let start = |run: &str| Recipe::start(&redis, "skipping_a_job_that_is_running", &[run]);
    let first = start("1")?;
    first.expect("started refresh")?;
    // A process that started the work would wait for input, and never exit.
    ensure!(start("1")?.succeeds()?);
    first.send("ok")?;
    ensure!(first.succeeds()?);
    ensure!(start("1")?.succeeds()?);
    start("2")?.finish("refresh")
}

#[test]
fn report_follows_daylight_saving_time() -> Result<()> {
    let redis = Redis::start()?;
    // New York's clocks moved forward on March 8, and back on November 1.
    for (now, first_line) in [
        ("2026-03-07T02:30:00-05:00", "2026-03-07"),
        ("2026-03-08T03:29:00-04:00", "exiting"),
        ("2026-03-08T03:30:00-04:00", "2026-03-08"),
        ("2026-10-31T02:30:00-04:00", "2026-10-31"),
        ("2026-11-01T01:30:00-05:00", "exiting"),
        ("2026-11-01T02:30:00-05:00", "2026-11-01"),
        ("2026-11-01T23:59:00-05:00", "exiting"),
    ] {
        let recipe = Recipe::start(&redis, "jobs_at_a_local_time_of_day", &[now])?;
        let line = recipe.expect("")?;
        ensure!(line == first_line, "at {now}, the recipe printed {line:?}");
        ensure!(recipe.succeeds()?);
    }
    Ok(())
}

#[test]
fn health_check_fails_while_the_server_rejects_writes() -> Result<()> {
    let redis = Redis::start()?;
    let recipe = Recipe::start(&redis, "health_checks", &[])?;
    let check = || recipe.send("check").and_then(|()| recipe.expect("healthy"));
    // The check has a timeout, so it can also fail on a busy machine.
    eventually("a successful check", Scaled::from_secs(30).get(), || {
        ensure!(check()? == "healthy: true");
        Ok(())
    })?;
    redis.command(&["CONFIG", "SET", "min-replicas-to-write", "1"])?;
    ensure!(check()? == "healthy: false");
    Ok(())
}

#[test]
fn traced_locker_logs_its_acquire_and_release() -> Result<()> {
    let redis = Redis::start()?;
    let recipe = Recipe::start(&redis, "logs_and_alerts", &[])?;
    ensure!(recipe.expect("lock_core::traced: acquired")?.contains("orders/42"));
    recipe.expect("lock_core::traced: no longer held").map(drop)
}

#[test]
fn synchronous_leader_leads_again_after_a_loss_and_stops_on_sigterm() -> Result<()> {
    let redis = Redis::start()?;
    let recipe = Recipe::start(&redis, "recipes_in_synchronous_code", &[])?;
    // The permit, the keys, the job and the leader.
    (0..4).try_for_each(|_| recipe.finish("work"))?;
    lose_locks(&redis)?;
    eventually("a new term", Scaled::from_secs(30).get(), || {
        recipe.finish("work")?;
        ensure!(redis.dump()?.iter().any(|(name, _)| name.contains("scheduler")));
        Ok(())
    })?;
    recipe.expect("started work")?;
    recipe.terminate()?;
    recipe.expect("stopping")?;
    recipe.send("ok")?;
    ensure!(recipe.succeeds()?);
    Ok(())
}

#[test]
fn job_queue_neither_blocks_its_worker_nor_locks_without_a_job() -> Result<()> {
    let (redis, directory) = (Redis::start()?, tempfile::tempdir()?);
    let start = |command: &str, job: &str| {
        Recipe::start(&redis, "a_job_queue", &[command, &directory.path().join(job).to_string_lossy()])
    };
    let failed = start("request", "never queued")?;
    failed.send("fail")?;
    ensure!(!failed.succeeds()?);

    let cancelled = start("request", "first")?;
    cancelled.expect("started enqueue")?;
    cancelled.terminate()?;
    cancelled.expect("dropped the call")?;
    cancelled.send("ok")?;
    cancelled.expect("finished enqueue")?;
    start("request", "rejected")?.expect("accepted: false")?;

    let terminated = start("run", "first")?;
    terminated.expect("started export")?;
    ensure!(!start("run", "first")?.succeeds()?, "a concurrent delivery must be retried later");
    terminated.terminate()?;
    ensure!(terminated.succeeds()?);

    // The retry of the first job is ahead of the second job in the queue.
    start("request", "second")?.finish("enqueue")?;
    ensure!(!start("run", "first")?.succeeds()?);
    let lost = start("run", "second")?;
    lost.expect("started export")?;
    lose_locks(&redis)?;
    ensure!(!lost.succeeds()?);
    for job in ["first", "second"] {
        // Deliveries fail during the recovery pause, and the queue repeats them.
        let retry = eventually("the export", Scaled::from_secs(60).get(), || {
            let retry = start("run", job)?;
            retry.finish("export").map(|()| retry)
        })?;
        ensure!(retry.succeeds()?);
    }

    start("request", "third")?.finish("enqueue")?;
    ensure!(
        start("run", "second")?.succeeds()?,
        "a repeated delivery must not wait for the third job's lock"
    );
    start("run", "third")?.finish("export")
}
