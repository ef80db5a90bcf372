//! The `writes` case: how many bytes a database writes for each lock cycle.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use test_cluster::{Mysql, Postgres};
use tokio::runtime::Runtime;

use crate::{
    load::{self, Shape},
    locks,
    results::Measurement,
    setup::{Backend, Servers, Setup},
    subject::Concurrency,
};

/// The numbers of lockers that compete for one key.
pub(crate) const LOCKERS: [usize; 3] = [1, 16, 64];

pub(crate) const WAL: &str = "bytes of WAL per cycle";
pub(crate) const TABLE_GROWTH: &str = "bytes of table growth per cycle";
pub(crate) const BINARY_LOG: &str = "bytes of binary log per cycle";

pub(crate) fn description(lockers: usize) -> String {
    format!("writes of {lockers} locker{} on one key", if lockers == 1 { "" } else { "s" })
}

/// Measures on a new server, because a used table has free space that would hide its growth, and the MySQL server of
/// the other cases has no binary log.
pub(crate) fn measure(
    setup: Setup,
    lockers: usize,
    duration: Duration,
    runtime: &Runtime,
) -> Result<Measurement> {
    let servers = match setup.backend {
        Backend::Mysql => Servers::Mysql(Mysql::with_options(&["--log-bin=binlog", "--binlog-format=ROW"])?),
        _ => Servers::start(setup)?,
    };
    let subject = locks::our_subject(setup, &servers.urls()?);
    let connected = runtime.block_on((subject.connect)(Concurrency { clients: lockers, tasks: lockers }))?;
    let shape = Shape {
        tasks: lockers,
        keys: load::Keys::Contended,
        hold: None,
        batch: 1,
        first_key: 0,
        extra_warm_up: Duration::ZERO,
    };
    let run = |duration| runtime.block_on((connected.drive)(shape, duration));
    run(duration / 4 + load::warm_up_time(lockers))?;
    // No task is running while the counters are read, so they cover exactly the cycles of the second run.
    let before = counters(&servers)?;
    let cycles: usize = run(duration)?.timings.iter().map(Vec::len).sum();
    let after = counters(&servers)?;
    runtime.block_on(connected.close);
    ensure!(cycles > 0, "no client acquired the lock within {duration:?}");
    let metrics = before.into_iter().zip(after).map(|((name, before), (_, after))| {
        // A vacuum can shrink the table.
        (name.to_owned(), after.saturating_sub(before) as f64 / cycles as f64)
    });
    Ok(Measurement { setup, description: description(lockers), metrics: metrics.collect() })
}

/// Returns the number of bytes so far for each metric of `servers`.
fn counters(servers: &Servers) -> Result<Vec<(&'static str, u64)>> {
    Ok(match servers {
        Servers::Postgres(server) => vec![
            (WAL, select(server, "pg_current_wal_insert_lsn() - '0/0'")?),
            (TABLE_GROWTH, select(server, "pg_total_relation_size('lock_lease')")?),
        ],
        Servers::Mysql(server) => vec![(BINARY_LOG, binary_log_size(server)?)],
        _ => Vec::new(),
    })
}

fn select(server: &Postgres, number: &str) -> Result<u64> {
    Ok(server.sql(&format!("SELECT {number}"))?.parse()?)
}

fn binary_log_size(server: &Mysql) -> Result<u64> {
    let size = |file: &str| file.split('\t').nth(1)?.parse::<u64>().ok();
    let files = server.sql("SHOW BINARY LOGS")?;
    files.lines().map(size).sum::<Option<_>>().with_context(|| format!("cannot parse the log sizes: {files}"))
}
