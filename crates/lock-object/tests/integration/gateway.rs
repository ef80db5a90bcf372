//! Throttling, redirects and server errors, which a gateway in front of MinIO injects.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use anyhow::Result;
use lock_conformance::{
    assert_rejected,
    register::http::{self, Gateway},
};
use lock_core::{AnyLocker, Error, ErrorKind};
use lock_object::{ObjectLocker, OptionalExt, Target};
use test_cluster::minio::{ACCESS_KEY_ID, BUCKET, SECRET_ACCESS_KEY};

use crate::{
    common::{connect, gateway, options, s3},
    faulty_store::{self, Bug},
};

async fn connect_through(gateway: &Gateway, path: &str) -> Result<AnyLocker> {
    let target = Target::new(&format!("s3://{BUCKET}/{path}?endpoint=http://{}", gateway.address))?;
    Ok(ObjectLocker::connect(target.with_credentials(ACCESS_KEY_ID, SECRET_ACCESS_KEY), options())
        .await?
        .into())
}

#[tokio::test]
async fn passing_http_errors_are_survived() -> Result<()> {
    let (gateway, leader) = (gateway()?, connect("passing").await?);
    let locks = connect_through(&gateway, "passing").await?;
    http::retry_after_is_passed_on(&gateway, &locks).await;
    http::a_failing_connection_is_replaced(&gateway, &locks).await;
    http::a_standby_outlasts_rejections(&gateway, &locks, &leader.into()).await;
    Ok(())
}

#[tokio::test]
async fn a_release_outlasts_a_second_of_throttling() -> Result<()> {
    let gateway = gateway()?;
    let locks = connect_through(&gateway, "throttled").await?;
    for response in [
        ("429", ""),
        ("409", "<Code>ConditionalRequestConflict</Code>"),
        ("409", "<Code>OperationAborted</Code>"),
        ("400", "<Code>ThrottlingException</Code>"),
    ] {
        let guard = locks.lock("a").await?;
        let start = Instant::now();
        gateway.set(move |_, head| {
            (head.starts_with("PUT") && start.elapsed() < Duration::from_secs(1)).then_some(response)
        });
        guard.release().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_throttled_writer_does_not_fail_the_first_client() -> Result<()> {
    let gateway = gateway()?;
    let mut response = Some(("429\r\nretry-after: 60", ""));
    gateway.set(move |_, head| response.take_if(|_| head.starts_with("PUT")));
    connect_through(&gateway, "first").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn throttling_does_not_hide_an_unsafe_store() -> Result<()> {
    let gateway = Gateway::start(faulty_store::start(Bug::ChecksBeforeWriting, &[]).await?)?;
    // Only the first update of each object reaches the store.
    let mut updated: HashSet<Option<String>> = HashSet::new();
    gateway.set(move |_, head| {
        (head.contains("if-match:") && !updated.insert(head.lines().next().map(String::from)))
            .then_some(("429\r\nretry-after: 60", ""))
    });
    let kind = async || connect_through(&gateway, "unsafe").await.err()?.downcast_ref().map(Error::kind);
    assert_eq!(kind().await, Some(ErrorKind::Unavailable));
    gateway.set(|_, _| None);
    assert_eq!(kind().await, Some(ErrorKind::UnsafeConfig));
    Ok(())
}

/// A release that was sent once cannot have been applied, so its rejection always shows a loss.
#[tokio::test]
async fn a_rejected_release_is_only_unconfirmed_if_it_was_resent() -> Result<()> {
    let (gateway, next) = (gateway()?, connect("resent").await?);
    let locks = connect_through(&gateway, "resent").await?;
    for (mut response, kind, expected) in
        [(None, ErrorKind::Lost, "was lost"), (Some(("500", "")), ErrorKind::Unavailable, "cannot confirm")]
    {
        let guard = locks.lock("a").await?;
        s3("DELETE", &format!("{BUCKET}/{}", next.object_name("a")?), "").await?;
        next.lock("a").await?.release().await?;
        gateway.set(move |_, _| response.take());
        assert_rejected(guard.release().await, kind, expected);
    }
    Ok(())
}

/// HTTP clients follow a 303 with a GET request, and any page can have an ETag.
#[tokio::test]
async fn a_redirect_does_not_acknowledge_a_write() -> Result<()> {
    let gateway = gateway()?;
    let locks = connect_through(&gateway, "login").await?;
    for (key, redirect, page) in
        [("a", "303\r\nlocation: /login", ""), ("b", "303\r\nlocation: b", "Sign in")]
    {
        gateway.set(move |_, head| match head.starts_with("PUT") {
            true => Some((redirect, "")),
            false => head.contains("referer:").then_some(("200\r\netag: \"page\"", page)),
        });
        let error = locks.try_lock(key).await.optional().expect_err("the store has not seen the write");
        assert!(format!("{error:?}").contains("redirected"), "{error:?}");
    }
    gateway.set(|_, head| match head.contains("referer:") {
        true => Some(("404", "<Code>NoSuchKey</Code>")),
        false => Some(("302\r\nlocation: /elsewhere", "")),
    });
    locks.holder("a").await.expect_err("the store has not said that the key is free");
    Ok(())
}

/// Amazon S3 can store such an object, but MinIO can't.
#[tokio::test]
async fn an_object_with_two_slashes_does_not_prevent_listing() -> Result<()> {
    let gateway = gateway()?;
    let locks = connect_through(&gateway, "slashes").await?;
    let _guard = locks.lock("0").await?;
    let page = "<ListBucketResult><CommonPrefixes><Prefix>slashes/lock//</Prefix></CommonPrefixes></ListBucketResult>";
    gateway.set(move |_, head| {
        (head.contains("list-type") && !head.contains("start-after")).then_some(("200", page))
    });
    assert_eq!(locks.holders(None).await?.holders.len(), 1);
    Ok(())
}
