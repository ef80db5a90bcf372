//! Acquires a lock through each kind of URL on real servers, with and without credentials.

use anyhow::Result;
use lock_any::{Address, CredentialProvider, ErrorKind, OptionalExt, Options};
use test_cluster::{EtcdCluster, Persistence, Postgres, Redis, ZooKeeperCluster};

fn with_provider(url: &str, password: &'static str) -> lock_any::Result<Address> {
    Address::with_credential_provider(
        url,
        CredentialProvider::new(move || async move { anyhow::Ok(password) }),
    )
}

async fn assert_can_lock(address: Result<Address, lock_any::Error>) -> Result<()> {
    let locks = address?.connect(Options::default()).await?;
    let guard = locks.lock("orders/42").await?;
    assert!(locks.try_lock("orders/42").await.optional()?.is_none());
    guard.release().await?;
    locks.close().await;
    #[cfg(feature = "tls")]
    assert!(rustls::crypto::CryptoProvider::get_default().is_none(), "no test here uses TLS");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn single_redis() -> Result<()> {
    let redis = Redis::builder().password("s3cr/et,@").start()?;
    let server = format!("redis://127.0.0.1:{}", redis.port());
    assert_can_lock(Address::with_password(&server, "s3cr/et,@")).await?;
    assert_can_lock(Address::new(&format!(" \"REDIS://:s3cr/et,@@127.0.0.1:{}\"\r\n", redis.port()))).await?;
    let error = assert_can_lock(Address::new(&server)).await.unwrap_err();
    assert!(error.to_string().contains("password"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn redlock() -> Result<()> {
    let start = || Redis::builder().password("a,b").persistence(Persistence::AofAlways).start();
    let servers = [start()?, start()?, start()?];
    let list = |credentials: &str| {
        servers.each_ref().map(|redis| format!("redis://{credentials}{}", redis.address())).join(",")
    };
    assert_can_lock(Address::new(&format!("redlock:{}", list(":a,b@")))).await?;
    assert_can_lock(Address::with_password(&format!("redlock:{}", list("")), "a,b")).await?;
    assert_can_lock(with_provider(&format!("redlock:{}", list("")), "a,b")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd() -> Result<()> {
    let cluster = EtcdCluster::start(1)?;
    let port = cluster.iter().next().expect("there is one").port();
    assert_can_lock(Address::new(&format!("etcd:http://127.0.0.1:{port}"))).await?;
    assert_can_lock(Address::new(&format!("etcd://127.0.0.1:{port}/"))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn files() -> Result<()> {
    let directory = tempfile::tempdir()?;
    assert_can_lock(Address::new(&format!("file:{}/made/when/needed", directory.path().display()))).await
}

#[tokio::test]
async fn backends_without_leases_reject_a_maximum_hold_time() -> Result<()> {
    let directory = tempfile::tempdir()?;
    for url in ["local:", &format!("file:{}", directory.path().display())] {
        let error =
            Address::new(url)?.connect(Options::default().with_max_hold(Options::MAX_TTL)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn zookeeper() -> Result<()> {
    let cluster = ZooKeeperCluster::start(1)?;
    let port = cluster.nodes()[0].port();
    assert_can_lock(Address::new(&format!("zk://127.0.0.1:{port}"))).await?;
    assert_can_lock(Address::new(&format!("zk://ann:s3cret@127.0.0.1:{port}"))).await?;
    assert_can_lock(with_provider(&format!("zk://ann@127.0.0.1:{port}"), "s3cret")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres() -> Result<()> {
    let postgres = Postgres::start()?;
    assert_can_lock(Address::new(&postgres.url())).await?;
    // The server accepts any password for this user.
    assert_can_lock(Address::with_password(&postgres.url(), "s3cr/et,@")).await
}

#[tokio::test]
#[cfg(feature = "mysql")]
#[ignore = "`cargo xtask test-all --full` runs the tests on MySQL"]
async fn mysql() -> Result<()> {
    let mysql = test_cluster::Mysql::start()?;
    mysql.sql("CREATE USER ann IDENTIFIED BY 's3cr/et,@'; GRANT ALL ON shop.* TO ann")?;
    assert_can_lock(Address::with_password(&mysql.url().replace("root", "ann"), "s3cr/et,@")).await
}
