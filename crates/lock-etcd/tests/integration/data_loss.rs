//! A cluster that has lost its data or was restored, while clients were connected.

use lock_conformance::assert_paused;

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_recover_after_data_loss() -> Result<()> {
    let cluster = stable_cluster().start_cluster(3)?;
    let options = || generous_timeouts().with_recovery_pause(false);
    let lockers = try_join_all((0..2).map(|_| connect(cluster.urls(), options()))).await?;
    let guard = lockers[0].lock("a").await?;
    cluster.restart_without_data()?;
    // A new client may be the first there.
    assert_usable(&connect(cluster.urls(), generous_timeouts()).await?, "b").await;
    soon("the loss", guard.lost()).await;
    assert_usable(&lockers[0], "a").await;
    assert_usable(&lockers[1], "a").await;
    Ok(())
}

/// The client has seen no token, and its session expires during the outage, so the ID is its only evidence.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_cluster_id_pauses_an_idle_client() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks =
        eventually("a session", HANG_TIMEOUT.get(), || connect(etcd.url(), options_with_ttl(TTL.get())))
            .await;
    etcd.kill()?;
    time::sleep(TTL.get()).await; // why: only a guard could report that the session has expired
    etcd.restart_without_data()?;
    assert_paused(&locks, "the cluster has lost its data").await;
    let guard = soon("the end of the pause", locks.try_lock("a")).await.context("the key is free")?;
    Ok(guard.release().await?)
}

/// The backup has the client's session and the cluster ID, so the token is its only evidence.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_backup_pauses_a_client_that_has_seen_a_later_token() -> Result<()> {
    let etcd = Etcd::start()?;
    let locks = connect(etcd.url(), long_ttl()).await?;
    etcd.back_up()?;
    // The cleanup of an attempt that fails during the restart raises the revision too.
    for _ in 0..20 {
        assert_usable(&locks, "a").await;
    }
    etcd.restore()?;
    assert_paused(&locks, "has returned to an earlier state").await;
    Ok(())
}
