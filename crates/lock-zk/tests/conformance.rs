//! Runs the conformance suite on a new server, or on the ensemble in `LOCK_TEST_ZK`.

use std::process::ExitCode;

use anyhow::{Context, Result};
use lock_conformance::{Data, Fixture};
use lock_core::{AnyLocker, Key, Options, inspect::Capabilities};
use lock_zk::{Target, ZkLocker};
use test_cluster::{
    ZooKeeper,
    given::{self, Front},
    logins,
};
use tokio::{runtime, task::block_in_place};
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, CreateOptions, Error, Permission};

struct ZkFixture {
    /// `None` for an external ensemble.
    own: Option<ZooKeeper>,
    servers: String,
    /// The proxies through which the suite's clients connect, so that their traffic can be counted.
    front: Front,
}

const PERSISTENT: CreateOptions<'static> = CreateMode::Persistent.with_acls(Acls::anyone_all());

impl Fixture for ZkFixture {
    const NAME: &'static str = "zk";
    const CAPABILITIES: Capabilities = ZkLocker::CAPABILITIES;
    const LISTS_HOLDERS: bool = true;
    const HANDOFF_TRIPS: Option<[u32; 2]> = Some([1, 1]);
    const FORMAT: Option<&'static str> = Some("ZooKeeper");

    async fn start() -> Result<Self> {
        let (own, servers) = match given::urls("LOCK_TEST_ZK") {
            Some(servers) => (None, servers),
            None => {
                let own = block_in_place(ZooKeeper::start)?;
                let servers = vec![own.address().to_string()];
                (Some(own), servers)
            }
        };
        let fixture = Self { own, front: Front::of(&servers)?, servers: servers.join(",") };
        fixture.add_user()?;
        Ok(fixture)
    }

    async fn traces(&self, key: &Key) -> Result<usize> {
        Ok(self.queue(key)?.len())
    }

    fn front(&self) -> Option<&Front> {
        Some(&self.front)
    }

    async fn connect(address: &str, options: &Options) -> lock_core::Result<AnyLocker> {
        let (prefix, servers) = Front::parts(address);
        let mut target = Target::new(servers)?;
        let options = options.clone().with_prefix(prefix);
        if logins::tokens().is_some() {
            target = target.with_digest(logins::USER, logins::PASSWORD);
        }
        Ok(ZkLocker::connect(target, options).await?.into())
    }

    async fn lose(&self, key: &Key) -> Result<()> {
        let nodes = self.queue(key)?;
        let first = nodes
            .iter()
            .min_by_key(|node| node[node.len() - 10..].to_owned())
            .context("the key is not held")?;
        let node = format!("{}/{first}", self.path(key));
        self.as_operator(async |operator| Ok(operator.delete(&node, None).await?))
    }

    async fn dump(&self) -> Result<Vec<(String, String)>> {
        self.as_operator(async |operator| {
            let mut nodes = Vec::new();
            let mut pending = vec![format!("/{}", self.front.prefix())];
            while let Some(path) = pending.pop() {
                let (children, _) = operator.get_children(&path).await?;
                pending.extend(children.iter().map(|child| format!("{path}/{child}")));
                nodes.push((path.clone(), String::from_utf8(operator.get_data(&path).await?.0)?));
            }
            Ok(nodes)
        })
    }

    async fn set_format(&self, number: u32) -> Result<()> {
        let path = format!("/{}", self.front.prefix());
        let text = format!("format {number}");
        self.as_operator(async |operator| {
            match operator.create(&path, text.as_bytes(), &PERSISTENT).await {
                Err(Error::NodeExists) => operator.set_data(&path, text.as_bytes(), None).await.map(drop)?,
                created => created.map(drop)?,
            }
            Ok(())
        })
    }

    async fn copy_hold(&self, key: &Key) -> Result<String> {
        let path = format!("{}/{:032x}-0000000000", self.path(key), 7);
        self.as_operator(async |operator| {
            operator.mkdir(&path, &PERSISTENT).await?;
            Ok(path)
        })
    }

    fn may_stop(&self) -> bool {
        self.own.is_some()
    }

    async fn pause(&self) -> Result<()> {
        block_in_place(|| self.own()?.pause())
    }

    async fn resume(&self) -> Result<()> {
        block_in_place(|| self.own()?.resume())
    }

    async fn maintain(&self) -> Result<()> {
        self.restart(Data::Kept).await
    }

    async fn restart(&self, data: Data) -> Result<()> {
        block_in_place(|| match data {
            Data::Kept => self.own()?.restart(),
            Data::Erased => {
                self.own()?.restart_without_data()?;
                self.add_user()
            }
        })
    }
}

impl ZkFixture {
    /// If authentication is enabled, sets the ACL that the operations guide describes, and removes all other
    /// permissions.
    fn add_user(&self) -> Result<()> {
        if logins::tokens().is_none() {
            return Ok(());
        }
        self.as_operator(async |operator| {
            let cdra = Permission::CREATE | Permission::DELETE | Permission::READ | Permission::ADMIN;
            let user = AuthId::authed();
            let unused_id = AuthId::new("ip", "127.0.0.2");
            let acl = [Acl::new(cdra, user)];
            let options = CreateMode::Persistent.with_acls(Acls::new(&acl));
            operator.create(&format!("/{}", self.front.prefix()), &[], &options).await?;
            operator.set_acl("/", &[Acl::new(Permission::ADMIN, unused_id)], None).await?;
            Ok(())
        })
    }

    /// Returns the path of the queue of `key`. The crate's unit tests check the same format.
    fn path(&self, key: &Key) -> String {
        let plain = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b'.';
        format!("/{}/{}", self.front.prefix(), key.percent_encoded(plain))
    }

    /// Runs `work` with a plain client. It gets its own runtime, because the suite counts the tasks in each test's
    /// runtime.
    fn as_operator<T>(&self, work: impl AsyncFnOnce(Client) -> Result<T>) -> Result<T> {
        block_in_place(|| {
            let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
            let mut client = Client::connector();
            if logins::tokens().is_some() {
                let credentials = format!("{}:{}", logins::USER, logins::PASSWORD);
                client = client.with_auth("digest", credentials.as_bytes());
            }
            runtime.block_on(async { work(client.connect(&self.servers).await?).await })
        })
    }

    /// Returns the nodes in the queue of `key`, after syncing with the leader.
    fn queue(&self, key: &Key) -> Result<Vec<String>> {
        self.as_operator(async |operator| {
            operator.sync("/").await?;
            match operator.list_children(&self.path(key)).await {
                Err(Error::NoNode) => Ok(Vec::new()),
                nodes => Ok(nodes?),
            }
        })
    }

    fn own(&self) -> Result<&ZooKeeper> {
        self.own.as_ref().context("the servers are external")
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<ZkFixture>()
}
