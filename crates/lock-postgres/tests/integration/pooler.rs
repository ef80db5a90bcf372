//! The errors of PgBouncer, which has one SQLSTATE for all of them.

use test_cluster::{PgBouncer, scaled};

use crate::{common::*, connecting::reconfigure, maintenance::wait_for_failure};

async fn assert_transient(pooler: &PgBouncer, cause: &str) {
    let result = PostgresLocker::connect(pooler.url(), long_ttl()).await;
    assert!(assert_rejected(result, ErrorKind::Unavailable, cause).is_transient());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_outlasts_a_restart_of_the_server() -> Result<()> {
    let postgres = Postgres::durable()?;
    let pooler = PgBouncer::with_settings(&postgres, &["server_login_retry = 1", "query_wait_timeout = 1"])?;
    // `lock` gives up after one TTL, and then the election has to continue.
    let locks =
        PostgresLocker::connect(pooler.url(), long_ttl().with_ttl(scaled(Duration::from_secs(3)))).await?;
    postgres.kill()?;
    wait_for_failure(&locks, "server_login_retry").await;
    let restart = async {
        for _ in 0..2 {
            assert_rejected(locks.lock("other").await, ErrorKind::Unavailable, "");
        }
        postgres.restart()
    };
    let (elected, restarted) = tokio::join!(soon("the election", locks.lead(KEY, async |_| {})), restart);
    restarted?;
    Ok(elected?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_pooler_and_a_missing_server_are_transient() -> Result<()> {
    let postgres = Postgres::start()?;
    let cases: [(&[&str], &str); 2] = [
        (&["max_client_conn = 1"], "max_client_conn"),
        (&["default_pool_size = 1", "query_wait_timeout = 1"], "query_wait_timeout"),
    ];
    for (settings, cause) in cases {
        let pooler = PgBouncer::with_settings(&postgres, settings)?;
        let application = soon("a connection", async {
            // The pooler may still count the connection that checked whether it is ready.
            loop {
                if let Ok(application) = client_at(&pooler.url()).await {
                    break application;
                }
            }
        })
        .await;
        application.batch_execute("BEGIN").await?;
        assert_transient(&pooler, cause).await;
    }
    postgres.kill()?;
    assert_transient(
        &PgBouncer::with_settings(&postgres, &["client_login_timeout = 1"])?,
        "client_login_timeout",
    )
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_logins_are_permanent() -> Result<()> {
    let postgres = Postgres::start()?;
    reconfigure(&postgres, "host all ann 127.0.0.1/32 reject")?;
    let pooler = PgBouncer::with_settings(&postgres, &["auth_type = scram-sha-256"])?;
    let trusting = PgBouncer::start(&postgres)?;
    for (pooler, login, database, kind, cause) in [
        (&pooler, "ann:wrong", "postgres", ErrorKind::Auth, "authentication failed"),
        (&pooler, "ben:secret", "postgres", ErrorKind::Auth, "no such user"),
        (&pooler, "ann:secret", "postgres", ErrorKind::Auth, "pg_hba.conf"),
        (&trusting, "postgres", "missing", ErrorKind::InvalidInput, "does not exist"),
    ] {
        let url = format!("postgres://{login}@{}/{database}", pooler.address());
        assert!(!assert_rejected(PostgresLocker::connect(url, long_ttl()).await, kind, cause).is_transient());
    }
    Ok(())
}
