//! `also_locking` on two unlike backends. These fixtures are here because this crate depends on all of them.

use std::{fs, process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use lock_any::Address;
use lock_conformance::{Data, Fixture, eventually, run};
use lock_core::{
    AnyLocker, Evict, Key, Options, Permit,
    inspect::{Capabilities, Identity, Scope},
};
use lock_etcd::EtcdLocker;
use lock_file::FileLocker;
use lock_setnx::SetnxLocker;
use tempfile::TempDir;
use test_cluster::scaled;

use crate::{
    fixture::Sharded,
    servers::{Kind, Servers},
    setnx::RedisAdmin,
};

/// The values of `LOCK_TEST_SECONDARY`, each with the primary backend first.
const NAMES: [&str; 6] =
    ["etcd-redis", "redis-etcd", "files-redis", "redis-files", "sharded-redis", "redis-sharded"];

pub(crate) fn run_pair(name: &str) -> ExitCode {
    match NAMES.iter().position(|known| *known == name) {
        Some(0) => run::<Pair<Etcd, Redis, 0>>(),
        Some(1) => run::<Pair<Redis, Etcd, 1>>(),
        Some(2) => run::<Pair<Files, Redis, 2>>(),
        Some(3) => run::<Pair<Redis, Files, 3>>(),
        Some(4) => run::<Pair<Sharded<RedisAdmin>, Redis, 4>>(),
        Some(5) => run::<Pair<Redis, Sharded<RedisAdmin>, 5>>(),
        _ => {
            eprintln!("LOCK_TEST_SECONDARY must be one of {NAMES:?}, not {name:?}");
            ExitCode::FAILURE
        }
    }
}

struct Pair<A, B, const NAME: usize>(A, B);

impl<A: Fixture, B: Fixture, const NAME: usize> Fixture for Pair<A, B, NAME> {
    const NAME: &'static str = NAMES[NAME];
    const GROUPS: Option<&'static [&'static str]> = Some(&["exit", "lease", "max_hold", "permits", "run"]);
    const IS_PAIRED_WITH_FILES: bool =
        matches!(A::CAPABILITIES.scope, Scope::Machine) || matches!(B::CAPABILITIES.scope, Scope::Machine);
    const CAPABILITIES: Capabilities = {
        let mut both = A::CAPABILITIES.with_max_permits(Permit::MAX_SLOTS).with_secondary();
        both.scope = Scope::Servers;
        both.shared &= B::CAPABILITIES.shared;
        both
    };

    async fn start() -> Result<Self> {
        Ok(Self(A::start().await?, B::start().await?))
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        Ok(self.0.traces(key).await?.max(self.1.traces(key).await?))
    }

    fn address(&self) -> Option<String> {
        Some(format!("{} and {}", self.0.address()?, self.1.address()?))
    }

    /// Only one side gets the maximum hold time, so the pair has to free the other. That is Redis only beside files.
    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (a, b) = address.split_once(" and ").unwrap_or_default();
        let unlimited = &options.clone().with_max_hold(None);
        let limits_primary = B::NAME == Files::NAME || ![Redis::NAME, Files::NAME].contains(&A::NAME);
        let (primary, secondary) = if limits_primary { (options, unlimited) } else { (unlimited, options) };
        Ok(A::connect(a, primary).await?.also_locking(B::connect(b, secondary).await?).into())
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        // The primary lock already keeps other clients out while its holder is still acquiring the secondary one.
        eventually("the secondary lock", scaled(Duration::from_secs(5)), || self.1.lose(key)).await;
        // The holder may have noticed that loss, and released the primary lock itself.
        let _ = self.0.lose(key).await;
        Ok(())
    }

    async fn pin(&self, key: &Key) -> Box<dyn Send> {
        Box::new((self.0.pin(key).await, self.1.pin(key).await))
    }

    async fn pause(&self) -> Result<()> {
        self.0.pause().await.and(self.1.pause().await)
    }

    async fn resume(&self) -> Result<()> {
        self.0.resume().await.and(self.1.resume().await)
    }

    async fn restart(&self, data: Data) -> Result<()> {
        self.0.restart(data).await.and(self.1.restart(data).await)
    }
}

type Etcd = Server<true>;
type Redis = Server<false>;

struct Server<const IS_ETCD: bool> {
    servers: Servers,
    url: String,
    operator: AnyLocker,
}

impl<const IS_ETCD: bool> Fixture for Server<IS_ETCD> {
    const NAME: &'static str = if IS_ETCD { "etcd" } else { "redis" };
    const CAPABILITIES: Capabilities =
        if IS_ETCD { EtcdLocker::CAPABILITIES } else { SetnxLocker::CAPABILITIES };

    async fn start() -> Result<Self> {
        let kind = if IS_ETCD { Kind::Etcd } else { Kind::Redis };
        let servers = Servers::start(kind)?;
        let url = kind.address(&servers.urls()[0]);
        let operator = Self::connect(&url, &Options::default().with_ttl(Options::MAX_TTL)).await?;
        Ok(Self { servers, url, operator })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        Ok(self.operator.holder(key.as_str()).await?.iter().count())
    }

    fn address(&self) -> Option<String> {
        Some(self.url.clone())
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        Address::new(address)?.connect(options.clone()).await
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        let holder = self.operator.holder(key.as_str()).await?.context("the key is not held")?;
        self.operator.evict(&holder, Evict::AtOnce, Identity::here("operator")).await?;
        Ok(())
    }

    async fn pause(&self) -> Result<()> {
        self.servers.pause()
    }

    async fn resume(&self) -> Result<()> {
        self.servers.resume()
    }

    async fn restart(&self, data: Data) -> Result<()> {
        if data == Data::Kept { self.servers.restart() } else { self.servers.wipe() }?;
        if !IS_ETCD {
            // Skip the recovery pause, which would last as long as the operator's TTL. `lock-setnx` tests it.
            let redis = &self.servers.redis()[0];
            redis.mark_as_new()?;
            redis.command(&["DEL", "lock:#server"])?;
        }
        Ok(())
    }
}

/// Lock files, which stay available while the other side's server is paused or restarted.
struct Files(TempDir);

impl Fixture for Files {
    const NAME: &'static str = "files";
    const CAPABILITIES: Capabilities = FileLocker::CAPABILITIES;

    async fn start() -> Result<Self> {
        // At-most-once runs need a disk, and /tmp may be a tmpfs.
        Ok(Self(tempfile::tempdir_in("/var/tmp")?))
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        Ok(self.locker(&Options::default()).await?.holder(key.as_str()).await?.iter().count())
    }

    fn address(&self) -> Option<String> {
        self.0.path().to_str().map(str::to_owned)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        Ok(FileLocker::open_with(address, options)?.into())
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        Ok(fs::remove_file(FileLocker::open(self.0.path())?.path(key.as_str())?)?)
    }

    async fn pause(&self) -> Result<()> {
        Ok(())
    }

    async fn resume(&self) -> Result<()> {
        Ok(())
    }

    async fn restart(&self, _: Data) -> Result<()> {
        Ok(())
    }
}
