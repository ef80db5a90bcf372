//! What goes over the wire: one request to each server to acquire, and one to release.

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_step_costs_each_server_one_request() -> Result<()> {
    let set = Set::start(5)?;
    let locks = set.locker(patient()).await?;
    let mut expected = set.requests();
    for _ in 0..3 {
        let guard = locks.lock(KEY).await?;
        expected.iter_mut().for_each(|requests| *requests += 1);
        becomes("the requests", expected.clone(), || Ok(set.requests())).await;
        guard.release().await?;
        expected.iter_mut().for_each(|requests| *requests += 1);
        becomes("the requests", expected.clone(), || Ok(set.requests())).await;
    }
    Ok(())
}

/// Newer servers forget a script that came by `EVAL`, once 500 others have come that way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_of_others_cost_no_connection() -> Result<()> {
    let set = Set::start(3)?;
    let locks = set.locker(patient()).await?;
    let connections = || set.proxies.iter().map(Proxy::connections).collect::<Vec<_>>();
    let before = connections();
    for redis in &set.servers {
        let mut other = redis.connect(HANG_TIMEOUT.get())?;
        for number in 0..600 {
            other.call(&["EVAL", &format!("return {number}"), "0"])?;
        }
    }
    cycle(&locks).await?;
    ensure!(connections() == before, "{:?}, not {before:?}", connections());
    Ok(())
}

/// Somebody took the end from the keys: that they are never free is no reason to look all the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_without_end_is_not_polled() -> Result<()> {
    let set = Set::start(3)?;
    let guard = set.direct().await?.lock(KEY).await?;
    set.has_votes(3).await;
    set.number(&["PERSIST", NAME], 1).await;
    let waiting = wait(&*set.locker(long()).await?, KEY);
    set.stand(1).await;
    set.listen(1).await;
    set.silence().await;
    guard.release().await?;
    Ok(served(waiting).await.release().await?)
}
