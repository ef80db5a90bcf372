//! A permission that is revoked for a moment costs no completed work, no lock and no position in a queue.

use lock_setnx::{Once, Run};

use crate::common::*;

/// Denies all scripts until the server has rejected one. Returns the output of `call`, which must send that script.
async fn with_brief_denial<T>(redis: &Redis, call: impl Future<Output = T>) -> Result<T> {
    redis.command(&["ACL", "LOG", "RESET"])?;
    redis.command(&["ACL", "SETUSER", "clerk", "-@scripting"])?;
    let repair = async {
        becomes("a rejection", true, || Ok(format!("{:?}", redis.command(&["ACL", "LOG"])?) != "Array([])"))
            .await;
        redis.command(&["ACL", "SETUSER", "clerk", "+@scripting"])
    };
    let (output, repaired) = tokio::join!(call, repair);
    repaired.map(|_| output)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_completed_run_is_recorded() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(with_user(&redis, &[])?, long_ttl()).await?;
    let Once::Mine(run) = locks.once(KEY, &Run::named("first")).await? else { panic!("the run is pending") };
    Ok(with_brief_denial(&redis, run.done()).await??)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_detached() -> Result<()> {
    const TICKET: &str = "0123456789abcdef0123456789abcdef";
    let redis = Redis::start()?;
    let locks = connect(with_user(&redis, &[])?, long_ttl().with_ttl(Duration::from_secs(60))).await?;
    with_brief_denial(&redis, locks.lock(KEY).await?.detach(TICKET, Duration::from_secs(60))).await??;
    Ok(locks.resume(KEY, TICKET).await?.release().await?)
}

/// This semaphore is too large to work without its queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_stays_in_the_queue_of_its_semaphore() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect(with_user(&redis, &[])?, long_ttl()).await?;
    let permits = locks.permits("gpu", 65);
    let mut held = try_join_all((0..65).map(|_| permits.acquire())).await?;
    let waiter = tokio::spawn(async move { permits.acquire().await });
    let tickets = || Ok(redis.command(&["ZCARD", "lock:{permits}#tickets:gpu#permit"])?.as_int());
    becomes("the tickets", Some(1), tickets).await;
    with_brief_denial(&redis, async {}).await?;
    held.remove(0).release().await?;
    Ok(soon("the permit", waiter).await??.release().await?)
}
