//! Usernames and passwords that change while a locker is running.

use std::future;

use lock_conformance::{DeniedRequest, assert_survives_rotations};
use lock_postgres::{Credential, CredentialProvider, Target};
use parking_lot::Mutex;
use test_cluster::PgBouncer;

use crate::{common::*, connecting::reconfigure};

/// Two users alternate as with AWS Secrets Manager. One uses SCRAM, and the other sends a long token as on RDS.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_leader_survives_rotations_and_stays_in_its_database() -> Result<()> {
    let postgres = Postgres::start()?;
    reconfigure(
        &postgres,
        "host all ann 127.0.0.1/32 scram-sha-256\nhost all ben,cem 127.0.0.1/32 password",
    )?;
    postgres.sql("ALTER ROLE ann NOSUPERUSER; CREATE ROLE ben LOGIN IN ROLE ann")?;
    postgres.sql("CREATE DATABASE ann OWNER ann")?;
    let (down, proxy) = (Proxy::start(postgres.address())?, Proxy::start(postgres.address())?);
    down.reject_connections(true);
    let target = Target::url(&format!("postgres://ann:outdated@{},{}", down.address(), proxy.address()))?;
    let rotate = async |number: u32| {
        let (user, other) = if number.is_multiple_of(2) { ("ann", "ben") } else { ("ben", "ann") };
        let token = format!("db:5432/?secret={}{number}", "%2F&+".repeat(400));
        postgres
            .sql(&format!("ALTER ROLE {user} PASSWORD '{token}'; ALTER ROLE {other} PASSWORD NULL"))
            .unwrap();
        Credential::new(token).with_username(user)
    };
    let connect = async |provider, options| {
        let target = target.clone().with_credential_provider(provider);
        (*PostgresLocker::connect(target, options).await.unwrap()).clone()
    };
    let replace_user = async || {
        postgres.sql("CREATE ROLE cem LOGIN PASSWORD 'secret' IN ROLE ann; DROP ROLE ben").unwrap();
        Credential::new("secret").with_username("cem")
    };
    assert_survives_rotations(rotate, replace_user, DeniedRequest::IsRetried, connect, || proxy.reset_all())
        .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn credentials_that_pgbouncer_rejects_are_replaced() -> Result<()> {
    let postgres = Postgres::start()?;
    postgres.sql(
        "SET password_encryption = 'scram-sha-256'; CREATE ROLE ann SUPERUSER LOGIN PASSWORD 'secret'",
    )?;
    let pooler = PgBouncer::with_settings(&postgres, &["auth_type = scram-sha-256"])?;
    let connect = async |url: String, first: Credential| {
        let first = Mutex::new(Some(first));
        let provider = CredentialProvider::new(move || {
            future::ready(anyhow::Ok(first.lock().take().unwrap_or("secret".into())))
        });
        PostgresLocker::connect(Target::url(&url)?.with_credential_provider(provider), long_ttl()).await
    };
    let other_user = Credential::new("secret").with_username("ben");
    for rejected in ["outdated".into(), other_user.clone()] {
        connect(format!("postgres://ann@{}/postgres", pooler.address()), rejected).await?;
    }
    let without_database = connect(format!("postgres://{}", pooler.address()), other_user).await;
    assert_rejected(without_database, ErrorKind::InvalidInput, "a database is required");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_slow_provider_is_not_reported_as_a_slow_server() -> Result<()> {
    let postgres = Postgres::start()?;
    reconfigure(&postgres, "host all ann 127.0.0.1/32 password")?;
    let proxy = Proxy::start(postgres.address())?;
    let target = Target::url(&format!("postgres://ann@{}/postgres", proxy.address()))?;
    let timeout = test_cluster::scaled(Duration::from_secs(2));
    let (password, current) = tokio::sync::watch::channel(("secret", Duration::ZERO));
    let provider = CredentialProvider::new(move || {
        let (password, delay) = *current.borrow();
        std::thread::sleep(delay); // why: models a slow secrets manager
        future::ready(anyhow::Ok(password))
    });
    let target = target.with_credential_provider(provider.with_timeout(Duration::MAX));
    let locks = PostgresLocker::connect(target, long_ttl().with_request_timeout(timeout)).await?;
    password.send(("new", 2 * timeout))?;
    postgres.sql("ALTER ROLE ann PASSWORD 'new'")?;
    proxy.reset_all();
    drop(locks.try_lock("a").await?);
    Ok(())
}
