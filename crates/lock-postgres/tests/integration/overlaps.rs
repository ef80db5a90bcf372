//! Counts how often writes overlap while holders are paused in the middle of them and the server's clock jumps. It
//! compares advisory locks over a pool, this backend without `lock_fence`, and this backend with it.
//!
//! A write reads a counter and later stores the incremented value, so each overlap loses a write.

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

/// How long a process is paused.
const PAUSE: Scaled = Scaled::from_millis(750);

/// The longest time without a new write.
const STALL_TIMEOUT: Scaled = Scaled::from_secs(60);

/// The longest time for all writes.
const TOTAL_TIMEOUT: Scaled = Scaled::from_secs(400);

/// How many writes must succeed with the fence.
const WRITES: u64 = 10_000;

const PROCESSES: usize = 3;

/// The number of tasks in each process, and also the number of keys. The tasks share half as many connections.
const TASKS: i64 = 16;

const ADVISORY: &str = "advisory locks over a pool";
const UNFENCED: &str = "lock-postgres without lock_fence";
const FENCED: &str = "lock-postgres with lock_fence";

/// The environment variable that turns this test into a writer process. Its value is `<kind of lock>@<server URL>`.
const WRITER_ENV: &str = "LOCK_TEST_WRITER";

#[test]
#[ignore = "slow; `cargo xtask test-all --full --weekly` runs it"]
fn writes_never_overlap_under_the_fence() -> Result<()> {
    if let Some((kind, url)) = env::var(WRITER_ENV).ok().as_deref().and_then(|value| value.split_once('@')) {
        let runtime = Runtime::new()?;
        let kind = kind.to_owned();
        let url = url.to_owned();
        runtime.spawn(async move { run_writer(&kind, &url).await.expect("a client") });
        // The writer exits when its stdin is closed, which also happens if the parent is killed.
        let _ = io::stdin().read_to_end(&mut Vec::new());
        runtime.shutdown_background();
        return Ok(());
    }
    // These two runs show that the test can detect lost writes.
    count_lost_writes(ADVISORY, |_, lost| lost > 0)?;
    count_lost_writes(UNFENCED, |_, lost| lost > 0)?;
    let (lost, log) = count_lost_writes(FENCED, |writes, lost| writes >= WRITES || lost > 0)?;
    ensure!(lost == 0, "writes are lost with the fence");
    // This shows that a holder was paused inside its transaction for longer than its lease.
    ensure!(log.contains("idle-in-transaction timeout"), "no transaction was terminated");
    Ok(())
}

/// Runs writer processes until `is_enough(writes, lost_writes)` returns `true`. Returns the number of lost writes and
/// the server's log.
fn count_lost_writes(kind: &str, is_enough: impl Fn(u64, u64) -> bool) -> Result<(u64, String)> {
    let postgres = Postgres::start()?;
    postgres.sql(&setup_sql("public"))?;
    postgres.sql("CREATE TABLE done (key bigint); CREATE TABLE account (key bigint, writes bigint)")?;
    postgres
        .sql(&format!("INSERT INTO account SELECT key, 0 FROM generate_series(0, {}) AS key", TASKS - 1))?;
    let mut command = test_subprocess("overlaps::writes_never_overlap_under_the_fence");
    command.env(WRITER_ENV, format!("{kind}@{}", postgres.url())).stdin(Stdio::piped()).stdout(Stdio::null());
    let processes = Processes((0..PROCESSES).map(|_| command.spawn()).collect::<Result<_, _>>()?);
    let start = Instant::now();
    let mut progress: (u64, Instant) = (0, start);
    loop {
        for process in &processes.0 {
            let id = Pid::from_child(process);
            kill_process(id, Signal::STOP)?;
            // This simulates a clock that jumps forward, because the locks only compare the clock with these times.
            postgres.sql("UPDATE lock_lease SET until = until - interval '1 hour' WHERE name <> ''")?;
            // why: the other processes need time to acquire its keys, which the fence prevents
            thread::sleep(PAUSE.get());
            kill_process(id, Signal::CONT)?;
        }
        // A write and its row in `done` are committed together, so this count is always consistent.
        let counts = postgres
            .sql("SELECT count(*), count(*) - (SELECT sum(writes) FROM account)::bigint FROM done")?;
        let (writes, lost) = counts.split_once('|').context("two columns")?;
        let writes = writes.parse()?;
        let lost = lost.parse()?;
        if is_enough(writes, lost) {
            println!("{kind}: {lost} of {writes} writes are lost");
            return Ok((lost, postgres.log()));
        }
        if writes > progress.0 {
            progress = (writes, Instant::now());
        }
        ensure!(
            start.elapsed() < TOTAL_TIMEOUT.get() && progress.1.elapsed() < STALL_TIMEOUT.get(),
            "{TIMED_OUT} {kind}: only {writes} writes after {:?}\n{}\n{}",
            start.elapsed(),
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
async fn run_writer(kind: &str, url: &str) -> Result<()> {
    let pool = Pool::builder(Manager::new(url.parse()?, NoTls)).max_size(8).build()?;
    let locks = loop {
        // Connecting can fail, because the process may be paused in the meantime.
        match PostgresLocker::connect(url, options_with_ttl(TTL.get())).await {
            Ok(locks) => break locks,
            // why: the other processes need the CPU to connect
            Err(_) => time::sleep(TTL.get()).await,
        }
    };
    join_all((0..TASKS).map(|task| write_forever(kind, &pool, &locks, task))).await;
    Ok(())
}

/// Cycles through the keys, and writes under the lock of each. A write that fails has changed nothing.
async fn write_forever(kind: &str, pool: &Pool, locks: &PostgresLocker, first: i64) {
    for key in (first..first + TASKS).map(|key| key % TASKS).cycle() {
        if kind == ADVISORY {
            let _ = write_under_advisory_lock(pool, key).await;
        } else if let Ok(guard) = locks.lock(&key.to_string()).await {
            let _ = write(pool, key, (kind == FENCED).then(|| guard.fencing_token())).await;
        }
    }
}

/// Acquires and releases an advisory lock as many applications do: each time on any connection from the pool.
async fn write_under_advisory_lock(pool: &Pool, key: i64) -> Result<()> {
    let query =
        async |sql: &str| -> Result<bool> { Ok(pool.get().await?.query_one(sql, &[&key]).await?.get(0)) };
    ensure!(query("SELECT pg_try_advisory_lock($1)").await?, "the key is locked");
    let result = write(pool, key, None).await;
    query("SELECT pg_advisory_unlock($1)").await?;
    result
}

async fn write(pool: &Pool, key: i64, fence: Option<FencingToken>) -> Result<()> {
    let mut client = pool.get().await?;
    let transaction = client.transaction().await?;
    if let Some(token) = fence {
        let token = token.get().cast_signed();
        transaction.execute("SELECT lock_fence($1, $2)", &[&key.to_string(), &token]).await?;
    }
    let row = transaction.query_one("SELECT writes FROM account WHERE key = $1", &[&key]).await?;
    let next = row.get::<_, i64>(0) + 1;
    // why: simulates work between the read and the write
    time::sleep(Duration::from_millis(1)).await;
    transaction.execute("UPDATE account SET writes = $2 WHERE key = $1", &[&key, &next]).await?;
    transaction.execute("INSERT INTO done VALUES ($1)", &[&key]).await?;
    Ok(transaction.commit().await?)
}
