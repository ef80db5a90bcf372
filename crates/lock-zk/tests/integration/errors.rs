//! What cannot work is refused at once, with a reason that a person understands; and servers as people have them.

use std::net::{TcpListener, TcpStream};

use lock_core::backend::Effect;
use test_cluster::{Redis, scaled};

use crate::common::*;

/// Connects with a request timeout of a third of a second.
async fn refused(target: impl TryInto<Target, Error: Into<lock_zk::Error>>, kind: ErrorKind, words: &str) {
    refused_with(target, Options::default(), kind, words).await;
}

async fn refused_with(
    target: impl TryInto<Target, Error: Into<lock_zk::Error>>,
    options: Options,
    kind: ErrorKind,
    words: &str,
) {
    let options = options.with_ttl(scaled(Duration::from_secs(2)));
    let connected = match target.try_into() {
        Ok(target) => soon("connecting", ZkLocker::connect(target, options)).await,
        Err(error) => Err(error.into()),
    };
    assert_eq!(assert_rejected(connected, kind, words).effect(), Effect::None);
}

#[tokio::test]
async fn what_is_no_server_is_named() -> Result<()> {
    // The port of a client, which nobody can listen at.
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let (client, redis) = (TcpStream::connect(silent.local_addr()?)?, Redis::start()?);
    for server in [client.local_addr()?, silent.local_addr()?, redis.address()] {
        let words = format!("{server}");
        refused(&*words, ErrorKind::Unavailable, &words).await;
        refused(&*words, ErrorKind::Unavailable, "cannot connect to ZooKeeper").await;
    }
    #[cfg(not(feature = "tls"))]
    refused(&*format!("tcp+tls://{}", client.local_addr()?), ErrorKind::Unavailable, "feature of lock-zk")
        .await;
    #[cfg(feature = "tls")]
    {
        // It chooses a provider of cryptography if the program has two and chose none.
        let tls = lock_zk::Tls::from_ca(include_str!("authority.pem"))?;
        let target = Target::new(&client.local_addr()?.to_string())?.with_tls(tls);
        refused(target, ErrorKind::Unavailable, "cannot connect to ZooKeeper").await;
    }
    Ok(())
}

#[tokio::test]
async fn addresses_that_cannot_work_are_told_why() -> Result<()> {
    for (address, why) in [
        ("", "host is missing"),
        (":2181", "host is missing"),
        ("host:port", "port"),
        ("host:0", "port"),
        ("ann:secret", "port"),
        ("::::", "brackets"),
        ("a/b,c", "at the end"),
        ("http://h:2181", "scheme"),
        ("https://h", "scheme"),
        ("::1", "brackets"),
        ("::1:2181", "brackets"),
        ("h1:2181,,h2:2181", "host is missing"),
        ("h1:2181,", "host is missing"),
        ("h1:2181/app,h2:2181/app", "at the end"),
        ("h1:21810000", "port"),
        ("h:2181/app/", "end with"),
        ("ann:secret@127.0.0.1:1", "with_digest"),
        ("tcp://ann:secret@127.0.0.1:1", "with_digest"),
        ("host:1,ann:secret@127.0.0.1:1/a", "with_digest"),
    ] {
        refused(address, ErrorKind::InvalidInput, why).await;
    }
    let nowhere = Target::new("127.0.0.1:1")?;
    refused_with(
        nowhere.clone(),
        Options::default().with_prefix("a/../b"),
        ErrorKind::InvalidInput,
        "`..` segments",
    )
    .await;
    refused(nowhere.with_acl("world:anyone"), ErrorKind::InvalidInput, "only one colon").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn addresses_work_as_they_are_pasted() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let (port, operator) = (zookeeper.port(), operator(&zookeeper).await?);
    let chroot = format!("127.0.0.1:{port}/app");
    let reference = ZkLocker::connect(&*chroot, Options::default()).await?;
    let missing = "the chroot in the connection string does not exist";
    assert_rejected(reference.lock(KEY).await, ErrorKind::UnsafeConfig, missing);
    operator.create("/app", &[], &persistent()).await?;
    let guard = reference.lock(KEY).await?;
    for address in [
        format!(" 127.0.0.1:{port}/app\r\n"),
        format!("\"127.0.0.1:{port}/app\""),
        format!("'127.0.0.1:{port}', '127.0.0.1:{port}/app'"),
        format!("127.0.0.1:{port}, LOCALHOST:{port}/app"),
        format!("127.0.0.1:{port};127.0.0.1:{port}/app"),
        format!("127.0.0.1:{port}\n127.0.0.1:{port}/app"),
        format!("zk://127.0.0.1:{port}/app"),
        format!("ZooKeeper://127.0.0.1:{port},127.0.0.1:{port}/app"),
        format!("TCP://127.0.0.1:{port}/app"),
    ] {
        let locks =
            ZkLocker::connect(&*address, Options::default()).await.with_context(|| address.clone())?;
        let tried = locks.try_lock(KEY).await.with_context(|| address.clone())?;
        ensure!(tried.is_none(), "{address:?} leads to another lock");
    }
    // Without the chroot it is another lock. The prefix is a path too, and leads to the same.
    let plain = locker(zookeeper.address(), LONG).await?;
    plain.lock(KEY).await?.release().await?;
    let options = Options::default().with_prefix("app/lock");
    let same = ZkLocker::connect(&*zookeeper.address().to_string(), options).await?;
    ensure!(same.try_lock(KEY).await?.is_none());
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_cannot_work_are_told_of() -> Result<()> {
    let sasl = ZooKeeper::builder()
        .config("authProvider.1", "org.apache.zookeeper.server.auth.SASLAuthenticationProvider")
        .config("sessionRequireClientSASLAuth", "true")
        .start()?;
    let trying =
        async { ZkLocker::connect(&*sasl.address().to_string(), Options::default()).await?.lock(KEY).await };
    assert_rejected(soon("a lock", trying).await, ErrorKind::Auth, "SASL");

    let ensemble = ZooKeeper::builder().config("localSessionsEnabled", "true").start_cluster(3)?;
    let locks = locker(ensemble.node(0).address(), LONG).await?;
    assert_rejected(soon("a lock", locks.lock(KEY)).await, ErrorKind::UnsafeConfig, "localSessionsEnabled");

    // They exclude nobody from each other.
    let (one, other) = (ZooKeeper::start()?, ZooKeeper::start()?);
    for servers in [[&one, &other], [&other, &one]] {
        let servers = servers.map(|server| server.address().to_string()).join(",");
        // A server is not checked that takes half of this time for its first session.
        let options = Options::default().with_request_timeout(scaled(Duration::from_secs(20))).with_ttl(LONG);
        let connected = soon("connecting", ZkLocker::connect(&*servers, options)).await;
        assert_rejected(connected, ErrorKind::UnsafeConfig, "different ensembles");
    }
    Ok(())
}

/// A session moves by two connections: one asks for how long the server keeps sessions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_connection_per_client_is_too_few() -> Result<()> {
    for (allowed, is_kept) in [("1", false), ("2", true)] {
        let zookeeper = ZooKeeper::builder().config("maxClientCnxns", allowed).start()?;
        let proxy = Proxy::start(zookeeper.address())?;
        let ttl = if is_kept { LONG } else { scaled(Duration::from_secs(5)) };
        let locks = eventually("a session", HANG_TIMEOUT.get(), || locker(proxy.address(), ttl)).await;
        let guard = lock(&locks, KEY).await;
        if !is_kept {
            refused(&*zookeeper.address().to_string(), ErrorKind::Unavailable, "maxClientCnxns").await;
        }
        proxy.reset_all();
        if is_kept {
            verified(&guard).await;
        } else {
            soon("the loss", guard.lost()).await;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_for_their_user_only() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let operator = operator(&zookeeper).await?;
    operator.create("/lock", &[], &persistent()).await?;
    let nobody = Target::new(&zookeeper.address().to_string())?;
    let connect = |target: &Target| ZkLocker::connect(target.clone(), Options::default());
    let [ann, ben] = ["ann", "ben"].map(|user| nobody.clone().with_digest(user, "secret"));
    for (user, target) in [("ann", &ann), ("ben", &ben)] {
        let locks = connect(target).await?;
        do_run(&locks, user, "1").await;
        do_run(&locks, user, "2").await;
    }
    let locks = connect(&ann).await?;
    let guard = locks.lock(KEY).await?;
    for (stranger, words) in [
        (nobody.clone(), "no credentials"),
        (nobody.clone().with_digest("ann", "wrong"), "password is wrong"),
        (ben, "lacks permission"),
    ] {
        let stranger = connect(&stranger).await?;
        assert_rejected(soon("a stranger's try", stranger.try_lock(KEY)).await, ErrorKind::Auth, words);
        assert_rejected(soon("a stranger's wait", stranger.lock(KEY)).await, ErrorKind::Auth, words);
    }
    ensure!(connect(&ann).await?.try_lock(KEY).await?.is_none());
    guard.release().await?;

    // An ACL of one's own is set on what is made.
    let readable = connect(&ann.with_acl("world:anyone:r,auth::cdr")).await?;
    let guard = readable.lock("readable").await?;
    let (acl, _) = operator.get_acl("/lock/readable").await?;
    ensure!(acl.iter().any(|entry| entry.scheme() == "world"), "{acl:?}");
    ensure!(acl.iter().any(|entry| entry.scheme() == "digest" && entry.id().starts_with("ann:")), "{acl:?}");
    guard.release().await?;
    // Nobody has logged in.
    let nobody = connect(&nobody.with_acl("auth::cdrwa")).await?;
    assert_rejected(nobody.lock("another").await, ErrorKind::InvalidInput, "ACL");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_and_a_folder_are_enough() -> Result<()> {
    let zookeeper = ZooKeeper::builder().default_config().start()?;
    let address = zookeeper.address().to_string();
    let connect = || ZkLocker::connect(&*address, Options::default());
    assert_handoff(&*connect().await?, &*connect().await?, KEY).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ttl_below_four_ticks_causes_one_warning() -> Result<()> {
    log::capture();
    let tick = scaled(Duration::from_secs(2));
    let zookeeper =
        ZooKeeper::builder().default_config().config("tickTime", tick.as_millis().to_string()).start()?;
    for (ticks, warnings) in [(4, 0), (3, 1)] {
        locker(zookeeper.address(), ticks * tick).await?.lock(KEY).await?.release().await?;
        let warned = log::warnings_containing(&zookeeper.address().to_string()).concat();
        assert_eq!(warned.matches("shorter than four ticks").count(), warnings, "{ticks} ticks: {warned}");
    }
    Ok(())
}
