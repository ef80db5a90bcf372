//! Tutorial 07: migrating a shard slot between etcd clusters while its locks are in use.
//!
//! One client holds a lock for the whole migration, while four others compete for two more keys in the same slot. The
//! migration runs in a separate process, which is killed at a random step, and a second process then resumes it. At the
//! end, the held lock is on the new cluster and still has the same fencing token.
//!
//! Run it with `cargo xtask tutorial 07`. To use your own clusters, set `LOCK_TEST_ETCD` and `LOCK_TEST_SECOND_ETCD`.

use std::{
    env,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use lock_sharded::{Epoch, Event, MapSource, MoveObserver, Mover, Options, ShardMap, ShardedLocker, Step};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    task::JoinSet,
    time,
};

/// Only the part in braces determines the slot, so all keys of an order migrate together.
const HELD: &str = "{order-42}/payment";
const CONTENDED: [&str; 2] = ["{order-42}/stock", "{order-42}/invoice"];

/// If a migration is killed, the next one waits this long for its lock to expire. Acquiring a free key can be delayed
/// by the same amount.
const MOVER_TTL: Duration = Duration::from_secs(2);

/// While a slot is not open on any cluster, an acquire waits for up to one TTL. The clients' TTL must therefore be
/// longer than `MOVER_TTL`.
const TTL: Duration = Duration::from_secs(10);

fn options(prefix: &str, ttl: Duration) -> Options {
    Options::default().with_ttl(ttl).with_request_timeout(ttl * 3 / 10).with_prefix(prefix)
}

/// Statistics that all clients share.
#[derive(Default)]
struct Stats {
    holders: [AtomicUsize; 2],
    max_token: [AtomicU64; 2],
    acquisitions: AtomicUsize,
    overlaps: AtomicUsize,
    smaller_tokens: AtomicUsize,
    max_latency_ms: AtomicU64,
    stop: AtomicBool,
}

async fn contend(locks: ShardedLocker, stats: Arc<Stats>) -> Result<()> {
    while !stats.stop.load(Relaxed) {
        for (index, key) in CONTENDED.into_iter().enumerate() {
            let guard = locks.lock(key).await?;
            stats.overlaps.fetch_add(stats.holders[index].fetch_add(1, Relaxed), Relaxed);
            let token = guard.fencing_token().get();
            let is_smaller = stats.max_token[index].fetch_max(token, Relaxed) > token;
            stats.smaller_tokens.fetch_add(usize::from(is_smaller), Relaxed);
            stats.acquisitions.fetch_add(1, Relaxed);
            time::sleep(Duration::from_millis(1)).await;
            stats.holders[index].fetch_sub(1, Relaxed);
            guard.release().await?;
        }
    }
    Ok(())
}

/// Repeatedly locks an uncontended key, and records the highest latency.
async fn probe(locks: ShardedLocker, stats: Arc<Stats>) -> Result<()> {
    while !stats.stop.load(Relaxed) {
        let started_at = Instant::now();
        locks.lock("{order-42}/free").await?.release().await?;
        stats.max_latency_ms.fetch_max(started_at.elapsed().as_millis().try_into()?, Relaxed);
    }
    Ok(())
}

/// Prints each step of the migration, so that the parent process can follow its progress.
struct StepPrinter;

impl MoveObserver for StepPrinter {
    fn tell(&self, event: &Event) {
        if let Event::Begins { step, .. } = event {
            println!("{step}");
        }
    }
}

async fn migrate(map: &str, prefix: &str) -> Result<()> {
    let mover = Mover::connect(MapSource::file(map), options(prefix, MOVER_TTL)).await?;
    let map = mover.map().await?;
    mover.move_slot(map.find(HELD)?.0, &map.named("new")?, &StepPrinter).await?;
    Ok(())
}

/// Runs the migration in a child process. If `kill_at` is set, kills the process when it reaches that step.
async fn run_mover(map: &str, prefix: &str, kill_at: Option<Step>) -> Result<()> {
    let mut mover = Command::new(env::current_exe()?)
        .args(["mover", map, prefix])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(mover.stdout.take().context("stdout is not piped")?).lines();
    while let Some(step) = lines.next_line().await? {
        println!("  {step}");
        if kill_at.is_some_and(|kill_at| kill_at.to_string() == step) {
            mover.kill().await?;
            println!("  (killed)");
            return Ok(());
        }
    }
    ensure!(mover.wait().await?.success(), "the migration failed");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    if let [role, map, prefix] = arguments.as_slice() {
        ensure!(role == "mover", "unknown role {role}");
        return migrate(map, prefix).await;
    }

    let address = |name, port| env::var(name).unwrap_or_else(|_| format!("http://127.0.0.1:{port}"));
    let old = address("LOCK_TEST_ETCD", 2379);
    let new = address("LOCK_TEST_SECOND_ETCD", 2479);
    let prefix = examples::prefix("tutorial07");
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("shards.json").display().to_string();
    let source = MapSource::file(&path);
    let map = ShardMap::even([("old", format!("etcd:{old}"))])?.with_cluster("new", format!("etcd:{new}"))?;
    source.store(&map).await?;
    let opened = Mover::connect(source.clone(), options(&prefix, MOVER_TTL)).await?.init().await?;
    println!(
        "The old etcd cluster serves {opened} slots. All keys of order 42 are in slot {}.",
        map.find(HELD)?.0
    );

    let connect = || ShardedLocker::connect(source.clone(), options(&prefix, TTL));
    let guard = connect().await?.lock(HELD).await?;
    let token = guard.fencing_token();
    println!("Acquired {HELD} with fencing token {token}. Four clients compete for two other keys.");
    let stats = Arc::<Stats>::default();
    let mut clients = JoinSet::new();
    for _ in 0..4 {
        clients.spawn(contend(connect().await?, Arc::clone(&stats)));
    }
    clients.spawn(probe(connect().await?, Arc::clone(&stats)));
    time::sleep(Duration::from_millis(300)).await;
    println!(
        "Before the migration, locking a free key takes at most {} ms.\n",
        stats.max_latency_ms.swap(0, Relaxed)
    );

    let kill_at = Step::ALL[usize::from(rand::random::<u8>()) % Step::ALL.len()];
    println!("Starting the migration, and killing it at the \"{kill_at}\" step:");
    run_mover(&path, &prefix, Some(kill_at)).await?;
    println!("A second process resumes the migration after the first one's lock expires:");
    run_mover(&path, &prefix, None).await?;
    let max_latency_ms = stats.max_latency_ms.swap(0, Relaxed);

    time::sleep(Duration::from_millis(300)).await;
    stats.stop.store(true, Relaxed);
    while let Some(client) = clients.join_next().await {
        client??;
    }
    guard.verify().await?;
    ensure!(
        guard.is_held() && guard.fencing_token() == token,
        "the migration lost the lock or changed its token"
    );
    let acquisitions = stats.acquisitions.load(Relaxed);
    let overlaps = stats.overlaps.load(Relaxed);
    let smaller = stats.smaller_tokens.load(Relaxed);
    guard.release().await?;
    let next = connect().await?.lock(HELD).await?;
    println!(
        "\n{HELD} stayed locked throughout. Its next holder gets token {} (epoch {}, number {}).",
        next.fencing_token(),
        Epoch::of(next.fencing_token()),
        next.fencing_token().get() & ((1 << 53) - 1)
    );
    ensure!(overlaps == 0 && smaller == 0 && next.fencing_token() > token);
    println!(
        "=> migration killed at \"{kill_at}\": {overlaps} overlaps in {acquisitions} acquisitions, and tokens \
         kept increasing"
    );
    println!(
        "=> locking a free key took at most {max_latency_ms} ms (after a kill between \"seal\" and \"open\", it \
         waits for the second migration)"
    );
    next.release().await?;
    Ok(())
}
