//! An application outside the workspace that acquires a lock on Redis and on etcd.

use anyhow::{Context, Result, ensure};
use lock_etcd::EtcdLocker;
use lock_setnx::{AnyLocker, Options, SetnxLocker};

#[tokio::main]
async fn main() -> Result<()> {
    println!("Kubernetes: parsed {}", "kube:http://127.0.0.1:8001/jobs".parse::<lock_kube::Target>()?);
    println!("S3: parsed {}", lock_object::Target::new("s3://locks?endpoint=http://127.0.0.1:9000")?);
    let options = || Options::default().with_prefix("outside");
    let redis = SetnxLocker::connect(env_var("LOCK_TEST_REDIS")?, options()).await?;
    check_locking("Redis", redis.into()).await?;
    let etcd = EtcdLocker::connect(env_var("LOCK_TEST_ETCD")?, options()).await?;
    check_locking("etcd", etcd.into()).await
}

fn env_var(variable: &str) -> Result<String> {
    std::env::var(variable).with_context(|| format!("{variable} is not set"))
}

async fn check_locking(name: &str, locks: AnyLocker) -> Result<()> {
    let guard = locks.try_lock("orders/42").await?.context("the key was already locked")?;
    ensure!(locks.try_lock("orders/42").await?.is_none(), "a held lock was acquired a second time");
    println!("{name}: acquired a lock with fencing token {}", guard.fencing_token());
    guard.release().await?;
    locks.close().await;
    Ok(())
}
