//! Encrypted connections, and how each `sslmode` verifies the server.

use std::fs;

use lock_postgres::tokio_postgres::{Config, config::SslMode};
use rcgen::{BasicConstraints, CertifiedIssuer, IsCa, KeyPair, date_time_ymd};
use tempfile::TempDir;
use test_certs::{Authority, authority, issue, parameters};
use test_cluster::{Behaviour, Direction};
use x509_cert::der::{Decode, Encode};

use crate::{
    common::*,
    connecting::{NOT_LOOPBACK, Warnings, enable_tls, reconfigure},
};

const TLS_ONLY: &str = "hostssl all ann 127.0.0.1/32 scram-sha-256";
const EITHER: &str = "host all ann 127.0.0.1/32 scram-sha-256";

/// A server, and a directory for the client's files. `ca.crt` contains the certificate of `authority`.
struct Setup {
    postgres: Postgres,
    authority: Authority,
    files: TempDir,
}

impl Setup {
    fn new() -> Result<Self> {
        let setup =
            Self { postgres: Postgres::start()?, authority: authority("ca")?, files: TempDir::new()? };
        setup.write("ca.crt", &setup.authority.pem())?;
        setup.write("other.crt", &authority("other")?.pem())?;
        Ok(setup)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.files.path().join(name), text)?)
    }

    /// Gives the server a certificate for `host` that the authority has signed.
    fn certify(&self, host: &str, rules: &str) -> Result<()> {
        let (certificate, key) = issue(&self.authority, host)?;
        enable_tls(&self.postgres, &certificate.pem(), &key.serialize_pem(), rules)
    }

    /// Connects as `ann`. In `query`, `./` is replaced with the directory of the files.
    async fn connect(&self, query: &str) -> lock_postgres::Result<PostgresLocker> {
        let query = query.replace("./", &format!("{}/", self.files.path().display()));
        PostgresLocker::connect(format!("{}?{query}", url_for_user(&self.postgres, "ann:secret")), long_ttl())
            .await
    }

    async fn is_encrypted(&self, query: &str) -> Result<bool> {
        let name = format!("test{}", rand::random::<u64>());
        let _locks =
            self.connect(&format!("{query}&application_name={name}")).await.context(query.to_owned())?;
        let response = self.postgres.sql(&format!(
            "SELECT bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = '{name}'"
        ))?;
        ensure!(!response.is_empty(), "the locker has no connection");
        Ok(response == "t")
    }

    async fn assert_fails(&self, query: &str, kind: ErrorKind, needle: &str) {
        assert_rejected(self.connect(query).await, kind, needle);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_installed_crypto_provider_is_used() -> Result<()> {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let installed = rustls::crypto::CryptoProvider::get_default().context("no provider is installed")?;
    let setup = Setup::new()?;
    setup.certify("db.invalid", TLS_ONLY)?;
    let _locks = setup.connect("sslmode=require").await?;
    ensure!(std::sync::Arc::strong_count(installed) > 1, "no connection refers to the provider");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn each_mode_verifies_what_it_should() -> Result<()> {
    let setup = Setup::new()?;
    setup.assert_fails("sslmode=require", ErrorKind::Unavailable, "does not support TLS").await;
    setup.assert_fails("sslrootcert=./ca.crt", ErrorKind::Unavailable, "does not support TLS").await;

    setup.certify("db.invalid", TLS_ONLY)?;
    for query in [
        "sslmode=allow",
        "sslmode=prefer",
        "sslmode=require&channel_binding=require",
        "sslmode=verify-ca&sslrootcert=./ca.crt",
    ] {
        ensure!(setup.is_encrypted(query).await?, "{query}");
    }
    for (query, kind, needle) in [
        ("sslmode=disable", ErrorKind::Auth, "use sslmode=require"),
        ("sslmode=prefer&sslrootcert=./other.crt", ErrorKind::Unavailable, "UnknownIssuer"),
        ("sslmode=require&sslrootcert=./other.crt", ErrorKind::Unavailable, "UnknownIssuer"),
        ("sslmode=require&sslrootcert=./missing.crt", ErrorKind::InvalidInput, "missing.crt"),
        ("sslmode=verify-ca", ErrorKind::Unavailable, "set `sslrootcert`"),
        (
            "sslmode=verify-full&sslrootcert=./ca.crt",
            ErrorKind::Unavailable,
            "a host name that the certificate",
        ),
    ] {
        setup.assert_fails(query, kind, needle).await;
    }

    setup.certify("127.0.0.1", TLS_ONLY)?;
    ensure!(setup.is_encrypted("sslmode=verify-full&sslrootcert=./ca.crt").await?);
    // Certificates with the authority's name and key, which must not vouch for the server.
    let mut expired = parameters("ca", &[])?;
    let mut leaf = parameters("ca", &[])?;
    expired.not_after = date_time_ymd(2000, 1, 1);
    leaf.is_ca = IsCa::ExplicitNoCa;
    for root in [expired, leaf] {
        setup.write("unfit.crt", &root.self_signed(setup.authority.key())?.pem())?;
        setup
            .assert_fails(
                "sslmode=verify-full&sslrootcert=./unfit.crt",
                ErrorKind::Unavailable,
                "UnknownIssuer",
            )
            .await;
    }
    setup.assert_fails("sslrootcert=system", ErrorKind::Unavailable, "UnknownIssuer").await;
    let mut config: Config = url_for_user(&setup.postgres, "ann:secret").parse()?;
    config.ssl_mode(SslMode::Require);
    assert_rejected(
        PostgresLocker::connect(config, long_ttl()).await,
        ErrorKind::Unavailable,
        "UnknownIssuer",
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn only_loopback_without_a_ca_falls_back_to_plaintext() -> Result<()> {
    let setup = Setup::new()?;
    let warnings = Warnings::about(&setup.postgres);
    setup.certify("127.0.0.1", EITHER)?;
    ensure!(setup.is_encrypted("").await?);
    for mode in ["", "sslmode=allow&", "sslmode=prefer&"] {
        setup
            .assert_fails(&format!("{mode}sslrootcert=./missing.crt"), ErrorKind::InvalidInput, "missing.crt")
            .await;
        setup
            .assert_fails(&format!("{mode}sslrootcert=./other.crt"), ErrorKind::Unavailable, "UnknownIssuer")
            .await;
    }
    setup.assert_fails("password=wrong", ErrorKind::Auth, "password authentication failed").await;

    // LDAP reports a failure like PAM on RDS. A retry without TLS would expose the token.
    let ldap = Proxy::start(setup.postgres.address())?;
    ldap.reject_connections(true);
    let method = format!("ldap ldapserver=127.0.0.1 ldapport={} ldapprefix=cn", ldap.port());
    reconfigure(&setup.postgres, &format!("host all ann 127.0.0.1/32 {method}"))?;
    setup.assert_fails("", ErrorKind::Auth, "token was rejected").await;

    let rules = format!("hostssl all ann 127.0.0.1/32 password\nhost all ann 127.0.0.1/32 {method}");
    reconfigure(&setup.postgres, &rules)?;
    // The server only checks this after it has accepted the password.
    setup.postgres.sql("ALTER ROLE ann NOLOGIN")?;
    ensure!(setup.connect("").await.is_err());
    setup.postgres.sql("ALTER ROLE ann LOGIN")?;
    ensure!(setup.is_encrypted("sslmode=allow").await?);

    reconfigure(&setup.postgres, "hostnossl all ann 127.0.0.1/32 scram-sha-256")?;
    setup.assert_fails(NOT_LOOPBACK, ErrorKind::Auth, "pg_hba.conf").await;
    assert_eq!(warnings.count("unencrypted"), 0);
    ensure!(!setup.is_encrypted("").await?);
    assert_eq!(warnings.count("unencrypted"), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_self_signed_certificate_can_be_its_own_root() -> Result<()> {
    let setup = Setup::new()?;
    let server = authority("db.invalid")?;
    enable_tls(&setup.postgres, &server.pem(), &server.key().serialize_pem(), TLS_ONLY)?;
    setup.write("server.crt", &server.pem())?;
    ensure!(setup.is_encrypted("sslmode=verify-ca&sslrootcert=./server.crt").await?);
    let full = "sslmode=verify-full&sslrootcert=./server.crt";
    setup.assert_fails(full, ErrorKind::Unavailable, "NotValidForName").await;
    let by_common_name = format!(
        "host=db.invalid hostaddr=127.0.0.1 port={} user=ann password=secret dbname=postgres sslmode=verify-full \
         sslrootcert={}/server.crt",
        setup.postgres.port(),
        setup.files.path().display()
    );
    PostgresLocker::connect(by_common_name, long_ttl()).await?;

    let mut expired = parameters("server", &["127.0.0.1"])?;
    expired.not_after = date_time_ymd(2000, 1, 1);
    let expired = expired.self_signed(server.key())?.pem();
    enable_tls(&setup.postgres, &expired, &server.key().serialize_pem(), TLS_ONLY)?;
    setup.write("server.crt", &expired)?;
    setup.assert_fails(full, ErrorKind::Unavailable, "Expired").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_version_1_certificate_is_enough_to_encrypt() -> Result<()> {
    let setup = Setup::new()?;
    let mut certificate = x509_cert::Certificate::from_der(setup.authority.der())?;
    certificate.tbs_certificate.version = x509_cert::Version::V1;
    certificate.tbs_certificate.extensions = None;
    let hex: String = certificate.to_der()?.iter().map(|byte| format!("{byte:02x}")).collect();
    let base64 = setup.postgres.sql(&format!("SELECT encode('\\x{hex}', 'base64')"))?;
    let pem = format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n");
    enable_tls(&setup.postgres, &pem, &setup.authority.key().serialize_pem(), TLS_ONLY)?;
    for version in ["TLSv1.2", "TLSv1.3"] {
        let query = format!("sslmode=require&channel_binding=require&ssl_max_protocol_version={version}");
        ensure!(setup.is_encrypted(&query).await?, "{version}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_client_certificate_authenticates_the_user_and_can_be_rotated() -> Result<()> {
    let setup = Setup::new()?;
    let authorities = format!("{}/ca.crt", setup.postgres.sql("SHOW data_directory")?);
    fs::write(&authorities, setup.authority.pem())?;
    setup.postgres.sql(&format!("ALTER SYSTEM SET ssl_ca_file = '{authorities}'"))?;
    setup.certify("127.0.0.1", "hostssl all ann 127.0.0.1/32 cert")?;
    let key = KeyPair::generate()?;
    setup.write("ann.crt", &parameters("ann", &[])?.signed_by(&key, &setup.authority)?.pem())?;
    setup.write("ann.key", &key.serialize_pem())?;
    setup.write("other.key", &KeyPair::generate()?.serialize_pem())?;

    ensure!(setup.is_encrypted("sslcert=./ann.crt&sslkey=./ann.key").await?);
    setup.assert_fails("", ErrorKind::Auth, "client certificate").await;
    let mismatch = "sslmode=require&sslcert=./ann.crt&sslkey=./other.key";
    setup.assert_fails(mismatch, ErrorKind::InvalidInput, "does not match").await;

    let warnings = Warnings::about(&setup.postgres);
    let locks =
        setup.connect("sslmode=verify-ca&sslrootcert=./ca.crt&sslcert=./ann.crt&sslkey=./ann.key").await?;
    let guard = locks.lock(KEY).await?;
    let reconnect = async || {
        let sessions = "FROM pg_stat_activity WHERE usename = 'ann'";
        wait_for_sql(&setup.postgres, &format!("SELECT count(pg_terminate_backend(pid)) {sessions}"), "0")
            .await;
        guard.verify().await
    };
    let (root, key) = (authority("new root")?, KeyPair::generate()?);
    setup.write("ann.key", &key.serialize_pem())?;
    reconnect().await?;
    assert_eq!(warnings.count("loaded earlier"), 1);

    // As on RDS, the bundle has several roots, and the server sends an intermediate certificate. As on Cloud SQL, the
    // server's own certificate has no host name.
    setup.write("ann.crt", &parameters("ann", &[])?.signed_by(&key, &root)?.pem())?;
    setup.write(
        "ca.crt",
        &format!("# old\n{}\u{feff}{}", setup.authority.pem(), root.pem()).replace('\n', "\r\n"),
    )?;
    let mut intermediate = parameters("intermediate", &[])?;
    intermediate.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let intermediate = CertifiedIssuer::signed_by(intermediate, KeyPair::generate()?, &root)?;
    let chain =
        parameters("project:instance", &[])?.signed_by(&key, &intermediate)?.pem() + &intermediate.pem();
    fs::write(&authorities, root.pem())?;
    enable_tls(&setup.postgres, &chain, &key.serialize_pem(), "hostssl all ann 127.0.0.1/32 cert")?;
    reconnect().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_full_server_is_unavailable_in_every_mode() -> Result<()> {
    let setup = Setup::new()?;
    setup.certify("127.0.0.1", TLS_ONLY)?;
    setup.postgres.sql("ALTER ROLE ann NOSUPERUSER CONNECTION LIMIT 0")?;
    for query in ["sslmode=allow", "sslmode=prefer", "sslmode=require"] {
        let error =
            assert_rejected(setup.connect(query).await, ErrorKind::Unavailable, "too many connections");
        ensure!(std::error::Error::source(&error).is_some_and(|source| source.is::<tokio_postgres::Error>()));
    }
    Ok(())
}

/// Each step needs several responses, which together take longer than the request timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask test-all --full` runs it"]
async fn a_slow_server_has_a_whole_timeout_for_each_response() -> Result<()> {
    let setup = Setup::new()?;
    setup.certify("127.0.0.1", TLS_ONLY)?;
    let proxy = Proxy::start(setup.postgres.address())?;
    proxy.set(Direction::ToClient, Behaviour::Delay(test_cluster::scaled(Duration::from_secs(1))));
    let url =
        format!("postgres://ann:secret@{}/postgres?sslmode=require&pool_mode=transaction", proxy.address());
    let timeout = test_cluster::scaled(Duration::from_secs(2));
    let locks = PostgresLocker::connect(url, long_ttl().with_request_timeout(timeout)).await?;
    // Both calls wait for a new connection, and then for each other's requests.
    proxy.reset_all();
    let _guards = tokio::try_join!(locks.try_lock_shared(KEY), locks.try_lock("other"))?;
    assert_eq!(locks.holder(KEY).await?.context("the key is held")?.readers, Some(1));
    Ok(())
}
