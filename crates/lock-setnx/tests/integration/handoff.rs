//! Direct handoffs: which waiters a release grants the key to, and how long their lease is.

use crate::common::*;

/// Returns whether the lock's value is a grant, as opposed to a reservation or nothing.
fn is_granted(redis: &Redis) -> Result<bool> {
    Ok(redis.command(&["GET", NAME])?.text().contains(':'))
}

/// Waits until there is one waiter, and moves its time of arrival to `ago` before now.
async fn backdate_waiter(redis: &Redis, ago: Duration) -> Result<()> {
    wait_for_queue_len(redis, 1).await;
    let seconds: u64 = redis.command(&["TIME"])?.texts()[0].parse()?;
    let score = (Duration::from_secs(seconds + 1) - ago).as_micros().to_string();
    let waiter = redis.command(&["ZRANGE", QUEUE, "0", "0"])?.texts().concat();
    redis.command(&["ZADD", QUEUE, &score, &waiter]).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_waiter_gets_no_lease_once_it_is_old_or_has_opted_out() -> Result<()> {
    for (is_direct, waited) in [(true, Duration::from_secs(4)), (false, Duration::ZERO)] {
        let (redis, proxy, locks) = proxied(long_ttl().with_direct_handoff(is_direct)).await?;
        let others = connect(redis.address(), long_ttl()).await?;
        let guard = others.lock(KEY).await?;
        let _unresponsive = wait(&locks, KEY);
        backdate_waiter(&redis, waited).await?;
        proxy.set(ToClient, Stall);
        guard.release().await?;
        ensure!(!is_granted(&redis)?, "direct: {is_direct}");
        served(wait(&others, KEY)).await.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_notification_does_not_lengthen_the_lease() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl().with_drift(0.0)).await?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let waiter = wait(&locks, KEY);
    backdate_waiter(&redis, Duration::ZERO).await?;
    proxy.set(ToClient, Stall);
    guard.release().await?;
    // why: the delay is what a lease that was counted from the notification would gain
    time::sleep(Duration::from_millis(300)).await;
    proxy.set(ToClient, Pass);
    let next = served(waiter).await;
    let stored = locks.holder(KEY).await?.and_then(|holder| holder.free_in).context("the key is held")?;
    let valid = next.remaining();
    ensure!(valid <= stored, "valid for {valid:?}, but stored for {stored:?}");
    Ok(next.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_gives_up_frees_a_key_that_it_was_granted() -> Result<()> {
    let (redis, proxy, locks) = proxied(long_ttl()).await?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let waiter = wait(&locks, KEY);
    backdate_waiter(&redis, Duration::ZERO).await?;
    proxy.set(ToClient, Stall);
    guard.release().await?;
    waiter.abort();
    wait_until_deleted(&redis, &[NAME, QUEUE]).await;
    Ok(())
}

/// The test publishes a grant that the server doesn't have, as after a crash or an eviction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_that_may_be_unsynced_outdated_or_unwanted_is_only_a_hint() -> Result<()> {
    const AN_HOUR_LATER: u64 = 3_600_000_000;
    let mut accepted = Vec::new();
    for (case, appendonly, is_direct, token_offset) in [
        ("unsynced", "yes", true, AN_HOUR_LATER),
        ("outdated", "no", true, 0),
        ("unwanted", "no", false, AN_HOUR_LATER),
        ("trusted", "no", true, AN_HOUR_LATER),
    ] {
        let redis = Redis::start()?;
        let locks = connect(redis.address(), long_ttl().with_direct_handoff(is_direct)).await?;
        let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
        redis.command(&["CONFIG", "SET", "appendonly", appendonly])?;
        let waiter = wait(&locks, KEY);
        wait_for_queue_len(&redis, 1).await;
        let entry = redis.command(&["ZRANGE", QUEUE, "0", "0"])?.texts().concat();
        let (owner, channel) = entry.split_once('!').context("the waiter is subscribed")?;
        let token = guard.fencing_token().get() + token_offset;
        let acquires = redis.calls("time")?;
        redis.command(&["PUBLISH", channel, &format!("{owner}:{token} {NAME}")])?;
        becomes("a reaction", true, || Ok(waiter.is_finished() || redis.calls("time")? > acquires)).await;
        guard.release().await?;
        if served(waiter).await.fencing_token().get() == token {
            accepted.push(case);
        }
    }
    assert_eq!(accepted, ["trusted"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_confirms_a_grant_without_writing() -> Result<()> {
    let redis = Redis::builder().persistence(Persistence::AofAlways).start()?;
    let guard = connect(redis.address(), long_ttl()).await?.lock(KEY).await?;
    let locks = connect(redis.address(), long_ttl()).await?;
    let waiter = wait(&locks, KEY);
    backdate_waiter(&redis, Duration::ZERO).await?;
    let renewals = redis.calls("pexpire")?;
    guard.release().await?;
    let next = served(waiter).await;
    assert_eq!(redis.calls("pexpire")?, renewals);
    Ok(next.release().await?)
}
