//! The suite that every backend passes, on a real MinIO.

use std::{process::ExitCode, sync::Arc};

use anyhow::Result;
use lock_conformance::{Data, Fixture, HANG_TIMEOUT, options_with_ttl};
use lock_core::{
    AnyLocker, Key,
    backend::{background_runtime, run_in},
    inspect::Capabilities,
};
use lock_object::{ObjectLocker, ObjectRegister, Options};
use lock_register::Register;
use test_cluster::{Minio, given::Front};
use tokio::runtime::Handle;

struct ObjectFixture {
    minio: Minio,
    /// The proxy through which the suite's clients connect, so that they can be counted.
    front: Front,
    /// Reads and changes records without going through the proxy.
    operator: Arc<ObjectRegister>,
    /// Drives the operator's connections, which outlive the runtime of any one test.
    runtime: Handle,
}

impl Fixture for ObjectFixture {
    const NAME: &'static str = "object";
    const CAPABILITIES: Capabilities = ObjectLocker::CAPABILITIES;
    /// Each request costs MinIO several milliseconds of CPU time, so more would starve renewals on two cores.
    const CONCURRENCY: usize = 4;
    const LISTS_HOLDERS: bool = true;
    const HAS_NOTIFICATIONS: bool = false;
    const IS_REGISTER: bool = true;
    /// More than one page of a listing.
    const MANY_KEYS: usize = 40;

    async fn start() -> Result<Self> {
        let minio = Minio::start()?;
        let front = Front::of([minio.url()])?;
        let options = options_with_ttl(HANG_TIMEOUT.get()).with_prefix(front.prefix());
        let locker = ObjectLocker::connect(minio.url(), options).await?;
        let operator = Arc::clone(locker.backend().store().register());
        Ok(Self { minio, front, operator, runtime: background_runtime()? })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        let operator = Arc::clone(&self.operator);
        let key = key.clone();
        let record = run_in(&self.runtime, async move { operator.read(&key).await }).await?;
        Ok(usize::from(record.is_some_and(|(state, _)| state.holder.is_some())))
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, url) = Front::parts(address);
        ObjectLocker::connect(url, options.clone().with_prefix(prefix)).await.map(AnyLocker::from)
    }

    /// Frees the record instead of deleting it, because this MinIO lets a renewal re-create a deleted object.
    async fn lose(&self, key: &Key) -> Result<()> {
        let operator = Arc::clone(&self.operator);
        let key = key.clone();
        let free = async move {
            while let Some((mut state, version)) = operator.read(&key).await? {
                state.holder = None;
                if operator.write(&state, Some(&version)).await?.is_some() {
                    break;
                }
            }
            Ok(())
        };
        Ok(run_in(&self.runtime, free).await?)
    }

    async fn lose_data(&self, _: &Key) -> Result<()> {
        self.minio.restart_without_data()
    }

    async fn pause(&self) -> Result<()> {
        self.minio.pause()
    }

    async fn resume(&self) -> Result<()> {
        self.minio.resume()
    }

    async fn maintain(&self) -> Result<()> {
        self.minio.restart()
    }

    async fn restart(&self, data: Data) -> Result<()> {
        match data {
            Data::Kept => self.minio.restart(),
            Data::Erased => self.minio.restart_without_data(),
        }
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<ObjectFixture>()
}
