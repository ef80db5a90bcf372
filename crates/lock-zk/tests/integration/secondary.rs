//! Locks in the layouts of Curator and kazoo.

use lock_zk::{
    AnyLocker,
    Protocol::{self, Curator, Kazoo},
};

use crate::common::*;

struct Fixture {
    address: String,
    primary: ZkLocker,
    other: Client,
}

/// The cases share a server, because it takes longer to start than they take to run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secondary_shares_queues_with_other_libraries() -> Result<()> {
    log::capture();
    let zookeeper = ZooKeeper::start()?;
    let address = zookeeper.address().to_string();
    let fixture =
        Fixture { primary: locker(&address, LONG_TTL).await?, other: operator(&zookeeper).await?, address };
    fixture.waits_for_every_older_node().await?;
    fixture.rejects_a_queue_of_another_protocol().await?;
    fixture.only_kazoo_gets_persistent_parents().await?;
    fixture.concurrent_acquires_keep_the_data_of_queues().await?;
    fixture.cleans_up_after_a_lost_response(Proxy::start(zookeeper.address())?).await?;
    fixture.rejects_invalid_names().await?;
    fixture.applies_acls().await?;
    ensure!(fixture.other.check_stat("/own").await?.is_none(), "the secondary used its prefix");
    Ok(())
}

impl Fixture {
    async fn locks(&self, target: Target, protocol: Protocol) -> Result<AnyLocker> {
        let options = Options::default().with_ttl(LONG_TTL).with_request_timeout(HANG_TIMEOUT.get());
        let options = options.with_prefix("own/locks").with_name("billing");
        Ok(self.primary.also_locking(lock_zk::secondary(target, protocol, options).await?).into())
    }

    fn target(&self) -> Target {
        Target::new(&self.address).unwrap()
    }

    async fn wait_for_children(&self, path: &str, count: usize) -> Vec<String> {
        eventually(path, HANG_TIMEOUT.get(), || async {
            let children = self.other.list_children(path).await?;
            ensure!(children.len() == count, "{children:?}");
            Ok(children)
        })
        .await
    }

    async fn waits_for_every_older_node(&self) -> Result<()> {
        let sequential = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        for (protocol, queue, theirs, ours) in
            [(Curator, "/java/é 1", "_c_9f-lock-", "-lock-"), (Kazoo, "/python", "9f__lock__", "__lock__")]
        {
            let locks = self.locks(self.target(), protocol).await?;
            self.other.mkdir(&format!("{queue}/nested"), &persistent()).await?;
            let stem = format!("{queue}/{theirs}");
            let (_, holder) = self.other.create(&stem, &[], &sequential).await?;
            let (_, quitter) = self.other.create(&stem, &[], &sequential).await?;
            let waiter = wait(&locks, queue);
            self.wait_for_children(queue, 4).await;
            self.other.delete(&format!("{stem}{quitter}"), None).await?;
            // Without the slash, this is another primary lock, but the same secondary one.
            ensure!(
                locks.try_lock(&queue[1..]).await.optional()?.is_none() && !waiter.is_finished(),
                "{queue}"
            );
            self.other.delete(&format!("{stem}{holder}"), None).await?;
            let guard = served(waiter).await;
            guard.verify().await?;

            let nodes = self.wait_for_children(queue, 2).await;
            let node = nodes.iter().find(|node| node.ends_with(&format!("{ours}0000000003")));
            let path = format!("{queue}/{}", node.context("no node has the expected name")?);
            ensure!(self.other.get_data(&path).await?.0.is_empty(), "the client's name was stored");
            self.other.delete(&path, None).await?;
            soon("the loss", guard.lost()).await;
        }
        Ok(())
    }

    async fn rejects_a_queue_of_another_protocol(&self) -> Result<()> {
        let sequential = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        for (protocol, queue, theirs, advice) in [
            (Curator, "/not-java", "9f__lock__", "kazoo+zk://"),
            (Kazoo, "/not-python", "lock-", "curator+zk://"),
            (Curator, "/read-write", "_c_9f-__WRIT__", "not supported"),
        ] {
            let locks = self.locks(self.target(), protocol).await?;
            self.other.mkdir(queue, &persistent()).await?;
            let (_, holder) = self.other.create(&format!("{queue}/{theirs}"), &[], &sequential).await?;
            assert_rejected(soon("the error", locks.lock(queue)).await, ErrorKind::UnsafeConfig, advice);
            assert_rejected(locks.try_lock(queue).await, ErrorKind::UnsafeConfig, advice);
            assert_eq!(self.other.list_children(queue).await?, [format!("{theirs}{holder}")]);
            soon("the primary lock", self.primary.lock(queue)).await?.release().await?;
        }
        Ok(())
    }

    async fn only_kazoo_gets_persistent_parents(&self) -> Result<()> {
        for (protocol, name) in [(Kazoo, "kept/a"), (Kazoo, "kept/b"), (Curator, "removed/a/b")] {
            self.locks(self.target(), protocol).await?.lock(name).await?.release().await?;
        }
        eventually("the removal", HANG_TIMEOUT.get(), || async {
            ensure!(self.other.check_stat("/removed").await?.is_none());
            Ok(())
        })
        .await;
        assert_eq!(self.other.list_children("/kept").await?.len(), 2);
        Ok(())
    }

    async fn concurrent_acquires_keep_the_data_of_queues(&self) -> Result<()> {
        let locks = self.locks(self.target(), Curator).await?;
        let paths: Vec<_> = (0..32).map(|index| format!("/data{index}")).collect();
        try_join_all(paths.iter().map(|path| self.other.create(path, b"kept", &persistent()))).await?;
        // Only recently used queues would be batched.
        for _ in 0..2 {
            let guards = try_join_all(paths.iter().map(|path| locks.lock(path))).await?;
            try_join_all(guards.into_iter().map(LockGuard::release)).await?;
        }
        for path in &paths {
            let (data, stat) = self.other.get_data(path).await?;
            ensure!(data == b"kept" && stat.num_children == 0, "{path}");
        }
        Ok(())
    }

    async fn cleans_up_after_a_lost_response(&self, proxy: Proxy) -> Result<()> {
        let address = proxy.address().to_string();
        let locks = self.locks(Target::new(&address)?, Kazoo).await?;
        self.other.mkdir("/cancelled", &persistent()).await?;
        proxy.set(ToClient, Stall);
        let waiter = wait(&locks, "cancelled");
        self.wait_for_children("/cancelled", 1).await;
        waiter.abort();
        proxy.reset_all();
        proxy.set(ToClient, Pass);
        self.wait_for_children("/cancelled", 0).await;
        Ok(())
    }

    async fn rejects_invalid_names(&self) -> Result<()> {
        let locks = self.locks(self.target(), Curator).await?;
        for name in ["/", "//a", "a/", "a//b", "a/..", "./a", "a\n", "a\u{1f512}"] {
            assert_rejected(locks.lock(name).await, ErrorKind::InvalidInput, "is not a valid path");
        }
        for name in ["own", "/own/locks", "own/locks/a"] {
            assert_rejected(locks.lock(name).await, ErrorKind::InvalidInput, "overlaps the prefix");
        }
        self.other.create("/simple", &[], &CreateMode::Ephemeral.with_acls(Acls::anyone_all())).await?;
        assert_rejected(locks.lock("simple").await, ErrorKind::UnsafeConfig, "check the name");
        Ok(locks.lock("owner").await?.release().await?)
    }

    async fn applies_acls(&self) -> Result<()> {
        let anonymous = self.locks(self.target(), Kazoo).await?;
        let ann = self.target().with_digest("ann", "secret");
        let warnings = || log::warnings_containing("only this user can access").len();
        let open = self.locks(ann.clone().with_acl("world:anyone:cdr"), Kazoo).await?;
        open.lock("open/a").await?.release().await?;
        anonymous.lock("open/a").await?.release().await?;
        assert_eq!(warnings(), 0);
        self.locks(ann, Kazoo).await?.lock("private/a").await?.release().await?;
        assert_rejected(anonymous.lock("private/a").await, ErrorKind::Auth, "under its path");
        assert_eq!(warnings(), 1);
        Ok(())
    }
}
