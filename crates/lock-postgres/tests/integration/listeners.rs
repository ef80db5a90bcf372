//! When a locker listens for notifications. The server wakes every listening session for each handoff.

use std::collections::HashSet;

use lock_conformance::Waiter;

use crate::common::*;

/// How many waiters at the front of a queue always listen.
const FRONT: usize = 8;

/// Starts a server that logs its statements, because no view shows which sessions are listening.
fn start_server() -> Result<Postgres> {
    let postgres = Postgres::start()?;
    postgres.sql("ALTER DATABASE postgres SET log_statement = 'all'")?;
    Ok(postgres)
}

async fn wait_for_listeners(postgres: &Postgres, count: usize) {
    becomes("the number of subscribed channels", count, || {
        let log = postgres.log();
        let mut channels = HashSet::new();
        for statement in log.split("statement: ") {
            match statement.split([' ', ';', '\n']).take(2).collect::<Vec<_>>()[..] {
                ["LISTEN", channel] => _ = channels.insert(channel),
                ["UNLISTEN", channel] => _ = channels.remove(channel),
                _ => {}
            }
        }
        Ok(channels.len())
    })
    .await;
}

/// Queues `count` new lockers for a key that is held.
async fn queue_lockers(postgres: &Postgres, count: usize) -> Result<Vec<(PostgresLocker, Waiter)>> {
    let mut queue = Vec::new();
    for length in 1..=count {
        let locks = connect(postgres, long_ttl()).await?;
        queue.push((locks.clone(), wait(&locks, KEY)));
        wait_for_sql(postgres, "SELECT max(cardinality(waiters)) FROM lock_lease", &length.to_string()).await;
    }
    Ok(queue)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locker_only_listens_while_it_waits() -> Result<()> {
    let postgres = start_server()?;
    let holder = connect(&postgres, long_ttl()).await?;
    let locks = connect(&postgres, long_ttl()).await?;
    let permits = locks.permits("gpu", 1);
    let _held = (holder.lock(KEY).await?, holder.permits("gpu", 1).acquire().await?);
    for _ in 0..2 {
        tokio::select! {
            result = locks.lock(KEY) => panic!("the key is held: {result:?}"),
            result = locks.lock_shared(KEY) => panic!("the key is held: {result:?}"),
            result = permits.acquire() => panic!("the permit is held: {result:?}"),
            () = wait_for_listeners(&postgres, 3) => {}
        }
        wait_for_listeners(&postgres, 0).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_front_of_a_long_queue_listens_and_the_order_is_kept() -> Result<()> {
    let postgres = start_server()?;
    let holder = connect(&postgres, long_ttl()).await?;
    let guard = holder.lock(KEY).await?;
    let queue = queue_lockers(&postgres, 26).await?;
    wait_for_listeners(&postgres, FRONT).await;
    let storage = postgres.sql("SELECT attstorage FROM pg_attribute WHERE attname = 'waiters'")?;
    assert_eq!(storage, "e", "the queue is not compressed");
    let (sleeper, _) = &queue[20];
    let waiting = sleeper.holder(KEY).await?.and_then(|holder| holder.waiting);
    assert_eq!(waiting, Some(26), "a sleeping waiter is alive, also in its own session");
    guard.release().await?;
    for (_, waiter) in queue {
        served(waiter).await.release().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_listen_again_when_they_reach_the_front() -> Result<()> {
    let postgres = start_server()?;
    let holder = connect(&postgres, long_ttl()).await?;
    let _guard = holder.lock(KEY).await?;
    // A token is the time of its grant, so the key now appears to have been held for an hour.
    postgres.sql("UPDATE lock_lease SET token = token - 3600000000 WHERE owner IS NOT NULL")?;
    let queue = queue_lockers(&postgres, FRONT + 2).await?;
    wait_for_listeners(&postgres, FRONT).await;

    for (_, waiter) in &queue[..FRONT] {
        waiter.abort();
    }
    wait_for_listeners(&postgres, 2).await;
    Ok(())
}

/// Otherwise the longer reservations of standbys that have gone silent would add up, and delay a takeover.
#[test]
fn a_standby_sleeps_too_briefly_to_need_a_longer_reservation() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql(&setup_sql("public"))?;
    let address = "00000000000000aaw0000000";
    let output = postgres.sql(&format!(
        "INSERT INTO lock_lease (name, token, owner, until, ttl, waiters) \
         SELECT 'key', 1, 'leader', now() + interval '1 hour', 3600000, array_agg(md5(id::text) || '{address}0000000') \
         FROM generate_series(1, 20) AS id; \
         SELECT -free_in FROM lock_wait('{{key}}', ARRAY[md5('20')], 60000, '{address}'); \
         SELECT substr(waiters[20], 33, 24) FROM lock_lease WHERE name = 'key'"
    ))?;
    assert_eq!(output, format!("250\n{address}"));
    Ok(())
}

/// Otherwise each waiter that oversleeps would make those behind it oversleep too.
#[test]
fn an_unused_reservation_does_not_count_as_a_long_hold() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql(&setup_sql("public"))?;
    let slow = "00000000000000aaw0000001";
    let an_hour_ago =
        "lpad(to_hex((extract(epoch FROM now()) * 1000 - 3600000)::bigint & 268435455), 7, '0')";
    let output = postgres.sql(&format!(
        "INSERT INTO lock_lease (name, token, until, told, waiters) \
         SELECT 'key', 1, now() - interval '1 s', (array_agg(entry))[1], array_agg(entry) \
         FROM generate_series(1, 30) AS id, concat(md5(id::text), '{slow}', {an_hour_ago}) AS entry; \
         SELECT -free_in FROM lock_wait('{{key}}', ARRAY[md5('20')], 60000, '{slow}')"
    ))?;
    let sleep_ms: i64 = output.lines().last().context("no output")?.parse()?;
    assert!((1..500).contains(&sleep_ms), "{sleep_ms} ms");
    Ok(())
}
