//! Passwords that are rotated, and logins that expire.

use std::sync::{Arc, Mutex};

use lock_core::backend::BoxFuture;
use lock_redis_common::{Connection, Handshake, Node, READ, redis};
use tokio::runtime::{Handle, Runtime};

use crate::common::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn leader_survives_password_rotations() -> Result<()> {
    let redis = Redis::start()?;
    let target = Target::url(&format!("redis://{}", with_user(&redis, &[])?))?;
    lock_conformance::assert_survives_rotations(
        async |number| {
            with_user(&redis, &["resetpass", &format!(">secret{number}")]).unwrap();
            format!("secret{number}").into()
        },
        async || {
            redis.command(&["ACL", "SETUSER", "ben", "on", ">secret", "~*", "&*", "+@all"]).unwrap();
            redis.command(&["ACL", "SETUSER", "clerk", "-@all"]).unwrap();
            lock_setnx::Credential::new("secret").with_username("ben")
        },
        lock_conformance::DeniedRequest::IsRetried,
        async |provider, options| {
            let target = target.clone().with_credential_provider(provider);
            (*SetnxLocker::connect(target, options).await.unwrap()).clone()
        },
        || drop(redis.command(&["CLIENT", "KILL", "SKIPME", "yes"]).unwrap()),
    )
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn election_outlasts_a_provider_that_lags_behind_a_revocation() -> Result<()> {
    let redis = Redis::start()?;
    let (user, current) = tokio::sync::watch::channel("clerk");
    let provider = lock_setnx::CredentialProvider::new(move || {
        std::future::ready(anyhow::Ok(lock_setnx::Credential::new("secret").with_username(*current.borrow())))
    });
    let target =
        Target::url(&format!("redis://{}", with_user(&redis, &[])?))?.with_credential_provider(provider);
    let locks = SetnxLocker::connect(target, short_ttl()).await?;
    locks.lock(KEY).await?.release().await?;
    with_user(&redis, &["-@all"])?;
    let catch_up = async {
        for _ in 0..2 {
            ensure!(
                assert_rejected(locks.lock("another").await, ErrorKind::Auth, "isn't allowed").is_transient()
            );
        }
        disconnect_user(&redis)?;
        ensure!(assert_rejected(locks.try_lock("another").await, ErrorKind::Auth, "INFO").is_transient());
        Ok(user.send("default")?)
    };
    let election = async { Ok(locks.lead(KEY, async |_| {}).await?) };
    soon("the election", async { tokio::try_join!(election, catch_up) }).await.map(drop)
}

#[tokio::test]
async fn username_without_a_password_causes_a_warning() -> Result<()> {
    log::capture();
    let redis = Redis::start()?;
    let address = redis.address().to_string();
    for (login, expects_warning) in [(with_user(&redis, &[])?, false), (format!("app@{address}"), true)] {
        connect(login, long_ttl()).await?;
        let warned = log::warnings_containing(&address).concat();
        assert_eq!(warned.contains("ignoring the username"), expects_warning, "{warned}");
    }
    Ok(())
}

#[tokio::test]
async fn renewal_reports_a_rejected_password() -> Result<()> {
    let redis = Redis::start()?;
    let guard = connect(with_user(&redis, &[])?, long_ttl()).await?.lock(KEY).await?;
    guard.verify().await?;
    with_user(&redis, &["resetpass", ">other"])?;
    disconnect_user(&redis)?;
    assert_rejected(guard.verify().await, ErrorKind::Auth, "authentication failed");
    Ok(())
}

#[test]
fn broken_fallback_connection_does_not_hide_a_rejected_password() -> Result<()> {
    let redis = Redis::start()?;
    let target = Arc::new(Target::url(&format!("redis://{}", with_user(&redis, &[])?))?);
    let (caller, background, timeout) = (Runtime::new()?, Runtime::new()?, HANG_TIMEOUT.get());
    let node = caller.block_on(async { Node::new(target, timeout, timeout, background.handle()) });
    caller.block_on(node.connect())?;
    background.block_on(node.connect())?;
    with_user(&redis, &["resetpass", ">other"])?;
    disconnect_user(&redis)?;
    // The client library never completes a request that it queues while the connection's task is exiting. A locker
    // handles that like any lost response, with a timeout and a retry.
    let attempt =
        |_| background.block_on(node.timeout(timeout, node.run::<redis::Value>(&READ, &[NAME], &[]))).ok();
    let response = (0..3).find_map(attempt).context("no response")?;
    assert_rejected(response, ErrorKind::Auth, "authentication failed");
    Ok(())
}

#[derive(Clone, Default)]
struct LastConnection(Arc<Mutex<Option<redis::aio::MultiplexedConnection>>>);

impl Handshake for LastConnection {
    fn run<'a>(
        &'a self,
        connection: &'a Connection,
        _: Option<&'a str>,
    ) -> BoxFuture<'a, lock_core::Result<()>> {
        *self.0.lock().unwrap() = connection.to_one_server();
        Box::pin(async { Ok(()) })
    }
}

#[tokio::test]
async fn connection_that_was_logged_out_is_replaced() -> Result<()> {
    let redis = Redis::builder().password("secret").start()?;
    let (last, timeout) = (LastConnection::default(), HANG_TIMEOUT.get());
    let node = Node::new(Arc::new(Target::url(&redis.url())?), timeout, timeout, &Handle::current());
    let node = node.with_handshake(last.clone());
    node.connect().await?;
    // Redis has different errors for short and long commands.
    for keys in [&[NAME][..], &[NAME; 20]] {
        let mut connection = last.0.lock().unwrap().take().context("a new connection")?;
        redis::cmd("RESET").exec_async(&mut connection).await?;
        node.run::<redis::Value>(&READ, keys, &[]).await?;
    }
    Ok(())
}
