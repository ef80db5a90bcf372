//! Reads the TCP keepalive timers of this machine's connections. Keepalives stop firewalls from dropping idle
//! connections.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};

/// The codes in `/proc/net/tcp` for an established connection and for the keepalive timer.
const ESTABLISHED: &str = "01";
const KEEPALIVE: &str = "02:";

/// `/proc/net/tcp` reports times in hundredths of a second, regardless of the kernel's tick rate.
const TICK: Duration = Duration::from_millis(10);

/// Returns the time until the next keepalive probe for each open connection to `port`, or [`Duration::MAX`] for a
/// connection without keepalives.
///
/// A connection that currently has data in flight is also reported as [`Duration::MAX`].
pub fn keepalives(port: u16) -> Result<Vec<Duration>> {
    let table = fs::read_to_string("/proc/net/tcp").context("reading keepalive timers requires Linux")?;
    let mut timers = Vec::new();
    for line in table.lines().skip(1) {
        let fields: Vec<_> = line.split_whitespace().collect();
        ensure!(fields.len() > 5, "invalid line in /proc/net/tcp: {line}");
        if fields[2].ends_with(&format!(":{port:04X}")) && fields[3] == ESTABLISHED {
            let ticks = fields[5].strip_prefix(KEEPALIVE).map(|ticks| u32::from_str_radix(ticks, 16));
            timers.push(ticks.transpose()?.map_or(Duration::MAX, |ticks| TICK * ticks));
        }
    }
    Ok(timers)
}
