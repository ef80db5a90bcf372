//! Tutorial 11: leader election on a Kubernetes Lease.
//!
//! Two replicas of a service compete to be the leader. They need no lock server, because the lock is a Lease object in
//! the Kubernetes API. When the leader is killed, the other replica sees that the Lease has not changed for one TTL,
//! and takes over with a larger fencing token. In a pod, the URL would simply be `kube:`.
//!
//! Run it with `cargo xtask tutorial 11`. To use your own cluster, set `LOCK_TEST_KUBE` to a URL such as
//! `kube:default`.

use std::{env, future, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_kube::{KubeLocker, Options, Term};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::{self, Instant},
};

const TTL: Duration = Duration::from_secs(6);

/// How long to wait for output from a child process.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs in each replica, and prints its fencing token when it becomes the leader.
async fn run_replica(url: &str, key: &str, name: &str) -> Result<()> {
    let locks = KubeLocker::connect(url, Options::default().with_ttl(TTL).with_name(name)).await?;
    let work = |term: Term| async move {
        println!("{}", term.fencing_token());
        future::pending().await // a real leader would do its work here
    };
    Ok(locks.lead(key, work).await?)
}

fn start(key: &str, name: &str) -> Result<Child> {
    Ok(Command::new(env::current_exe()?)
        .args([key, name])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?)
}

/// Waits until `replica` is the leader, and returns its fencing token.
async fn wait_until_elected(replica: &mut Child) -> Result<u64> {
    let mut lines = BufReader::new(replica.stdout.as_mut().context("stdout is not piped")?).lines();
    let line: Option<String> = time::timeout(OUTPUT_TIMEOUT, lines.next_line()).await??;
    Ok(line.context("the replica exited")?.parse()?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::var("LOCK_TEST_KUBE").context("set LOCK_TEST_KUBE, or run `cargo xtask tutorial 11`")?;
    if let [key, name] = env::args().skip(1).collect::<Vec<String>>().as_slice() {
        return run_replica(&url, key, name).await;
    }

    // A key that is a valid Kubernetes name is also the name of its Lease.
    let key = examples::prefix("tutorial11");
    let mut anna = start(&key, "anna")?;
    let first: u64 = wait_until_elected(&mut anna).await?;
    println!("anna is the leader, with fencing token {first}. bela starts, and waits.");
    let mut bela = start(&key, "bela")?;

    let observer = KubeLocker::connect(&url, Options::default().with_inspect_only(true)).await?;
    let holder = observer.holder(&key).await?.context("the Lease has no holder")?;
    let leader = holder.identity.context("the leader has no name")?;
    println!("Anyone who can read the Lease {key} sees that the leader is {leader}.");

    anna.kill().await?;
    let killed_at = Instant::now();
    println!("anna is killed. bela has to watch the Lease for anna's TTL of {TTL:?}.");
    let second: u64 = wait_until_elected(&mut bela).await?;
    ensure!(second > first, "the fencing token went from {first} to {second}");
    println!(
        "=> bela took over after {:.1?}, and the fencing token rose from {first} to {second}",
        killed_at.elapsed()
    );
    Ok(())
}
