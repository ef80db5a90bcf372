//! The other ways to a Redis: clusters, also with a silent node or a slot that is moved, Sentinels, and TLS.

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

/// Three primaries, each with a third of the slots, which serve on if one is gone.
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
            becomes("a node that serves with all others", true, || {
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

    /// Returns keys of which each node has one.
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

/// Connections are taken, and nothing is ever said.
fn silent() -> Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_node_costs_its_own_locks() -> Result<()> {
    let nodes = Cluster::start().await?;
    let locks = nodes.connect(5).await?;
    let [zero, one, two] = nodes.keys(&locks)?;
    let cut_off = locks.lock(&zero).await?;
    let held = [locks.lock(&one).await?, locks.lock(&two).await?];
    nodes.0[0].pause()?;
    // Others of the same process go on asking the frozen node.
    let (others, asked) = (locks.clone(), zero.clone());
    let asking = tokio::spawn(async move {
        loop {
            let _ = others.try_lock(&asked).await;
        }
    });
    soon("the loss", cut_off.lost()).await;
    assert_held_for(&held, scaled(Duration::from_secs(5))).await;
    asking.abort();
    try_join_all(held.map(LockGuard::release)).await?;
    let (one_client, other) = (nodes.connect(10).await?, nodes.connect(10).await?);
    assert_handoff(&one_client, &other, &one).await;
    assert_handoff(&one_client, &other, &two).await;
    // With short leases, a request has little time left after a look for the frozen node.
    let brief = lock_conformance::eventually("a client", HANG_TIMEOUT.get(), || nodes.connect(2)).await;
    lock_conformance::eventually("a lock", HANG_TIMEOUT.get(), || async {
        brief.lock(&one).await?.release().await
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_try_outlasts_the_move_of_its_slot() -> Result<()> {
    let nodes = Cluster::start().await?;
    // Less than the client library's own pause.
    let options = with_ttl(4).with_request_timeout(scaled(Duration::from_millis(1200)));
    let locks = cluster(&nodes.0.each_ref().map(Redis::url), options).await?;
    let [key, ..] = nodes.keys(&locks)?;
    let name = locks.name_in_redis(&key)?;
    let bucket = &name[..=name.find('}').expect("braces")];
    let counter = format!("{bucket}#fence");
    let mut neighbours = (0..).map(|number| format!("invoices/{number}"));
    let neighbour =
        neighbours.find(|key| locks.name_in_redis(key).is_ok_and(|name| name.starts_with(bucket)));
    let held = locks.lock(&neighbour.expect("there are many")).await?;
    let slot = nodes.slot(&name)?.to_string();
    let [from, to, other] = &nodes.0;
    let id = |node: &Redis| node.command(&["CLUSTER", "MYID"]).map(|id| id.text());
    to.command(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &id(from)?])?;
    from.command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &id(to)?])?;
    let move_key =
        |name: &str| from.command(&["MIGRATE", "127.0.0.1", &to.port().to_string(), name, "0", "1000"]);
    move_key(&locks.name_in_redis(held.key().as_str())?)?;
    held.verify().await?;
    let trying = tokio::spawn(async move { locks.try_lock(&key).await });
    becomes("a refusal", true, || {
        let told = [from, to].map(|node| node.command(&["INFO", "errorstats"]));
        Ok(told.into_iter().flatten().any(|stats| stats.text().contains("errorstat_TRYAGAIN")))
    })
    .await;
    move_key(&counter)?;
    for node in [to, from, other] {
        node.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id(to)?])?;
    }
    trying.await??.expect("it is free").release().await?;
    Ok(held.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_two_clusters_are_refused() -> Result<()> {
    let node = || Redis::builder().cluster_mode().start();
    let (here, there) = (node()?, node()?);
    for urls in [[here.url(), there.url()], [there.url(), here.url()]] {
        let target = Target::cluster_urls(&urls.each_ref().map(|url| &**url))?;
        let started: Instant = Instant::now();
        let refused = SetnxLocker::connect(target, with_ttl(10)).await;
        // A node has at least 250 ms to respond before the check skips it.
        let took: Duration = started.elapsed();
        ensure!(refused.is_err() || took.as_millis() < 250, "{TIMED_OUT} the check passed after {took:?}");
        let error = assert_rejected(refused, ErrorKind::UnsafeConfig, &here.address().to_string());
        ensure!(error.to_string().contains(&there.address().to_string()), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_first_node_changes_no_order() -> Result<()> {
    const WAITERS: usize = 10;
    let node = Redis::builder().cluster_mode().start()?;
    let (_listener, silent) = silent()?;
    let urls = [format!("redis://{silent}"), node.url()];
    let guard = cluster(&urls, long()).await?.lock(KEY).await?;
    let mut waiters = Vec::new();
    for number in 0..WAITERS {
        waiters.push(wait(&*cluster(&urls, long()).await?, KEY));
        stand(&node, i64::try_from(number)? + 1).await;
        listen(&node, number + 1).await;
    }
    let before = node.calls("evalsha")?;
    guard.release().await?;
    while !waiters.is_empty() {
        let guard = served(waiters.remove(0)).await;
        ensure!(!waiters.iter().any(|waiter| waiter.is_finished()), "they are served in their order");
        guard.release().await?;
    }
    // Each confirms its turn, releases, and looks half a second later whether the next one came; so does the holder.
    let scripts = node.calls("evalsha")? - before;
    ensure!(scripts <= 3 * WAITERS as u64 + 2, "{scripts} scripts for {WAITERS} hand-overs");
    Ok(())
}

/// Many keys, so that many slots: a lock and a counter in different slots would be refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rights_of_the_page_serve_clusters() -> Result<()> {
    let node = Redis::builder().cluster_mode().start()?;
    let url = [format!("redis://{}", with_documented_user(&node)?)];
    let (locks, others) = (cluster(&url, with_ttl(30)).await?, cluster(&url, with_ttl(30)).await?);
    let many = hold_many(&locks, 100).await?;
    try_join_all(many.into_iter().map(LockGuard::release)).await?;
    assert_handoff(&locks, &others, KEY).await;
    lock_conformance::do_run(&locks, KEY, "1").await;
    let readers: [LockGuard; 2] = [locks.lock_shared(KEY).await?, others.lock_shared(KEY).await?];
    let writer = wait(&others, KEY);
    stand(&node, 1).await;
    readers[0].verify().await?;
    try_join_all(readers.map(LockGuard::release)).await?;
    served(writer).await.release().await?;
    assert_eq!(locks.capabilities().max_permits, 64);
    locks.permits("gpu", 64).acquire().await?.release().await?;
    let Value::Array(mut refused) = node.command(&["ACL", "LOG"])? else {
        anyhow::bail!("the log is a list")
    };
    // The client library tells its name, by `CLIENT SETINFO`, and does not care for the answer.
    refused.retain(|entry| !entry.texts().iter().any(|told| ["client", "client|setinfo"].contains(&&**told)));
    ensure!(refused.is_empty(), "{refused:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_one_node_is_told() -> Result<()> {
    let [one, two] = [Redis::builder().cluster_mode().start()?, Redis::builder().cluster_mode().start()?];
    // The second gives its slots up, and joins the first.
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
    let (of_one, of_both) =
        (connect(one.address(), with_ttl(10)).await?, cluster(&[one.url()], with_ttl(10)).await?);
    of_one.lock("a").await?.release().await?;
    // A slot that is moved must have no keys: here the counter of tokens.
    let slot = match one.command(&["CLUSTER", "KEYSLOT", &of_one.name_in_redis("a")?])?.as_int() {
        Some(slot) => slot.to_string(),
        None => anyhow::bail!("a slot is a number"),
    };
    one.command(&["FLUSHALL"])?;
    for node in [&two, &one] {
        node.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id])?;
    }
    assert_rejected(of_one.try_lock("a").await, ErrorKind::UnsafeConfig, "Redis Cluster");
    of_one.lock("b").await?.release().await?;
    let guard = soon("the other node", of_both.lock("a")).await?;
    ensure!(!two.command(&["KEYS", "lock:*:a"])?.texts().is_empty(), "the other node has it");
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinels_lead_to_each_primary() -> Result<()> {
    let primary = Redis::start()?;
    let sentinel = Sentinel::start(&primary, "locks")?;
    // Clients ignore a primary that Sentinel considers down, so a stall of this machine must not look like a failure.
    let set_down_after =
        |ms: &str| sentinel.command(&["SENTINEL", "SET", "locks", "down-after-milliseconds", ms]);
    set_down_after("600000")?;
    becomes("a primary that is considered down", false, || {
        Ok(sentinel.command(&["SENTINEL", "MASTER", "locks"])?.texts().concat().contains("s_down"))
    })
    .await;
    let (_listener, silent) = silent()?;
    let connect = async |ttl| -> Result<SetnxLocker> {
        // The first says nothing, and keeps nobody from the second.
        let urls = vec![format!("redis://{silent}"), sentinel.url()];
        let client = SentinelClient::build(urls, "locks", None, SentinelServerType::Master)?;
        Ok(SetnxLocker::connect(Target::sentinel(client), with_ttl(ttl)).await?)
    };
    assert_handoff(&*connect(10).await?, &*connect(10).await?, KEY).await;
    let (locks, others) = (connect(3).await?, connect(3).await?);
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
    // The old hold may have been replicated, and then lasts until its lease ends.
    lock_conformance::eventually("a lock on the new primary", HANG_TIMEOUT.get(), || async {
        locks.try_lock(KEY).await?.context("it is held")?.release().await?;
        anyhow::Ok(())
    })
    .await;
    Ok(())
}

/// Writes an authority, a certificate for 127.0.0.1 that it issued, and the key of that. Returns their paths.
fn certify(directory: &TempDir) -> Result<[PathBuf; 3]> {
    let mut parameters = rcgen::CertificateParams::new(Vec::new())?;
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let (authority_key, server_key) = (rcgen::KeyPair::generate()?, rcgen::KeyPair::generate()?);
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
async fn tls_works_if_both_sides_want_it() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let [authority, certificate, key] = certify(&directory)?;
    let redis = Redis::builder().tls(&certificate, &key, &authority);
    let redis = redis.config("tls-auth-clients", "no").start()?;
    let trusting = || -> Result<Client> {
        let root_cert = Some(fs::read(&authority)?);
        Ok(Client::build_with_tls(redis.url(), TlsCertificates { client_tls: None, root_cert })?)
    };
    let (locks, others) =
        (SetnxLocker::connect(trusting()?, long()).await?, SetnxLocker::connect(trusting()?, long()).await?);
    assert_handoff(&locks, &others, KEY).await;
    let plain = Redis::start()?;
    for (url, words) in [
        (redis.url(), "TLS handshake failed"),
        (format!("rediss://{}", plain.address()), "this port serves Redis over TLS"),
        (format!("redis://{}", redis.address()), "may require TLS"),
    ] {
        assert_rejected(SetnxLocker::connect(&*url, long()).await, ErrorKind::Unavailable, words);
    }
    Ok(())
}
