//! The suite that every backend must pass, on a real API server.
//!
//! Starting an API server is expensive, so all fixtures share one cluster. Each has its own namespace, and its own
//! proxy that freezes or replaces the server for its clients only. `integration/restart.rs` restarts the whole cluster.

use std::{process::ExitCode, sync::LazyLock};

use anyhow::{Result, anyhow, ensure};
use lock_conformance::{Data, Fixture};
use lock_core::{AnyLocker, Key, Options, inspect::Capabilities};
use lock_kube::KubeLocker;
use lock_register::name_of;
use serde_json::Value;
use test_cluster::{Behaviour, Direction, Kube, Proxy, given::Front};
use tokio::task::block_in_place;

static PRIMARY: LazyLock<Result<Kube>> = LazyLock::new(Kube::start);
static REPLICA: LazyLock<Result<Kube>> = LazyLock::new(|| started(&PRIMARY)?.start_replica());

fn started(server: &'static LazyLock<Result<Kube>>) -> Result<&'static Kube> {
    server.as_ref().map_err(|error| anyhow!("{error:#}"))
}

struct KubeFixture {
    kube: &'static Kube,
    namespace: String,
    front: Front,
}

impl KubeFixture {
    fn path(&self, key: &Key) -> String {
        let name: String = name_of(self.front.prefix(), key);
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases/{name}", self.namespace)
    }

    fn proxy(&self) -> &Proxy {
        &self.front.proxies()[0]
    }

    fn set(&self, behaviour: Behaviour) -> Result<()> {
        self.proxy().set(Direction::ToServer, behaviour);
        self.proxy().set(Direction::ToClient, behaviour);
        Ok(())
    }

    /// To a client, this is the same as a restart: its connections break, and another process responds.
    fn fail_over(&self) -> Result<()> {
        self.proxy().retarget(block_in_place(|| started(&REPLICA))?.address());
        self.proxy().reset_all();
        Ok(())
    }
}

impl Fixture for KubeFixture {
    const NAME: &'static str = "kube";
    const CAPABILITIES: Capabilities = KubeLocker::CAPABILITIES;
    // A request costs the shared server several milliseconds of CPU time, so more tests would cause timeouts.
    const CONCURRENCY: usize = 4;
    const LISTS_HOLDERS: bool = true;
    const IS_REGISTER: bool = true;
    const MANY_KEYS: usize = 50;

    async fn start() -> Result<Self> {
        let kube: &Kube = started(&PRIMARY)?;
        let namespace: String = kube.create_namespace()?;
        Ok(Self { kube, front: Front::of([kube.url_in(&namespace)])?, namespace })
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        let Some(lease) = block_in_place(|| self.kube.get(&self.path(key)))? else { return Ok(0) };
        let lease: Value = serde_json::from_str(&lease)?;
        Ok(usize::from(lease["spec"]["holderIdentity"] != ""))
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, url) = Front::parts(address);
        Ok(KubeLocker::connect(url, options.clone().with_prefix(prefix)).await?.into())
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        block_in_place(|| self.kube.call("DELETE", &self.path(key), "")).map(drop)
    }

    async fn pause(&self) -> Result<()> {
        self.set(Behaviour::Stall)
    }

    async fn resume(&self) -> Result<()> {
        self.set(Behaviour::Pass)
    }

    async fn maintain(&self) -> Result<()> {
        self.fail_over()
    }

    async fn restart(&self, data: Data) -> Result<()> {
        ensure!(data == Data::Kept, "nothing is guaranteed after a cluster has lost its data");
        self.fail_over()
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<KubeFixture>()
}
