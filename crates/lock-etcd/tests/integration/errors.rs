//! Errors for unusable endpoints, and the documented behavior of credentials, permissions and certificates.

use std::{
    fs,
    io::{Read, Write},
    iter,
    net::{SocketAddr, TcpListener, TcpStream},
};

use lock_conformance::hold_many;
use lock_core::backend::LockerContext;
use lock_etcd::{
    Evict,
    etcd_client::ConnectOptions,
    inspect::{Identity, LockHolder},
};
use test_cluster::{etcd::GrpcProxy, scaled, tools::Version};

use crate::common::*;

/// Asserts that connecting to `target` fails quickly, with an error that doesn't contain the password.
pub(crate) async fn assert_connect_fails(target: Target, kind: ErrorKind, message: &str) {
    let connected = soon("the rejection", EtcdLocker::connect(target, generous_timeouts())).await;
    assert_eq!(assert_rejected(connected, kind, message).effect(), Effect::None);
}

/// Starts an HTTP server that rejects every request.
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
async fn unusable_endpoints_get_specific_errors() -> Result<()> {
    // No server can listen on the local port of a client socket.
    let unresponsive = TcpListener::bind("127.0.0.1:0")?;
    let client = TcpStream::connect(unresponsive.local_addr()?)?;
    let cluster = EtcdCluster::start(1)?;
    let learner = cluster.add_learner()?;
    let proxy = GrpcProxy::start(&cluster[0])?;
    for (address, kind, message) in [
        (client.local_addr()?, ErrorKind::Unavailable, "cannot connect to etcd"),
        (unresponsive.local_addr()?, ErrorKind::Unavailable, "within"),
        (web_server()?, ErrorKind::Unavailable, "that etcd listens on this port"),
        (proxy.address(), ErrorKind::Unavailable, "gRPC proxy"),
        (learner.address(), ErrorKind::Unavailable, "learner"),
    ] {
        assert_connect_fails(Target::new([address.to_string()])?, kind, message).await;
    }
    #[cfg(not(any(feature = "tls", feature = "tls-no-provider")))]
    assert_rejected(
        Target::try_from("https://host:1"),
        ErrorKind::InvalidInput,
        "`tls` feature of lock-etcd",
    );
    // The learner is skipped if there are other endpoints.
    assert_usable(&connect([learner.url(), cluster.urls()].join(","), generous_timeouts()).await?, "a").await;
    let locks = connect(cluster.urls(), generous_timeouts()).await?;
    let corrupt = r#"{"action": "ACTIVATE", "memberID": "1", "alarm": "CORRUPT"}"#;
    cluster[0].call("/v3/maintenance/alarm", corrupt)?;
    assert_rejected(locks.try_lock("a").await, ErrorKind::Unavailable, "CORRUPT");
    Ok(())
}

/// The gRPC proxy ignores the watch IDs of clients, as etcd 3.3 does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_fails_if_the_endpoint_ignores_watch_ids() -> Result<()> {
    let (etcd, relay, locks) = proxied(long_ttl()).await?;
    let holder = connect(etcd.url(), long_ttl()).await?;
    let held = [holder.lock("a").await?, holder.lock("b").await?];
    let waiting = [waiter(&locks, "a", 1).await, waiter(&locks, "b", 1).await];
    let proxy = GrpcProxy::start(&etcd)?;
    relay.retarget(proxy.address());
    relay.reset_all();
    for waiting in waiting {
        assert_rejected(soon("the rejection", waiting).await?, ErrorKind::UnsafeConfig, "gRPC proxy");
    }
    drop(held);
    Ok(())
}

/// A tool that copies keys without their leases creates such an entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sharded_entry_without_a_lease_is_reported() -> Result<()> {
    use lock_core::{
        Key,
        movable::{Epoch, Marker, MovableBackend, Slot, SlotStore},
    };

    let etcd = Etcd::start()?;
    let context = LockerContext::new(&generous_timeouts());
    let locks = EtcdLocker::connect_movable(etcd.url(), generous_timeouts(), context).await?;
    let slot = Slot::of(&Key::new("a")?);
    let epoch = Epoch::default();
    locks.backend().slots().change_marker(slot, None, &Marker::Open { epoch }).await?;
    let copied = format!("lock/{:02x}/a:{:032x}", slot.index(), 7);
    let mut operator = lock_etcd::etcd_client::Client::connect([etcd.url()], None).await?;
    operator.put(&*copied, format!("epoch:{epoch}"), None).await?;
    assert_rejected(soon("the rejection", locks.lock("a")).await, ErrorKind::UnsafeConfig, &copied);
    etcd.delete(&copied)?;
    Ok(soon("the lock", locks.lock("a")).await?.release().await?)
}

/// A lock that is migrated away and back has the same name as before. If the response to its acquire was lost, its
/// release doesn't check the create revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_release_spares_a_lock_that_was_migrated_back() -> Result<()> {
    use lock_core::{
        Key,
        movable::{Epoch, Marker, MovableBackend, Slot, SlotStore},
    };
    use lock_etcd::etcd_client::{Client, PutOptions};

    let etcd = Etcd::start()?;
    let proxy = Proxy::start(etcd.address())?;
    let context = LockerContext::new(&long_ttl());
    let locks = EtcdLocker::connect_movable(&*proxy.address().to_string(), long_ttl(), context).await?;
    let slot = Slot::of(&Key::new("{a}")?);
    locks.backend().slots().change_marker(slot, None, &Marker::Open { epoch: Epoch::default() }).await?;
    let mut operator = Client::connect([etcd.url()], None).await?;
    // The proxy sometimes drops another frame instead of the response.
    for number in 0..5 {
        proxy.drop_next_reply();
        let guard = locks.lock(&format!("{{a}}{number}")).await?;
        let name = etcd.keys(&format!("lock/{:02x}/{{a}}{number}:", slot.index()))?.concat();
        let adopted = PutOptions::new().with_lease(etcd.lease_of(&name)?);
        etcd.delete(&name)?;
        operator.put(&*name, format!("token:{}", guard.fencing_token()), Some(adopted)).await?;
        ensure!(
            guard.release().await.is_err() && etcd.keys(&name)? == [name],
            "the adopted lock was deleted"
        );
    }
    Ok(())
}

fn as_user(endpoints: impl ToString, user: &str) -> Result<Target> {
    Ok(Target::new([endpoints.to_string()])?.with_user(user, "secret"))
}

#[tokio::test]
async fn wrong_or_missing_credentials_are_reported() -> Result<()> {
    let with_auth = Etcd::builder().password("secret").start()?;
    let target = Target::try_from(with_auth.url())?;
    let wrong = target.clone().with_user("root", "another secret");
    assert_connect_fails(wrong, ErrorKind::Auth, "wrong username or password").await;
    assert_connect_fails(target, ErrorKind::Auth, "requires a username and password").await;
    Ok(())
}

/// The range of all keys under `lock/`, in base64 for the JSON gateway.
const PREFIX_RANGE: &str = r#""key": "bG9jay8=", "range_end": "bG9jazA=""#;

fn grant_permission(etcd: &Etcd, kind: &str, names: &str) -> Result<()> {
    let permission = format!(r#"{{"name": "locks", "perm": {{"permType": "{kind}", {names}}}}}"#);
    etcd.call("/v3/auth/role/grant", &permission).map(|_| ())
}

fn revoke_permission(etcd: &Etcd) -> Result<()> {
    etcd.call("/v3/auth/role/revoke", &format!(r#"{{"role": "locks", {PREFIX_RANGE}}}"#)).map(|_| ())
}

fn etcd_with_app_user() -> Result<Etcd> {
    add_app_user(Etcd::builder().password("secret").start()?)
}

/// Adds the user `app`, who is allowed to read and write under the prefix.
pub(crate) fn add_app_user(etcd: Etcd) -> Result<Etcd> {
    etcd.add_user("app", "READWRITE")?;
    Ok(etcd)
}

async fn connect_as_app(address: impl ToString) -> Result<EtcdLocker> {
    // Authentication is expensive on purpose, so it takes a while on a busy machine.
    Ok(EtcdLocker::connect(as_user(address, "app")?, generous_timeouts()).await?)
}

/// For each put, current releases check the user's permission on every key of the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_locks_of_a_user_are_spread_over_several_leases() -> Result<()> {
    let etcd = etcd_with_app_user()?;
    let locks = connect_as_app(etcd.address()).await?;
    let mut leases = Vec::new();
    for guard in &hold_many(&locks, 500).await? {
        leases.push(locks.queue(guard.key().as_str()).await?[0].lease);
    }
    leases.sort_unstable();
    let sizes: Vec<usize> = leases.chunk_by(i64::eq).map(<[i64]>::len).collect();
    ensure!(sizes.len() == 3 && sizes.iter().all(|size| *size <= 200), "{sizes:?}");
    Ok(())
}

/// A leftover ticket would block a permit for as long as its session lives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_ticket_is_removed_once_its_user_has_permission_again() -> Result<()> {
    let etcd = etcd_with_app_user()?;
    let locks = EtcdLocker::connect(as_user(etcd.address(), "app")?, long_ttl()).await?;
    let permits = locks.permits("gpu", 1);
    let _held = permits.acquire().await?;
    let tickets = || Ok(etcd.keys("lock/gpu#permit/")?.len());
    let waiter = tokio::spawn(async move { permits.acquire().await });
    becomes("tickets", 1, tickets).await;
    revoke_permission(&etcd)?;
    waiter.abort();
    // why: the waiter retries for three seconds, and only then leaves its ticket to the cleanup
    time::sleep(Duration::from_secs(5)).await;
    grant_permission(&etcd, "READWRITE", PREFIX_RANGE)?;
    becomes("tickets", 0, tickets).await;
    Ok(())
}

/// etcd doesn't check permissions in nested transactions, which batches use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_claims_require_permission() -> Result<()> {
    let etcd = etcd_with_app_user()?;
    let locks = &connect_as_app(etcd.address()).await?;
    let _guard = locks.lock("a").await?;
    let relay = Proxy::start(etcd.address())?;
    let other = connect_as_app(relay.address()).await?;
    let waiting = waiter(&other, "a", 1).await;
    revoke_permission(&etcd)?;
    for rejected in
        join_all((0..100).map(async |number| locks.try_lock(&format!("orders/{number}")).await.optional()))
            .await
    {
        assert_rejected(rejected, ErrorKind::Auth, "under the prefix");
    }
    // The waiter's existing watch stays valid, but the one after the reconnect is denied.
    relay.reset_all();
    assert_rejected(soon("the rejection", waiting).await?, ErrorKind::Auth, "under the prefix");
    grant_permission(&etcd, "READ", PREFIX_RANGE)?;
    assert_connect_fails(as_user(etcd.address(), "app")?, ErrorKind::Auth, "allowed to read and write").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inspector_writes_nothing_and_needs_only_read_permission() -> Result<()> {
    let etcd = etcd_with_app_user()?;
    let inspect = async || {
        anyhow::Ok(
            EtcdLocker::connect(as_user(etcd.address(), "app")?, generous_timeouts().with_inspect_only(true))
                .await?,
        )
    };
    let locks: EtcdLocker = inspect().await?;
    ensure!(locks.holders(None).await?.holders.is_empty() && locks.last_run("a").await?.is_none());
    assert_eq!(etcd.keys("lock/")?, [""; 0]);
    ensure!(!etcd.call("/v3/lease/leases", "{}")?.contains("ID"), "no session was opened");

    let root = EtcdLocker::connect(as_user(etcd.address(), "root")?, generous_timeouts()).await?;
    let guard: LockGuard = root.lock("a").await?;
    grant_permission(&etcd, "READ", PREFIX_RANGE)?;
    let locks: EtcdLocker = inspect().await?;
    let holder: LockHolder = locks.holder("a").await?.context("the lock is held")?;
    assert_rejected(
        locks.evict(&holder, Evict::AtOnce, Identity::here("ann")).await,
        ErrorKind::Auth,
        "under the prefix",
    );
    Ok(guard.release().await?)
}

/// etcd rejects a whole request if any part of it is denied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_key_is_excluded_from_later_batches() -> Result<()> {
    let etcd = etcd_with_app_user()?;
    revoke_permission(&etcd)?;
    // `lock/` to `lock/x`
    grant_permission(&etcd, "READWRITE", r#""key": "bG9jay8=", "range_end": "bG9jay94""#)?;
    let locks = &connect_as_app(etcd.address()).await?;
    let mut requests = 0;
    for _ in 0..2 {
        let before = etcd.requests()?;
        let keys = iter::once("x".to_owned()).chain((0..200).map(|number| format!("orders/{number}")));
        let mut locked =
            run_concurrently(&etcd, join_all(keys.map(async |key| locks.lock(&key).await))).await?;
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
    connect(etcd.url(), long_ttl()).await?.lock("a").await?.release().await?;
    let warnings = log::warnings_containing(&etcd.address().to_string()).concat();
    // Both changes are in the same releases.
    let expected = usize::from(!renewal_requires_permission(&etcd));
    assert_eq!(warnings.matches("can expire a lease").count(), expected, "{warnings}");
    Ok(())
}

/// Returns whether this version checks permissions when it renews a lease. See the docs of `EtcdLocker`.
fn renewal_requires_permission(etcd: &Etcd) -> bool {
    let Version { major, minor, patch } = etcd.version();
    let since = match (major, minor) {
        (3, 4) => 42,
        (3, 5) => 28,
        (3, 6) => 9,
        newer => return newer > (3, 6),
    };
    patch >= since
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_without_permission_depends_on_the_server_version() -> Result<()> {
    let etcd = etcd_with_app_user()?;
    let guard = connect_as_app(etcd.address()).await?.lock("a").await?;
    revoke_permission(&etcd)?;
    if renewal_requires_permission(&etcd) {
        soon("the loss", guard.lost()).await;
    } else {
        wait_for_renewals(&[guard]).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_permission_does_not_cause_repeated_authentication() -> Result<()> {
    let etcd = etcd_with_app_user()?;
    let proxy = Proxy::start(etcd.address())?;
    let locks = connect_as_app(proxy.address()).await?;
    let guard = locks.lock("a").await?;
    wait_for_watches(&etcd, 1).await;
    revoke_permission(&etcd)?;
    let before = proxy.connections();
    proxy.reset_all();
    becomes("the next connection", true, || Ok(proxy.connections() > before)).await;
    // why: only waiting shows that the client doesn't authenticate repeatedly
    time::sleep(scaled(Duration::from_secs(2))).await;
    let logins = proxy.connections() - before;
    ensure!(logins <= 2, "{logins} logins in 2 s");
    grant_permission(&etcd, "READWRITE", PREFIX_RANGE)?;
    etcd.delete(&etcd.keys("lock/a:")?[0])?;
    soon("the loss", guard.lost()).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_survives_an_expired_auth_token() -> Result<()> {
    let etcd = etcd_with_app_user()?;
    let proxy = Proxy::start(etcd.address())?;
    let first = connect_as_app(etcd.address()).await?;
    let other = connect_as_app(proxy.address()).await?;
    // Open the watch stream with the current token.
    let held = other.lock("b").await?;
    wait_for_watches(&etcd, 1).await;
    // Changing the password invalidates the user's tokens, which simulates their expiry.
    etcd.call("/v3/auth/user/changepw", r#"{"name": "app", "password": "secret"}"#)?;
    let before = proxy.connections();
    assert_handoff(&first, &other, "a").await;
    assert_eq!(proxy.connections(), before + 1, "the server is healthy, and there is one login");
    Ok(held.release().await?)
}

/// This uses etcd's default bcrypt cost, which is 100 ms of CPU time per authentication.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_reuses_the_auth_token() -> Result<()> {
    let etcd = stable_cluster().password("secret").flag("--bcrypt-cost=10").start_cluster(3)?;
    let mut guards = Vec::new();
    for job in 0..80 {
        let locks = EtcdLocker::connect(as_user(etcd.urls(), "root")?, frequent_renewals()).await?;
        guards.push(locks.lock(&format!("job/{job}")).await?);
    }
    let logins = || etcd.iter().skip(1).map(Etcd::logins).sum::<Result<u64>>();
    let before = logins()?;
    etcd[0].kill()?;
    wait_for_renewals(&guards).await;
    assert_eq!(logins()?, before, "the first token is valid on all members");
    Ok(())
}

/// Adding a user invalidates all tokens, because their auth revision becomes outdated. A restart invalidates them too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_succeed_after_auth_tokens_are_invalidated() -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    fs::write(&key, "a key for tests, which is long enough for HS256")?;
    let token = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=600s", key.path().display());
    for etcd in [Etcd::builder().flag(token), Etcd::builder()] {
        // At the default cost, a busy server can take longer than the request timeout to check a password.
        let etcd = etcd.flag("--bcrypt-cost=4").password("secret").start()?;
        let locks = EtcdLocker::connect(as_user(etcd.url(), "root")?, frequent_renewals()).await?;
        let options = ConnectOptions::new().with_user("root", "secret");
        let by_options = Target::new([etcd.url()])?.with_client_options(options);
        let by_options = EtcdLocker::connect(by_options, frequent_renewals()).await?;
        let held = [locks.lock("held").await?];
        let waiting = waiter(&locks, "held", 1).await;
        for number in 0..3 {
            etcd.call("/v3/auth/user/add", &format!(r#"{{"name": "user{number}", "password": "pw"}}"#))?;
            let result =
                join_all((0..20).map(async |key| locks.try_lock(&format!("orders/{key}")).await.optional()))
                    .await;
            for guard in result {
                guard?.expect("the key is free").release().await?;
            }
            by_options.lock("orders").await?.release().await?;
            wait_for_renewals(&held).await;
        }
        etcd.restart()?;
        held[0].verify().await?;
        drop(held);
        served(waiting).await.release().await?;
    }
    Ok(())
}

/// Cancelling and retrying the authentication would make a busy server check the password twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_may_exceed_the_request_timeout() -> Result<()> {
    let etcd = Etcd::builder().password("secret").start()?;
    let relay = Proxy::start(etcd.address())?;
    let before = etcd.logins()?;
    relay.set(ToClient, Stall);
    // Not scaled, because it must stay below the client's fixed authentication timeout.
    let request_timeout = Duration::from_secs(5);
    let options: Options = generous_timeouts().with_request_timeout(request_timeout);
    let connecting = tokio::spawn(EtcdLocker::connect(as_user(relay.address(), "root")?, options));
    becomes("logins", before + 1, || etcd.logins()).await;
    // why: the response must arrive after the request timeout
    time::sleep(request_timeout).await;
    relay.set(ToClient, Pass);
    assert_usable(&connecting.await??, "a").await;
    assert_eq!(etcd.logins()?, before + 1);
    Ok(())
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn tls_works_only_if_both_sides_use_it() -> Result<()> {
    use lock_etcd::etcd_client::{Certificate, TlsOptions};
    use test_cluster::timing::TIMED_OUT;

    let files = tempfile::tempdir()?;
    let issue = || rcgen::generate_simple_self_signed(["localhost".to_owned(), "127.0.0.1".to_owned()]);
    let ours = issue()?;
    let other = issue()?.cert.pem();
    let cert_file = files.path().join("cert.pem");
    let key_file = files.path().join("key.pem");
    fs::write(&cert_file, ours.cert.pem())?;
    fs::write(&key_file, ours.signing_key.serialize_pem())?;
    let etcd = Etcd::builder().tls(&cert_file, &key_file).start()?;
    let plaintext = Etcd::start()?;
    let with_ca = |pem: &str| TlsOptions::new().ca_certificate(Certificate::from_pem(pem));

    let target = Target::try_from(etcd.url())?;
    let locks =
        EtcdLocker::connect(target.clone().with_tls(with_ca(&ours.cert.pem())), generous_timeouts()).await?;
    locks.lock("a").await?.release().await?;

    // The handshake adds a round trip to the first request. Listing takes several too.
    let slow = Proxy::start(etcd.address())?;
    slow.set(ToClient, Delay(Duration::from_secs(1)));
    let _guard = locks.lock("a").await?;
    let slow_target =
        Target::new([format!("https://{}", slow.address())])?.with_tls(with_ca(&ours.cert.pem()));
    let slow_locks = EtcdLocker::connect(slow_target, Options::default()).await.context(TIMED_OUT)?;
    ensure!(slow_locks.holder("a").await.context(TIMED_OUT)?.is_some());

    let tls_to_plaintext = Target::new([format!("https://127.0.0.1:{}", plaintext.port())])?;
    for target in [
        Target::new([format!("http://127.0.0.1:{}", etcd.port())])?,
        target.with_tls(with_ca(&other)),
        tls_to_plaintext.with_tls(with_ca(&other)),
    ] {
        assert_connect_fails(target, ErrorKind::Unavailable, "TLS").await;
    }
    Ok(())
}
