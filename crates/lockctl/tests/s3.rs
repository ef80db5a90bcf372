//! `lockctl` on a real S3-compatible server.
#![cfg(target_os = "linux")]

#[allow(dead_code, reason = "these tests only use part of the fixture")]
#[path = "run/fixture.rs"]
mod fixture;
mod registers;

use anyhow::{Context, Result, ensure};
use test_cluster::minio::{BUCKET, KIND, SECRET_ACCESS_KEY};

#[test]
fn verbose_prints_the_endpoint_from_the_environment() -> Result<()> {
    let (_server, fixture) = registers::fixture("verbose")?;
    let (url, endpoint) = fixture.url.split_once("?endpoint=").context("the URL has no endpoint")?;
    let mut lockctl = fixture.lockctl(["run", "-v", "--at", url, "verbose", "true"]);
    let (code, _, stderr) = fixture::run(lockctl.env("AWS_ENDPOINT_URL", endpoint))?;
    let expected = format!("connected to s3://{BUCKET}?region=us-east-1&endpoint={endpoint} with prefix");
    ensure!(code == 0 && stderr.contains(&expected) && !stderr.contains(SECRET_ACCESS_KEY), "{stderr}");
    Ok(())
}
