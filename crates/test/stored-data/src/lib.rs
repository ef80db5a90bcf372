//! Loads the data that earlier versions stored into real servers, and checks that this version continues from it.
//!
//! `fixtures/README.md` explains how to add a fixture.

mod fixture;
mod server;

use std::{
    fs,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail, ensure};
use lock_any::Address;
use lock_core::{AnyLocker, ErrorKind, Once, Options, Run};
use lock_sharded::{MapSource, Mover, ShardedLocker};
use tempfile::TempDir;
use test_cluster::{Postgres, Scaled};

pub use crate::fixture::record;
use crate::{fixture::Fixture, server::Server};

const DAY: Duration = Duration::from_secs(86_400);
const TIMEOUT: Scaled = Scaled::from_secs(20);

/// The bits of a token below the epoch of its shard slot.
const NUMBER: u64 = (1 << 53) - 1;

/// A larger number in a token is a time in microseconds, and a smaller one is a counter.
const MIN_TIME: u64 = 1_000_000_000_000_000;

/// Checks every fixture of `backend`.
pub async fn check_all(backend: &str) -> Result<()> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(backend);
    let files: Vec<_> = fs::read_dir(&directory)?.collect::<Result<_, _>>()?;
    ensure!(!files.is_empty(), "{} has no fixtures", directory.display());
    for path in files.iter().map(fs::DirEntry::path) {
        let checked = tokio::time::timeout(3 * TIMEOUT.get(), check(backend, &path)).await;
        checked.unwrap_or_else(|timeout| Err(timeout.into())).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

async fn check(backend: &str, path: &Path) -> Result<()> {
    let mut fixture: Fixture = toml::from_str(&fs::read_to_string(path)?)?;
    move_tokens_into_the_future(&mut fixture)?;
    let (servers, urls) = fixture::start(backend)?;
    let counters = fixture.tokens.values().map(|token| token & NUMBER).filter(|number| *number < MIN_TIME);
    let counter = i64::try_from(counters.max().unwrap_or(0))?;
    for (server, data) in servers.iter().zip(&fixture.servers) {
        server.load(&fixture::expand(data), counter).await?;
    }
    if let Some(map) = &fixture.map {
        return check_shards(&fixture, map, &urls).await;
    }
    if path.ends_with("redlock/f3d1101.dump") {
        upgrade_redlock(&servers, &urls[0]).await?;
    }
    check_locker(&fixture, &connect(&urls[0]).await?).await?;
    if let [Server::Postgres(postgres)] = &servers[..] {
        check_restricted_role(&fixture, postgres).await.context("as a restricted role")?;
    }
    Ok(())
}

/// Adds 126 years to each token that was read from a clock, wherever it is stored. Otherwise today's clock would give a
/// larger token even if the stored one was ignored.
fn move_tokens_into_the_future(fixture: &mut Fixture) -> Result<()> {
    for token in fixture.tokens.values_mut().filter(|token| **token & NUMBER >= MIN_TIME) {
        let old = (*token & NUMBER).to_string();
        *token += 4 * MIN_TIME;
        for value in fixture.servers.iter_mut().flat_map(|data| data.values_mut()) {
            *value = value.replace(&old, &(*token & NUMBER).to_string());
        }
    }
    ensure!(!fixture.tokens.is_empty(), "the fixture has no tokens");
    Ok(())
}

async fn connect(url: &str) -> lock_core::Result<AnyLocker> {
    url.parse::<Address>()?.connect(Options::default()).await
}

async fn check_locker(fixture: &Fixture, locks: &AnyLocker) -> Result<()> {
    for (key, old) in &fixture.tokens {
        let guard = locks.lock_timeout(key, TIMEOUT.get()).await?;
        let new = guard.fencing_token().get();
        ensure!(new > *old, "the token of {key} went back from {old} to {new}");
        guard.release().await?;
    }
    if fixture.has_runs {
        let nightly = |day: u32| Run::every(DAY).at(UNIX_EPOCH + day * DAY);
        let jobs = [
            ("nightly", nightly(20_800), nightly(20_801)),
            ("release", Run::named("1.9"), Run::named("1.10")),
        ];
        for (key, stored, next) in jobs {
            let Once::Done(record) = locks.once(key, &stored).await? else { bail!("{key} was repeated") };
            ensure!(record.outcome == "exit code 0", "{record:?}");
            let Once::Mine(guard) = locks.once(key, &next).await? else {
                bail!("the next {key} was skipped")
            };
            guard.done().await?;
            ensure!(matches!(locks.once(key, &next).await?, Once::Done(_)), "the next {key} was repeated");
        }
    }
    locks.close().await;
    Ok(())
}

/// Follows the steps for format 0 in `docs/upgrading.md`.
async fn upgrade_redlock(servers: &[Server], url: &str) -> Result<()> {
    let error = connect(url).await.err().context("format 0 was opened while its clients could still run")?;
    ensure!(error.kind() == ErrorKind::UnsafeConfig, error);
    ensure!(error.to_string().contains("HDEL redlock#memory ttl"), error);
    for server in servers {
        let Server::Redis(redis) = server else { bail!("{server:?} is not Redis") };
        redis.command(&["HDEL", "redlock#memory", "ttl"])?;
    }
    Ok(())
}

/// A role that doesn't own the functions can use those of the last release, and otherwise gets the command to run.
async fn check_restricted_role(fixture: &Fixture, postgres: &Postgres) -> Result<()> {
    const RESET: &str = "DROP SCHEMA public CASCADE; CREATE SCHEMA public;";
    const VERSION: &str = "SELECT ttl FROM lock_lease WHERE name = ''";
    const FUNCTIONS: &str =
        "SELECT pg_get_functiondef(oid) FROM pg_proc WHERE proname LIKE 'lock\\_%' ORDER BY 1";
    let setup = lock_postgres::setup_sql("public");
    postgres.sql(&format!("{RESET} {setup}"))?;
    let functions = postgres.sql(FUNCTIONS)?;
    postgres.sql(&format!("{RESET} {}", fixture.servers[0]["sql"]))?;
    postgres.sql("CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA public TO app")?;
    postgres.sql("GRANT SELECT, INSERT, UPDATE, DELETE ON lock_lease TO app")?;
    let url = postgres.url().replace("postgres@", "app@");
    if postgres.sql(VERSION)?.parse::<u32>()? < 9 {
        let error = connect(&url).await.err().context("outdated functions were accepted")?;
        ensure!(error.kind() == ErrorKind::UnsafeConfig, error);
        ensure!(error.to_string().contains("`lockctl sql --schema public`"), error);
        postgres.sql(&setup)?;
        ensure!(
            postgres.sql(FUNCTIONS)? == functions,
            "the functions differ from those of a new installation"
        );
    }
    check_locker(fixture, &connect(&url).await?).await
}

/// Checks the locks, follows the steps in `docs/upgrading.md`, and migrates each key's slot once more.
async fn check_shards(fixture: &Fixture, map: &str, urls: &[String]) -> Result<()> {
    let directory = TempDir::new()?;
    let path = directory.path().join("shards.json");
    let with_urls = |map: String, (i, url): (usize, &String)| map.replace(&format!("<url {i}>"), url);
    fs::write(&path, urls.iter().enumerate().fold(map.to_owned(), with_urls))?;
    let connect = || ShardedLocker::connect(MapSource::file(&path), Options::default());
    check_locker(fixture, &connect().await?.into()).await?;

    let mover = Mover::connect(MapSource::file(&path), Options::default()).await?;
    mover.init().await?;
    let problems = mover.verify().await?;
    ensure!(problems.is_empty(), "{problems:?}");
    let map = mover.map().await?;
    for key in fixture.tokens.keys() {
        let (slot, home) = map.find(key)?;
        mover
            .move_slot(slot, map.clusters().find(|other| *other != home).context("one cluster")?, &())
            .await?;
    }
    check_locker(fixture, &connect().await?.into()).await
}
