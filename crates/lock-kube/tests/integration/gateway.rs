//! Throttling, slow writes, server errors and broken watches, which a gateway in front of the API server injects.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use lock_conformance::{
    register::http::{self, Gateway},
    soon,
};
use lock_core::{AnyLocker, Once, Run};
use lock_kube::{KubeLocker, OptionalExt};

use crate::common::{Namespace, long_ttl};

async fn behind_gateway() -> Result<(Namespace, Gateway, AnyLocker)> {
    let namespace = Namespace::create().await?;
    let gateway = Gateway::start(namespace.kube.proxy_address())?;
    let url = format!("kube:http://{}/{}", gateway.address, namespace.name);
    Ok((namespace, gateway, KubeLocker::connect(url, long_ttl()).await?.into()))
}

#[tokio::test(flavor = "multi_thread")]
async fn passing_http_errors_are_survived() -> Result<()> {
    let (namespace, gateway, locks) = behind_gateway().await?;
    http::a_standby_outlasts_rejections(&gateway, &locks, &namespace.locker(long_ttl()).await?.into()).await;
    http::retry_after_is_passed_on(&gateway, &locks).await;
    http::a_failing_connection_is_replaced(&gateway, &locks).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_keeps_ending_is_opened_once_per_second() -> Result<()> {
    let (namespace, gateway, locks) = behind_gateway().await?;
    let _guard = namespace.locker(long_ttl()).await?.lock("leader").await?;
    let (opened, watches) = std::sync::mpsc::channel();
    gateway.set(move |_, head| {
        head.contains("watch=true").then(|| {
            _ = opened.send(());
            ("200", "{\"type\":\"ERROR\"}\n")
        })
    });
    let start = Instant::now();
    assert!(
        locks
            .lock_timeout("leader", test_cluster::scaled(Duration::from_secs(2)))
            .await
            .optional()?
            .is_none()
    );
    let count = watches.try_iter().count() as u64;
    assert!((1..=start.elapsed().as_secs() + 1).contains(&count), "{count} watches in {:?}", start.elapsed());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_continues_after_its_cursor_has_expired() -> Result<()> {
    let (_namespace, gateway, locks) = behind_gateway().await?;
    gateway.set(|_, _| Some(("200", r#"{"kind":"LeaseList","items":[],"metadata":{"continue":"old"}}"#)));
    let old = locks.holders(None).await?.next.expect("the list continues");
    gateway
        .set(|_, _| Some(("410", r#"{"kind":"Status","reason":"Expired","metadata":{"continue":"new"}}"#)));
    assert!(locks.holders(Some(&old)).await?.next.is_some_and(|next| next.ends_with("new")));
    Ok(())
}

/// An admission webhook that is down delays each write by its timeout, or fails it. Reads don't call webhooks.
#[tokio::test(flavor = "multi_thread")]
async fn a_job_runs_while_every_write_takes_longer_than_the_request_timeout() -> Result<()> {
    let (namespace, gateway, _) = behind_gateway().await?;
    let timeout: Duration = test_cluster::scaled(Duration::from_millis(800));
    let url = format!("kube:http://{}/{}", gateway.address, namespace.name);
    let connect = || KubeLocker::connect(&url, long_ttl().with_request_timeout(timeout));
    gateway.set(|_, head| head.starts_with("POST").then_some(("500", r#"{"kind":"Status"}"#)));
    connect().await?;

    gateway.handle(move |request| {
        if !request.head.starts_with("GET") {
            std::thread::sleep(timeout.mul_f64(1.8)); // why: this is the injected latency
        }
        Ok(None)
    });
    let locks = connect().await?;
    let Some(Once::Mine(run)) = locks.try_once("job", &Run::named("1")).await.optional()? else {
        bail!("no run")
    };
    soon("the record of the run", run.mark_done("")).await?;
    Ok(run.into_guard().release().await?)
}
