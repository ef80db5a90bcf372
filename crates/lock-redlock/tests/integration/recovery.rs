//! Restoring the vote of a server that has lost its data.

use crate::{
    common::*,
    data_loss::{set_counter, tomorrow},
};

const LOST: usize = 2;

fn short_leases() -> Options {
    options_with_ttl(scaled(Duration::from_secs(3)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_lived_clients_restore_a_vote() -> Result<()> {
    log::capture();
    let cluster = Cluster::start(3)?;
    cycle(&cluster.locker(short_leases()).await?).await?;
    cluster.servers[LOST].restart_without_data()?;
    eventually("the vote", HANG_TIMEOUT.get(), || async {
        cluster.locker(short_leases()).await?.close().await;
        ensure!(can_vote(&cluster.servers[LOST], METADATA)?, "the server has no vote");
        Ok(())
    })
    .await;
    let warnings: String = log::warnings_containing(&cluster.proxies[LOST].address().to_string()).concat();
    ensure!(warnings.contains("cannot vote yet"), "{warnings}");
    Ok(())
}

/// The servers get another set ID after a total loss, but one of them later loads a snapshot with the old one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_snapshot_does_not_split_the_set() -> Result<()> {
    let cluster = Cluster::with_persistence(&[Persistence::None; 3])?;
    cluster.locker(short_leases()).await?.close().await;
    cluster.servers[0].command(&["SAVE"])?;
    cluster.servers[0].command(&["DEL", METADATA])?;
    cluster.servers[1..].iter().try_for_each(Redis::restart)?;
    cluster.locker(short_leases()).await?.close().await;
    cluster.servers[..2].iter().try_for_each(Redis::restart)?;
    cycle(&cluster.locker(short_leases()).await?).await.map(drop)
}

/// Follows "Changing the servers" in the README.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_servers_can_be_changed() -> Result<()> {
    let cluster = Cluster::start(5)?;
    let connect =
        |count: usize| RedlockLocker::connect(cluster.urls().into_iter().take(count), short_leases());
    connect(3).await?.close().await;
    let mut token = tomorrow()?;
    cluster.servers[..3].iter().try_for_each(|redis| set_counter(redis, token))?;
    for (old, new) in [(3, 5), (5, 3)] {
        cluster.command_all(&["HDEL", METADATA, "server-set id"])?;
        let locks = connect(new).await?;
        for redis in &cluster.servers[..new] {
            wait_for_recovery(redis, METADATA, &locks).await;
        }
        let next = cycle(&locks).await?;
        ensure!(next > token);
        token = next;
        locks.close().await;
        // Only a client that has reached all servers records the new set.
        eventually("the new set", HANG_TIMEOUT.get(), || async {
            connect(new).await?.close().await;
            ensure!(cluster.servers[0].command(&["HEXISTS", METADATA, "server-set id"])?.as_int() == Some(1));
            Ok(())
        })
        .await;
        assert_rejected(connect(old).await, ErrorKind::UnsafeConfig, &format!("a set of {new} servers"));
    }
    Ok(())
}

/// Until a majority of a new cluster can vote, other clients can't tell it from one that has lost most of its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_server_does_not_leave_a_new_cluster_half_initialized() -> Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.proxies[0].set(ToClient, Delay(Duration::from_millis(500)));
    let first = cluster.locker(long_ttl().with_request_timeout(Duration::from_secs(600)));
    let second = async {
        becomes("the first server's vote", true, || can_vote(&cluster.servers[0], METADATA)).await;
        cluster.proxies[0].set(ToClient, Stall);
        let result = cluster.direct_locker().await;
        cluster.proxies[0].set(ToClient, Pass);
        result
    };
    let (first, second) = tokio::join!(first, second);
    ensure!(cycle(&first?).await? < cycle(&second?).await?);
    Ok(())
}

/// The servers of a new cluster may have tokens already: from format 0, or from a lock that another client acquired
/// between the responses of two servers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_waits_for_initialization_although_a_server_has_tokens() -> Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.direct_locker().await?.close().await;
    set_counter(&cluster.servers[0], 7)?;
    let late = &cluster.servers[1..];
    for redis in late {
        redis.command(&["HDEL", METADATA, "floor"])?;
    }
    let initialize = async {
        for redis in late {
            becomes("the handshake", Some(1), || {
                Ok(redis.command(&["HEXISTS", METADATA, "forgot"])?.as_int())
            })
            .await;
        }
        // why: lets the client survey the servers; too short a wait can miss a bug, but can't fail the test
        time::sleep(scaled(Duration::from_millis(500))).await;
        for redis in late {
            let loss_id = redis.command(&["HGET", METADATA, "forgot"])?.text();
            let script = include_str!("../../scripts/restore_vote.lua");
            redis.command(&["EVAL", script, "1", METADATA, &loss_id, "7", "3600000"])?;
        }
        anyhow::Ok(())
    };
    let connect = async { Ok(cluster.locker(long_ttl().with_request_timeout(HANG_TIMEOUT.get())).await?) };
    let (locks, ()) = tokio::try_join!(connect, initialize)?;
    cycle(&locks).await.map(drop)
}

#[derive(Clone, Copy, Debug)]
enum Usage {
    Release,
    Drop,
    Handoff,
    Cancel,
    BusyTry,
    Wait,
}

impl Usage {
    async fn run(self, locks: &RedlockLocker) -> Result<()> {
        match self {
            Self::Release | Self::Wait => drop(cycle(locks).await?),
            Self::Drop => drop(locks.lock(KEY).await?),
            Self::Handoff => drop(tokio::try_join!(cycle(locks), cycle(locks))?),
            Self::Cancel => drop(futures_util::FutureExt::now_or_never(locks.lock(KEY))),
            Self::BusyTry => assert!(locks.try_lock(KEY).await.optional()?.is_none()),
        }
        Ok(())
    }
}

/// The other two servers form a quorum, so each request is decided before the slow server reports its loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slowest_server_regains_its_vote_however_locks_end() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let mut clients: Vec<(Usage, RedlockLocker)> = Vec::new();
    for usage in [Usage::Release, Usage::Drop, Usage::Handoff, Usage::Cancel, Usage::BusyTry, Usage::Wait] {
        let locks = cluster.locker(short_leases().with_prefix(format!("{usage:?}"))).await?;
        if matches!(usage, Usage::BusyTry | Usage::Wait) {
            // A live holder would detect the loss when it renews.
            cluster.command_all(&[
                "SET",
                &locks.name_in_redis(KEY)?,
                &format!("{}:1", "a".repeat(32)),
                "EX",
                "3600",
            ])?;
        }
        clients.push((usage, locks));
    }
    cluster.proxies[LOST].set(ToClient, Delay(scaled(Duration::from_millis(250))));
    cluster.servers[LOST].command(&["FLUSHALL"])?;
    let work = join_all(clients.iter().map(async |(usage, locks)| {
        loop {
            // A request can time out on a busy machine.
            let _ = usage.run(locks).await;
            // why: limits the load
            time::sleep(scaled(Duration::from_millis(100))).await;
        }
    }));
    let restored = becomes("the prefixes without a vote", Vec::new(), || {
        let keys = clients.iter().map(|(usage, _)| format!("{usage:?}:{{redlock}}#memory"));
        Ok(keys.filter(|key| !can_vote(&cluster.servers[LOST], key).unwrap_or(false)).collect())
    });
    tokio::select! {
        _ = work => unreachable!("the clients never stop"),
        () = restored => Ok(()),
    }
}

/// Makes the server's timers a day older, as a step of its clock would. Returns how many timers it has.
fn advance_timers(redis: &Redis) -> Result<usize> {
    let mut fields: Vec<String> = redis.command(&["HKEYS", METADATA])?.texts();
    fields.retain(|field| field.starts_with("loss-seen "));
    for field in &fields {
        redis.command(&["HINCRBY", METADATA, field, "-86400000"])?;
    }
    Ok(fields.len())
}

/// Connects a client that waits for every server's response, and returns whether [`LOST`] votes afterward.
async fn votes_after_connect(cluster: &Cluster) -> Result<bool> {
    cluster.locker(long_ttl().with_request_timeout(Duration::from_secs(600))).await?.close().await;
    can_vote(&cluster.servers[LOST], METADATA)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wait_needs_a_majority_of_timers_for_the_latest_loss() -> Result<()> {
    let cluster = Cluster::start(3)?;
    ensure!(votes_after_connect(&cluster).await?);
    cluster.proxies[LOST].set(ToClient, Delay(Duration::from_millis(50)));
    for lose in [Redis::restart_without_data, Redis::restart, Redis::restart_without_data] {
        lose(&cluster.servers[LOST])?;
        ensure!(!votes_after_connect(&cluster).await?, "the timers of an earlier loss ended the wait");
        assert_eq!(advance_timers(&cluster.servers[0])?, 1);
        advance_timers(&cluster.servers[LOST])?;
        ensure!(!votes_after_connect(&cluster).await?, "one voting server's clock ended the wait");
        assert_eq!(advance_timers(&cluster.servers[1])?, 1);
    }
    ensure!(votes_after_connect(&cluster).await?, "the wait is over");
    Ok(())
}

/// The timers for the first loss may still exist when the duplicate arrives.
#[test]
fn duplicate_metadata_check_does_not_reuse_a_loss_id() -> Result<()> {
    let redis = Redis::start()?;
    let script = include_str!("../../scripts/check_metadata.lua");
    let loss_id = || {
        redis.command(&["FLUSHALL"])?;
        redis.command(&["EVAL", script, "1", METADATA, "1000", "run", "1", "abc", "1", "0"])?;
        anyhow::Ok(redis.command(&["HGET", METADATA, "forgot"])?.text())
    };
    assert_ne!(loss_id()?, loss_id()?);
    Ok(())
}
