//! A crash of the whole control plane.

use anyhow::{Context, Result};
use lock_conformance::{HANG_TIMEOUT, do_run, eventually};
use lock_kube::KubeLocker;
use test_cluster::Kube;

use crate::common::{IN_USE, kube, long_ttl};

#[tokio::test(flavor = "multi_thread")]
async fn locks_tokens_and_runs_survive_a_crash_of_the_api_server_and_etcd() -> Result<()> {
    let _exclusive = IN_USE.write().await;
    let kube: &Kube = kube()?;
    let options = long_ttl().with_ttl(20 * HANG_TIMEOUT.get());
    let locks = KubeLocker::connect(kube.url_in(&kube.create_namespace()?), options).await?;
    do_run(&locks, "job", "1").await;
    let guard = locks.lock("leader").await?;
    let token = guard.fencing_token();

    kube.kill()?;
    kube.etcd().restart()?;
    kube.restart()?;

    eventually("the lock to be verified", HANG_TIMEOUT.get(), || guard.verify()).await;
    assert_eq!(locks.last_run("job").await?.context("the run history is gone")?.run, "1");
    guard.release().await?;
    let next = locks.lock("leader").await?;
    assert!(next.fencing_token() > token);
    Ok(next.release().await?)
}
