//! What is no etcd, or refuses the user, is named; and logins, rights and certificates work as the page says.

use std::{
    fs,
    io::{Read, Write},
    iter,
    net::{SocketAddr, TcpListener, TcpStream},
};

use lock_etcd::{Evict, Identity, LockHolder, etcd_client::ConnectOptions};
use test_cluster::{etcd::GrpcProxy, scaled, tools::Version};

use crate::common::*;

/// The error of connecting to `target`, which must come soon, and not repeat the password.
async fn refused(target: Target, kind: ErrorKind, words: &str) {
    let connected = soon("the refusal", EtcdLocker::connect(target, patient())).await;
    assert_eq!(assert_rejected(connected, kind, words).effect(), Effect::None);
}

/// Starts a web server that knows nothing.
fn web_server() -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        }
    });
    Ok(address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_server_is_named() -> Result<()> {
    // The port of a client, which nobody can listen at.
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let client = TcpStream::connect(silent.local_addr()?)?;
    let cluster = EtcdCluster::start(1)?;
    let (learner, proxy) = (cluster.add_learner()?, GrpcProxy::start(&cluster[0])?);
    for (address, kind, words) in [
        (client.local_addr()?, ErrorKind::Unavailable, "cannot connect to etcd"),
        (silent.local_addr()?, ErrorKind::Unavailable, "within"),
        (web_server()?, ErrorKind::Unavailable, "that etcd listens on this port"),
        (proxy.address(), ErrorKind::Unavailable, "gRPC proxy"),
        (learner.address(), ErrorKind::Unavailable, "learner"),
    ] {
        refused(Target::new([address.to_string()])?, kind, words).await;
    }
    // It is passed over if there are others.
    usable(&connect([learner.url(), cluster.urls()].join(","), patient()).await?, "a").await;
    let locks = connect(cluster.urls(), patient()).await?;
    let corrupt = r#"{"action": "ACTIVATE", "memberID": "1", "alarm": "CORRUPT"}"#;
    cluster[0].call("/v3/maintenance/alarm", corrupt)?;
    assert_rejected(locks.try_lock("a").await, ErrorKind::Unavailable, "CORRUPT");
    Ok(())
}

/// It ignores the watch ids of clients, as etcd 3.3 does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_is_never_told_of_another_key() -> Result<()> {
    let (etcd, way, locks) = proxied(long()).await?;
    let holder = connect(etcd.url(), long()).await?;
    let held = [holder.lock("a").await?, holder.lock("b").await?];
    let waiting = [waiter(&locks, "a", 1).await, waiter(&locks, "b", 1).await];
    let proxy = GrpcProxy::start(&etcd)?;
    way.retarget(proxy.address());
    way.reset_all();
    for waiting in waiting {
        assert_rejected(soon("the refusal", waiting).await?, ErrorKind::UnsafeConfig, "gRPC proxy");
    }
    drop(held);
    Ok(())
}

/// As a tool leaves it that copies keys and no leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endless_entry_of_a_slot_is_named() -> Result<()> {
    use lock_core::{
        Key,
        movable::{Epoch, Marker, MovableBackend, Slot, SlotStore},
    };

    let etcd = Etcd::start()?;
    let locks = EtcdLocker::connect_movable(etcd.url(), patient()).await?;
    let (slot, epoch) = (Slot::of(&Key::new("a")?), Epoch::default());
    locks.backend().slots().change_marker(slot, None, &Marker::Open { epoch }).await?;
    let copied = format!("lock/{:02x}/a:{:032x}", slot.index(), 7);
    let mut operator = lock_etcd::etcd_client::Client::connect([etcd.url()], None).await?;
    operator.put(&*copied, format!("epoch:{epoch}"), None).await?;
    assert_rejected(soon("the refusal", locks.lock("a")).await, ErrorKind::UnsafeConfig, &copied);
    etcd.delete(&copied)?;
    Ok(soon("the lock", locks.lock("a")).await?.release().await?)
}

fn as_user(endpoints: impl ToString, user: &str) -> Result<Target> {
    Ok(Target::new([endpoints.to_string()])?.with_user(user, "secret"))
}

#[tokio::test]
async fn a_login_that_does_not_fit_is_named() -> Result<()> {
    let (closed, open) = (Etcd::builder().password("secret").start()?, Etcd::start()?);
    let target = Target::try_from(closed.url())?;
    let wrong = target.clone().with_user("root", "another secret");
    refused(wrong, ErrorKind::Auth, "wrong username or password").await;
    refused(target, ErrorKind::Auth, "requires a username and password").await;
    refused(as_user(open.url(), "root")?, ErrorKind::Auth, "doesn't use authentication").await;
    Ok(())
}

/// `lock/` and what follows everything that begins so, as the gateway wants it.
const BELOW_PREFIX: &str = r#""key": "bG9jay8=", "range_end": "bG9jazA=""#;

fn grant_rights(etcd: &Etcd, kind: &str, names: &str) -> Result<()> {
    let permission = format!(r#"{{"name": "locks", "perm": {{"permType": "{kind}", {names}}}}}"#);
    etcd.call("/v3/auth/role/grant", &permission).map(|_| ())
}

fn take_rights(etcd: &Etcd) -> Result<()> {
    etcd.call("/v3/auth/role/revoke", &format!(r#"{{"role": "locks", {BELOW_PREFIX}}}"#)).map(|_| ())
}

/// An etcd with the user `app`, who may read and write below the prefix.
fn etcd_with_rights() -> Result<Etcd> {
    let etcd = Etcd::builder().password("secret").start()?;
    etcd.call("/v3/auth/role/add", r#"{"name": "locks"}"#)?;
    grant_rights(&etcd, "READWRITE", BELOW_PREFIX)?;
    etcd.call("/v3/auth/user/add", r#"{"name": "app", "password": "secret"}"#)?;
    etcd.call("/v3/auth/user/grant", r#"{"user": "app", "role": "locks"}"#)?;
    Ok(etcd)
}

async fn locker_of_app(address: impl ToString) -> Result<EtcdLocker> {
    // A login alone takes a busy machine a while: etcd makes it costly on purpose.
    Ok(EtcdLocker::connect(as_user(address, "app")?, patient()).await?)
}

/// etcd looks at no rights where a transaction is part of another, as it is when many claims go in one request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_claims_need_rights_too() -> Result<()> {
    let etcd = etcd_with_rights()?;
    let locks = &locker_of_app(etcd.address()).await?;
    let _guard = locks.lock("a").await?;
    let way = Proxy::start(etcd.address())?;
    let other = locker_of_app(way.address()).await?;
    let waiting = waiter(&other, "a", 1).await;
    take_rights(&etcd)?;
    for refused in
        join_all((0..100).map(async |number| locks.try_lock(&format!("orders/{number}")).await)).await
    {
        assert_rejected(refused, ErrorKind::Auth, "under the prefix");
    }
    // The watch of a waiter was granted before; the next one is not.
    way.reset_all();
    assert_rejected(soon("the refusal", waiting).await?, ErrorKind::Auth, "under the prefix");
    grant_rights(&etcd, "READ", BELOW_PREFIX)?;
    refused(as_user(etcd.address(), "app")?, ErrorKind::Auth, "allowed to read and write").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inspector_writes_nothing_and_needs_only_read_permission() -> Result<()> {
    let etcd = etcd_with_rights()?;
    let inspect = async || {
        anyhow::Ok(
            EtcdLocker::connect(as_user(etcd.address(), "app")?, patient().with_inspect_only(true)).await?,
        )
    };
    let locks: EtcdLocker = inspect().await?;
    ensure!(locks.holders(None).await?.holders.is_empty() && locks.last_run("a").await?.is_none());
    assert_eq!(etcd.keys("lock/")?, [""; 0]);
    ensure!(!etcd.call("/v3/lease/leases", "{}")?.contains("ID"), "no session was opened");

    let root: EtcdLocker = EtcdLocker::connect(as_user(etcd.address(), "root")?, patient()).await?;
    let guard: LockGuard = root.lock("a").await?;
    grant_rights(&etcd, "READ", BELOW_PREFIX)?;
    let locks: EtcdLocker = inspect().await?;
    let holder: LockHolder = locks.holder("a").await?.context("the lock is held")?;
    assert_rejected(
        locks.evict(&holder, Evict::AtOnce, Identity::here("ann")).await,
        ErrorKind::Auth,
        "under the prefix",
    );
    Ok(guard.release().await?)
}

/// etcd refuses a request as a whole if one part of it may not be done.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forbidden_key_takes_no_batches_apart() -> Result<()> {
    let etcd = etcd_with_rights()?;
    take_rights(&etcd)?;
    // `lock/` to `lock/x`
    grant_rights(&etcd, "READWRITE", r#""key": "bG9jay8=", "range_end": "bG9jay94""#)?;
    let locks = &locker_of_app(etcd.address()).await?;
    let mut requests = 0;
    for _ in 0..2 {
        let before = etcd.requests()?;
        let keys = iter::once("x".to_owned()).chain((0..200).map(|number| format!("orders/{number}")));
        let mut locked = at_once(&etcd, join_all(keys.map(async |key| locks.lock(&key).await))).await?;
        requests = etcd.requests()? - before;
        assert_rejected(locked.remove(0), ErrorKind::Auth, "under the prefix");
        for guard in locked {
            guard?.release().await?;
        }
    }
    ensure!(requests < 50, "{requests} requests for 200 locks");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_without_the_lease_fix_causes_one_warning() -> Result<()> {
    log::capture();
    let etcd = Etcd::start()?;
    connect(etcd.url(), long()).await?.lock("a").await?.release().await?;
    let warned = log::warnings_containing(&etcd.address().to_string()).concat();
    // Both changes are in the same releases.
    let expected = usize::from(!renews_with_rights_only(&etcd));
    assert_eq!(warned.matches("can expire a lease").count(), expected, "{warned}");
    Ok(())
}

/// Versions that look at the rights of who renews a lease: see the table in the crate's page.
fn renews_with_rights_only(etcd: &Etcd) -> bool {
    let Version { major, minor, patch } = etcd.version();
    let since = match (major, minor) {
        (3, 4) => 42,
        (3, 5) => 28,
        (3, 6) => 9,
        newer => return newer > (3, 6),
    };
    patch >= since
}

/// Waits until each session has been renewed, and expects that none is lost.
async fn renewed(guards: &[LockGuard]) {
    let mut least: Vec<_> = guards.iter().map(LockGuard::remaining).collect();
    becomes("sessions that were renewed", (guards.len(), 0), || {
        let mut is_renewed = 0;
        for (guard, least) in guards.iter().zip(&mut least) {
            let remaining = guard.remaining();
            // Once it was, it counts for good.
            if remaining > *least {
                *least = Duration::ZERO;
            }
            is_renewed += usize::from(least.is_zero());
            *least = remaining.min(*least);
        }
        Ok((is_renewed, guards.iter().filter(|guard| !guard.is_held()).count()))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_rights_etcd_decides_on_renewals() -> Result<()> {
    let etcd = etcd_with_rights()?;
    let guard = locker_of_app(etcd.address()).await?.lock("a").await?;
    take_rights(&etcd)?;
    if renews_with_rights_only(&etcd) {
        soon("the loss", guard.lost()).await;
    } else {
        renewed(&[guard]).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_rights_cost_no_logins() -> Result<()> {
    let etcd = etcd_with_rights()?;
    let proxy = Proxy::start(etcd.address())?;
    let locks = locker_of_app(proxy.address()).await?;
    let guard = locks.lock("a").await?;
    watched(&etcd, 1).await;
    take_rights(&etcd)?;
    let before = proxy.connections();
    proxy.reset_all();
    becomes("the next connection", true, || Ok(proxy.connections() > before)).await;
    // why: only time shows that it is not repeated
    time::sleep(scaled(Duration::from_secs(2))).await;
    let logins = proxy.connections() - before;
    ensure!(logins <= 2, "{logins} logins in 2 s");
    grant_rights(&etcd, "READWRITE", BELOW_PREFIX)?;
    etcd.delete(&etcd.keys("lock/a:")?[0])?;
    soon("the loss", guard.lost()).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_login_ends_no_wait() -> Result<()> {
    let etcd = etcd_with_rights()?;
    let proxy = Proxy::start(etcd.address())?;
    let (one, other) = (locker_of_app(etcd.address()).await?, locker_of_app(proxy.address()).await?);
    // The stream of watches stands, with the login of now.
    let held = other.lock("b").await?;
    watched(&etcd, 1).await;
    // What ends all logins of the user, as time does.
    etcd.call("/v3/auth/user/changepw", r#"{"name": "app", "password": "secret"}"#)?;
    let before = proxy.connections();
    assert_handoff(&one, &other, "a").await;
    assert_eq!(proxy.connections(), before + 1, "the server is healthy, and there is one login");
    Ok(held.release().await?)
}

/// Renews soon, and gives a busy machine time to check a password.
fn busy() -> Options {
    Options::default()
        .with_ttl(scaled(Duration::from_secs(10)))
        .with_request_timeout(scaled(Duration::from_secs(3)))
}

/// With etcd's own cost of a login, a tenth of a second of a processor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_member_costs_no_logins() -> Result<()> {
    let etcd = steady().password("secret").flag("--bcrypt-cost=10").start_cluster(3)?;
    let mut guards = Vec::new();
    for job in 0..80 {
        let locks = EtcdLocker::connect(as_user(etcd.urls(), "root")?, busy()).await?;
        guards.push(locks.lock(&format!("job/{job}")).await?);
    }
    let logins = || etcd.iter().skip(1).map(Etcd::logins).sum::<Result<u64>>();
    let before = logins()?;
    etcd[0].kill()?;
    renewed(&guards).await;
    assert_eq!(logins()?, before, "the token of the first login is good at all members");
    Ok(())
}

/// A change of users ends all logins: etcd says that the revision of its users is old. So does a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_user_fails_nobody() -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    fs::write(&key, "a key for tests, which is long enough for HS256")?;
    let token = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=600s", key.path().display());
    for etcd in [Etcd::builder().flag(token), Etcd::builder()] {
        let etcd = etcd.password("secret").start()?;
        let locks = EtcdLocker::connect(as_user(etcd.url(), "root")?, busy()).await?;
        let options = ConnectOptions::new().with_user("root", "secret");
        let by_options = Target::new([etcd.url()])?.with_client_options(options);
        let by_options = EtcdLocker::connect(by_options, busy()).await?;
        let held = [locks.lock("held").await?];
        let waiting = waiter(&locks, "held", 1).await;
        for number in 0..3 {
            etcd.call("/v3/auth/user/add", &format!(r#"{{"name": "user{number}", "password": "pw"}}"#))?;
            let tried =
                join_all((0..20).map(async |key| locks.try_lock(&format!("orders/{key}")).await)).await;
            for guard in tried {
                guard?.expect("it is free").release().await?;
            }
            by_options.lock("orders").await?.release().await?;
            renewed(&held).await;
        }
        etcd.restart()?;
        held[0].verify().await?;
        drop(held);
        served(waiting).await.release().await?;
    }
    Ok(())
}

/// A login that is cut off and sent again has a busy server check the password twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_may_outlast_a_request() -> Result<()> {
    let etcd = Etcd::builder().password("secret").start()?;
    let (way, before) = (Proxy::start(etcd.address())?, etcd.logins()?);
    way.set(ToClient, Stall);
    // Not scaled, because it must stay below the client's fixed limit for a login.
    let request_timeout: Duration = Duration::from_secs(5);
    let options: Options = patient().with_request_timeout(request_timeout);
    let connecting = tokio::spawn(EtcdLocker::connect(as_user(way.address(), "root")?, options));
    becomes("logins", before + 1, || etcd.logins()).await;
    // why: the answer is to come later than that of any request may
    time::sleep(request_timeout).await;
    way.set(ToClient, Pass);
    usable(&connecting.await??, "a").await;
    assert_eq!(etcd.logins()?, before + 1);
    Ok(())
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn tls_works_if_both_sides_want_it() -> Result<()> {
    use lock_etcd::etcd_client::{Certificate, TlsOptions};

    let files = tempfile::tempdir()?;
    let issue = || rcgen::generate_simple_self_signed(["localhost".to_owned(), "127.0.0.1".to_owned()]);
    let (ours, other) = (issue()?, issue()?.cert.pem());
    let (cert_file, key_file) = (files.path().join("cert.pem"), files.path().join("key.pem"));
    fs::write(&cert_file, ours.cert.pem())?;
    fs::write(&key_file, ours.signing_key.serialize_pem())?;
    let (etcd, without) = (Etcd::builder().tls(&cert_file, &key_file).start()?, Etcd::start()?);
    let trusting = |pem: &str| TlsOptions::new().ca_certificate(Certificate::from_pem(pem));

    let target = Target::try_from(etcd.url())?;
    let locks = EtcdLocker::connect(target.clone().with_tls(trusting(&ours.cert.pem())), patient()).await?;
    locks.lock("a").await?.release().await?;
    let eager = Target::new([format!("https://127.0.0.1:{}", without.port())])?;
    for target in [
        Target::new([format!("http://127.0.0.1:{}", etcd.port())])?,
        target.with_tls(trusting(&other)),
        eager.with_tls(trusting(&other)),
    ] {
        refused(target, ErrorKind::Unavailable, "TLS").await;
    }
    Ok(())
}
