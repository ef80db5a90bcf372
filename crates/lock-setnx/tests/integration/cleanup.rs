//! How delayed and duplicate requests are cleaned up, and what that costs later acquires.

use lock_setnx::{LossReason, Once, Run, RunGuard};
use tokio_test::task;

use crate::common::*;

const UNDONE: &str = "lock:{df}#fence:undone";
/// More undone claims than would be reasonable in the fence counter's value.
const MANY: u64 = 150;

/// A Redis server behind a network that can stall the existing connections while new ones work.
struct SlowNetwork {
    redis: Redis,
    slow: Proxy,
    proxy: Proxy,
}

impl SlowNetwork {
    fn start() -> Result<Self> {
        let redis = Redis::start()?;
        let slow = Proxy::start(redis.address())?;
        Ok(Self { proxy: Proxy::start(slow.address())?, slow, redis })
    }

    fn stall(&self) {
        self.slow.set(ToServer, Stall);
    }

    /// Routes new connections around the stalled proxy.
    fn bypass(&self) {
        self.proxy.retarget(self.redis.address());
    }

    /// Delivers the stalled requests, and waits until the server has run `scripts` more scripts.
    async fn deliver(&self, scripts: u64) -> Result<()> {
        let before = self.redis.calls("evalsha")?;
        self.slow.set(ToServer, Pass);
        becomes("the delayed requests", true, || Ok(self.redis.calls("evalsha")? >= before + scripts)).await;
        Ok(())
    }
}

/// An undo over another connection could overtake the acquire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cleanup_runs_after_a_delayed_acquire() -> Result<()> {
    let net = SlowNetwork::start()?;
    let locks = connect(net.proxy.address(), long_ttl()).await?;
    net.stall();
    net.bypass();
    assert_rejected(locks.try_lock(KEY).await, ErrorKind::Unavailable, "");
    // The unresponsive connection was retired, so other locks immediately use a new one.
    locks.lock("another").await?.release().await?;
    ensure!(net.proxy.connections() >= 2);
    becomes("the cleanup", Some(1), || Ok(net.redis.command(&["EXISTS", UNDONE])?.as_int())).await;
    net.deliver(1).await?;
    wait_until_deleted(&net.redis, &[NAME]).await;
    Ok(())
}

/// The first connection breaks while it still carries the request, so the cleanup cannot follow it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_reader_cannot_join() -> Result<()> {
    let net = SlowNetwork::start()?;
    let others = connect(net.redis.address(), long_ttl()).await?;
    let first = others.lock_shared(KEY).await?;
    let locks = connect(net.proxy.address(), long_ttl()).await?;
    net.stall();
    let before: u64 = net.slow.requests();
    let reader = tokio::spawn(async move { locks.lock_shared(KEY).await?.release().await });
    becomes("the request", true, || Ok(net.slow.requests() > before)).await;
    net.bypass();
    net.proxy.reset_all();
    soon("the retry and its release", reader).await??;
    net.deliver(1).await?;
    first.release().await?;
    ensure!(others.holder(KEY).await?.is_none(), "the delayed request has joined the readers");
    Ok(())
}

/// If a lock is deleted while a duplicate of its acquire is in flight, the duplicate creates it again with the same
/// owner ID and a new token. Another client may have held the lock in between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_fails_if_the_lock_has_a_new_token() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), short_ttl()).await?;
    let guard = locks.lock(KEY).await?;
    let value = redis.command(&["GET", NAME])?.text();
    let (owner, _) = value.split_once(':').context("the value has no token")?;
    redis.command(&["SET", NAME, &format!("{owner}:{}", guard.fencing_token().get() + 2)])?;
    soon("the loss", guard.lost()).await;
    assert_eq!(guard.loss_reason(), Some(LossReason::NotOwner));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_acquires_leave_no_marks_on_the_counter() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl().with_request_timeout(HANG_TIMEOUT.get())).await?;
    // Hold back the responses until all acquires have been dropped.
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
    wait_until_deleted(&redis, &[NAME, UNDONE]).await;
    let fence = redis.command(&["GET", FENCE])?.text();
    ensure!(fence.parse::<u64>().is_ok(), "the counter has marks, which every acquire has to read: {fence}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undone_claims_are_capped_at_ten_thousand() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    let fill = "for i = 1, 10000 do redis.call('ZADD', KEYS[1], 9e15 + i, i) end";
    redis.command(&["EVAL", fill, "1", UNDONE])?;
    for _ in 0..2 {
        // The acquire is retried, so the release has to expect a delayed request.
        proxy.drop_next_reply();
        locks.try_lock(KEY).await?.release().await?;
        ensure!(
            redis.command(&["ZCARD", UNDONE])?.as_int() == Some(10_000),
            "exactly one old claim must be removed"
        );
    }
    Ok(())
}

/// A stored fence counter can have the owner IDs of undone claims as marks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn marks_with_owner_ids_are_preserved() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let [active, expired] =
        [(7, "9000000000000"), (8, "1")].map(|(owner, expiry)| format!(";{owner:032x}@{expiry}"));
    redis.command(&["SET", FENCE, &format!("7{active}{expired}")])?;
    for _ in 0..2 {
        let guard = locks.lock(KEY).await?;
        let fence = redis.command(&["GET", FENCE])?.text();
        ensure!(fence == format!("{}{active}", guard.fencing_token()), "{fence}");
        guard.release().await?;
    }
    Ok(())
}

async fn start_run(locks: &SetnxLocker, run: &str) -> Result<RunGuard> {
    match locks.once(KEY, &Run::named(run)).await? {
        Once::Mine(run) => Ok(run),
        Once::Done(record) => anyhow::bail!("{record}"),
    }
}

async fn last_run(locks: &SetnxLocker) -> Result<String> {
    Ok(locks.last_run(KEY).await?.context("there is no record")?.run)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_run_history_write_has_no_effect() -> Result<()> {
    let net = SlowNetwork::start()?;
    let locks = connect(net.proxy.address(), long_ttl()).await?;
    let run = start_run(&locks, "1").await?;
    net.stall();
    net.bypass();
    run.done().await?;
    start_run(&locks, "2").await?.done().await?;
    net.deliver(1).await?;
    assert_eq!(last_run(&locks).await?, "2");
    Ok(())
}

#[tokio::test]
async fn run_history_is_stored_for_400_days() -> Result<()> {
    const RECORD: &str = "lock:{df}#run:orders/42";
    let redis = Redis::start()?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let run = start_run(&locks, "1").await?;
    // The job would run again if a full server rejected its record.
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
