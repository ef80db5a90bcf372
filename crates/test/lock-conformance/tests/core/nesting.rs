//! Which calls get the warning about locking a key inside its own scope. The `scoped` properties cover each async form.

use futures_util::FutureExt;
use lock_core::{AnyLocker, Result, Traced};

use super::*;

const BRIEFLY: Duration = Duration::from_millis(1);

fn locker() -> Memory {
    log::capture();
    memory(&MemoryServer::default(), &Options::default())
}

fn warnings(key: &str) -> usize {
    log::warnings_containing(key).iter().filter(|line| line.contains("possible deadlock")).count()
}

#[tokio::test]
async fn wrappers_blocking_calls_and_run_see_the_scope() -> Result<()> {
    let (locks, key) = (locker(), "nested-in-a-wrapper");
    let wrapper = AnyLocker::from(locks.observed(Traced));
    let guard = locks.try_lock(key).await?.expect("the key is free");
    let inner = async |_: &LockGuard| wrapper.try_lock_for(key, BRIEFLY).await;
    guard.run_and_release(async |_| locks.with_lock("between", inner).await).await?;
    assert_eq!(warnings(key), 1);
    locks.blocking().with_lock(key, |_| wrapper.blocking().try_lock_for(key, BRIEFLY))?;
    assert_eq!(warnings(key), 2);
    locks.lock(key).await?.run(locks.try_lock_for(key, BRIEFLY)).await??;
    locks.lock_all([key]).await?.run(locks.try_lock_for(key, BRIEFLY)).await??;
    assert_eq!(warnings(key), 4);
    Ok(())
}

#[tokio::test]
async fn calls_that_cannot_wait_for_themselves_get_no_warning() -> Result<()> {
    let (locks, key) = (locker(), "nested-correctly");
    let work = async |_: &LockGuard| {
        assert!(locks.try_lock(key).await?.is_none());
        assert!(locks.try_lock_for(key, Duration::ZERO).await?.is_none());
        locker().lock(key).await?.release().await
    };
    locks.with_lock(key, work).await?;
    let permits = locks.permits(key, 2);
    permits.acquire().await?.run_and_release(async |_| permits.acquire().await?.release().await).await?;
    let panics = locks.with_lock(key, async |_| -> Result<()> { panic!("leaves the scope") });
    std::panic::AssertUnwindSafe(panics).catch_unwind().await.expect_err("the work panics");
    locks.lock(key).await?.release().await?;
    assert_eq!(warnings(key), 0);
    Ok(())
}
