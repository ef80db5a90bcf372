//! Which calls fail because they would wait for their own scope. The `scoped` properties cover each async form.

use std::fmt::Debug;

use futures_util::FutureExt;
use lock_conformance::assert_rejected;
use lock_core::{AnyLocker, Effect, OptionalExt, Result, Traced};

use super::*;

const KEY: &str = "orders/42";
const BRIEFLY: Duration = Duration::from_millis(1);

fn locker() -> Memory {
    memory(&MemoryServer::default(), &Options::default())
}

#[track_caller]
fn assert_nested(result: Result<impl Debug>) {
    let error = assert_rejected(result, ErrorKind::InvalidInput, "not reentrant");
    assert_eq!((error.effect(), error.is_transient()), (Effect::None, false));
}

#[tokio::test]
async fn wrappers_blocking_calls_and_run_see_the_scope() -> Result<()> {
    let locks = locker();
    let wrapper = AnyLocker::from(locks.observed(Traced));
    let guard = locks.try_lock(KEY).await?;
    let inner = async |_: &LockGuard| wrapper.lock_timeout(KEY, BRIEFLY).await.optional();
    assert_nested(guard.run_and_release(async |_| locks.with_lock("between", inner).await).await);
    assert_nested(locks.blocking().with_lock(KEY, |_| wrapper.blocking().lock_timeout(KEY, BRIEFLY)));
    assert_nested(locks.blocking().lead(KEY, |_| wrapper.blocking().lead(KEY, |_| ()))?);
    assert_nested(locks.lock(KEY).await?.run(locks.lock_timeout(KEY, BRIEFLY)).await?);
    assert_nested(locks.lock_all([KEY]).await?.run(locks.lock_timeout(KEY, BRIEFLY)).await?);
    Ok(())
}

#[tokio::test]
async fn lock_all_fails_before_it_waits_for_an_earlier_key() -> Result<()> {
    let locks = locker();
    let (_earlier, guard) = (locks.lock("a").await?, locks.lock("b").await?);
    assert_nested(guard.run(soon("the call", locks.lock_all(["a", "b"]))).await?);
    assert_nested(guard.run(locks.lock_all_timeout(["a", "b"], BRIEFLY)).await?);
    Ok(())
}

#[tokio::test]
async fn a_wait_for_permits_fails_only_if_its_scopes_leave_too_few() -> Result<()> {
    let locks = locker();
    let permits = locks.permits(KEY, 3);
    let first = permits.acquire().await?;
    let work = async {
        assert_nested(soon("the call", permits.acquire_many(3)).await);
        locks.permits("other", 1).acquire().await?.release().await?;
        let rest = permits.acquire_many(2).await?;
        assert_nested(rest.run(permits.acquire_timeout(BRIEFLY)).await?);
        assert!(rest.run(permits.acquire_timeout(Duration::ZERO)).await?.optional()?.is_none());
        rest.run(locks.permits(KEY, 4).acquire()).await??.release().await
    };
    first.run(first.run(work)).await??
}

#[tokio::test]
async fn calls_that_cannot_wait_for_themselves_are_not_rejected() -> Result<()> {
    let locks = locker();
    let work = async |_: &LockGuard| {
        assert!(locks.try_lock(KEY).await.optional()?.is_none());
        assert!(locks.lock_timeout(KEY, Duration::ZERO).await.optional()?.is_none());
        assert!(locks.lock_all_timeout([KEY], Duration::ZERO).await.optional()?.is_none());
        locker().lock(KEY).await?.release().await
    };
    locks.with_lock(KEY, work).await?;
    let panics = locks.with_lock(KEY, async |_| -> Result<()> { panic!("leaves the scope") });
    std::panic::AssertUnwindSafe(panics).catch_unwind().await.expect_err("the work panics");
    locks.lock(KEY).await?.release().await
}

#[tokio::test]
async fn a_call_that_fails_without_waiting_keeps_its_error() -> Result<()> {
    let locks = locker();
    let guard = locks.lock(KEY).await?;
    assert_eq!(guard.run(locks.lock_shared(KEY)).await?.unwrap_err().kind(), ErrorKind::Unsupported);
    locks.close().await;
    assert_eq!(guard.run(locks.lock(KEY)).await?.unwrap_err().kind(), ErrorKind::Closed);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_work_can_acquire_its_key_again_after_a_loss() -> Result<()> {
    let server = MemoryServer::default();
    let locks = memory(&server, &Options::default()).blocking();
    let result = locks.with_lock(KEY, |guard| {
        server.forget(guard.key());
        guard.verify().expect_err("the lock is lost");
        locks.lock(KEY)?.release()
    });
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Lost);
    Ok(())
}

#[test]
fn another_task_that_the_work_happens_to_run_can_wait() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let locks = runtime.block_on(async { locker() });
    let other = locks.clone();
    let waiter = runtime.spawn(async move { other.lock(KEY).await?.release().await });
    locks.blocking().with_lock(KEY, |_| {
        runtime.block_on(tokio::task::yield_now());
        assert_nested(runtime.block_on(locks.lock_timeout(KEY, BRIEFLY)));
        anyhow::Ok(())
    })?;
    Ok(runtime.block_on(waiter)??)
}
