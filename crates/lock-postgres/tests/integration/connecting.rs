//! Host selection and authentication.

use std::{
    fs::{self, Permissions},
    net::{TcpListener, TcpStream},
    os::unix::fs::PermissionsExt,
};

use lock_postgres::{Target, tokio_postgres::Config};
use tempfile::NamedTempFile;
use test_cluster::{Behaviour, Direction, scaled};

use crate::common::*;

/// Linux delivers this to 127.0.0.1, but the client treats it like any address on a network.
pub(crate) const NOT_LOOPBACK: &str = "hostaddr=0.0.0.0";

/// The warnings about one server, starting when this value is created.
pub(crate) struct Warnings(String);

impl Warnings {
    pub(crate) fn about(postgres: &Postgres) -> Self {
        log::capture();
        Self(format!("\"127.0.0.1:{}\"", postgres.port()))
    }

    pub(crate) fn count(&self, needle: &str) -> usize {
        log::warnings_containing(&self.0).iter().filter(|line| line.contains(needle)).count()
    }
}

/// Changes the server's configuration, and waits until new connections see it. `rules` are the lines of `pg_hba.conf`
/// for the user `ann`, whose password is `secret`.
pub(crate) fn reconfigure(postgres: &Postgres, rules: &str) -> Result<()> {
    fs::write(postgres.sql("SHOW hba_file")?, format!("host all postgres 127.0.0.1/32 trust\n{rules}\n"))?;
    if postgres.sql("SELECT to_regrole('ann')")?.is_empty() {
        postgres.sql("CREATE ROLE ann SUPERUSER LOGIN PASSWORD 'secret'")?;
    }
    let before = postgres.sql("SELECT pg_conf_load_time()")?;
    postgres.sql("SELECT pg_reload_conf()")?;
    test_cluster::eventually("the reload", scaled(Duration::from_secs(20)), || {
        ensure!(postgres.sql("SELECT pg_conf_load_time()")? != before, "the old configuration is in use");
        Ok(())
    })
}

fn url_with_ports(first: u16, second: u16) -> String {
    format!("postgres://postgres@127.0.0.1:{first},127.0.0.1:{second}/postgres")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_host_is_skipped_and_not_tried_first_again() -> Result<()> {
    let postgres = Postgres::start()?;
    let hung = Proxy::start(postgres.address())?;
    hung.set(Direction::ToClient, Behaviour::Swallow);
    let target = Target::url(&format!("{}?connect_timeout=5", url_with_ports(hung.port(), postgres.port())))?;
    PostgresLocker::connect(target.clone(), long_ttl()).await?;
    let attempts: u64 = hung.connections();
    ensure!(attempts > 0, "the first host was not tried");
    PostgresLocker::connect(target, long_ttl()).await?.lock(KEY).await?.release().await?;
    assert_eq!(hung.connections(), attempts);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writable_primary_is_preferred_to_a_read_only_one() -> Result<()> {
    let retired = Postgres::start()?;
    let current = Postgres::start()?;
    retired.sql("ALTER ROLE postgres SET default_transaction_read_only = on")?;
    let locks = PostgresLocker::connect(url_with_ports(retired.port(), current.port()), long_ttl()).await?;
    locks.lock(KEY).await?.release().await?;
    assert_eq!(current.sql("SELECT count(*) FROM pg_tables WHERE tablename = 'lock_lease'")?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_password_can_come_from_the_caller_or_from_a_private_file() -> Result<()> {
    let postgres = Postgres::start()?;
    let warnings = Warnings::about(&postgres);
    reconfigure(&postgres, "host all ann 127.0.0.1/32 scram-sha-256")?;
    let file = NamedTempFile::new()?;
    fs::write(&file, format!("127.0.0.1:{}:postgres:ann:secret\n", postgres.port()))?;
    let target =
        Target::url(&format!("{}?passfile={}", url_for_user(&postgres, "ann"), file.path().display()))?;
    PostgresLocker::connect(target.clone(), long_ttl()).await?;

    fs::set_permissions(&file, Permissions::from_mode(0o644))?;
    assert_rejected(
        PostgresLocker::connect(target.clone(), long_ttl()).await,
        ErrorKind::Auth,
        "requires a password",
    );
    assert_eq!(warnings.count("chmod 600"), 1);
    let wrong: Target = target.clone().with_password("another secret");
    assert_rejected(
        PostgresLocker::connect(wrong, long_ttl()).await,
        ErrorKind::Auth,
        "wrong username or password",
    );
    PostgresLocker::connect(target.with_password("secret"), long_ttl()).await?;
    Ok(())
}

#[tokio::test]
async fn a_connection_error_names_the_product_and_prints_its_cause_once() -> Result<()> {
    // Nothing can listen on the port of a client.
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let config: Config = format!("postgres://ann@{}", client.local_addr()?).parse()?;
    let result = PostgresLocker::connect(&config, long_ttl()).await;
    let error = assert_rejected(result, ErrorKind::Unavailable, "cannot connect to PostgreSQL");
    let printed = format!("{:#}", anyhow::Error::new(error));
    assert_eq!(printed.matches("refused").count(), 1, "{printed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_path_leaves_the_table_in_public_with_one_warning() -> Result<()> {
    let postgres = Postgres::start()?;
    let warnings = Warnings::about(&postgres);
    postgres.sql("CREATE SCHEMA app")?;
    for _ in 0..2 {
        PostgresLocker::connect(format!("{}?options=-csearch_path=app", postgres.url()), long_ttl()).await?;
    }
    assert_eq!(postgres.sql("SELECT schemaname FROM pg_tables WHERE tablename = 'lock_lease'")?, "public");
    assert_eq!(warnings.count("the search path does not affect"), 1);
    Ok(())
}

#[cfg(not(feature = "tls-no-provider"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_build_without_tls_reports_the_missing_feature() -> Result<()> {
    let postgres = Postgres::start()?;
    let warnings = Warnings::about(&postgres);
    connect(&postgres, long_ttl()).await?;
    assert_eq!(warnings.count("unencrypted"), 0);

    let server = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    enable_tls(&postgres, &server.cert.pem(), &server.signing_key.serialize_pem(), "")?;
    connect(&postgres, long_ttl()).await?;
    assert_eq!(warnings.count("built without the `tls` feature"), 1);
    for parameter in ["sslmode=require", NOT_LOOPBACK] {
        let result = PostgresLocker::connect(format!("{}?{parameter}", postgres.url()), long_ttl()).await;
        assert_rejected(result, ErrorKind::InvalidInput, "enable the `tls` feature");
    }
    Ok(())
}

/// Installs a server certificate, and `rules` as in [`reconfigure`].
pub(crate) fn enable_tls(postgres: &Postgres, certificate: &str, key: &str, rules: &str) -> Result<()> {
    let directory = postgres.sql("SHOW data_directory")?;
    for (name, text) in [("server.crt", certificate), ("server.key", key)] {
        // The server writes the files, because it has to own its key.
        postgres.sql(&format!(
            "COPY (SELECT regexp_split_to_table('{text}', '\\s*\\n')) TO '{directory}/{name}'"
        ))?;
    }
    fs::set_permissions(format!("{directory}/server.key"), Permissions::from_mode(0o600))?;
    postgres.sql("ALTER SYSTEM SET ssl = on")?;
    reconfigure(postgres, rules)
}
