//! Drives a person's own servers with a person's own load, within bounds, and says which lock to take.

pub(crate) mod advice;
pub(crate) mod cleanup;
pub(crate) mod command;
pub(crate) mod drive;
pub(crate) mod login;

use std::{fmt::Write as _, time::Duration};

use anyhow::{Result, bail, ensure};
use comfy_table::{Table, presets};
use indicatif::ProgressBar;
use lock_any::{Address, Options};
use tokio::time::timeout;

use self::{
    advice::{Advice, Measured, Needs},
    cleanup::Remains,
    drive::{Drive, Driven},
    login::Login,
};
use crate::{setup::Backend, table::time};

/// How long the end of a client is waited for.
const PATIENCE: Duration = Duration::from_secs(15);

/// Servers of one kind, as a person named them.
#[derive(Clone, Debug)]
pub(crate) struct Given {
    /// The lock that runs on them.
    pub(crate) backend: Backend,
    /// Where the lock connects.
    pub(crate) address: Address,
    /// The addresses of the single servers.
    pub(crate) urls: Vec<String>,
    /// Who logs in there, if that does not stand in the addresses.
    pub(crate) login: Option<Login>,
}

impl Given {
    /// Reads the address of servers.
    pub(crate) fn new(text: &str) -> Result<Self> {
        let address = Address::new(text)?;
        let text = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\''));
        let servers = text.split_once(':').map_or(text, |(_, servers)| servers);
        let (backend, is_one_url) = match address {
            Address::Redis(_) => (Backend::Setnx, true),
            Address::Postgres(_) => (Backend::Postgres, true),
            Address::Redlock(_) => (Backend::Redlock, false),
            Address::Etcd(_) => (Backend::Etcd, false),
            Address::Zk(_) => (Backend::Zk, false),
            _ => bail!("cannot measure {address}, because it is not a server backend"),
        };
        if is_one_url {
            return Ok(Self { backend, address, urls: vec![text.to_owned()], login: None });
        }
        let (servers, login) = match backend {
            // Each may have a login of its own, which its client reads.
            Backend::Redlock => (servers.to_owned(), None),
            _ => Login::take_out(servers.trim_start_matches('/'))?,
        };
        let urls = servers.split(',').map(|server| server.trim().to_owned()).collect();
        Ok(Self { backend, address, urls, login })
    }
}

/// What `choose` found of one kind of servers.
pub(crate) struct Finding {
    /// The lock that ran on them.
    pub(crate) backend: Backend,
    /// What the load came to, or why it could not begin.
    pub(crate) driven: Result<Driven>,
    /// Whether anything was left behind.
    pub(crate) remains: Remains,
}

/// Checks the load before anything is sent.
pub(crate) fn check(load: &Drive) -> Result<()> {
    ensure!(load.rate > 0.0, "--rate and --max-rate must be greater than 0");
    ensure!(load.keys > 0, "--keys must be at least 1");
    ensure!((0.0..=1.0).contains(&load.hot), "--contention must be a percentage from 0 to 100");
    ensure!(!load.time.is_zero(), "--max-seconds must be at least 1");
    let holders = load.busiest() * load.hold.as_secs_f64();
    ensure!(
        holders < 1.0,
        "no backend can handle this workload: the busiest key is locked {:.0} times per second for {:?} each, which \
        would require {holders:.1} concurrent holders; reduce --hold or use more keys",
        load.busiest(),
        load.hold
    );
    Ok(())
}

/// Drives each of the servers in turn.
pub(crate) async fn measure(given: &[Given], load: &Drive, bar: &ProgressBar) -> Vec<Finding> {
    let mut found = Vec::new();
    for Given { backend, address, urls, login } in given {
        let login = login.as_ref();
        let prefix = format!("choose-{:016x}", rand::random::<u64>());
        bar.set_message(format!("{}: connecting", backend.package()));
        let options = Options::default().with_prefix(&prefix);
        let driven = match address.clone().connect(options).await {
            Ok(locker) => {
                let driven = drive::drive(&locker, load, |sofar| {
                    bar.set_message(format!("{}: {sofar}", backend.package()));
                });
                let driven = driven.await;
                // A server that has died cannot be told good-bye.
                let _ = timeout(PATIENCE, locker.close()).await;
                Ok(driven)
            }
            Err(error) => Err(error.into()),
        };
        bar.set_message(format!("{}: cleaning up", backend.package()));
        let remains = cleanup::remove(*backend, urls, login, &prefix).await;
        found.push(Finding { backend: *backend, driven, remains });
        bar.inc(1);
    }
    found
}

/// Returns a table of what was found, and the advice with its reasons.
pub(crate) fn render(found: &[Finding], needs: &Needs) -> String {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["", "keeps up", "locks/s", "p50", "p99", "failed", "guarantees mutual exclusion"]);
    let mut notes = String::new();
    for Finding { backend, driven, remains } in found {
        let (name, promise) = backend.promise();
        let figures = match driven {
            Ok(driven) => {
                let at = |quantile| time(driven.latency.value_at_quantile(quantile) as f64 / 1e3);
                if let Some(reason) = &driven.stopped {
                    _ = writeln!(notes, "{name}: stopped early: {reason}");
                }
                let carries = if driven.carries() { "yes" } else { "no" }.to_owned();
                let (rate, failed) = (format!("{:.0}", driven.rate()), driven.failed.to_string());
                [carries, rate, at(0.5), at(0.99), failed]
            }
            Err(error) => {
                _ = writeln!(notes, "{name}: not measured: {error:#}");
                ["no", "", "", "", ""].map(str::to_owned)
            }
        };
        table.add_row([name.to_owned()].into_iter().chain(figures).chain([promise.to_owned()]));
        _ = writeln!(notes, "{name}: {remains}");
    }
    let measured: Vec<_> = found.iter().map(Measured::of).collect();
    format!("{table}\n{notes}\n{}", Advice::on(needs, &measured))
}
