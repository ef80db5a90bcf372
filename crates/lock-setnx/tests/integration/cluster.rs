//! Redis Cluster, including unresponsive nodes and hash slot migrations, and Sentinel and TLS.

use std::{
    fs,
    net::SocketAddr,
    slice,
    sync::{Arc, Mutex},
    time::Instant,
};

use lock_conformance::assert_handoff;
use lock_setnx::{
    Credential, CredentialProvider,
    redis::{
        Client, TlsCertificates,
        sentinel::{SentinelClient, SentinelServerType},
    },
};
use test_certs::write_certificates;
use test_cluster::{Sentinel, resp::Value, scaled, timing::TIMED_OUT};

use crate::{
    common::*,
    gate::{assert_old_primary_stops, pause_of},
    secondary::assert_shares_locks,
};

const SLOTS: u64 = 16_384;

/// Three primaries, each with a third of the hash slots. If one fails, the others keep serving.
struct Cluster([Redis; 3]);

impl Cluster {
    fn start() -> Result<Self> {
        Redis::builder().config("cluster-require-full-coverage", "no").start_cluster().map(Self)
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

/// Puts each node behind a proxy that delays its responses by a second. Returns the proxies and their URLs.
fn slow_down(nodes: &[Redis]) -> Result<(Vec<Proxy>, Vec<String>)> {
    let mut proxies = Vec::new();
    for node in nodes {
        let proxy = Proxy::start(node.address())?;
        proxy.set(ToClient, Delay(Duration::from_secs(1)));
        node.command(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()])?;
        proxies.push(proxy);
    }
    let urls: Vec<String> = proxies.iter().map(|proxy| format!("redis://{}", proxy.address())).collect();
    Ok((proxies, urls))
}

async fn list_all_pages(locks: &SetnxLocker) -> lock_setnx::Result<()> {
    let mut page = locks.holders(None).await?;
    while let Some(next) = page.next {
        page = locks.holders(Some(&next)).await?;
    }
    Ok(())
}

/// Returns a listener that accepts connections but never responds.
fn unresponsive() -> Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_node_only_loses_its_own_locks() -> Result<()> {
    let nodes = Cluster::start()?;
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
            let _ = others.try_lock(&frozen_key).await.optional();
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
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_slow_cluster_grants_and_renews_locks() -> Result<()> {
    let nodes = Cluster::start()?;
    let (proxies, urls) = slow_down(&nodes.0)?;
    let locks = cluster(&urls, Options::default()).await?;
    locks.try_lock(KEY).await.context("the key is free")?.release().await?;
    let guard = locks.lock(KEY).await?;
    // From now on, every response arrives after the request timeout.
    for proxy in &proxies {
        proxy.set(ToClient, Delay(Duration::from_secs(2)));
    }
    assert_held_for(&[guard], Duration::from_secs(12)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_slow_sentinel_leads_to_a_slow_primary() -> Result<()> {
    let [primary, unrelated] = [Redis::start()?, Redis::start()?];
    with_documented_user(&primary)?;
    // With this latency, only a replica can confirm the primary in time.
    let _replica = Redis::builder().replica_of(primary.port()).start()?;
    primary.wait_for_replicas(1)?;
    let sentinel = Sentinel::start(&unrelated, "unrelated")?;
    let proxies = [
        Proxy::start(SocketAddr::from(([127, 0, 0, 1], sentinel.port())))?,
        Proxy::start(primary.address())?,
    ];
    sentinel.command(&["SENTINEL", "MONITOR", "Locks", "127.0.0.1", &proxies[1].port().to_string(), "1"])?;
    let (_listener, unresponsive) = unresponsive()?;
    let [first, second] = [unresponsive, proxies[0].address()].map(|address| format!("redis://{address}"));
    let connect = async |primary| {
        SetnxLocker::connect(Target::sentinel_urls(&[&first, &second], primary)?, Options::default()).await
    };
    assert_rejected(connect("redis://clerk:wrong@Locks").await, ErrorKind::Auth, "");
    for proxy in &proxies {
        proxy.set(ToClient, Delay(Duration::from_secs(1)));
    }
    let locks = connect("redis://clerk:secret@Locks").await?;
    let guard = locks.try_lock(KEY).await.context("the key is free")?;
    ensure!(primary.command(&["EXISTS", NAME])?.as_int() == Some(1));
    assert_held_for(slice::from_ref(&guard), Duration::from_secs(10)).await;
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn locker_outlives_the_only_node_in_its_url() -> Result<()> {
    let nodes = Cluster::start()?;
    let seed = Redis::builder().config("cluster-enabled", "yes").start()?;
    seed.command(&["CLUSTER", "MEET", "127.0.0.1", &nodes.0[0].port().to_string()])?;
    becomes("the seed to join", true, || {
        Ok(seed.command(&["CLUSTER", "INFO"])?.text().contains("slots_ok:16384"))
    })
    .await;
    let guard = nodes.connect(3600).await?.lock(KEY).await?;
    let locks = cluster(&[seed.url()], long_ttl()).await?;
    let bystander = cluster(&[seed.url()], long_ttl()).await?;
    let waiter = wait(&locks, KEY);
    wait_for_subscribers(&seed, 1).await;

    // This is what `redis-cli --cluster del-node` does.
    let id = seed.command(&["CLUSTER", "MYID"])?.text();
    for node in &nodes.0 {
        // This fails on a node that doesn't know the seed.
        let _ = node.command(&["CLUSTER", "FORGET", &id]);
    }
    seed.command(&["CLUSTER", "RESET"])?;
    becomes("a subscriber on a member", true, || {
        let lists = nodes.0.iter().flat_map(|node| node.command(&["PUBSUB", "CHANNELS", "lock:*"]));
        Ok(lists.flat_map(|list| list.texts()).count() == 1)
    })
    .await;
    guard.release().await?;
    served(waiter).await.release().await?;

    // The seed becomes a cluster of its own. A request that times out makes the locker replace its connection.
    let add_slots = ["CLUSTER".to_owned(), "ADDSLOTS".to_owned()].into_iter();
    seed.command(&add_slots.chain((0..SLOTS).map(|slot| slot.to_string())).collect::<Vec<_>>())?;
    nodes.0.iter().try_for_each(Redis::pause)?;
    let warning = "now belongs to another Redis Cluster";
    // The periodic check of the seeds may notice that first.
    let is_unavailable =
        async || locks.try_lock("another").await.optional().unwrap_err().kind() == ErrorKind::Unavailable;
    soon("the warning", async {
        while is_unavailable().await && log::warnings_containing(warning).is_empty() {}
    })
    .await;
    nodes.0.iter().try_for_each(Redis::resume)?;
    let _guard = nodes.connect(3600).await?.lock(KEY).await?;
    let holder =
        lock_conformance::eventually("a new connection", HANG_TIMEOUT.get(), || locks.holder(KEY)).await;
    ensure!(holder.is_some(), "the locker has changed clusters");

    // If all nodes close their connections, the client library returns to the seed by itself.
    nodes.0.iter().try_for_each(Redis::kill)?;
    for _ in 0..3 {
        assert_rejected(bystander.holder(KEY).await, ErrorKind::Unavailable, "");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn rejected_logins_cause_no_busy_loop() -> Result<()> {
    let node = Redis::builder().cluster_mode().start()?;
    let locks = cluster(&[format!("redis://{}", with_user(&node, &[])?)], long_ttl()).await?;
    node.command(&["ACL", "DELUSER", "clerk"])?;
    let started = Instant::now();
    join_all(
        (0..20).map(async |key| {
            locks.try_lock(&key.to_string()).await.optional().expect_err("the user is gone")
        }),
    )
    .await;
    time::sleep(Duration::from_secs(1)).await; // why: the client library keeps connecting in the background
    let (logins, elapsed) = (node.calls("auth")?, started.elapsed());
    ensure!((3..100 * elapsed.as_secs()).contains(&logins), "{logins} logins in {elapsed:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn locker_stops_while_a_seed_belongs_to_another_cluster() -> Result<()> {
    let [node, foreign] =
        [Redis::builder().cluster_mode().start()?, Redis::builder().cluster_mode().start()?];
    let seed = Proxy::start(node.address())?;
    let locks = cluster(&[format!("redis://{}", seed.address())], long_ttl()).await?;
    let guard = locks.lock("held").await?;
    seed.retarget(foreign.address());
    let rejection = async || guard.verify().await.err().ok_or("the lock is confirmed");
    let error = lock_conformance::eventually("a rejection", HANG_TIMEOUT.get(), rejection).await;
    for result in [Err(error), locks.try_lock(KEY).await.optional()] {
        assert_rejected(result, ErrorKind::UnsafeConfig, "belongs to another Redis Cluster");
    }
    guard.release().await?;
    seed.reject_connections(true);
    let guard = lock_conformance::eventually("a lock", HANG_TIMEOUT.get(), || locks.lock(KEY)).await;
    ensure!(node.command(&["EXISTS", NAME])?.as_int() == Some(1) && foreign.dump()?.is_empty());
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_request_starts_the_pause_in_all_buckets() -> Result<()> {
    let nodes = Redis::builder().first_pause().start_cluster()?;
    let locks = cluster(&[nodes[0].url()], long_ttl()).await?;
    pause_of(&locks).await;
    becomes("the number of paused buckets", 256, || {
        nodes.iter().map(|node| Ok(node.command(&["KEYS", "lock:*#server"])?.texts().len())).sum()
    })
    .await;
    Ok(())
}

/// The old primary keeps running, and nothing closes its connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_stops_when_the_sentinels_name_another() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(1)?;
    let sentinels = (0..3).map(|_| Sentinel::start(&servers[0], "locks")).collect::<Result<Vec<_>>>()?;
    let urls = sentinels.iter().map(Sentinel::url).collect::<Vec<_>>();
    let target = Target::sentinel_urls(&[&urls[0], &urls[1], &urls[2]], "redis://locks")?;
    let port = servers[1].port().to_string();
    assert_old_primary_stops(&servers, target, || {
        sentinels.iter().try_for_each(|sentinel| {
            sentinel.command(&["SENTINEL", "REMOVE", "locks"])?;
            sentinel.command(&["SENTINEL", "MONITOR", "locks", "127.0.0.1", &port, "2"]).map(drop)
        })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn try_lock_survives_a_hash_slot_migration() -> Result<()> {
    let nodes = Cluster::start()?;
    // The timeout is shorter than the client library's default retry delay.
    let options = with_ttl(4).with_request_timeout(scaled(Duration::from_millis(1200)));
    let locks = cluster(&nodes.0.each_ref().map(Redis::url), options).await?;
    let [key, ..] = nodes.keys(&locks)?;
    let name = locks.name_in_redis(&key)?;
    let bucket = &name[..=name.find('}').expect("braces")];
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
    let attempt = tokio::spawn(async move { locks.try_lock(&key).await.optional() });
    becomes("an error", true, || {
        let stats = [from, to].map(|node| node.command(&["INFO", "errorstats"]));
        Ok(stats.into_iter().flatten().any(|stats| stats.text().contains("errorstat_TRYAGAIN")))
    })
    .await;
    // The node can't give up the slot while it has the token counter or the keys of the gate.
    for name in from.command(&["CLUSTER", "GETKEYSINSLOT", &slot, "100"])?.texts() {
        move_key(&name)?;
    }
    for node in [to, from, other] {
        node.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id(to)?])?;
    }
    attempt.await??.expect("the key is free").release().await?;
    Ok(held.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn slow_seeds_of_two_clusters_are_rejected() -> Result<()> {
    let nodes = [Redis::builder().cluster_mode().start()?, Redis::builder().cluster_mode().start()?];
    let (_proxies, urls) = slow_down(&nodes)?;
    let error = cluster(&urls, Options::default()).await.err().context("they were accepted")?;
    ensure!(error.to_string().contains("different Redis Clusters"), "{error}");
    Ok(())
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
    assert_eq!(locks.capabilities(), SetnxLocker::CLUSTER_CAPABILITIES);
    locks.permits("gpu", 64).acquire().await?.release().await?;
    let secondary = lock_setnx::secondary(Target::cluster_urls(&[&url[0]])?, long_ttl()).await?;
    assert_shares_locks(&locks.also_locking(secondary).into(), &node).await?;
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
    list_all_pages(&standalone).await.context("this node has all hash slots")?;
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
    for locks in [&standalone, &connect(two.address(), with_ttl(10)).await?] {
        assert_rejected(list_all_pages(locks).await, ErrorKind::UnsafeConfig, "redis+cluster://");
    }
    standalone.lock("b").await?.release().await?;
    let guard = soon("the other node", clustered.lock("a")).await?;
    ensure!(!two.command(&["KEYS", "lock:*:a"])?.texts().is_empty(), "the lock must be on the other node");
    Ok(guard.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_client_follows_a_failover() -> Result<()> {
    let primary = Redis::start()?;
    let sentinel = Sentinel::start(&primary, "locks")?;
    let (_listener, unresponsive) = unresponsive()?;
    let connect = async |ttl| -> Result<SetnxLocker> {
        // The first Sentinel is unresponsive, which must not prevent the client from using the second.
        let urls = vec![format!("redis://{unresponsive}"), sentinel.url()];
        let client = SentinelClient::build(urls, "locks", None, SentinelServerType::Master)?;
        Ok(SetnxLocker::connect(Target::sentinel(client), with_ttl(ttl)).await?)
    };
    assert_handoff(&*connect(10).await?, &*connect(10).await?, KEY).await;
    let locks = connect(3).await?;
    let target =
        Target::sentinel_urls(&[&format!("redis://{unresponsive}"), &sentinel.url()], "redis://locks")?;
    let others = SetnxLocker::connect(target, with_ttl(3)).await?;
    assert_handoff(&locks, &others, KEY).await;
    locks.permits("gpu", 100).acquire().await?.release().await?;
    let target = Target::sentinel_urls(&[&sentinel.url()], "redis://locks")?;
    let secondary = lock_setnx::secondary(target, long_ttl()).await?;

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
    sentinel.fail_over("locks", &replica)?;
    drop(guard);
    // The old lock may have been replicated, in which case it lasts until its lease expires.
    lock_conformance::eventually("a lock on the new primary", HANG_TIMEOUT.get(), || async {
        for locks in [&locks, &others] {
            locks.try_lock(KEY).await.context("the key is held")?.release().await?;
        }
        anyhow::Ok(())
    })
    .await;
    assert_shares_locks(&locks.also_locking(secondary).into(), &replica).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn new_client_avoids_the_old_primary_during_a_manual_failover() -> Result<()> {
    let old = Redis::start()?;
    let sentinel = Sentinel::start(&old, "locks")?;
    let replica = || Redis::builder().replica_of(old.port());
    // The failover stays in progress for as long as Sentinel tries to reconfigure this replica.
    let stuck = replica().config("replica-priority", "0").start()?;
    stuck.command(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"])?;
    let new = replica().start()?;
    becomes("the number of replicas", 2, || {
        Ok(old.command(&["INFO", "replication"])?.text().matches("state=online").count())
    })
    .await;
    sentinel.command(&["SENTINEL", "RESET", "locks"])?;
    becomes("a failover", true, || Ok(sentinel.command(&["SENTINEL", "FAILOVER", "locks"]).is_ok())).await;
    becomes("the port of the next primary", new.port(), || sentinel.master_port("locks")).await;
    let url = format!("redis+sentinel://127.0.0.1:{}/locks", sentinel.port());
    let _guard = SetnxLocker::connect(url, without_pause()).await?.lock(KEY).await?;
    ensure!(new.command(&["EXISTS", NAME])?.as_int() == Some(1), "the lock is on the old primary");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outvoted_sentinel_is_ignored_even_if_it_responds_first() -> Result<()> {
    let (old, new) = (Redis::start()?, Redis::start()?);
    let outvoted = Sentinel::start(&old, "locks")?;
    let failed = Redis::start()?;
    new.follow(failed.port())?;
    becomes("a replica", true, || {
        Ok(failed.command(&["INFO", "replication"])?.text().contains("state=online"))
    })
    .await;
    let current = Sentinel::start(&failed, "locks")?;
    failed.kill()?;
    current.fail_over("locks", &new)?;
    // No majority of the Sentinels agrees, so only a replica can confirm the primary.
    let _replica = Redis::builder().replica_of(new.port()).start()?;
    let distant = Proxy::start(([127, 0, 0, 1], current.port()).into())?;
    distant.set(ToClient, Delay(Duration::from_millis(20)));
    let (_listener, unresponsive) = unresponsive()?;
    let url =
        format!("redis+sentinel://127.0.0.1:{},{unresponsive},{}/locks", outvoted.port(), distant.address());
    // A client that waited for the unresponsive Sentinel would hang.
    let options = without_pause().with_request_timeout(Duration::from_secs(600));
    let _guard = soon("the connection", SetnxLocker::connect(url, options)).await?.lock(KEY).await?;
    ensure!(new.command(&["EXISTS", NAME])?.as_int() == Some(1), "the lock is on the old primary");
    Ok(())
}

/// Before the first failover, all epochs are 0, so the Sentinels never agree on one primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_with_its_own_primary_is_outvoted_even_if_it_responds_first() -> Result<()> {
    let (lone, primary) = (Redis::start()?, Redis::start()?);
    let outvoted = Sentinel::start(&lone, "locks")?;
    let majority = [Sentinel::start(&primary, "locks")?, Sentinel::start(&primary, "locks")?];
    let distant = Proxy::start(([127, 0, 0, 1], majority[1].port()).into())?;
    distant.set(ToClient, Delay(Duration::from_millis(100)));
    let ports = [outvoted.port(), majority[0].port(), distant.port()];
    let url = format!("redis+sentinel://{}/locks", ports.map(|port| format!("127.0.0.1:{port}")).join(","));
    let options = long_ttl().with_request_timeout(Duration::from_secs(600));
    let _guard = SetnxLocker::connect(&url, options.clone()).await?.lock(KEY).await?;
    ensure!(primary.command(&["EXISTS", NAME])?.as_int() == Some(1), "the lock is on the lone primary");

    primary.kill()?;
    assert_rejected(SetnxLocker::connect(url, options).await, ErrorKind::Unavailable, "");
    Ok(())
}

#[tokio::test]
async fn sentinel_user_needs_only_one_discovery_command() -> Result<()> {
    let primary = Redis::start()?;
    let sentinel = Sentinel::start(&primary, "locks")?;
    let login = "sentinel_username=ann&sentinel_password=secret";
    let url = format!("redis+sentinel://127.0.0.1:{}/locks?{login}", sentinel.port());
    let connect = async |permission| {
        sentinel.command(&["ACL", "SETUSER", "ann", "reset", "on", ">secret", permission]).unwrap();
        SetnxLocker::connect(&url, long_ttl()).await
    };
    connect("+sentinel|masters").await?;
    connect("+sentinel|get-master-addr-by-name").await?;
    assert_rejected(connect("+ping").await, ErrorKind::Auth, "SENTINEL");
    Ok(())
}

/// Checks that renewals and notifications work again after the password has changed, whether the first server or all of
/// them close their connections.
async fn assert_follows_rotations(url: &str, servers: &[Redis]) -> Result<()> {
    let password = Arc::new(Mutex::new("wrong"));
    let rotate = |next| {
        *password.lock().unwrap() = next;
        servers.iter().try_for_each(|redis| with_user(redis, &["resetpass", &format!(">{next}")]).map(drop))
    };
    let current = Arc::clone(&password);
    let target = Target::url(url)?.with_credential_provider(CredentialProvider::new(move || {
        std::future::ready(anyhow::Ok(Credential::new(*current.lock().unwrap()).with_username("clerk")))
    }));
    let connect = || SetnxLocker::connect(target.clone(), long_ttl());
    assert_rejected(connect().await, ErrorKind::Auth, "wrong username or password");
    rotate("first")?;
    let locks = connect().await?;
    let guards = hold_many(&locks, 20).await?;
    let renew = || try_join_all(guards.iter().map(LockGuard::verify));
    renew().await?;
    for (next, closing) in [("second", &servers[..1]), ("third", servers)] {
        rotate(next)?;
        closing.iter().try_for_each(disconnect_user)?;
        lock_conformance::eventually("renewals", HANG_TIMEOUT.get(), || async {
            renew().await.inspect_err(|error| assert!(error.is_transient(), "{error:?}"))
        })
        .await;
    }
    let _waiter = wait(&*connect().await?, guards[0].key().as_str());
    becomes("a subscriber with the new password", true, || {
        let lists = servers.iter().flat_map(|redis| redis.command(&["CLIENT", "LIST", "TYPE", "pubsub"]));
        Ok(lists.map(|list| list.text()).any(|list| list.contains("user=clerk")))
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn cluster_follows_password_rotations() -> Result<()> {
    let nodes = Cluster::start()?;
    let url = format!("redis+cluster://{},{}", nodes.0[0].address(), nodes.0[1].address());
    assert_follows_rotations(&url, &nodes.0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_has_its_own_password_while_the_primary_rotates() -> Result<()> {
    let primary = Redis::start()?;
    let sentinel = Sentinel::start(&primary, "locks")?;
    let url = format!("redis+sentinel://127.0.0.1:{}/locks", sentinel.port());
    for (url, kind, advice) in [
        (sentinel.url(), ErrorKind::InvalidInput, "redis+sentinel://"),
        (format!("redis+sentinel://{}/locks", primary.address()), ErrorKind::InvalidInput, "not a Sentinel"),
        (format!("redis+cluster://{}", primary.address()), ErrorKind::InvalidInput, "redis://"),
        (format!("{url}2"), ErrorKind::Unavailable, "\"locks2\" via Sentinel 127.0.0.1:"),
        (format!("{url}?sentinel_password=secret"), ErrorKind::Auth, "sentinel_password="),
    ] {
        assert_rejected(SetnxLocker::connect(url, long_ttl()).await, kind, advice);
    }
    sentinel.command(&["ACL", "SETUSER", "default", ">a@b"])?;
    assert_follows_rotations(&format!("{url}?sentinel_password=a%40b"), slice::from_ref(&primary)).await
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
    let secondary = lock_setnx::secondary(tls_client()?, long_ttl()).await?;
    assert_shares_locks(&locks.also_locking(secondary).into(), &redis).await?;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn certificate_files_are_reread_on_every_topology() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let [ca, cert, key] = write_certificates(&directory)?;
    let redis = Redis::builder().cluster_mode().tls(&cert, &key, &ca);
    let redis = redis.config("tls-auth-clients", "yes").config("tls-cluster", "yes").start()?;
    let sentinel = Sentinel::start(&redis, "locks")?;
    let files = format!("ca={}&cert={}&key={}", ca.display(), cert.display(), key.display());
    let urls = [
        format!("rediss://{}?{files}", redis.address()),
        format!("rediss+cluster://{}?{files}", redis.address()),
        format!("rediss+sentinel://127.0.0.1:{}/locks?sentinel_tls=false&{files}", sentinel.port()),
    ];
    let lockers = try_join_all(urls.iter().map(|url| SetnxLocker::connect(url, long_ttl()))).await?;
    let reconnect = async || {
        redis.command(&["CLIENT", "KILL", "TYPE", "normal"])?;
        for locks in &lockers {
            lock_conformance::eventually("a new connection", HANG_TIMEOUT.get(), || async {
                locks.holder(KEY).await.inspect_err(|error| assert!(error.is_transient(), "{error:?}"))
            })
            .await;
        }
        anyhow::Ok(())
    };
    // Halfway through a rotation, only a new locker fails.
    for (file, contents, problem) in [
        (&key, rcgen::KeyPair::generate()?.serialize_pem(), "doesn't match"),
        (&ca, String::new(), "incomplete"),
    ] {
        fs::write(file, contents)?;
        assert_rejected(SetnxLocker::connect(&urls[0], long_ttl()).await, ErrorKind::InvalidInput, problem);
        reconnect().await?;
    }
    // Changing a TLS setting makes the server reread its files.
    write_certificates(&directory)?;
    redis.command(&["CONFIG", "SET", "tls-session-caching", "no"])?;
    fs::write(&ca, format!("\u{feff}{}", fs::read_to_string(&ca)?.replace('\n', "\r\n")))?;
    reconnect().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_survives_data_loss_on_another_node() -> Result<()> {
    let nodes = Cluster::start()?;
    let locks = cluster(&nodes.0.each_ref().map(Redis::url), without_pause().with_name("billing")).await?;
    let keys: [String; 3] = nodes.keys(&locks)?;
    let flushed: usize = Cluster::node_of(nodes.slot("{process}")?);
    let _before = locks.lock(&keys[(flushed + 1) % 3]).await?;
    becomes("the name outside the lock's bucket", 1, || {
        Ok(nodes.0[flushed].command(&["KEYS", "lock:{process}:*"])?.texts().len())
    })
    .await;
    nodes.0[flushed].command(&["FLUSHALL"])?;
    let _after = locks.lock_shared(&keys[flushed]).await?;
    for key in [&keys[flushed], &keys[(flushed + 1) % 3]] {
        ensure!(locks.holder(key).await?.is_some_and(|holder| holder.identity.is_some()), "{key}");
    }
    Ok(())
}
