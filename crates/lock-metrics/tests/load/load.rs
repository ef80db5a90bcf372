//! Generates three minutes of load for the dashboard, with occasional server outages:
//!
//! ```sh
//! cargo run --package lock-metrics --example load
//! ```
//!
//! The metrics are served at `METRICS_AT`, which defaults to 127.0.0.1:9000. The lock servers are simulated in memory.

use std::{
    env,
    io::{Read, Write},
    net::TcpListener,
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use lock_conformance::{MemoryServer, MemoryStore};
use lock_core::{AnyLocker, Locker, Once, OptionalExt, Options, Run, backend::Leased};
use lock_local::LocalLocker;
use lock_metrics::LockMetrics;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::{task::JoinSet, time};

const TTL: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<()> {
    let address = env::var("METRICS_AT").unwrap_or("127.0.0.1:9000".to_owned());
    let exporter = PrometheusBuilder::new().install_recorder()?;
    let listener = TcpListener::bind(&address).with_context(|| format!("cannot listen at {address}"))?;
    thread::spawn(move || serve(&listener, &exporter));
    println!("metrics at http://{address}/metrics");

    let metrics = || LockMetrics::new().by_class(|key| key.split('/').next().unwrap_or(key));
    let server = MemoryServer::default();
    let leased = Locker::new(Leased::new(MemoryStore::new(&server), &Options::default().with_ttl(TTL))?);
    let locks = AnyLocker::new(leased.observed(metrics()));
    let local = LocalLocker::new().observed(metrics());

    let mut work = JoinSet::new();
    (0..12).for_each(|worker| drop(work.spawn(orders(locks.clone(), worker))));
    (0..3).for_each(|worker| drop(work.spawn(reports(locks.clone(), worker))));
    work.spawn(jobs(AnyLocker::new(local)));
    // The first two outages are shorter than a lease, the third is not.
    for outage in [5, 8, 12].map(Duration::from_secs) {
        work_for(Duration::from_secs(45)).await;
        println!("the servers are unresponsive for {outage:?}");
        server.pause();
        work_for(outage).await;
        server.resume();
    }
    work_for(Duration::from_secs(20)).await;
    work.shutdown().await;
    Ok(())
}

async fn work_for(duration: Duration) {
    time::sleep(duration).await; // why: simulates work; this is not a test
}

/// Holds a few keys briefly and often. Some acquires have a timeout, or don't wait at all.
async fn orders(locks: AnyLocker, worker: u64) {
    for round in worker.. {
        let key = format!("orders/{}", round % 5);
        let work = Duration::from_millis(5 + round * 7 % 40);
        let guard = match round % 4 {
            0 => locks.try_lock(&key).await.optional(),
            1 => locks.lock_timeout(&key, work).await.optional(),
            _ => locks.lock(&key).await.map(Some),
        };
        work_for(work).await;
        match guard {
            Ok(Some(guard)) if round % 10 > 0 => drop(guard.release().await),
            guard => drop(guard),
        }
    }
}

/// Holds locks for long enough that they are renewed several times.
async fn reports(locks: AnyLocker, worker: u64) {
    loop {
        if let Ok(guard) = locks.lock(&format!("reports/{worker}")).await {
            let _ = guard.run(work_for(TTL + Duration::from_secs(worker * 5))).await;
        }
        work_for(Duration::from_secs(1)).await;
    }
}

/// Runs a scheduled job every 20 seconds.
async fn jobs(locks: AnyLocker) {
    loop {
        if let Ok(Once::Mine(run)) = locks.once("jobs/tidy", &Run::every(Duration::from_secs(20))).await {
            let _ = run.done().await;
        }
        work_for(Duration::from_secs(5)).await;
    }
}

/// Responds to every request with all metrics. The exporter's own HTTP server takes much longer to compile.
fn serve(listener: &TcpListener, exporter: &PrometheusHandle) {
    for mut client in listener.incoming().flatten() {
        exporter.run_upkeep();
        let text = exporter.render();
        let head = "HTTP/1.0 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\n\r\n";
        let _ = client.read(&mut [0; 4096]);
        let _ = client.write_all(format!("{head}{text}").as_bytes());
    }
}
