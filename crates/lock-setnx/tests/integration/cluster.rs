//! Redis Cluster, including unresponsive nodes and hash slot migrations, and Sentinel and TLS.

use std::{fs, net::SocketAddr, path::PathBuf, time::Instant};

use lock_conformance::assert_handoff;
use lock_setnx::redis::{
    Client, TlsCertificates,
    sentinel::{SentinelClient, SentinelServerType},
};
use tempfile::TempDir;
use test_cluster::{Sentinel, resp::Value, scaled, timing::TIMED_OUT};

use crate::common::*;

const SLOTS: u64 = 16_384;

/// Three primaries, each with a third of the hash slots. If one fails, the others keep serving.
struct Cluster([Redis; 3]);

impl Cluster {
    async fn start() -> Result<Self> {
        let node = || {
            let node = Redis::builder().config("cluster-enabled", "yes");
            node.config("cluster-require-full-coverage", "no").start()
        };
        let cluster = Self([node()?, node()?, node()?]);
        for (index, node) in (0..).zip(&cluster.0) {
            let slots = (0..SLOTS).filter(|slot| Self::node_of(*slot) == index).map(|slot| slot.to_string());
            let command = ["CLUSTER".to_owned(), "ADDSLOTS".to_owned()].into_iter().chain(slots);
            node.command(&command.collect::<Vec<_>>())?;
            node.command(&["CLUSTER", "MEET", "127.0.0.1", &cluster.0[0].port().to_string()])?;
        }
        for node in &cluster.0 {
            becomes("the node to join the cluster", true, || {
                let info = node.command(&["CLUSTER", "INFO"])?.text();
                Ok(info.contains("cluster_state:ok") && info.contains("cluster_slots_ok:16384"))
            })
            .await;
        }
        Ok(cluster)
    }

    fn node_of(slot: u64) -> usize {
        usize::try_from(slot / (SLOTS / 3 + 1)).expect("it is below three")
    }

    async fn connect(&self, ttl: u64) -> Result<SetnxLocker> {
        cluster(&self.0.each_ref().map(Redis::url), with_ttl(ttl)).await
    }

    fn slot(&self, name: &str) -> Result<u64> {
        let slot = self.0[1].command(&["CLUSTER", "KEYSLOT", name])?.as_int();
        Ok(u64::try_from(slot.unwrap_or(-1))?)
    }

    /// Returns one key for each node.
    fn keys(&self, locks: &SetnxLocker) -> Result<[String; 3]> {
        let mut keys = [const { String::new() }; 3];
        for number in 0..100 {
            let key = format!("orders/{number}");
            let node = Self::node_of(self.slot(&locks.name_in_redis(&key)?)?);
            keys[node] = key;
        }
        Ok(keys)
    }
}

fn with_ttl(seconds: u64) -> Options {
    Options::default().with_ttl(scaled(Duration::from_secs(seconds)))
}

async fn cluster(urls: &[String], options: Options) -> Result<SetnxLocker> {
    let urls: Vec<_> = urls.iter().map(|url| &**url).collect();
    Ok(SetnxLocker::connect(Target::cluster_urls(&urls)?, options).await?)
}

/// Returns a listener that accepts connections but never responds.
fn unresponsive() -> Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_node_only_loses_its_own_locks() -> Result<()> {
    let nodes = Cluster::start().await?;
    let locks = nodes.connect(5).await?;
    let [zero, one, two] = nodes.keys(&locks)?;
    let on_frozen_node = locks.lock(&zero).await?;
    let held = [locks.lock(&one).await?, locks.lock(&two).await?];
    nodes.0[0].pause()?;
    // Another task of the same locker keeps sending requests to the frozen node.
    let others = locks.clone();
    let frozen_key = zero.clone();
    let contender = tokio::spawn(async move {
        loop {
            let _ = others.try_lock(&frozen_key).await;
        }
    });
    soon("the loss", on_frozen_node.lost()).await;
    assert_held_for(&held, scaled(Duration::from_secs(5))).await;
    contender.abort();
    try_join_all(held.map(LockGuard::release)).await?;
    let one_client = nodes.connect(10).await?;
    let other = nodes.connect(10).await?;
    assert_handoff(&one_client, &other, &one).await;
    assert_handoff(&one_client, &other, &two).await;
    // With a short TTL, a request has little time left after it has waited for the frozen node.
    let short_ttl = lock_conformance::eventually("a client", HANG_TIMEOUT.get(), || nodes.connect(2)).await;
    lock_conformance::eventually("a lock", HANG_TIMEOUT.get(), || async {
        short_ttl.lock(&one).await?.release().await
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn try_lock_survives_a_hash_slot_migration() -> Result<()> {
    let nodes = Cluster::start().await?;
    // The timeout is shorter than the client library's default retry delay.
    let options = with_ttl(4).with_request_timeout(scaled(Duration::from_millis(1200)));
    let locks = cluster(&nodes.0.each_ref().map(Redis::url), options).await?;
    let [key, ..] = nodes.keys(&locks)?;
    let name = locks.name_in_redis(&key)?;
    let bucket = &name[..=name.find('}').expect("braces")];
    let counter = format!("{bucket}#fence");
    let mut neighbours = (0..).map(|number| format!("invoices/{number}"));
    let neighbour =
        neighbours.find(|key| locks.name_in_redis(key).is_ok_and(|name| name.starts_with(bucket)));
    let held = locks.lock(&neighbour.expect("some key is in the same bucket")).await?;
    let slot = nodes.slot(&name)?.to_string();
    let [from, to, other] = &nodes.0;
    let id = |node: &Redis| node.command(&["CLUSTER", "MYID"]).map(|id| id.text());
    to.command(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &id(from)?])?;
    from.command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &id(to)?])?;
    let move_key =
        |name: &str| from.command(&["MIGRATE", "127.0.0.1", &to.port().to_string(), name, "0", "1000"]);
    move_key(&locks.name_in_redis(held.key().as_str())?)?;
    held.verify().await?;
    let attempt = tokio::spawn(async move { locks.try_lock(&key).await });
    becomes("an error", true, || {
        let stats = [from, to].map(|node| node.command(&["INFO", "errorstats"]));
        Ok(stats.into_iter().flatten().any(|stats| stats.text().contains("errorstat_TRYAGAIN")))
    })
    .await;
    move_key(&counter)?;
    for node in [to, from, other] {
        node.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id(to)?])?;
    }
    attempt.await??.expect("the key is free").release().await?;
    Ok(held.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seeds_of_two_clusters_are_rejected() -> Result<()> {
    let node = || Redis::builder().cluster_mode().start();
    let first = node()?;
    let second = node()?;
    for urls in [[first.url(), second.url()], [second.url(), first.url()]] {
        let target = Target::cluster_urls(&urls.each_ref().map(|url| &**url))?;
        let started = Instant::now();
        let result = SetnxLocker::connect(target, with_ttl(10)).await;
        // A node has at least 250 ms to respond before the check skips it.
        let took = started.elapsed();
        ensure!(result.is_err() || took.as_millis() < 250, "{TIMED_OUT} the check passed after {took:?}");
        let error = assert_rejected(result, ErrorKind::UnsafeConfig, &first.address().to_string());
        ensure!(error.to_string().contains(&second.address().to_string()), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_stay_in_order_if_the_first_seed_is_unresponsive() -> Result<()> {
    const WAITERS: usize = 10;
    let node = Redis::builder().cluster_mode().start()?;
    let (_listener, unresponsive) = unresponsive()?;
    let urls = [format!("redis://{unresponsive}"), node.url()];
    let guard = cluster(&urls, long_ttl()).await?.lock(KEY).await?;
    let mut waiters = Vec::new();
    for number in 0..WAITERS {
        waiters.push(wait(&*cluster(&urls, long_ttl()).await?, KEY));
        wait_for_queue_len(&node, i64::try_from(number)? + 1).await;
        wait_for_subscribers(&node, number + 1).await;
    }
    let before = node.calls("evalsha")?;
    guard.release().await?;
    while !waiters.is_empty() {
        let guard = served(waiters.remove(0)).await;
        ensure!(!waiters.iter().any(|waiter| waiter.is_finished()), "waiters must be served in order");
        guard.release().await?;
    }
    // Each waiter acquires, releases, and checks half a second later that the next one took the key. The first holder
    // also releases and checks.
    let scripts = node.calls("evalsha")? - before;
    ensure!(scripts <= 3 * WAITERS as u64 + 2, "{scripts} scripts for {WAITERS} handoffs");
    Ok(())
}

/// Uses many keys to cover many hash slots. The server would reject a lock whose counter is in a different slot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_permissions_are_enough_for_a_cluster() -> Result<()> {
    let node = Redis::builder().cluster_mode().start()?;
    let url = [format!("redis://{}", with_documented_user(&node)?)];
    let locks = cluster(&url, with_ttl(30)).await?;
    let others = cluster(&url, with_ttl(30)).await?;
    let many = hold_many(&locks, 100).await?;
    try_join_all(many.into_iter().map(LockGuard::release)).await?;
    assert_handoff(&locks, &others, KEY).await;
    lock_conformance::do_run(&locks, KEY, "1").await;
    let readers: [LockGuard; 2] = [locks.lock_shared(KEY).await?, others.lock_shared(KEY).await?];
    let writer = wait(&others, KEY);
    wait_for_queue_len(&node, 1).await;
    readers[0].verify().await?;
    try_join_all(readers.map(LockGuard::release)).await?;
    served(writer).await.release().await?;
    assert_eq!(locks.capabilities().max_permits, 64);
    locks.permits("gpu", 64).acquire().await?.release().await?;
    let Value::Array(mut denied) = node.command(&["ACL", "LOG"])? else { anyhow::bail!("the log is a list") };
    // The client library sends `CLIENT SETINFO`, and ignores the response.
    denied
        .retain(|entry| !entry.texts().iter().any(|field| ["client", "client|setinfo"].contains(&&**field)));
    ensure!(denied.is_empty(), "{denied:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standalone_client_reports_a_key_on_another_node() -> Result<()> {
    let [one, two] = [Redis::builder().cluster_mode().start()?, Redis::builder().cluster_mode().start()?];
    // The second node gives up its hash slots, and joins the first.
    two.command(&["CLUSTER", "RESET", "HARD"])?;
    two.command(&["CLUSTER", "MEET", "127.0.0.1", &one.port().to_string()])?;
    let id = two.command(&["CLUSTER", "MYID"])?.text();
    for node in [&one, &two] {
        becomes("nodes that know each other and serve", true, || {
            let nodes = node.command(&["CLUSTER", "NODES"])?.text();
            let info = node.command(&["CLUSTER", "INFO"])?.text();
            Ok(nodes.contains("0-16383") && nodes.contains(&id) && info.contains("cluster_state:ok"))
        })
        .await;
    }
    let standalone = connect(one.address(), with_ttl(10)).await?;
    let clustered = cluster(&[one.url()], with_ttl(10)).await?;
    standalone.lock("a").await?.release().await?;
    // A hash slot must be empty before it is reassigned, and this one contains the fence counter.
    let slot = match one.command(&["CLUSTER", "KEYSLOT", &standalone.name_in_redis("a")?])?.as_int() {
        Some(slot) => slot.to_string(),
        None => anyhow::bail!("a slot is a number"),
    };
    one.command(&["FLUSHALL"])?;
    for node in [&two, &one] {
        node.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id])?;
    }
    assert_rejected(standalone.try_lock("a").await, ErrorKind::UnsafeConfig, "Redis Cluster");
    standalone.lock("b").await?.release().await?;
    let guard = soon("the other node", clustered.lock("a")).await?;
    ensure!(!two.command(&["KEYS", "lock:*:a"])?.texts().is_empty(), "the lock must be on the other node");
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_client_follows_a_failover() -> Result<()> {
    let primary = Redis::start()?;
    let sentinel = Sentinel::start(&primary, "locks")?;
    // Clients ignore a primary that Sentinel considers down, so a stall of this machine must not count as a failure.
    let set_down_after =
        |ms: &str| sentinel.command(&["SENTINEL", "SET", "locks", "down-after-milliseconds", ms]);
    set_down_after("600000")?;
    becomes("a primary that is considered down", false, || {
        Ok(sentinel.command(&["SENTINEL", "MASTER", "locks"])?.texts().concat().contains("s_down"))
    })
    .await;
    let (_listener, unresponsive) = unresponsive()?;
    let connect = async |ttl| -> Result<SetnxLocker> {
        // The first Sentinel is unresponsive, which must not prevent the client from using the second.
        let urls = vec![format!("redis://{unresponsive}"), sentinel.url()];
        let client = SentinelClient::build(urls, "locks", None, SentinelServerType::Master)?;
        Ok(SetnxLocker::connect(Target::sentinel(client), with_ttl(ttl)).await?)
    };
    assert_handoff(&*connect(10).await?, &*connect(10).await?, KEY).await;
    let locks = connect(3).await?;
    let others = connect(3).await?;
    assert_handoff(&locks, &others, KEY).await;
    locks.permits("gpu", 100).acquire().await?.release().await?;

    let replica = Redis::builder().replica_of(primary.port()).start()?;
    becomes("the sentinel to know the replica", true, || {
        let replicas = sentinel.command(&["SENTINEL", "REPLICAS", "locks"])?.texts();
        let synced = replica.command(&["INFO", "replication"])?.text();
        Ok(replicas.iter().any(|text| text == "master-link-status")
            && synced.contains("master_link_status:up"))
    })
    .await;
    let guard = locks.lock(KEY).await?;
    primary.kill()?;
    set_down_after(&scaled(Duration::from_millis(300)).as_millis().to_string())?;
    becomes("the port of the next primary", replica.port(), || sentinel.master_port("locks")).await;
    drop(guard);
    // The old lock may have been replicated, in which case it lasts until its lease expires.
    lock_conformance::eventually("a lock on the new primary", HANG_TIMEOUT.get(), || async {
        locks.try_lock(KEY).await?.context("the key is held")?.release().await?;
        anyhow::Ok(())
    })
    .await;
    Ok(())
}

/// Writes a CA certificate, a server certificate for 127.0.0.1 and the server's key. Returns their paths.
fn write_certificates(directory: &TempDir) -> Result<[PathBuf; 3]> {
    let mut parameters = rcgen::CertificateParams::new(Vec::new())?;
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority_key = rcgen::KeyPair::generate()?;
    let server_key = rcgen::KeyPair::generate()?;
    let authority = parameters.self_signed(&authority_key)?;
    let issuer = rcgen::Issuer::new(parameters, authority_key);
    let server = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&server_key, &issuer)?;
    let paths = ["authority.pem", "server.pem", "server.key"].map(|name| directory.path().join(name));
    for (path, text) in paths.iter().zip([authority.pem(), server.pem(), server_key.serialize_pem()]) {
        fs::write(path, text)?;
    }
    Ok(paths)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_works_and_mismatches_are_reported() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let [authority, certificate, key] = write_certificates(&directory)?;
    let redis = Redis::builder().tls(&certificate, &key, &authority);
    let redis = redis.config("tls-auth-clients", "no").start()?;
    let tls_client = || -> Result<Client> {
        let root_cert = Some(fs::read(&authority)?);
        Ok(Client::build_with_tls(redis.url(), TlsCertificates { client_tls: None, root_cert })?)
    };
    let locks = SetnxLocker::connect(tls_client()?, long_ttl()).await?;
    let others = SetnxLocker::connect(tls_client()?, long_ttl()).await?;
    assert_handoff(&locks, &others, KEY).await;
    let plain = Redis::start()?;
    for (url, message) in [
        (redis.url(), "TLS handshake failed"),
        (format!("rediss://{}", plain.address()), "this port serves Redis over TLS"),
        (format!("redis://{}", redis.address()), "may require TLS"),
    ] {
        assert_rejected(SetnxLocker::connect(&*url, long_ttl()).await, ErrorKind::Unavailable, message);
    }
    Ok(())
}
