//! TLS with a private CA.

use test_certs::write_certificates;

use crate::common::*;

#[tokio::test]
async fn each_mode_verifies_what_it_should() -> Result<()> {
    let (ours, theirs) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let [ca, cert, key] = write_certificates(&ours)?.map(|path| path.display().to_string());
    let other_ca = write_certificates(&theirs)?[0].display().to_string();
    let server = Mysql::with_options(&[
        &format!("--ssl-ca={ca}"),
        &format!("--ssl-cert={cert}"),
        &format!("--ssl-key={key}"),
    ])?;
    let url = create_account(&server, "app")?;
    let other_name = url.replace("127.0.0.1", "localhost");
    let with_certificate = create_account(&server, "ann")?;
    server.sql("ALTER USER app REQUIRE SSL; ALTER USER ann REQUIRE X509")?;
    for url in [
        url.clone(),
        format!("{url}?ssl-mode=REQUIRED&charset=utf8mb4"),
        format!("{url}?ssl-mode=verify_identity&ssl-ca={ca}"),
        format!("{other_name}?sslmode=verify_ca&sslca={ca}"),
        format!("{with_certificate}?ssl-cert={cert}&ssl-key={key}"),
    ] {
        take(&connect(&url).await.context(url)?, KEY).await?.release().await?;
    }
    for (url, kind, cause) in [
        (format!("{url}?ssl-mode=disabled"), ErrorKind::Auth, "TLS is required"),
        (with_certificate, ErrorKind::Auth, "authentication failed"),
        (format!("{url}?ssl-mode=verify_identity"), ErrorKind::InvalidInput, "UnknownIssuer"),
        (format!("{url}?ssl-ca={other_ca}"), ErrorKind::InvalidInput, "invalid peer certificate"),
        (
            format!("{url}?ssl-mode=required&ssl-ca={other_ca}"),
            ErrorKind::InvalidInput,
            "invalid peer certificate",
        ),
        (
            format!("{other_name}?ssl-mode=verify_identity&ssl-ca={ca}"),
            ErrorKind::InvalidInput,
            "not valid for name",
        ),
        (format!("{url}?ssl-ca={ca}.old"), ErrorKind::InvalidInput, "authority.pem.old"),
    ] {
        assert_rejected(connect(&url).await, kind, cause);
    }
    Ok(())
}

#[tokio::test]
async fn only_the_preferred_mode_falls_back_to_plain_text() -> Result<()> {
    let server = Mysql::with_options(&["--loose-skip-ssl", "--tls-version="])?;
    connect(&server.url()).await?;
    assert_rejected(connect(&(server.url() + "?ssl-mode=required")).await, ErrorKind::InvalidInput, "TLS");
    Ok(())
}

/// A hundred aborted handshakes in a row would make the server block this machine.
#[tokio::test]
async fn rejected_logins_abort_only_one_handshake() -> Result<()> {
    let server = Mysql::with_options(&["--loose-skip-ssl", "--tls-version="])?;
    let url = create_account(&server, "app")?.replace("app", "app:outdated");
    let before = server.status("Connections")?;
    for _ in 0..20 {
        assert_rejected(connect(&url).await, ErrorKind::Auth, "authentication failed");
    }
    // The second query of the status needs a connection too.
    assert_eq!(server.status("Connections")? - before, 20 + 1 + 1);
    Ok(())
}
