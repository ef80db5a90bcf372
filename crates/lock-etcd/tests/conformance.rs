//! Runs the conformance suite on a new three-member cluster, or on the one in `LOCK_TEST_ETCD`.

use std::process::ExitCode;

use anyhow::{Context, Result};
use lock_conformance::{Data, Fixture};
use lock_core::{AnyLocker, Key, Options, inspect::Capabilities};
use lock_etcd::{
    EtcdLocker, Target,
    etcd_client::{Client, ConnectOptions, GetOptions, Permission, SortOrder, SortTarget},
};
use test_cluster::{
    Etcd, EtcdBuilder, EtcdCluster,
    given::{self, Front},
    logins,
};
use tokio::{runtime, task::block_in_place};

struct EtcdFixture {
    /// `None` for an external cluster.
    own: Option<EtcdCluster>,
    urls: Vec<String>,
    /// The proxies through which the suite's clients connect, so that their traffic can be counted.
    front: Front,
}

/// The administrator on servers with authentication.
const ROOT: &str = "root";

/// Enables authentication if the test run requests it. Tokens expire within seconds, and the password hash is cheap
/// so that it doesn't starve the other tests of CPU time.
fn with_auth(etcd: EtcdBuilder) -> EtcdBuilder {
    let Some(tokens) = logins::tokens() else { return etcd };
    let etcd = etcd.password(ROOT).flag("--bcrypt-cost=4").flag("--auth-token-ttl=2");
    // Any file works as the signing key.
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    // Using a JWT doesn't extend it, so it must outlast the round trips that connecting to a slow server takes.
    let is_jwt = tokens == "jwt";
    if is_jwt { etcd.flag(format!("--auth-token=jwt,sign-method=HS256,priv-key={key},ttl=5s")) } else { etcd }
}

impl EtcdFixture {
    /// Creates the user that the operations guide describes, if authentication is enabled.
    fn add_user(&self) -> Result<()> {
        if logins::tokens().is_none() {
            return Ok(());
        }
        self.as_operator(async |mut operator| {
            let names = Permission::read_write(format!("{}/", self.front.prefix())).with_prefix();
            operator.role_add("locks").await?;
            operator.role_grant_permission("locks", names).await?;
            operator.user_add(logins::USER, logins::PASSWORD, None).await?;
            operator.user_grant_role(logins::USER, "locks").await?;
            Ok(())
        })
    }

    /// Runs `work` with a plain client. It gets its own runtime, because the suite counts the tasks in each test's
    /// runtime.
    fn as_operator<T>(&self, work: impl AsyncFnOnce(Client) -> Result<T>) -> Result<T> {
        block_in_place(|| {
            let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
            let credentials = logins::tokens().map(|_| ConnectOptions::new().with_user(ROOT, ROOT));
            runtime.block_on(async { work(Client::connect(&self.urls[..1], credentials).await?).await })
        })
    }

    /// Returns the common prefix of the entries in the queue of `key`.
    fn queue(&self, key: &Key) -> String {
        let encoded = key.percent_encoded(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':'));
        format!("{}/{encoded}:", self.front.prefix())
    }

    /// Returns the entries in the queue of `key`, starting with the holder's.
    fn entries(&self, key: &Key) -> Result<Vec<Vec<u8>>> {
        let queue = GetOptions::new().with_prefix().with_keys_only();
        let queue = queue.with_sort(SortTarget::Create, SortOrder::Ascend);
        self.as_operator(async |mut operator| {
            let found = operator.get(self.queue(key), Some(queue)).await?;
            Ok(found.kvs().iter().map(|pair| pair.key().to_vec()).collect())
        })
    }

    fn own(&self) -> Result<&EtcdCluster> {
        self.own.as_ref().context("the servers are external")
    }
}

impl Fixture for EtcdFixture {
    const NAME: &'static str = "etcd";
    const CAPABILITIES: Capabilities = EtcdLocker::CAPABILITIES;
    const LISTS_HOLDERS: bool = true;
    const HANDOFF_TRIPS: Option<[u32; 2]> = Some([2, 2]);
    const FORMAT: Option<&'static str> = Some("etcd");

    async fn start() -> Result<Self> {
        let (own, urls) = match given::urls("LOCK_TEST_ETCD") {
            Some(urls) => (None, urls),
            None => {
                let cluster = with_auth(Etcd::builder().default_config()).start_cluster(3)?;
                let urls = cluster.iter().map(Etcd::url).collect();
                (Some(cluster), urls)
            }
        };
        let fixture = Self { own, front: Front::of(&urls)?, urls };
        fixture.add_user()?;
        Ok(fixture)
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        Ok(self.entries(key)?.len())
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, endpoints) = Front::parts(address);
        let mut target = Target::new([endpoints])?;
        let options = options.clone().with_prefix(prefix);
        if logins::tokens().is_some() {
            target = target.with_user(logins::USER, logins::PASSWORD);
        }
        Ok(EtcdLocker::connect(target, options).await?.into())
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        let entries = self.entries(key)?;
        let first = entries.first().context("the key is not held")?;
        self.as_operator(async |mut operator| {
            operator.delete(first.clone(), None).await?;
            Ok(())
        })
    }

    async fn dump(&self) -> Result<Vec<(String, String)>> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        self.as_operator(async |mut operator| {
            let found = operator.get("", Some(GetOptions::new().with_all_keys())).await?;
            Ok(found.kvs().iter().map(|pair| (text(pair.key()), text(pair.value()))).collect())
        })
    }

    async fn set_format(&self, number: u32) -> Result<()> {
        let name = format!("{}//cluster.format", self.front.prefix());
        self.as_operator(async |mut operator| {
            operator.put(name, number.to_string(), None).await?;
            Ok(())
        })
    }

    async fn copy_hold(&self, key: &Key) -> Result<String> {
        let name = format!("{}{:032x}", self.queue(key), 7);
        self.as_operator(async |mut operator| {
            operator.put(name.as_str(), "", None).await?;
            Ok(name)
        })
    }

    fn may_stop(&self) -> bool {
        self.own.is_some()
    }

    async fn pause(&self) -> Result<()> {
        self.own()?.iter().try_for_each(Etcd::pause)
    }

    async fn resume(&self) -> Result<()> {
        self.own()?.resume()
    }

    async fn maintain(&self) -> Result<()> {
        for member in self.own()?.iter() {
            if logins::tokens().is_some() {
                member.call(
                    "/v3/auth/user/add",
                    &format!(r#"{{"name": "{}", "password": "new"}}"#, member.port()),
                )?;
            }
            member.restart()?;
        }
        Ok(())
    }

    async fn restart(&self, data: Data) -> Result<()> {
        match data {
            Data::Kept => self.own()?.restart(),
            Data::Erased => {
                self.own()?.restart_without_data()?;
                self.add_user()
            }
        }
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<EtcdFixture>()
}
