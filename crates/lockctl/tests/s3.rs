//! `lockctl` on a real S3-compatible server.
#![cfg(target_os = "linux")]

#[allow(dead_code, reason = "these tests only use part of the fixture")]
#[path = "run/fixture.rs"]
mod fixture;
mod registers;

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    process::Command,
    thread,
};

use anyhow::{Context, Result, ensure};
use test_cluster::{
    Minio,
    minio::{ACCESS_KEY_ID, BUCKET, KIND, SECRET_ACCESS_KEY, documented_policy},
};

#[test]
fn verbose_prints_the_endpoint_from_the_environment() -> Result<()> {
    let (_server, fixture) = registers::fixture("verbose")?;
    let (url, endpoint) = fixture.url.split_once("?endpoint=").context("the URL has no endpoint")?;
    let mut lockctl = fixture.lockctl(["run", "-v", "--at", url, "verbose", "true"]);
    let (code, _, stderr) =
        fixture::run(isolate(&mut lockctl, &fixture, endpoint).env("AWS_ENDPOINT_URL", endpoint))?;
    let expected = format!("connected to s3://{BUCKET}?region=us-east-1&endpoint={endpoint} with prefix");
    ensure!(code == 0 && stderr.contains(&expected) && !stderr.contains(SECRET_ACCESS_KEY), "{stderr}");
    Ok(())
}

#[test]
fn queries_do_not_need_put_object() -> Result<()> {
    let minio = Minio::start()?;
    let policy = documented_policy()?.replace(r#", "s3:PutObject""#, "");
    ensure!(!policy.contains("PutObject"), "{policy}");
    let credentials = minio.assume_role(&policy)?;
    let url = format!("s3://{BUCKET}/locks?endpoint={}", minio.endpoint());
    let reader: Vec<(&str, &str)> =
        credentials.iter().map(|(name, value)| (*name, &**value)).chain([("LOCKCTL_AT", &*url)]).collect();
    fixture::Fixture::new("read-only", minio.url().replace('?', "/locks?"))?.assert_queries_work(&reader)
}

#[test]
fn a_profile_supplies_the_endpoint_and_each_kind_of_credentials() -> Result<()> {
    let (_server, fixture) = registers::fixture("profiles")?;
    let (_, endpoint) = fixture.url.split_once("?endpoint=").context("the URL has no endpoint")?;
    let aws = fixture.dir.path().join(".aws");
    let key = format!(r#""AccessKeyId":"{ACCESS_KEY_ID}","SecretAccessKey":"{SECRET_ACCESS_KEY}""#);
    let portal: String = respond_once(format!(
        r#"{{"roleCredentials":{{"accessKeyId":"{ACCESS_KEY_ID}","secretAccessKey":"{SECRET_ACCESS_KEY}",
            "expiration":4000000000000}}}}"#
    ))?;
    fs::create_dir_all(aws.join("sso/cache"))?;
    // The name is the SHA-1 hash of the session's name.
    let token = r#"{"accessToken":"a","expiresAt":"2099-01-01T00:00:00Z"}"#;
    fs::write(aws.join("sso/cache/e274eeff768c6396088ec6eb091f4bf4d47ab1e0.json"), token)?;
    let stored = format!("aws_access_key_id = {ACCESS_KEY_ID}\naws_secret_access_key = {SECRET_ACCESS_KEY}");
    fs::write(aws.join("credentials"), format!("\u{feff}[base]\n{stored} # new\n").replace('\n', "\r\n"))?;
    let sso = format!(
        "sso_session = work\nsso_account_id = 1\nsso_role_name = a\n\
         [sso-session work]\nsso_region = us-east-1\nsso_start_url = {portal}"
    );
    // This prints a key that the store rejects, and replaces itself with one that works. So the file must be reread.
    fs::write(aws.join("next"), format!("[profile p]\n{stored}"))?;
    let outdated = format!(
        "credential_process = mv ~/.aws/next ~/.aws/config && echo '{{{}}}'",
        key.replace(SECRET_ACCESS_KEY, "revoked")
    );
    let process = format!("credential_process = echo '{{\"Version\":1,{key}}}'");
    for identity in [&process, "role_arn = arn:aws:iam::1:role/a\nsource_profile = base", &sso, &outdated] {
        fs::write(aws.join("config"), format!("[profile p]\nendpoint_url = {endpoint}\n{identity}"))?;
        let mut lockctl = fixture.lockctl(["run", "--at", &format!("s3://{BUCKET}"), "profiles", "true"]);
        lockctl.env("AWS_PROFILE", "p").env("AWS_ENDPOINT_URL_SSO", &portal);
        let (code, _, stderr) = fixture::run(isolate(&mut lockctl, &fixture, endpoint))?;
        ensure!(code == 0 && !stderr.contains("ignoring"), "{identity}: {stderr}");
    }
    Ok(())
}

/// Hides `~/.aws`. If an endpoint were ignored, the request would end at `proxy` instead of reaching Amazon.
fn isolate<'a>(lockctl: &'a mut Command, fixture: &fixture::Fixture, proxy: &str) -> &'a mut Command {
    lockctl.env("HOME", fixture.dir.path()).env("AWS_PROXY_URL", proxy)
}

/// Returns the URL of a server that responds to one request with `body`.
fn respond_once(body: String) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    thread::spawn(move || {
        let mut client = BufReader::new(listener.accept()?.0);
        while client.read_line(&mut String::new())? > "\r\n".len() {}
        write!(client.get_mut(), "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    });
    Ok(url)
}
