//! Connections that are scarce, that the server closes, or whose account changes.

use lock_conformance::{DeniedRequest, assert_survives_rotations};
use lock_mysql::{Credential, Target};

use crate::common::*;

#[tokio::test]
async fn a_lock_outlasts_wait_timeout() -> Result<()> {
    let server = Mysql::with_options(&["--wait-timeout=1"])?;
    let (locks, idle) = (connect_with_ttl(&server.url(), TTL.get()).await?, connect(&server.url()).await?);
    let guards = [take(&locks, KEY).await?];
    assert_held_for(&guards, TTL.get()).await;
    ensure!(idle.try_lock(KEY).await.optional()?.is_none());
    try_join_all(guards.map(LockGuard::release)).await?;
    Ok(())
}

#[tokio::test]
async fn one_connection_is_enough() -> Result<()> {
    let server = Mysql::start()?;
    let url = create_account(&server, "app")?;
    server.sql("ALTER USER app WITH MAX_USER_CONNECTIONS 1")?;
    let guards = hold_many(&*connect_with_ttl(&url, TTL.get()).await?, 500).await?;
    assert_rejected(connect(&url).await, ErrorKind::Unavailable, "limit of connections");
    assert_held_for(&guards, TTL.get()).await;
    try_join_all(guards.into_iter().map(LockGuard::release)).await?;
    Ok(())
}

#[tokio::test]
async fn an_idle_locker_keeps_one_connection() -> Result<()> {
    let server = Mysql::start()?;
    let proxy = Proxy::start(server.address())?;
    let _guards =
        hold_many(&*connect(&format!("{}?ssl-mode=disabled", url(proxy.port()))).await?, 2000).await?;
    ensure!((2..=4).contains(&proxy.open_connections()));
    becomes("the number of connections", 1, || Ok(proxy.open_connections())).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_survives_rotations() -> Result<()> {
    let server = Mysql::start()?;
    create_account(&server, "ann")?;
    create_account(&server, "ben")?;
    let proxy = Proxy::start(server.address())?;
    let set_password = |user: &str, number: u32| {
        server.sql(&format!("ALTER USER {user} IDENTIFIED BY 'secret{number}'")).unwrap();
        Credential::new(format!("secret{number}")).with_username(user)
    };
    let replace_user = async || {
        let credential = set_password("ben", 0);
        server.sql("DROP USER ann").unwrap();
        credential
    };
    let connect = async |provider, options| {
        let target = Target::new(&url(proxy.port())).unwrap().with_credential_provider(provider);
        (*MysqlLocker::connect(target, options).await.unwrap()).clone()
    };
    let rotate = async |number| set_password("ann", number);
    assert_survives_rotations(rotate, replace_user, DeniedRequest::IsRetried, connect, || proxy.reset_all())
        .await;
    Ok(())
}

#[tokio::test]
async fn closing_a_locker_closes_its_connections_cleanly() -> Result<()> {
    let server = Mysql::start()?;
    let locks = connect(&server.url()).await?;
    take(&locks, KEY).await?.release().await?;
    locks.close().await;
    becomes("the number of connections, including this query's", 1, || server.status("Threads_connected"))
        .await;
    assert_eq!(server.status("Aborted_clients")?, 0);
    Ok(())
}
