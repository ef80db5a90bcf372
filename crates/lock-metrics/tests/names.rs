//! The exported metrics must match the README, the dashboard and the alerts.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use lock_conformance::{MemoryServer, MemoryStore};
use lock_core::{AnyLocker, Key, Locker, Once, OptionalExt, Options, Run, backend::Leased};
use lock_local::{LocalLocker, testing::TestLocker};
use lock_metrics::LockMetrics;
use metrics_exporter_prometheus::PrometheusBuilder;
use metrics_util::MetricKindMask;
use serde_json::Value;
use tokio::time;

/// A metric name with its labels, from a line of a scrape or from a selector in a query.
#[derive(Debug)]
struct Series {
    name: String,
    labels: Vec<(String, String)>,
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_metrics_match_the_readme_and_the_dashboard() -> Result<()> {
    let exporter = PrometheusBuilder::new().install_recorder()?;
    emit_all_metrics().await?;
    let scrape = exporter.render();
    let exported: Vec<_> = scrape.lines().filter(|line| !line.starts_with('#')).flat_map(series).collect();

    let queries = dashboard()?;
    ensure!(queries.len() > 15, "too few queries were found: {queries:?}");
    for query in queries {
        let selectors = series(&query);
        ensure!(!selectors.is_empty() || query.starts_with("vector("), "no metric of locks is in {query}");
        for selector in selectors {
            let is_exported = exported.iter().any(|exported| exported.matches(&selector));
            ensure!(is_exported, "{query}\nselects {selector:?}, which is not in\n{scrape}");
        }
    }

    let described: BTreeSet<_> =
        scrape.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    let readme = include_str!("../README.md");
    let rows = readme.lines().filter_map(|line| line.strip_prefix("| `lock.")?.split('`').next());
    let listed: BTreeSet<_> = rows.map(|name| format!("lock_{}", name.replace('.', "_"))).collect();
    ensure!(
        listed.iter().eq(&described),
        "the README lists {listed:?}, and the exporter writes {described:?}"
    );
    Ok(())
}

#[tokio::test]
async fn each_alert_finds_its_metric_however_the_exporter_is_configured() -> Result<()> {
    let buckets = |exporter: PrometheusBuilder| exporter.set_buckets(&[1.0, 10.0 / 3.0, 10.0]);
    for exporter in [
        PrometheusBuilder::new(),
        PrometheusBuilder::new().with_recommended_naming(true),
        buckets(PrometheusBuilder::new())?,
        buckets(PrometheusBuilder::new().with_recommended_naming(true))?,
    ] {
        let recorder = exporter.build_recorder();
        let recorder_guard = metrics::set_default_local_recorder(&recorder);
        emit_all_metrics().await?;
        drop(recorder_guard);
        let scrape = recorder.handle().render();
        let exported: Vec<_> = scrape.lines().flat_map(series).collect();
        let alerts = alerts()?;
        ensure!(alerts.len() == 4, "there are other alerts: {alerts:?}");
        for alert in alerts {
            let is_found = |selector: &Series| exported.iter().any(|exported| exported.matches(selector));
            ensure!(series(&alert).iter().any(is_found), "{alert}\nfinds nothing in\n{scrape}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_gauge_is_correct_after_the_exporter_drops_it_as_idle() -> Result<()> {
    let idle = Some(Duration::from_millis(50));
    let recorder = PrometheusBuilder::new().idle_timeout(MetricKindMask::ALL, idle).build_recorder();
    let _recorder_guard = metrics::set_default_local_recorder(&recorder);
    let held = || {
        recorder
            .handle()
            .render()
            .lines()
            .find_map(|line| Some(line.strip_prefix("lock_held{class=\"idle\"} ")?.to_owned()))
    };
    let locks = LocalLocker::new().observed(LockMetrics::new().by_class(|_| "idle"));
    let guard = locks.lock("backup").await?;
    time::timeout(Duration::from_secs(20), async {
        while held().is_some() {
            time::sleep(Duration::from_millis(5)).await; // why: a bounded poll of a condition
        }
    })
    .await
    .context("the exporter did not drop the idle gauge")?;
    guard.release().await?;
    assert_eq!(held().as_deref(), Some("0"));
    Ok(())
}

#[tokio::test]
async fn only_shared_locks_have_a_mode() -> Result<()> {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recorder_guard = metrics::set_default_local_recorder(&recorder);
    let locks = LocalLocker::new().observed(LockMetrics::new().by_class(|_| "modes"));
    let _held = (locks.lock("a").await?, locks.lock_shared("b").await?, locks.lock_shared("b").await?);
    locks.lock_shared("b").await?.release().await?;
    ensure!(locks.try_lock_shared("a").await.optional()?.is_none());
    let scrape: String = recorder.handle().render();
    for expected in [
        r#"lock_held{class="modes"} 1"#,
        r#"lock_held{class="modes",mode="shared"} 2"#,
        r#"lock_waiting{class="modes"} 0"#,
        r#"lock_acquire_duration_count{class="modes",outcome="acquired"} 1"#,
        r#"lock_acquire_duration_count{class="modes",mode="shared",outcome="busy"} 1"#,
        r#"lock_hold_duration_count{class="modes",mode="shared",end="released"} 1"#,
        r#"lock_lost{class="modes",mode="shared",reason="deadline"} 0"#,
    ] {
        ensure!(scrape.lines().any(|line| line == expected), "{expected} is not in\n{scrape}");
    }
    Ok(())
}

#[tokio::test]
async fn a_semaphore_has_one_class_and_counts_calls_and_permits() -> Result<()> {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recorder_guard = metrics::set_default_local_recorder(&recorder);
    let locks = TestLocker::new().observed(LockMetrics::new().by_class(|key| key));
    let gpus = locks.permits("gpu", 4);
    let detached = gpus.acquire().await?.into_guard();
    let key = detached.key().clone();
    detached.detach("job", Duration::from_secs(60)).await?;
    let held = (locks.resume(key, "job").await?, gpus.acquire_many(3).await?);
    ensure!(gpus.try_acquire().await.optional()?.is_none());
    let assert_exported = |lines: &[&str]| {
        let scrape: String = recorder.handle().render();
        assert!(!scrape.contains("gpu#"), "an internal key is in\n{scrape}");
        for expected in lines {
            assert!(scrape.lines().any(|line| line == *expected), "{expected} is not in\n{scrape}");
        }
    };
    let mut waiter = Box::pin(gpus.acquire());
    ensure!(time::timeout(Duration::ZERO, &mut waiter).await.is_err());
    assert_exported(&[
        r#"lock_held{class="gpu"} 4"#,
        r#"lock_waiting{class="gpu"} 1"#,
        r#"lock_acquire_duration_count{class="gpu",outcome="acquired"} 3"#,
        r#"lock_acquire_duration_count{class="gpu",outcome="busy"} 1"#,
    ]);
    drop((waiter, held));
    assert_exported(&[r#"lock_held{class="gpu"} 0"#, r#"lock_waiting{class="gpu"} 0"#]);
    Ok(())
}

/// Emits every metric at least once.
async fn emit_all_metrics() -> Result<()> {
    let metrics = || LockMetrics::new().by_class(|key| key.split('/').next().unwrap_or(key));
    let options = Options::default()
        .with_ttl(Duration::from_secs(2))
        .with_renew_every(Duration::from_millis(20))
        .with_request_timeout(Duration::from_millis(200));
    let server = MemoryServer::default();
    let locks = Locker::new(Leased::new(MemoryStore::new(&server), &options)?);
    let locks = AnyLocker::new(locks.observed(metrics()));

    let guard = locks.lock("orders/1").await?;
    while guard.least_remaining().is_none() {
        time::sleep(Duration::from_millis(5)).await; // why: the lock is renewed, or lost
        ensure!(guard.is_held(), "the lock was lost before its first renewal: {:?}", guard.loss_reason());
    }
    ensure!(locks.try_lock("orders/1").await.optional()?.is_none());
    server.forget(&Key::new("orders/1")?);
    ensure!(guard.release().await.is_err());
    server.pause();
    ensure!(locks.try_lock("orders/2").await.optional().is_err());
    server.resume();

    let local = TestLocker::new().observed(metrics());
    local.lock("exports").await?.detach("job", Duration::from_secs(60)).await?;
    local.lock_shared("prices").await?.release().await?;
    match local.once("jobs/tidy", &Run::named("1")).await? {
        Once::Mine(run) => Ok(run.done().await?),
        Once::Done(record) => anyhow::bail!("the run should be pending: {record}"),
    }
}

impl Series {
    /// Returns whether `selector` matches this series. Dashboard variables can have any value, and
    /// Prometheus adds the label `job`.
    fn matches(&self, selector: &Self) -> bool {
        self.name == selector.name
            && selector.labels.iter().all(|(name, value)| {
                value.starts_with('$')
                    || name == "job"
                    || self.labels.iter().any(|(own_name, own_value)| {
                        own_name == name && value.split('|').any(|value| value == own_value)
                    })
            })
    }
}

/// Finds all series of locks in a scrape or a query, such as `lock_held{class="orders"}`.
fn series(text: &str) -> Vec<Series> {
    let starts = text.match_indices("lock_").filter(|(at, _)| !text[..*at].ends_with(is_name_char));
    let found = starts.map(|(at, _)| {
        let text = &text[at..];
        let end = text.find(|letter| !is_name_char(letter)).unwrap_or(text.len());
        let labels = text[end..].strip_prefix('{').and_then(|labels| labels.split('}').next());
        let labels = labels.into_iter().flat_map(|labels| labels.split(',')).filter_map(|label| {
            let (name, value) = label.split_once('=')?;
            let value = value.trim_start_matches('~').trim_matches('"');
            Some((name.trim().to_owned(), value.to_owned()))
        });
        Series { name: text[..end].to_owned(), labels: labels.collect() }
    });
    found.collect()
}

fn is_name_char(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// Returns the queries of the dashboard's panels and variables.
fn dashboard() -> Result<Vec<String>> {
    fn find(value: &Value, queries: &mut Vec<String>) {
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    match value.as_str() {
                        Some(query) if ["expr", "definition"].contains(&name.as_str()) => {
                            queries.push(query.to_owned())
                        }
                        _ => find(value, queries),
                    }
                }
            }
            Value::Array(values) => values.iter().for_each(|value| find(value, queries)),
            _ => {}
        }
    }
    let mut queries = Vec::new();
    find(&serde_json::from_str(include_str!("../../../docker/metrics/dashboard.json"))?, &mut queries);
    Ok(queries)
}

fn alerts() -> Result<Vec<String>> {
    let rules = include_str!("../../../docker/metrics/alerts.yaml");
    let expressions = rules.split(" expr: ").skip(1).map(|rule| rule.split(" labels: ").next());
    Ok(expressions.flatten().map(str::to_owned).collect())
}
