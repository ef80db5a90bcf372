//! Connects while the servers are down, and locks once they are up.

use std::{net::TcpListener, time::Duration};

use anyhow::{Context, Result};
use lock_any::{Address, AnyLocker, ErrorKind, OptionalExt, Options};
use test_cluster::{Mysql, Postgres, Proxy, Redis, Sentinel, Server, scaled};
use tokio::time;

fn options() -> Options {
    Options::default().with_offline_start(true).with_ttl(scaled(Duration::from_secs(3)))
}

async fn connect(url: &str, options: Options) -> lock_any::Result<AnyLocker> {
    Address::new(url)?.connect(options).await
}

/// Returns a locker that has never reached `servers`, which are running again by then.
async fn connect_offline(url: &str, servers: &[&dyn Server]) -> Result<AnyLocker> {
    servers.iter().try_for_each(|server| server.pause())?;
    let locks = connect(url, options()).await?;
    let (lock, monitor) =
        tokio::join!(locks.try_lock("key"), connect(url, options().with_inspect_only(true)));
    assert_eq!(
        (lock.unwrap_err().kind(), monitor.unwrap_err().kind()),
        (ErrorKind::Unavailable, ErrorKind::Unavailable)
    );
    servers.iter().try_for_each(|server| server.resume())?;
    Ok(locks)
}

/// Starts with a semaphore, whose requests depend the most on what the locker knows about its server.
async fn assert_works(locks: &AnyLocker) -> Result<()> {
    let timeout = scaled(Duration::from_secs(30));
    let permit = locks.permits("permits", 2).acquire_timeout(timeout).await.context("a permit is free")?;
    permit.release().await?;
    Ok(time::timeout(timeout, locks.campaign("key")).await??.release().await?)
}

async fn assert_unsafe(locks: &AnyLocker, reason: &str) -> Result<()> {
    for _ in 0..2 {
        let error = time::timeout(scaled(Duration::from_secs(30)), locks.campaign("key")).await?.unwrap_err();
        assert!(error.kind() == ErrorKind::UnsafeConfig && error.to_string().contains(reason), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn redis() -> Result<()> {
    let redis = Redis::start()?;
    assert_works(&connect_offline(&redis.url(), &[&redis]).await?).await?;
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"])?;
    assert_unsafe(&connect_offline(&redis.url(), &[&redis]).await?, "allkeys-lru").await?;
    assert_eq!(connect(&redis.url(), options()).await.unwrap_err().kind(), ErrorKind::UnsafeConfig);
    Ok(())
}

#[tokio::test]
async fn redis_that_gets_its_user_after_it_has_started() -> Result<()> {
    let redis = Redis::start()?;
    let locks = connect_offline(&redis.url().replace("//", "//app:secret@"), &[&redis]).await?;
    let add_user = async {
        while locks.try_lock("probe").await.optional().is_err_and(|error| error.is_transient()) {}
        redis.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all"])
    };
    let (worked, added) = tokio::join!(biased; assert_works(&locks), add_user);
    added.and(worked)
}

#[tokio::test]
async fn redis_sentinel_with_a_minimum_of_replicas() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(2)?;
    let sentinel = Sentinel::start(&servers[0], "locks")?;
    let proxy = Proxy::start(([127, 0, 0, 1], sentinel.port()).into())?;
    let url = format!("redis+sentinel://{}/locks", proxy.address());
    proxy.reject_connections(true);
    let locks = connect(&url, options()).await?;
    proxy.reject_connections(false);
    assert_works(&locks).await?;
    let max_ttl = scaled(Duration::from_secs(3)).as_secs() + 1;
    let url = format!("{url}?replicas=2&max_ttl={max_ttl}s");
    assert_works(&connect_offline(&url, &[&servers[0]]).await?).await
}

#[tokio::test]
async fn redis_cluster() -> Result<()> {
    let [a, b, c] = Redis::builder().start_cluster()?;
    assert_works(&connect_offline(&format!("redis+cluster://{}", a.address()), &[&a, &b, &c]).await?).await
}

/// `redis-cli --cluster create` gives the nodes their slots before they meet.
#[tokio::test]
async fn redis_cluster_that_is_being_created() -> Result<()> {
    let node = || Redis::builder().config("cluster-enabled", "yes").start();
    let [a, b] = [node()?, node()?];
    let slots: Vec<String> = (0..16_384).map(|slot| slot.to_string()).collect();
    for (node, slots) in [&a, &b].into_iter().zip(slots.chunks(slots.len() / 2)) {
        node.command(&[&["CLUSTER".to_owned(), "ADDSLOTS".to_owned()], slots].concat())?;
    }
    let locks = connect(&format!("redis+cluster://{},{}", a.address(), b.address()), options()).await?;
    b.command(&["CLUSTER", "MEET", "127.0.0.1", &a.port().to_string()])?;
    assert_works(&locks).await
}

/// Some managed services have a single endpoint, so their URL doesn't show that they are a cluster.
#[tokio::test]
async fn single_redis_in_cluster_mode() -> Result<()> {
    let redis = Redis::builder().cluster_mode().start()?;
    let locks = connect_offline(&redis.url(), &[&redis]).await?;
    assert_works(&locks).await?;
    assert_eq!(locks.capabilities(), connect(&redis.url(), options()).await?.capabilities());
    Ok(())
}

#[tokio::test]
async fn postgres() -> Result<()> {
    let postgres = Postgres::start()?;
    assert_works(&connect_offline(&postgres.url(), &[&postgres]).await?).await?;
    postgres.sql("ALTER TABLE lock_lease DROP CONSTRAINT lock_lease_pkey")?;
    assert_unsafe(&connect_offline(&postgres.url(), &[&postgres]).await?, "has no primary key").await
}

#[tokio::test]
async fn postgres_in_read_only_mode() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql("CREATE ROLE app LOGIN SUPERUSER; ALTER ROLE app SET default_transaction_read_only = on")?;
    let locks = connect(&postgres.url().replace("//postgres@", "//app@"), options()).await?;
    postgres.sql("ALTER ROLE app RESET ALL")?;
    assert_works(&locks).await
}

#[tokio::test]
async fn mysql() -> Result<()> {
    let mysql = Mysql::start()?;
    assert_works(&connect_offline(&mysql.url(), &[&mysql]).await?).await?;
    let misspelled = connect_offline(&format!("{}_misspelled", mysql.url()), &[&mysql]).await?;
    let error =
        time::timeout(scaled(Duration::from_secs(30)), misspelled.campaign("key")).await?.unwrap_err();
    assert!(!error.is_transient(), "{error}");
    mysql.sql("ALTER TABLE lock_lease ENGINE = MyISAM")?;
    assert_unsafe(&connect_offline(&mysql.url(), &[&mysql]).await?, "not crash-safe").await
}

/// With this TTL, `close` would take a day if it waited for the cleanup of an acquire that was never sent.
#[tokio::test]
async fn close_does_not_wait_for_a_server_that_was_never_reached() -> Result<()> {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let options = options().with_ttl(Options::MAX_TTL).with_request_timeout(Duration::from_millis(200));
    for (scheme, database) in [("redis", "0"), ("postgres", "app"), ("mysql", "app")] {
        let locks =
            connect(&format!("{scheme}://app:secret@{}/{database}", silent.local_addr()?), options.clone())
                .await?;
        assert!(time::timeout(Duration::from_millis(20), locks.campaign("key")).await.is_err());
        time::timeout(scaled(Duration::from_secs(30)), locks.close()).await.context(scheme)?;
    }
    Ok(())
}

#[tokio::test]
async fn other_backends_reject_the_option_without_a_request() {
    let redlock = "redlock:redis://127.0.0.1:1,redis://127.0.0.1:2,redis://127.0.0.1:3";
    for url in ["etcd://127.0.0.1:1", "zk:127.0.0.1:1", redlock] {
        assert_eq!(connect(url, options()).await.unwrap_err().kind(), ErrorKind::Unsupported, "{url}");
    }
}
