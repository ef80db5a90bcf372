//! Advisory locks as the secondary lock.

use lock_postgres::{AnyLocker, secondary};
use test_cluster::{Behaviour, Direction, PgBouncer, scaled};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::common::*;

const WAITERS: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
const SESSIONS: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";
const TERMINATE: &str = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'app'";

/// Starts a server with a role that has no permissions of its own, and returns that role's URL too.
fn start() -> Result<(Postgres, String)> {
    let postgres = Postgres::start()?;
    postgres.sql("CREATE ROLE app LOGIN")?;
    let url = url_for_user(&postgres, "app");
    Ok((postgres, url))
}

async fn both(postgres: &Postgres, url: &str, options: Options) -> Result<AnyLocker> {
    Ok(connect(postgres, long_ttl()).await?.also_locking(secondary(url, options).await?).into())
}

async fn spawn_waiter(
    postgres: &Postgres,
    locks: &AnyLocker,
) -> tokio::task::JoinHandle<lock_postgres::Result<LockGuard>> {
    let locks = locks.clone();
    let waiter = tokio::spawn(async move { locks.lock("42").await });
    wait_for_sql(postgres, WAITERS, "1").await;
    waiter
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_name_is_the_lock_that_sql_clients_take() -> Result<()> {
    let (postgres, url) = start()?;
    let (locks, other) = (both(&postgres, &url, long_ttl()).await?, client(&postgres).await?);
    for (name, arguments) in [
        ("-9223372036854775808", "-9223372036854775808"),
        ("-2147483648, 42", "-2147483648, 42"),
        (r"hashtext:it\'s a:b,é\", r"hashtext('it\''s a:b,é\')"),
        ("hashtextextended:lock:42", "hashtextextended('lock:42', 0)"),
    ] {
        let sql = format!("SELECT WHERE pg_try_advisory_lock({arguments})");
        let guard = locks.lock(name).await?;
        ensure!(other.execute(&sql, &[]).await? == 0, "{name} is held");
        guard.release().await?;
        ensure!(other.execute(&sql, &[]).await? == 1, "{name} was released");
        ensure!(locks.try_lock(name).await.optional()?.is_none(), "the other client holds {name}");
    }
    let _guard = locks.try_lock("42").await.context("the lock table hashes `lock:42` with another seed")?;
    ensure!(locks.try_lock("042").await.optional()?.is_none(), "the lock is not reentrant");
    for name in [KEY, "9223372036854775808", "7,2147483648", "1,2,3"] {
        assert_rejected(locks.lock(name).await, ErrorKind::InvalidInput, "not the name of an advisory lock");
    }
    postgres.sql("REVOKE EXECUTE ON FUNCTION pg_try_advisory_lock(int8) FROM public")?;
    assert_rejected(locks.try_lock("1").await, ErrorKind::Auth, "EXECUTE on pg_try_advisory_lock");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminated_waiter_retries_and_a_terminated_holder_is_notified() -> Result<()> {
    let (postgres, url) = start()?;
    let (locks, other) = (both(&postgres, &url, long_ttl()).await?, client(&postgres).await?);
    other.batch_execute("SELECT pg_advisory_lock(42)").await?;
    let waiter = spawn_waiter(&postgres, &locks).await;
    postgres.sql(TERMINATE)?;
    wait_for_sql(&postgres, WAITERS, "1").await;
    drop(other);
    let guard = soon("the lock", waiter).await??;

    postgres.sql("ALTER ROLE app CONNECTION LIMIT 1")?;
    assert_rejected(locks.try_lock("43").await, ErrorKind::Unavailable, "no free connection");
    guard.verify().await?;

    postgres.sql(TERMINATE)?;
    soon("the loss", guard.lost()).await;
    assert_rejected(guard.release().await, ErrorKind::Lost, "another client may hold it");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_waiters_leave_the_queue() -> Result<()> {
    let (postgres, url) = start()?;
    let (locks, other) = (both(&postgres, &url, long_ttl()).await?, client(&postgres).await?);
    other.batch_execute("SELECT pg_advisory_lock(42)").await?;
    spawn_waiter(&postgres, &locks).await.abort();
    wait_for_sql(&postgres, SESSIONS, "0").await;

    let waiter = spawn_waiter(&postgres, &locks).await;
    locks.close().await;
    ensure!(postgres.sql(WAITERS)? == "0", "`close` waits until the server has cancelled the statement");
    assert_rejected(waiter.await?, ErrorKind::Closed, "closed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_idle_and_partitioned_sessions_time_out() -> Result<()> {
    let (postgres, url) = start()?;
    let ttl = scaled(Duration::from_millis(1500));
    for setting in ["statement_timeout", "lock_timeout", "idle_session_timeout"] {
        postgres.sql(&format!("ALTER ROLE app SET {setting} = {}", (ttl / 4).as_millis()))?;
    }
    let proxy = Proxy::start(localhost(postgres.port()))?;
    let options = Options::default().with_ttl(ttl).with_request_timeout(ttl / 4);
    let proxied = url.replace(&format!(":{}", postgres.port()), &format!(":{}", proxy.port()));
    let holder = both(&postgres, &proxied, options.clone()).await?;
    let guard = holder.lock("042").await?;
    drop(try_join_all(["1", "2", "3"].map(|name| holder.lock(name))).await?);
    let waiter = spawn_waiter(&postgres, &both(&postgres, &url, options).await?).await;
    let long_waits = format!("{WAITERS} AND waitstart < now() - interval '{} ms'", ttl.as_millis());
    wait_for_sql(&postgres, &long_waits, "1").await;
    wait_for_sql(&postgres, SESSIONS, "2").await;
    guard.verify().await?;

    proxy.set(Direction::ToServer, Behaviour::Stall);
    proxy.set(Direction::ToClient, Behaviour::Stall);
    let next = soon("the lock of a partitioned holder", waiter).await??;
    ensure!(!guard.is_held(), "the holder gives up before the server frees its lock");
    Ok(next.release().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poolers_and_standbys_are_rejected() -> Result<()> {
    let postgres = Postgres::start()?;
    let (pooler, standby) = (PgBouncer::start(&postgres)?, postgres.standby()?);
    for url in [pooler.url(), format!("{}?pool_mode=session", pooler.url())] {
        assert_rejected(secondary(url, long_ttl()).await, ErrorKind::UnsafeConfig, "connection pooler");
    }
    assert_rejected(secondary(standby.url(), long_ttl()).await, ErrorKind::Unavailable, "is a standby");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_times_out_in_the_middle_of_an_acquire() -> Result<()> {
    let (postgres, url) = start()?;
    let (listener, address) = (TcpListener::bind(localhost(0)).await?, localhost(postgres.port()));
    let url = url.replace(&format!(":{}", address.port()), &format!(":{}", listener.local_addr()?.port()));
    // Forwards everything before the last byte of the acquire, and keeps that connection open.
    let partition = tokio::spawn(async move {
        loop {
            let (mut requests, mut client) = listener.accept().await?.0.into_split();
            let (mut responses, mut server) = TcpStream::connect(address).await?.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut responses, &mut client).await });
            let mut buffer = [0; 4096];
            while let Ok(len @ 1..) = requests.read(&mut buffer).await {
                let is_acquire = String::from_utf8_lossy(&buffer[..len]).contains("advisory_lock");
                server.write_all(&buffer[..len - usize::from(is_acquire)]).await?;
                if is_acquire {
                    return anyhow::Ok(server);
                }
            }
        }
    });
    let ttl = scaled(Duration::from_millis(1500));
    let locks = both(&postgres, &url, Options::default().with_ttl(ttl).with_request_timeout(ttl / 4)).await?;
    let waiter = tokio::spawn(async move { locks.lock("42").await });
    let _half_open = soon("the acquire", partition).await??;
    waiter.abort();
    wait_for_sql(&postgres, SESSIONS, "0").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_leaves_few_idle_connections() -> Result<()> {
    let (postgres, url) = start()?;
    let locks = both(&postgres, &url, long_ttl()).await?;
    let names: Vec<String> = (0..12).map(|number| number.to_string()).collect();
    drop(try_join_all(names.iter().map(|name| locks.lock(name))).await?);
    wait_for_sql(&postgres, SESSIONS, "8").await;
    Ok(())
}

#[tokio::test]
async fn a_slow_queue_offers_another_permit_than_that_of_an_old_holder() -> Result<()> {
    let postgres = Postgres::start()?;
    let proxy = Proxy::start(postgres.address())?;
    let options = Options::default().with_ttl(Duration::from_secs(60));
    let old = PostgresLocker::connect(postgres.url(), options.clone().with_prefix("old")).await?;
    let new = PostgresLocker::connect(format!("postgres://postgres@{}", proxy.address()), options).await?;
    let mut held = Vec::new();
    for _ in 0..4 {
        held.push(old.permits("gpu", 8).acquire().await?);
    }
    proxy.set(Direction::ToClient, Behaviour::Delay(Duration::from_millis(150)));
    let permits = new.also_locking(old).permits("gpu", 8);
    let rest = soon("the free permits", try_join_all((0..4).map(|_| permits.acquire()))).await?;
    assert!(rest.iter().all(|permit| held.iter().all(|old| old.slot() != permit.slot())));
    Ok(())
}
