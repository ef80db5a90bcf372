//! Requests that arrive late, or more than once: what undoes them, and what that costs those who come later.

use lock_setnx::{Once, Run, RunGuard};
use tokio_test::task;

use crate::common::*;

const UNDONE: &str = "lock:{df}#fence:undone";
/// More than were ever noted beside the counter.
const MANY: u64 = 150;

/// A Redis behind a network that can hold what was sent over the first connections, and is quick for later ones.
struct Slow {
    redis: Redis,
    slow: Proxy,
    proxy: Proxy,
}

impl Slow {
    fn start() -> Result<Self> {
        let redis = Redis::start()?;
        let slow = Proxy::start(redis.address())?;
        Ok(Self { proxy: Proxy::start(slow.address())?, slow, redis })
    }

    fn hold(&self) {
        self.slow.set(ToServer, Stall);
    }

    /// Leads later connections past what is held.
    fn pass_by(&self) {
        self.proxy.retarget(self.redis.address());
    }

    /// Delivers what was held, and waits until so many scripts more were executed.
    async fn deliver(&self, scripts: u64) -> Result<()> {
        let before = self.redis.calls("evalsha")?;
        self.slow.set(ToServer, Pass);
        becomes("late requests", true, || Ok(self.redis.calls("evalsha")? >= before + scripts)).await;
        Ok(())
    }
}

/// An undo over another connection could overtake the acquire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_acquire_is_undone_after_it() -> Result<()> {
    let net = Slow::start()?;
    let locks = connect(net.proxy.address(), long()).await?;
    net.hold();
    net.pass_by();
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "");
    // The silent connection was given up: other locks go over a new one at once.
    locks.lock("another").await?.release().await?;
    ensure!(net.proxy.connections() >= 2);
    becomes("scripts, with the undo", 3, || net.redis.calls("evalsha")).await;
    net.deliver(1).await?;
    gone(&net.redis, &[NAME]).await;
    Ok(())
}

/// The first connection breaks while it still carries the request, so the cleanup cannot follow it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_reader_cannot_join() -> Result<()> {
    let net: Slow = Slow::start()?;
    let others: SetnxLocker = connect(net.redis.address(), long()).await?;
    let first: LockGuard = others.lock_shared(KEY).await?;
    let locks: SetnxLocker = connect(net.proxy.address(), long()).await?;
    net.hold();
    let before: u64 = net.slow.requests();
    let reader = tokio::spawn(async move { locks.lock_shared(KEY).await?.release().await });
    becomes("the request", true, || Ok(net.slow.requests() > before)).await;
    net.pass_by();
    net.proxy.reset_all();
    soon("the retry and its release", reader).await??;
    net.deliver(1).await?;
    first.release().await?;
    ensure!(others.holder(KEY).await?.is_none(), "the delayed request has joined the readers");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_acquires_leave_nothing_to_read() -> Result<()> {
    let (redis, proxy, locks) = proxied(long().with_request_timeout(HANG_TIMEOUT.get())).await?;
    // No answer comes before all were dropped.
    proxy.set(ToClient, Stall);
    let before = redis.calls("evalsha")?;
    for number in 0..MANY {
        let mut dropped = task::spawn(locks.try_lock(KEY));
        becomes("an acquire that is executed", true, || {
            let polled = dropped.poll();
            assert!(polled.is_pending(), "the server cannot respond, but the attempt returned {polled:?}");
            Ok(redis.calls("evalsha")? > before + number)
        })
        .await;
    }
    proxy.set(ToClient, Pass);
    locks.close().await;
    gone(&redis, &[NAME, UNDONE]).await;
    let fence = redis.command(&["GET", FENCE])?.text();
    ensure!(fence.parse::<u64>().is_ok(), "beside the counter stands what each acquire reads: {fence}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_undone_acquires_are_remembered() -> Result<()> {
    let (redis, proxy, locks) = proxied(long()).await?;
    let fill = "for i = 1, 10000 do redis.call('ZADD', KEYS[1], 9e15 + i, i) end";
    redis.command(&["EVAL", fill, "1", UNDONE])?;
    for _ in 0..2 {
        // The acquire is sent twice, so that a copy might come.
        proxy.drop_next_reply();
        locks.try_lock(KEY).await?.expect("it is free").release().await?;
        ensure!(redis.command(&["ZCARD", UNDONE])?.as_int() == Some(10_000), "none or too many have gone");
    }
    Ok(())
}

/// Beside the counter, where an older version looks for the owner ids of its own late copies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notes_of_an_older_version_stay() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long()).await?;
    let [noted, over] = [(7, "9000000000000"), (8, "1")].map(|(owner, till)| format!(";{owner:032x}@{till}"));
    redis.command(&["SET", FENCE, &format!("7{noted}{over}")])?;
    for _ in 0..2 {
        let guard = locks.lock(KEY).await?;
        let fence = redis.command(&["GET", FENCE])?.text();
        ensure!(fence == format!("{}{noted}", guard.fencing_token()), "{fence}");
        guard.release().await?;
    }
    Ok(())
}

async fn begin(locks: &SetnxLocker, run: &str) -> Result<RunGuard> {
    match locks.once(KEY, &Run::named(run)).await? {
        Once::Mine(run) => Ok(run),
        Once::Done(record) => anyhow::bail!("{record}"),
    }
}

async fn last_run(locks: &SetnxLocker) -> Result<String> {
    Ok(locks.last_run(KEY).await?.context("there is no record")?.run)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_record_changes_nothing() -> Result<()> {
    let net = Slow::start()?;
    let locks = connect(net.proxy.address(), long()).await?;
    let run = begin(&locks, "1").await?;
    net.hold();
    net.pass_by();
    run.done().await?;
    begin(&locks, "2").await?.done().await?;
    net.deliver(1).await?;
    assert_eq!(last_run(&locks).await?, "2");
    Ok(())
}

#[tokio::test]
async fn a_record_is_kept_for_400_days() -> Result<()> {
    const RECORD: &str = "lock:{df}#run:orders/42";
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long()).await?;
    let run = begin(&locks, "1").await?;
    // The work is done, and would be done again if the memory were too full for its record.
    redis.command(&["CONFIG", "SET", "maxmemory", "1"])?;
    run.done().await?;
    redis.command(&["CONFIG", "SET", "maxmemory", "0"])?;
    let seconds = redis.command(&["TTL", RECORD])?.as_int().context("a number")?;
    ensure!((399..=400).contains(&(seconds / 86_400)), "{seconds} s are left");
    // As after a restart, the server does not know the scripts.
    redis.command(&["SCRIPT", "FLUSH"])?;
    assert_eq!(last_run(&locks).await?, "1");
    redis.command(&["SCRIPT", "FLUSH"])?;
    locks.forget_runs(KEY).await?;
    assert_eq!(redis.command(&["EXISTS", RECORD])?.as_int(), Some(0));
    Ok(())
}
