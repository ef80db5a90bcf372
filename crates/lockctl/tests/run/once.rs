//! A command that is started on many machines runs on one of them, and on another if that one fails.

use std::{
    fs,
    process::{Command, Stdio},
    thread,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use test_cluster::{Postgres, ZooKeeper, eventually};

use crate::{
    files,
    fixture::{Place, Run, SOON, Scene, end, run, send},
};

/// One period for as long as anybody will test this, so that no test meets the end of one.
pub(crate) const EVER: &str = "36500d";

/// Notes that it ran, and is over at once.
const SHORT: &str = r#"echo "$LOCK_RUN" >>"$DIR/log""#;

/// Notes that it began, and runs until it is ended.
const ENDLESS: &str =
    r#"echo begun >>"$DIR/log"; echo $$ >"$DIR/pids"; touch "$DIR/ready"; while :; do sleep 0.05; done"#;

/// Keeps the same promise on files and on servers.
pub(crate) fn each(key: &str, test: fn(&Place) -> Result<()>) -> Result<()> {
    let (_locks, place) = files::place(key)?;
    test(&place).context("on files")?;
    let postgres = Postgres::durable()?;
    let place: Place = Place::new(key, postgres.url())?;
    // A missing table would be reported on standard error.
    postgres.sql(&place.ends(0, ["sql"])?.0)?;
    test(&place).context("on PostgreSQL")?;
    test(&*Scene::new(key)?).context("on Redis")
}

/// Runs `lockctl once` to its end: the exit code and what it said.
fn once(place: &Place, options: &[&str], script: &str) -> Result<(i32, String)> {
    let words = [&["once"], options, &[&place.key, "-c", script]].concat();
    let (code, _, said) = run(&mut place.lockctl(words))?;
    Ok((code, said))
}

/// Starts `lockctl once` with a command that does not end by itself.
fn begin(place: &Place, options: &[&str], script: &str) -> Result<Run> {
    place.begin(&[&["once"], options, &[&place.key, "-c", script]].concat())
}

/// What `lockctl runs` tells.
fn runs(place: &Place, options: &[&str]) -> Result<(i32, String)> {
    let (code, out, said) = run(&mut place.lockctl([&["runs"], options, &[&place.key]].concat()))?;
    ensure!(said.is_empty(), "{said}");
    Ok((code, out))
}

#[test]
fn one_of_five_does_the_run() -> Result<()> {
    each("five", |place| {
        let start = || {
            place.lockctl(["once", "--every", EVER, &place.key, "-c", SHORT]).stderr(Stdio::piped()).spawn()
        };
        let started = (0..5).map(|_| start()).collect::<Result<Vec<_>, _>>()?;
        for lockctl in started {
            let output = lockctl.wait_with_output()?;
            assert_eq!((output.status.code(), &*String::from_utf8_lossy(&output.stderr)), (Some(0), ""));
        }
        // Who comes when all is over is told of it too.
        let (code, said) = once(place, &["-v", "--every", EVER], SHORT)?;
        let machine = fs::read_to_string("/proc/sys/kernel/hostname")?;
        ensure!(code == 0 && said.contains(&format!("was done by {} at 20", machine.trim())), "{said}");
        assert_eq!(place.read("log"), "1970-01-01T00:00:00Z\n");
        Ok(())
    })
}

#[test]
fn an_unstartable_run_is_undone() -> Result<()> {
    each("no-interpreter", |place| {
        let script = place.dir.path().join("script");
        let script = script.to_str().context("a name")?;
        for (start, expected) in [("#!/no/such", 127), (r"\177ELF\0", 126)] {
            // why: a child that another test starts could still have the file open for writing
            run(Command::new("sh").args(["-c", r#"printf "$1\n" >"$0"; chmod +x "$0""#, script, start]))?;
            let (code, _, said) = run(&mut place.lockctl(["once", "--every", EVER, &place.key, script]))?;
            assert!(code == expected && said.contains("the next machine will retry"), "{code}: {said}");
        }
        assert_eq!(once(place, &["--every", EVER], SHORT)?, (0, String::new()));
        assert_eq!(place.read("log").lines().count(), 1);
        Ok(())
    })
}

#[test]
fn later_names_and_periods_run_again() -> Result<()> {
    each("periods", |place| {
        for (name, code, runs) in [("007", 0, 1), ("7", 0, 1), ("006", 65, 1), ("010", 0, 2), ("007", 0, 2)] {
            assert_eq!(once(place, &["--run", name], SHORT)?.0, code, "{name}");
            assert_eq!(place.read("log").lines().count(), runs, "{name}");
        }
        run(&mut place.lockctl(["runs", "--forget", &place.key]))?;
        eventually("a second period", SOON.get(), || {
            ensure!(
                once(place, &["--every", "1s"], SHORT)?.0 == 0,
                "it must do the run, or hear that it is done"
            );
            ensure!(place.read("log").lines().count() >= 4, "the log is {}", place.read("log"));
            Ok(())
        })?;
        let log = place.read("log");
        let (mut names, all) = (log.lines().collect::<Vec<_>>(), log.lines().count());
        names.dedup();
        assert_eq!(names.len(), all, "{log}");
        Ok(())
    })
}

/// Starts another machine that wants to do the run, and waits until that waits.
fn waiter(place: &Place, options: &[&str], script: &str) -> Result<std::process::Child> {
    let words = [&["once", "-v"], options, &[&place.key, "-c", script]].concat();
    let mut waiter = place.lockctl(words);
    let waiter = waiter.stderr(Stdio::piped()).spawn()?;
    // why: if it is slower, it comes upon what the test does before, which is only easier
    thread::sleep(Duration::from_millis(300));
    Ok(waiter)
}

#[test]
fn a_waiter_takes_over_a_run() -> Result<()> {
    let (_locks, place) = files::place("killed-run")?;
    let first = begin(&place, &["--every", EVER], ENDLESS)?;
    let waiter = waiter(&place, &["--every", EVER], r#"touch "$DIR/taken-over""#)?;
    let killed = SystemTime::now();
    first.signal(Signal::KILL)?;
    assert_eq!(end(waiter)?, Some(0));
    let began = fs::metadata(place.dir.path().join("taken-over"))?.modified()?;
    println!("the waiter took over after {:?}", began.duration_since(killed).unwrap_or_default());
    assert_eq!(once(&place, &["--every", EVER], SHORT)?.0, 0);
    assert_eq!(place.read("log"), "begun\n", "the second machine has done the run");
    Ok(())
}

#[test]
fn failed_runs_count_by_default() -> Result<()> {
    each("failed", |place| {
        for (options, again) in [(&["--run", "1"][..], 0), (&["--run", "2", "--until-success"], 3)] {
            let (code, said) = once(place, options, "exit 3")?;
            assert_eq!((code, &*said), (3, ""));
            assert_eq!(once(place, options, "exit 3")?.0, again, "{options:?}");
        }
        let (_, told) = runs(place, &["--json"])?;
        ensure!(told.contains(r#""run":"1","outcome":"exit code 3""#), "{told}");
        assert_eq!(once(place, &["--run", "2", "--until-success"], "true")?.0, 0);
        assert_eq!(once(place, &["--run", "2", "--until-success"], "exit 3")?.0, 0, "it is done");
        Ok(())
    })
}

#[test]
fn an_interrupted_run_is_undone() -> Result<()> {
    // Some programs end well when they are asked to, with half of their work done.
    for (trap, code) in [("", 143), ("trap 'exit 7' TERM;", 7), ("trap 'exit 0' TERM;", 143)] {
        for is_sent_to_all in [false, true] {
            let (_locks, place) = files::place("asked-to-end")?;
            let first = begin(&place, &["--every", EVER], &format!("{trap}{ENDLESS}"))?;
            let waiter = waiter(&place, &["--every", EVER], SHORT)?;
            first.signal(Signal::TERM)?;
            if is_sent_to_all {
                // As systemd does by default. The command may be gone already.
                let _ = send(place.read("pids").trim().parse()?, Signal::TERM);
            }
            let said = first.ends(code).context(trap)?;
            ensure!(said.contains("the run is incomplete: interrupted by SIGTERM"), "{trap}: {said}");
            assert_eq!(end(waiter)?, Some(0));
            assert_eq!(place.read("log"), "begun\n1970-01-01T00:00:00Z\n", "{trap}");
        }
    }
    Ok(())
}

#[test]
fn at_most_once_outlasts_a_kill() -> Result<()> {
    each("at-most-once", |place| {
        let options = ["--every", EVER, "--at-most-once"];
        let first = begin(place, &options, ENDLESS)?;
        first.signal(Signal::KILL)?;
        assert_eq!(once(place, &options, SHORT)?, (0, String::new()));
        assert_eq!(place.read("log"), "begun\n");
        let (_, told) = runs(place, &[])?;
        ensure!(told.contains("started, result unknown"), "{told}");
        let (_, json) = runs(place, &["--json"])?;
        ensure!(json.contains("began; its end is not known"), "the stored outcome is unchanged: {json}");

        run(&mut place.lockctl(["runs", "--forget", &place.key]))?;
        assert_eq!(once(place, &options, "exit 3")?.0, 3);
        let (_, told) = runs(place, &[])?;
        ensure!(told.contains("exit code 3"), "{told}");
        Ok(())
    })
}

#[test]
fn a_lost_run_is_repeated() -> Result<()> {
    let (locks, place) = files::place("lost-run")?;
    let first = begin(&place, &["--ttl", "5s", "--every", EVER], ENDLESS)?;
    for file in fs::read_dir(locks.path())? {
        fs::remove_file(file?.path())?;
    }
    first.ends(79)?;
    assert_eq!(once(&place, &["--every", EVER], SHORT)?.0, 0);
    assert_eq!(place.read("log"), "begun\n1970-01-01T00:00:00Z\n");
    Ok(())
}

#[test]
fn an_unrecorded_run_is_a_failure() -> Result<()> {
    let (locks, place) = files::place("unrecorded")?;
    let script = r#"touch "$DIR/ready"; until [ -e "$DIR/go" ]; do sleep 0.05; done"#;
    let first = begin(&place, &["--every", EVER], script)?;
    let file = fs::read_dir(locks.path())?.next().context("there is a lock file")??.path();
    let record = file.with_extension("run");
    fs::create_dir(&record)?;
    fs::write(place.dir.path().join("go"), "")?;
    let said = first.ends(70)?;
    ensure!(said.contains("exited with code 0, but recording the run failed"), "{said}");
    fs::remove_dir(record)?;
    assert_eq!(once(&place, &["--every", EVER], SHORT)?.0, 0);
    assert_eq!(
        place.read("log").lines().count(),
        1,
        "the next does the run, since nobody knows of the first"
    );
    Ok(())
}

#[test]
fn waiters_give_up_after_the_period() -> Result<()> {
    each("late", |place| {
        let _holder = place.run("1m", ENDLESS)?;
        for options in [&["--every", "2s"][..], &["--every", EVER, "--wait", "0.2"], &["--every", EVER, "-n"]]
        {
            let (code, said) = once(place, options, "false")?;
            assert_eq!(code, 75, "{options:?}: {said}");
            ensure!(said.contains("is busy"), "{said}");
        }
        Ok(())
    })
}

#[test]
fn a_future_record_must_be_forgotten() -> Result<()> {
    each("future", |place| {
        for unbelievable in ["2999-01-01T00:00:00Z", "release-7"] {
            assert_eq!(once(place, &["--run", unbelievable], "true")?.0, 0);
            let (_, told) = runs(place, &["--every", "1d"])?;
            assert_eq!(told.contains("overdue"), unbelievable.starts_with('2'), "{told}");
            let (code, said) = once(place, &["--every", "1d"], "true")?;
            assert_eq!(code, 78, "{said}");
            ensure!(said.contains("lockctl runs --forget") && said.contains(unbelievable), "{said}");
            place.ends(0, ["runs", "--forget", &place.key])?;
            assert_eq!(once(place, &["--every", "1d"], "true")?.0, 0);
            place.ends(0, ["runs", "--forget", &place.key])?;
        }
        Ok(())
    })
}

#[test]
fn an_earlier_name_is_refused() -> Result<()> {
    let (_locks, place) = files::place("passed-over")?;
    assert_eq!(once(&place, &["--run", "007"], SHORT)?, (0, String::new()));
    assert_eq!(once(&place, &["-q", "--run", "006"], SHORT)?, (65, String::new()));
    let (code, said) = once(&place, &["--run", "006"], SHORT)?;
    ensure!(code == 65 && said.contains("skipped 006") && said.contains("007 was done by"), "{said}");
    assert_eq!(said.lines().count(), 1, "{said}");
    assert_eq!(place.read("log"), "007\n");
    Ok(())
}

#[test]
fn a_new_schedule_repeats_no_run() -> Result<()> {
    each("offset", |place| {
        // The periods of the new offset begin a minute ago.
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs() - 60;
        for once_at_most in [&[][..], &["--at-most-once"]] {
            assert_eq!(once(place, &[&["--every", EVER], once_at_most].concat(), SHORT)?.0, 0);
            let changed = format!("{since}s");
            let changed = [&["--every", EVER, "--offset", &changed], once_at_most].concat();
            assert_eq!(once(place, &changed, SHORT)?, (0, String::new()));
            assert_eq!(place.read("log").lines().count(), 1);
        }
        let (code, said) = once(place, &["--every", "30000d", "--at-most-once"], SHORT)?;
        ensure!(code == 78 && said.contains("has a different period"), "{code}: {said}");
        assert_eq!(place.read("log").lines().count(), 1);
        Ok(())
    })
}

#[test]
fn a_failing_job_is_overdue() -> Result<()> {
    each("fails", |place| {
        for (script, why) in
            [("exit 4", "exit code 4"), ("kill -TERM $PPID; sleep 9", "interrupted by SIGTERM")]
        {
            once(place, &["--every", EVER, "--until-success"], script)?;
            let (code, told) = runs(place, &["--every", EVER])?;
            ensure!(code == 1 && told.contains("never") && told.contains("overdue"), "{told}");
            ensure!(told.contains("FAILED SINCE") && told.contains(why), "{told}");
            let (_, told) = runs(place, &["--json", "--every", EVER])?;
            ensure!(told.contains(r#""run":null"#) && told.contains(r#""is_overdue":true"#), "{told}");
        }
        assert_eq!(once(place, &["--every", EVER, "--until-success"], "true")?, (0, String::new()));
        let (code, told) = runs(place, &["--every", EVER])?;
        ensure!(code == 0 && !told.contains("FAILED") && !told.contains("overdue"), "{told}");
        Ok(())
    })
}

#[test]
fn forgetting_leaves_no_waiter() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let place = Place::new("not-forgotten", format!("zk://{}", zookeeper.address()))?;
    let holder = place.run("1m", ENDLESS)?;
    let (_, said) = place.ends(75, ["runs", "--forget", &place.key])?;
    holder.signal(Signal::TERM)?;
    holder.ends(143)?;
    // A session that nobody closed lasts longer.
    place.ends(0, ["run", "--wait", "5", &place.key, "true"])?;
    ensure!(said.contains("timed out after 5s"), "{said}");
    Ok(())
}

#[test]
fn runs_warns_of_a_visible_password() -> Result<()> {
    let scene = Scene::new("seen")?;
    let url = scene.url.replace("redis://", "redis://default:secret@");
    let (code, _, said) = run(&mut scene.lockctl(["runs", "--at", &url, &scene.key]))?;
    ensure!(code == 1 && said.contains("other users can see the password"), "{code}: {said}");
    Ok(())
}

#[test]
fn runs_tells_what_is_overdue() -> Result<()> {
    each("table", |place| {
        let (code, told) = runs(place, &["--every", "1s"])?;
        assert_eq!(code, 1);
        ensure!(told.contains("NEXT DUE") && told.contains("never") && told.contains("overdue"), "{told}");
        assert_eq!(once(place, &["--every", "1s"], "exit 4")?.0, 4);
        let (code, told) = runs(place, &["--every", "1d"])?;
        assert_eq!(code, 0);
        ensure!(told.contains("exit code 4") && !told.contains("overdue"), "{told}");
        let (code, told) = runs(place, &["--every", "999999w"])?;
        ensure!(code == 0 && told.trim_end().ends_with(" -"), "a year without a name: {told}");
        eventually("a missed run", SOON.get(), || {
            let (_, told) = runs(place, &["--every", "1s"])?;
            ensure!(told.contains("overdue since 20"), "{told}");
            Ok(())
        })?;
        let (code, told, _) =
            run(&mut place.lockctl(["runs", "--json", "--every", "1s", &place.key, "other"]))?;
        assert_eq!(code, 1, "one of them has never run");
        let (first, second) = told.split_once('\n').context("two lines")?;
        ensure!(first.contains(r#""is_overdue":true"#) && second.contains(r#""run":null"#), "{told}");
        ensure!(second.contains(r#""is_overdue":true"#), "it has never run: {told}");
        Ok(())
    })
}

#[test]
fn once_needs_a_run() -> Result<()> {
    let (_locks, place) = files::place("usage")?;
    for options in [
        &[][..],
        &["--offset", "1h"],
        &["--every", "1d", "--run", "x"],
        &["--every", "0.5"],
        &["--run", ""],
        &["--run", "$(date +%Y-%m)"],
        &["--run", "1", "--until-success", "--at-most-once"],
    ] {
        let (code, said) = once(&place, options, "true")?;
        assert_eq!(code, 64, "{options:?}: {said}");
    }
    Ok(())
}
