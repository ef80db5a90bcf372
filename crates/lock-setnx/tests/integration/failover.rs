//! Failover mode, on a primary with two replicas. The fault lab has the failovers under load.

use std::{io::Write, net::TcpStream};

use lock_core::backend::LockerContext;
use lock_core::{Once, Run};

use crate::common::*;

const PAUSED: &str = "new locks are paused";
const RECORD: &str = "lock:#replicas";
const TOO_FEW: &str = "too few replicas";

fn max_ttl() -> Duration {
    short_ttl().check().expect("the options are valid").ttl()
}

fn url(address: impl std::fmt::Display) -> String {
    format!("redis://{address}?replicas=2&max_ttl={:?}", max_ttl())
}

/// Starts the servers, waits until they grant locks, and connects with the documented permissions.
async fn start() -> Result<(Vec<Redis>, SetnxLocker)> {
    let servers = Redis::builder().start_with_replicas(2)?;
    let address = with_documented_user(&servers[0])?;
    let page = include_str!("../../../../docs/redis-failover.md");
    let grant = page.lines().find(|line| line.starts_with("ACL SETUSER")).context("the page has an ACL")?;
    servers[0].command(&grant.split(' ').collect::<Vec<_>>())?;
    let locks = SetnxLocker::connect(url(address), short_ttl()).await?;
    servers[0].wait_for_old_replicas(2, max_ttl())?;
    Ok((servers, locks))
}

#[tokio::test]
async fn connect_names_a_missing_command_or_permission() -> Result<()> {
    let redis = Redis::start()?;
    for command in ["ROLE", "PUBLISH", "WAIT", "MULTI", "CLIENT", "EXEC"] {
        let address = with_user(&redis, &[&format!("-{command}")])?;
        assert_rejected(SetnxLocker::connect(url(&address), short_ttl()).await, ErrorKind::Auth, command);
        SetnxLocker::connect(url(address), long_ttl().with_inspect_only(true)).await?.holder(KEY).await?;

        let lacking = Redis::builder().config("rename-command", format!("{command} ''")).start()?;
        let connected = SetnxLocker::connect(url(lacking.address()), short_ttl()).await;
        assert_rejected(connected, ErrorKind::Unsupported, command);
    }
    Ok(())
}

#[tokio::test]
async fn connect_rejects_what_the_guarantee_does_not_cover() -> Result<()> {
    let cluster = Redis::builder().cluster_mode().start()?;
    let url = &url(cluster.address());
    assert_rejected(
        SetnxLocker::connect(url, long_ttl()).await,
        ErrorKind::InvalidInput,
        "longer than max_ttl",
    );
    assert_rejected(SetnxLocker::connect(url, short_ttl()).await, ErrorKind::Unsupported, "Redis Cluster");
    let sharded = SetnxLocker::connect_movable(url, short_ttl(), LockerContext::new(&short_ttl())).await;
    assert_rejected(sharded, ErrorKind::Unsupported, "sharding");
    assert_rejected(lock_setnx::secondary(url, short_ttl()).await, ErrorKind::Unsupported, "another library");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_outlast_a_pause_of_several_ttls() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(2)?;
    servers[0].wait_for_old_replicas(2, Duration::ZERO)?;
    let target = Target::url(&servers[0].url())?.with_failover_mode(2, 3 * max_ttl())?;
    let locks = SetnxLocker::connect(target, short_ttl()).await?;
    let error = locks.try_lock(KEY).await.unwrap_err();
    ensure!(error.is_transient() && error.retry_after() > Some(max_ttl()), "{error}");
    assert_rejected(locks.try_lock_shared(KEY).await, ErrorKind::Unavailable, PAUSED);
    ensure!(servers[0].command(&["EXISTS", FENCE])?.as_int() == Some(0), "an acquire was sent");

    let (permits, run) = (locks.permits("pool", 100), Run::named("1"));
    tokio::try_join!(
        locks.lock(KEY),
        locks.lock_shared("shared"),
        locks.lock_all(["a", "b"]),
        permits.acquire(),
        locks.once("job", &run),
        locks.lead("leader", async |_| ()),
    )
    .map(drop)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_releases_work_while_the_replicas_are_unresponsive() -> Result<()> {
    let (servers, locks) = start().await?;
    let released = locks.lock(KEY).await?;
    let (writer, reader) = (locks.lock("writer").await?, locks.lock_shared("reader").await?);
    let Once::Mine(job) = locks.once("job", &Run::named("1")).await? else { panic!("the job has not run") };
    servers[1..].iter().try_for_each(Redis::pause)?;

    let keys: Vec<_> = (0..100).map(|index| format!("key{index}")).collect();
    let attempts = join_all(keys.iter().map(|key| locks.try_lock(key)));
    let (attempts, verified, recorded, released) =
        tokio::join!(attempts, writer.verify(), job.done(), released.release());
    for result in attempts.into_iter().map(|attempt| attempt.map(drop)).chain([verified]) {
        assert_rejected(result, ErrorKind::Unavailable, TOO_FEW);
    }
    ensure!(recorded.is_err(), "no replica has the record");
    released?;
    soon("the loss", join_all([writer.lost(), reader.lost()])).await;

    servers[1].resume()?;
    Ok(locks.lock("key0").await?.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarting_one_replica_fails_no_call() -> Result<()> {
    let (servers, locks) = start().await?;
    let guard = locks.lock("kept").await?;
    let restart = tokio::task::spawn_blocking(move || {
        servers[1].restart()?;
        servers[0].wait_for_old_replicas(2, max_ttl()).map(|()| servers)
    });
    while !restart.is_finished() {
        locks.try_lock(KEY).await?.context("the key is free")?.release().await?;
        time::sleep(Duration::from_millis(10)).await; // why: a pause between rounds
    }
    let _servers = restart.await??;
    Ok(guard.release().await?)
}

/// The unresponsive replica could have been a primary in the meantime, with the other one as its replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_has_reconnected_confirms_renewals_but_no_grants() -> Result<()> {
    let (servers, locks) = start().await?;
    let guard = locks.lock("kept").await?;
    servers[1].pause()?;
    servers[2].restart()?;
    assert_paused(&locks).await;
    assert_held_for(&[guard], max_ttl()).await;
    Ok(locks.lock(KEY).await?.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_resets_the_age_of_a_chained_replica() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(2)?;
    servers[2].follow(servers[1].port())?;
    servers[1].wait_for_old_replicas(1, max_ttl())?;
    servers[1].promote()?;
    assert_paused(&SetnxLocker::connect(url(servers[1].address()), short_ttl()).await?).await;
    Ok(())
}

/// Checks that the server pauses as soon as it has a replica.
async fn assert_paused(locks: &SetnxLocker) {
    let attempts = async {
        loop {
            match locks.try_lock(KEY).await {
                Err(error) if error.to_string().contains(TOO_FEW) => {}
                result => return result,
            }
        }
    };
    assert_rejected(soon("a replica", attempts).await, ErrorKind::Unavailable, PAUSED);
}

/// The server's own ages allow a grant, but they could include a stall.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_client_waits_until_it_has_seen_the_replicas_and_tells_later_ones() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(2)?;
    servers[0].wait_for_old_replicas(2, max_ttl())?;
    let attempt = async |address: &str| {
        SetnxLocker::connect(url(address), short_ttl()).await?.try_lock_for("once", Duration::ZERO).await
    };
    let address = with_user(&servers[0], &[])?;
    assert_rejected(attempt(&address).await, ErrorKind::Unavailable, "until clients have seen the replicas");

    // A record from another run of a server may have the same connection IDs.
    let info = servers[0].command(&["INFO", "server"])?.text();
    let run_id = lock_redis::fields(Some(&info), "run_id").next().context("INFO has the run ID")?;
    let record = servers[0].command(&["GET", RECORD])?.text();
    ensure!(record.matches(run_id).count() == 2, "{record}");
    let older = record.split(' ').skip(1).filter_map(|entry| entry.split_once('='));
    let older: String = older.map(|(name, _)| format!(" {}=1,1", name.replace(run_id, "0"))).collect();
    servers[0].command(&["SET", RECORD, &older])?;
    assert_rejected(attempt(&address).await, ErrorKind::Unavailable, PAUSED);

    let locks = SetnxLocker::connect(url(&address), short_ttl()).await?;
    let permits = locks.permits("pool", 2);
    let (writer, reader, permit) =
        tokio::try_join!(locks.try_lock(KEY), locks.try_lock_shared("shared"), permits.try_acquire())?;
    ensure!(writer.is_some() && reader.is_some() && permit.is_some());
    attempt(&address).await?.context("the key is free")?.release().await?;

    // Without the record, a client only has its own sightings.
    servers[0].command(&["DEL", RECORD])?;
    servers[0].command(&["LPUSH", RECORD, "unreadable"])?;
    assert_rejected(attempt(&address).await, ErrorKind::Unavailable, PAUSED);
    ensure!(SetnxLocker::connect(url(&address), short_ttl()).await?.try_lock("alone").await?.is_some());
    Ok(())
}

#[tokio::test]
async fn client_warns_if_the_previous_one_had_other_settings() -> Result<()> {
    let servers = Redis::builder().start_with_replicas(2)?;
    servers[0].wait_for_old_replicas(2, Duration::ZERO)?;
    for (max_ttl, warnings) in [("1h", 0), ("1h", 0), ("2h", 1), ("2h", 1)] {
        SetnxLocker::connect(format!("{}?replicas=2&max_ttl={max_ttl}", servers[0].url()), short_ttl())
            .await?;
        let logged = log::warnings_containing(&servers[0].address().to_string());
        ensure!(logged.len() == warnings, "{logged:?}");
        ensure!(
            logged.iter().all(|line| line.contains("max_ttl=1h") && line.contains("max_ttl=2h")),
            "{logged:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_list_only_the_known_replicas() -> Result<()> {
    let (servers, locks) = start().await?;
    locks.lock(KEY).await?.release().await?;
    servers[0].command(&["CONFIG", "SET", "slowlog-log-slower-than", "0"])?;
    // On a busy machine, the log already has some of the earlier commands.
    servers[0].command(&["SLOWLOG", "RESET"])?;
    locks.lock(KEY).await?.release().await?;
    let commands = format!("{:?}", servers[0].command(&["SLOWLOG", "GET", "100"])?.texts());
    ensure!(commands.contains(r#""LIST", "ID""#) && !commands.contains("TYPE"), "{commands}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tool_that_reads_the_replication_stream_confirms_nothing() -> Result<()> {
    let (servers, locks) = start().await?;
    // This connection announces no port, and acknowledges every write before the replicas do.
    let mut stream = TcpStream::connect(servers[0].address())?;
    stream.write_all(b"PSYNC ? -1\r\n")?;
    becomes("the tool to acknowledge", true, || {
        (&stream).write_all(b"REPLCONF ACK 999999999\r\n")?;
        Ok(servers[0]
            .command(&["INFO", "replication"])?
            .text()
            .contains("port=0,state=online,offset=999999999"))
    })
    .await;
    for _ in 0..20 {
        locks.try_lock(KEY).await?.context("the key is free")?.release().await?;
    }
    let guard = locks.lock(KEY).await?;
    servers[1..].iter().try_for_each(Redis::kill)?;
    assert_rejected(guard.verify().await, ErrorKind::Unavailable, TOO_FEW);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_a_dead_replica_fails_no_call() -> Result<()> {
    let (servers, locks) = start().await?;
    servers[1].pause()?;
    locks.lock(KEY).await?.release().await?;
    let _replacement = Redis::builder().replica_of(servers[0].port()).start()?;
    // A replica can take another second after its sync before it receives writes.
    let mut admin = servers[0].connect(HANG_TIMEOUT.get())?;
    becomes("the number of acknowledgments", Some(2), || {
        admin.call(&["PUBLISH", "unused", ""])?;
        Ok(admin.call(&["WAIT", "2", "100"])?.as_int())
    })
    .await;
    for locks in [locks, SetnxLocker::connect(url(servers[0].address()), short_ttl()).await?] {
        locks.try_lock_for(KEY, Duration::ZERO).await?.context("the key is free")?.release().await?;
    }
    let warnings = log::warnings_containing(&servers[0].address().to_string());
    ensure!(warnings.is_empty(), "{warnings:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_confirmations_renew_a_lease() -> Result<()> {
    let primary = Redis::start()?;
    let link = Proxy::start(primary.address())?;
    let replica = || Redis::builder().replica_of(link.port()).start();
    let _replicas = [replica()?, replica()?];
    let locks = SetnxLocker::connect(url(primary.address()), short_ttl()).await?;
    let guards = [locks.lock(KEY).await?, locks.lock_shared("shared").await?];
    link.set(ToClient, Delay(max_ttl() / 5));
    assert_held_for(&guards, 2 * max_ttl()).await;
    ensure!(!log::warnings_containing("still waiting for the replicas").is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_work_when_the_primary_is_out_of_memory() -> Result<()> {
    let (servers, locks) = start().await?;
    let guard = locks.lock(KEY).await?;
    servers[0].command(&["CONFIG", "SET", "maxmemory", "1"])?;
    disconnect_user(&servers[0])?;
    assert_held_for(&[guard], max_ttl()).await;
    assert_rejected(locks.try_lock("another").await, ErrorKind::Unavailable, "out of memory");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_detached_lock_follows_the_rules_of_other_leases() -> Result<()> {
    let (servers, locks) = start().await?;
    assert_rejected(
        locks.lock(KEY).await?.detach("job", 2 * max_ttl()).await,
        ErrorKind::Unsupported,
        "max_ttl",
    );

    // With this `max_ttl`, the replicas count as having just connected.
    let target = Target::url(&servers[0].url())?.with_failover_mode(2, Options::MAX_TTL)?;
    let paused = SetnxLocker::connect(target, short_ttl()).await?;
    locks.try_lock(KEY).await?.context("the refusal has released the lock")?.detach("job", max_ttl()).await?;
    assert_rejected(paused.resume(KEY, "job").await, ErrorKind::Unavailable, PAUSED);

    let guard = locks.lock(KEY).await?;
    servers[1..].iter().try_for_each(Redis::pause)?;
    assert_eq!(guard.detach("job", max_ttl()).await.unwrap_err().kind(), ErrorKind::Unavailable);
    Ok(())
}
