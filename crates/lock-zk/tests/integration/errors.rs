//! Invalid configurations are rejected immediately with a clear reason, and common configurations work.

use std::net::{TcpListener, TcpStream};

use lock_core::backend::Effect;
use test_cluster::{Redis, scaled};

use crate::common::*;

/// Connects with a request timeout of a third of a second.
async fn assert_connect_fails(
    target: impl TryInto<Target, Error: Into<lock_zk::Error>>,
    kind: ErrorKind,
    message: &str,
) {
    assert_connect_fails_with(target, Options::default(), kind, message).await;
}

async fn assert_connect_fails_with(
    target: impl TryInto<Target, Error: Into<lock_zk::Error>>,
    options: Options,
    kind: ErrorKind,
    message: &str,
) {
    let options = options.with_ttl(scaled(Duration::from_secs(2)));
    let connected = match target.try_into() {
        Ok(target) => soon("connecting", ZkLocker::connect(target, options)).await,
        Err(error) => Err(error.into()),
    };
    assert_eq!(assert_rejected(connected, kind, message).effect(), Effect::None);
}

#[tokio::test]
async fn connect_error_identifies_an_unusable_server() -> Result<()> {
    // No server can listen on the local port of a client socket.
    let unresponsive = TcpListener::bind("127.0.0.1:0")?;
    let client = TcpStream::connect(unresponsive.local_addr()?)?;
    let redis = Redis::start()?;
    for server in [client.local_addr()?, unresponsive.local_addr()?, redis.address()] {
        let message = format!("{server}");
        assert_connect_fails(&*message, ErrorKind::Unavailable, &message).await;
        assert_connect_fails(&*message, ErrorKind::Unavailable, "cannot connect to ZooKeeper").await;
    }
    #[cfg(not(feature = "tls"))]
    assert_connect_fails(
        &*format!("tcp+tls://{}", client.local_addr()?),
        ErrorKind::Unavailable,
        "feature of lock-zk",
    )
    .await;
    #[cfg(feature = "tls")]
    {
        // The locker installs a crypto provider if the application has enabled two and installed neither.
        let tls = lock_zk::Tls::from_ca(include_str!("authority.pem"))?;
        let target = Target::new(&client.local_addr()?.to_string())?.with_tls(tls);
        assert_connect_fails(target, ErrorKind::Unavailable, "cannot connect to ZooKeeper").await;
    }
    Ok(())
}

#[tokio::test]
async fn error_explains_why_a_connection_string_is_invalid() -> Result<()> {
    for (address, reason) in [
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
        assert_connect_fails(address, ErrorKind::InvalidInput, reason).await;
    }
    let unreachable = Target::new("127.0.0.1:1")?;
    assert_connect_fails_with(
        unreachable.clone(),
        Options::default().with_prefix("a/../b"),
        ErrorKind::InvalidInput,
        "`..` segments",
    )
    .await;
    assert_connect_fails(unreachable.with_acl("world:anyone"), ErrorKind::InvalidInput, "only one colon")
        .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equivalent_connection_strings_share_their_locks() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let port = zookeeper.port();
    let operator = operator(&zookeeper).await?;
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
        format!("127.0.0.1:{port}/app//?tls=false"),
    ] {
        let locks =
            ZkLocker::connect(&*address, Options::default()).await.with_context(|| address.clone())?;
        let result = locks.try_lock(KEY).await.optional().with_context(|| address.clone())?;
        ensure!(result.is_none(), "{address:?} leads to another lock");
    }
    // A plain `?` is part of the chroot.
    let other = ZkLocker::connect(format!("{chroot}?acl=x//?"), Options::default()).await?;
    assert_rejected(other.try_lock(KEY).await, ErrorKind::UnsafeConfig, "write `//?`");
    operator.create("/app?acl=x", &[], &persistent()).await?;
    other.lock(KEY).await?.release().await?;
    // Without the chroot, this is a different lock. The same path as part of the prefix refers to the same lock.
    let plain = locker(zookeeper.address(), LONG_TTL).await?;
    plain.lock(KEY).await?.release().await?;
    let options = Options::default().with_prefix("app/lock");
    let same = ZkLocker::connect(&*zookeeper.address().to_string(), options).await?;
    ensure!(same.try_lock(KEY).await.optional()?.is_none());
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_server_settings_are_reported() -> Result<()> {
    let sasl = ZooKeeper::builder()
        .config("authProvider.1", "org.apache.zookeeper.server.auth.SASLAuthenticationProvider")
        .config("sessionRequireClientSASLAuth", "true")
        .start()?;
    let attempt =
        async { ZkLocker::connect(&*sasl.address().to_string(), Options::default()).await?.lock(KEY).await };
    assert_rejected(soon("a lock", attempt).await, ErrorKind::Auth, "SASL");

    let ensemble = ZooKeeper::builder().config("localSessionsEnabled", "true").start_cluster(3)?;
    let locks = locker(ensemble.node(0).address(), LONG_TTL).await?;
    assert_rejected(soon("a lock", locks.lock(KEY)).await, ErrorKind::UnsafeConfig, "localSessionsEnabled");

    // Two standalone servers don't share their locks.
    let first = ZooKeeper::start()?;
    let second = ZooKeeper::start()?;
    for servers in [[&first, &second], [&second, &first]] {
        let servers = servers.map(|server| server.address().to_string()).join(",");
        // The check skips a server that needs more than half of this timeout to open its first session.
        let options =
            Options::default().with_request_timeout(scaled(Duration::from_secs(20))).with_ttl(LONG_TTL);
        let connected = soon("connecting", ZkLocker::connect(&*servers, options)).await;
        assert_rejected(connected, ErrorKind::UnsafeConfig, "different ensembles");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_is_repeated_if_its_connection_breaks() -> Result<()> {
    let (_zookeeper, proxy, locks) = proxied(LONG_TTL).await?;
    let guard = lock(&locks, KEY).await;
    let connections = proxy.connections();
    proxy.drop_next_reply();
    guard.verify().await?;
    ensure!(proxy.connections() > connections, "the connection did not break");
    Ok(())
}

/// The second connection probes which session timeout the server grants.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moving_a_session_requires_two_connections() -> Result<()> {
    for (allowed, survives) in [("1", false), ("2", true)] {
        let zookeeper = ZooKeeper::builder().config("maxClientCnxns", allowed).start()?;
        let proxy = Proxy::start(zookeeper.address())?;
        let ttl = if survives { LONG_TTL } else { scaled(Duration::from_secs(5)) };
        let locks = eventually("a session", HANG_TIMEOUT.get(), || locker(proxy.address(), ttl)).await;
        let guard = lock(&locks, KEY).await;
        if !survives {
            assert_connect_fails(&*zookeeper.address().to_string(), ErrorKind::Unavailable, "maxClientCnxns")
                .await;
        }
        proxy.reset_all();
        if survives {
            assert_verified(&guard).await;
        } else {
            soon("the loss", guard.lost()).await;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_only_accessible_to_their_user() -> Result<()> {
    let zookeeper = ZooKeeper::start()?;
    let operator = operator(&zookeeper).await?;
    operator.create("/lock", &[], &persistent()).await?;
    let anonymous = Target::new(&zookeeper.address().to_string())?;
    let connect = |target: &Target| ZkLocker::connect(target.clone(), Options::default());
    let [ann, ben] = ["ann", "ben"].map(|user| anonymous.clone().with_digest(user, "secret"));
    for (user, target) in [("ann", &ann), ("ben", &ben)] {
        let locks = connect(target).await?;
        do_run(&locks, user, "1").await;
        do_run(&locks, user, "2").await;
    }
    let locks = connect(&ann).await?;
    let guard = locks.lock(KEY).await?;
    for (unauthorized, message) in [
        (anonymous.clone(), "no credentials"),
        (anonymous.clone().with_digest("ann", "wrong"), "password is wrong"),
        (ben, "lacks permission"),
    ] {
        let unauthorized = connect(&unauthorized).await?;
        assert_rejected(
            soon("an unauthorized try_lock", unauthorized.try_lock(KEY)).await,
            ErrorKind::Auth,
            message,
        );
        assert_rejected(soon("an unauthorized lock", unauthorized.lock(KEY)).await, ErrorKind::Auth, message);
    }
    ensure!(connect(&ann).await?.try_lock(KEY).await.optional()?.is_none());
    guard.release().await?;

    // A custom ACL applies to the nodes that the locker creates.
    let readable = connect(&ann.with_acl("world:anyone:r,auth::cdr")).await?;
    let guard = readable.lock("readable").await?;
    let (acl, _) = operator.get_acl("/lock/readable").await?;
    ensure!(acl.iter().any(|entry| entry.scheme() == "world"), "{acl:?}");
    ensure!(acl.iter().any(|entry| entry.scheme() == "digest" && entry.id().starts_with("ann:")), "{acl:?}");
    guard.release().await?;
    // The `auth` scheme is invalid without credentials.
    let anonymous = connect(&anonymous.with_acl("auth::cdrwa")).await?;
    assert_rejected(anonymous.lock("another").await, ErrorKind::InvalidInput, "ACL");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_server_configuration_works() -> Result<()> {
    let zookeeper = ZooKeeper::builder().default_config().start()?;
    let address = zookeeper.address().to_string();
    let connect = || ZkLocker::connect(&*address, Options::default());
    assert_handoff(&*connect().await?, &*connect().await?, KEY).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_has_the_reserve_of_four_ticks() -> Result<()> {
    let tick = scaled(Duration::from_secs(3));
    let ticks = |count: u32| (count * tick).as_millis().to_string();
    let zookeeper = ZooKeeper::builder().default_config().config("tickTime", ticks(1)).start()?;
    for (ttl, max_timeout, timeout) in [(3, 20, 4), (5, 20, 5), (2, 3, 3)] {
        if max_timeout != 20 {
            zookeeper.restart_with("maxSessionTimeout", &ticks(max_timeout))?;
        }
        let guard = locker(zookeeper.address(), ttl * tick).await?.lock(KEY).await?;
        let sessions = zookeeper.command("cons")?;
        ensure!(sessions.contains(&format!(",to={},", ticks(timeout))), "{ttl} ticks: {sessions}");
        ensure!(guard.remaining() + 4 * tick / 3 <= timeout * tick, "{ttl} ticks: {:?}", guard.remaining());
        guard.release().await?;
    }
    Ok(())
}
