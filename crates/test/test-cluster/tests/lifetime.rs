//! Tests that a server doesn't outlive its handle or the process that started it.

use std::{
    env,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use test_cluster::{Redis, eventually, process::is_running};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Set when this test binary runs as a child process, which starts a server, prints its details, and waits to be
/// killed.
const CHILD_VARIABLE: &str = "TEST_CLUSTER_VICTIM";

fn data_directory(redis: &Redis) -> Result<PathBuf> {
    Ok(redis.command(&["CONFIG", "GET", "dir"])?.texts().pop().context("no directory")?.into())
}

fn run_child() -> Result<()> {
    let redis = Redis::start()?;
    let directory = data_directory(&redis)?;
    redis.pause()?;
    println!("\nserver {} {}", redis.pid().context("the server is not running")?, directory.display());
    loop {
        thread::park();
    }
}

/// Runs this test again in a child process, kills the child, and checks that its server is removed.
#[test]
fn a_killed_process_leaves_no_paused_server() -> Result<()> {
    if env::var_os(CHILD_VARIABLE).is_some() {
        return run_child();
    }
    let mut child = Command::new(env::current_exe()?)
        .args(["--exact", "a_killed_process_leaves_no_paused_server", "--nocapture"])
        .env(CHILD_VARIABLE, "1")
        .stdout(Stdio::piped())
        .spawn()?;
    let lines = BufReader::new(child.stdout.take().context("stdout is piped")?).lines();
    let server = lines.map_while(Result::ok).find_map(|line| {
        let (pid, directory) = line.strip_prefix("server ")?.split_once(' ')?;
        Some((pid.parse().ok()?, PathBuf::from(directory)))
    });
    let was_running = server.as_ref().is_some_and(|(pid, _)| is_running(*pid));
    child.kill()?;
    child.wait()?;

    let (pid, directory) = server.context("the child did not start a server")?;
    assert!(was_running, "process {pid} did not run before its owner was killed");
    eventually("the server and its data to be gone", TIMEOUT, || {
        ensure!(!is_running(pid), "process {pid} is still running");
        ensure!(!directory.exists(), "{} is still there", directory.display());
        Ok(())
    })
}

#[test]
fn drop_kills_the_server_and_removes_its_data() -> Result<()> {
    let redis = Redis::start()?;
    let pid = redis.pid().context("the server is not running")?;
    let directory = data_directory(&redis)?;
    drop(redis);
    assert!(!is_running(pid));
    assert!(!directory.exists());
    Ok(())
}
