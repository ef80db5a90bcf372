//! The scoped forms, so that a property can check all of them in the same way.

use anyhow::{Context, Result, bail};
use lock_core::{AnyLocker, BlockingLocker, BlockingOnce, Key, Once, Run, backend::BoxFuture};
use serde::{Deserialize, Serialize};

use crate::AnyFixture;

/// A way to run work under a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum Form {
    Lock,
    TryLock,
    Shared,
    Permit,
    SeveralPermits,
    SeveralKeys,
    Job,
    Leader,
}

impl Form {
    /// Returns the forms that the backend supports.
    pub(crate) fn all(fx: &AnyFixture) -> Vec<Self> {
        let mut forms = vec![
            Self::Lock,
            Self::TryLock,
            Self::Permit,
            Self::SeveralPermits,
            Self::SeveralKeys,
            Self::Leader,
        ];
        forms.extend(fx.capabilities.shared.then_some(Self::Shared));
        forms.extend(fx.capabilities.runs.then_some(Self::Job));
        forms
    }

    /// Returns the keys that this form locks for `name`.
    pub(crate) fn keys(self, name: &Key) -> Vec<Key> {
        let suffixes: &[&str] = match self {
            Self::Permit => &["#permit0"],
            Self::SeveralPermits => &["#permit0", "#permit1"],
            Self::SeveralKeys => &["-a", "-b"],
            _ => &[""],
        };
        suffixes.iter().map(|suffix| Key::new(&format!("{name}{suffix}")).expect("a short key")).collect()
    }

    /// Runs `work` in the async form.
    pub(crate) async fn run(
        self,
        locks: &AnyLocker,
        name: &Key,
        work: BoxFuture<'_, Result<()>>,
    ) -> Result<()> {
        let key = name.as_str();
        match self {
            Self::Lock => locks.with_lock(key, async |_| work.await).await,
            Self::TryLock => locks.try_with_lock(key, async |_| work.await).await?.context("the key is held"),
            Self::SeveralPermits => {
                locks.permits(key, 2).acquire_many(2).await?.run_and_release(async |_| work.await).await
            }
            Self::Shared => locks.with_lock_shared(key, async |_| work.await).await,
            Self::Permit => {
                locks.permits(key, 1).acquire().await?.run_and_release(async |_| work.await).await
            }
            Self::SeveralKeys => {
                locks.lock_all(self.keys(name)).await?.run_and_release(async |_| work.await).await
            }
            Self::Job => match locks.once(key, &Run::named("1")).await? {
                Once::Mine(job) => job.run_and_release(async |_| work.await).await,
                Once::Done(record) => bail!("{record}"),
            },
            Self::Leader => {
                let mut work = Some(work);
                locks.lead(key, |_| work.take().expect("the leader keeps its lock")).await?
            }
        }
    }

    /// Runs `work` in the blocking form.
    pub(crate) fn run_blocking(
        self,
        locks: &BlockingLocker,
        name: &Key,
        work: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        match self {
            Self::Lock => locks.with_lock(name, |_| work()),
            Self::TryLock => locks.try_with_lock(name, |_| work())?.context("the key is held"),
            Self::SeveralPermits => locks.permits(name, 2).acquire_many(2)?.run_and_release(|_| work()),
            Self::Shared => locks.with_lock_shared(name, |_| work()),
            Self::Permit => locks.permits(name, 1).acquire()?.run_and_release(|_| work()),
            Self::SeveralKeys => locks.lock_all(self.keys(name))?.run_and_release(|_| work()),
            Self::Job => match locks.once(name, &Run::named("1"))? {
                BlockingOnce::Mine(job) => job.run_and_release(|_| work()),
                BlockingOnce::Done(record) => bail!("{record}"),
            },
            Self::Leader => locks.lead(name, |_| work())?,
        }
    }
}
