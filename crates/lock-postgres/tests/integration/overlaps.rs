//! Counts how often writes overlap while holders stand still in the middle of them and the server's clock jumps: with
//! advisory locks over a pool, with this lock alone, and with its fence.
//!
//! A write reads a number and later puts the next one in its place, so each overlap loses a write.

use std::{
    env, io,
    io::Read,
    process::{Child, Stdio},
    thread,
    time::Instant,
};

use deadpool_postgres::{Manager, Pool};
use futures_util::future::join_all;
use lock_conformance::{options_with_ttl, test_subprocess};
use lock_postgres::FencingToken;
use rustix::process::{Pid, Signal, kill_process};
use test_cluster::{Scaled, timing::TIMED_OUT};
use tokio::runtime::Runtime;

use crate::common::*;

const TTL: Scaled = Scaled::from_millis(500);

/// How long a process stands still.
const PAUSE: Scaled = Scaled::from_millis(750);

/// The longest time without a new write.
const STALL: Scaled = Scaled::from_secs(60);

/// The longest time for all writes.
const BOUND: Scaled = Scaled::from_secs(400);

/// Writes with the fence.
const WRITES: u64 = 10_000;

const PROCESSES: usize = 3;

/// Tasks of a process, which want as many keys, and share half as many connections.
const TASKS: i64 = 16;

const ADVISORY: &str = "advisory locks over a pool";
const ALONE: &str = "lock-postgres alone";
const FENCED: &str = "lock-postgres with lock_fence";

/// The variable that makes this program one of those that write, with the kind of its locks and the server.
const WRITER: &str = "LOCK_TEST_WRITER";

#[test]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
fn writes_never_overlap_under_the_fence() -> Result<()> {
    if let Some((kind, url)) = env::var(WRITER).ok().as_deref().and_then(|words| words.split_once('@')) {
        let (runtime, kind, url) = (Runtime::new()?, kind.to_owned(), url.to_owned());
        runtime.spawn(async move { client(&kind, &url).await.expect("a client") });
        // The test ends its processes by closing their input, also when it is killed.
        let _ = io::stdin().read_to_end(&mut Vec::new());
        runtime.shutdown_background();
        return Ok(());
    }
    // So the test would notice.
    count(ADVISORY, |_, lost| lost > 0)?;
    count(ALONE, |_, lost| lost > 0)?;
    let (lost, log) = count(FENCED, |writes, lost| writes >= WRITES || lost > 0)?;
    ensure!(lost == 0, "writes are lost with the fence");
    // So a holder stood still within its transaction, and for longer than its lease.
    ensure!(log.contains("idle-in-transaction timeout"), "no transaction was cut off");
    Ok(())
}

/// Has processes write until it `is_enough`, by the number of writes and of those that are lost. Returns how many are
/// lost, and the server's log.
fn count(kind: &str, is_enough: impl Fn(u64, u64) -> bool) -> Result<(u64, String)> {
    let postgres = Postgres::start()?;
    postgres.sql(&setup_sql("public"))?;
    postgres.sql("CREATE TABLE done (key bigint); CREATE TABLE account (key bigint, writes bigint)")?;
    postgres
        .sql(&format!("INSERT INTO account SELECT key, 0 FROM generate_series(0, {}) AS key", TASKS - 1))?;
    let mut command = test_subprocess("overlaps::writes_never_overlap_under_the_fence");
    command.env(WRITER, format!("{kind}@{}", postgres.url())).stdin(Stdio::piped()).stdout(Stdio::null());
    let processes = Processes((0..PROCESSES).map(|_| command.spawn()).collect::<Result<_, _>>()?);
    let begun = Instant::now();
    let mut progress: (u64, Instant) = (0, begun);
    loop {
        for process in &processes.0 {
            let id = Pid::from_child(process);
            kill_process(id, Signal::STOP)?;
            // To the locks this is the same as a clock that jumps ahead: they compare it with these times alone.
            postgres.sql("UPDATE lock_lease SET until = until - interval '1 hour' WHERE name <> ''")?;
            // why: the others have to get its keys in the meantime, which they cannot with the fence
            thread::sleep(PAUSE.get());
            kill_process(id, Signal::CONT)?;
        }
        // A write and its mark are of one transaction, so this is right at any moment.
        let counted = postgres
            .sql("SELECT count(*), count(*) - (SELECT sum(writes) FROM account)::bigint FROM done")?;
        let (writes, lost) = counted.split_once('|').context("two columns")?;
        let (writes, lost) = (writes.parse()?, lost.parse()?);
        if is_enough(writes, lost) {
            println!("{kind}: {lost} of {writes} writes are lost");
            return Ok((lost, postgres.log()));
        }
        if writes > progress.0 {
            progress = (writes, Instant::now());
        }
        ensure!(
            begun.elapsed() < BOUND.get() && progress.1.elapsed() < STALL.get(),
            "{TIMED_OUT} {kind}: only {writes} writes after {:?}\n{}\n{}",
            begun.elapsed(),
            postgres.sql("SELECT name, owner, until - now(), pg_column_size(undone) FROM lock_lease")?,
            postgres
                .sql("SELECT state, wait_event, now() - xact_start, left(query, 40) FROM pg_stat_activity")?
        );
    }
}

struct Processes(Vec<Child>);

impl Drop for Processes {
    fn drop(&mut self) {
        for process in &mut self.0 {
            process.kill().and_then(|()| process.wait()).ok();
        }
    }
}

/// Writes until the process is killed.
async fn client(kind: &str, url: &str) -> Result<()> {
    let pool = Pool::builder(Manager::new(url.parse()?, NoTls)).max_size(8).build()?;
    let locks = loop {
        // It may stand still meanwhile.
        match PostgresLocker::connect(url, options_with_ttl(TTL.get())).await {
            Ok(locks) => break locks,
            // why: the others need the processor to connect
            Err(_) => time::sleep(TTL.get()).await,
        }
    };
    join_all((0..TASKS).map(|task| write_on(kind, &pool, &locks, task))).await;
    Ok(())
}

/// Writes under one key after the other. A write that fails has changed nothing.
async fn write_on(kind: &str, pool: &Pool, locks: &PostgresLocker, first: i64) {
    for key in (first..first + TASKS).map(|key| key % TASKS).cycle() {
        if kind == ADVISORY {
            let _ = write_under_advisory_lock(pool, key).await;
        } else if let Ok(guard) = locks.lock(&key.to_string()).await {
            let _ = write(pool, key, (kind == FENCED).then(|| guard.fencing_token())).await;
        }
    }
}

/// Takes and gives back the lock as many programs do: each time over whatever connection the pool has.
async fn write_under_advisory_lock(pool: &Pool, key: i64) -> Result<()> {
    let ask = async |question: &str| -> Result<bool> {
        Ok(pool.get().await?.query_one(question, &[&key]).await?.get(0))
    };
    ensure!(ask("SELECT pg_try_advisory_lock($1)").await?, "it is taken");
    let written = write(pool, key, None).await;
    ask("SELECT pg_advisory_unlock($1)").await?;
    written
}

async fn write(pool: &Pool, key: i64, fence: Option<FencingToken>) -> Result<()> {
    let mut client = pool.get().await?;
    let transaction = client.transaction().await?;
    if let Some(token) = fence {
        let token = token.get().cast_signed();
        transaction.execute("SELECT lock_fence($1, $2)", &[&key.to_string(), &token]).await?;
    }
    let found = transaction.query_one("SELECT writes FROM account WHERE key = $1", &[&key]).await?;
    let next = found.get::<_, i64>(0) + 1;
    // why: work takes time
    time::sleep(Duration::from_millis(1)).await;
    transaction.execute("UPDATE account SET writes = $2 WHERE key = $1", &[&key, &next]).await?;
    transaction.execute("INSERT INTO done VALUES ($1)", &[&key]).await?;
    Ok(transaction.commit().await?)
}
