//! `lockctl ls`: lists the held locks, and prints them while further pages are still being read.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use lock_any::{Key, inspect::LockHolder, lock_core::inspect::HolderPage};

use crate::linux::{
    admin::{Access, connection::Admin, with_connection, with_retries},
    cli::Ls,
    output::{
        exit::{ExitReason, Logger},
        holders::{self, COLUMNS, age},
        print,
        table::Table,
    },
    settings::Settings,
};

/// Rows are collected and sorted until there are this many, or until [`BATCH_TIME`] has passed.
const BATCH_ROWS: usize = 1000;

const BATCH_TIME: Duration = Duration::from_secs(2);

pub(crate) fn main(ls: &Ls) -> Result<u8, ExitReason> {
    with_connection(&ls.server, Access::Inspect, async |locks, settings| list(ls, locks, settings).await)?;
    Ok(0)
}

async fn list(ls: &Ls, locks: &Admin, settings: &Settings) -> Result<(), ExitReason> {
    let prefix: &str = ls.pattern.split('*').next().unwrap_or_default();
    // A lock can appear on two pages.
    let mut seen: HashSet<Key> = HashSet::new();
    let mut table: Table<6> = Table::new(COLUMNS);
    let mut batch: Vec<LockHolder> = Vec::new();
    let mut batch_start = Instant::now();
    let mut listed: usize = 0;
    let mut unknown_age: usize = 0;
    let mut after: Option<String> = None;
    loop {
        let page: HolderPage = with_retries(|| locks.holders_with_prefix(prefix, after.as_deref())).await?;
        for holder in page.holders {
            if !matches(&ls.pattern, holder.key.as_str()) || !seen.insert(holder.key.clone()) {
                continue;
            }
            match (ls.older, age(&holder)) {
                (Some(_), None) => unknown_age += 1,
                (Some(older), Some(age)) if age < older => {}
                _ => batch.push(holder),
            }
        }
        after = page.next;
        let is_last = after.is_none();
        if is_last || batch.len() >= BATCH_ROWS || batch_start.elapsed() >= BATCH_TIME {
            batch.sort_by(|a, b| sort_key(&a.key).cmp(&sort_key(&b.key)));
            let lines: Vec<String> =
                if ls.json { holders::json(&batch)? } else { table.lines(&holders::rows(&batch), is_last) };
            listed += batch.len();
            if !print(lines)? || is_last {
                break;
            }
            batch = Vec::new();
            batch_start = Instant::now();
        }
    }
    if unknown_age > 0 {
        Logger::DEFAULT.print(format_args!("omitted {unknown_age} lock(s) of unknown age"));
    }
    if listed == 0 && !ls.json {
        Logger::DEFAULT.print(format_args!("no matching locks are held on {}", settings.location()));
    }
    Ok(())
}

/// Returns whether `key` starts with `pattern`, in which `*` matches any text.
fn matches(pattern: &str, key: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = key.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    parts.all(|part| {
        let found = rest.split_once(part);
        rest = found.map_or("", |(_, rest)| rest);
        found.is_some()
    })
}

/// Sorts the slots of a semaphore by number, so that slot 2 comes before slot 10.
fn sort_key(key: &Key) -> (&str, Option<usize>) {
    key.permit().map_or((key.as_str(), None), |(name, index)| (name, Some(index)))
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn pattern_matches_prefixes_and_wildcards() {
        for (pattern, key, expected) in [
            ("", "deploy/prod", true),
            ("deploy", "deploy/prod", true),
            ("deploy/*prod", "deploy/eu/prod", true),
            ("*prod", "deploy/prod", true),
            ("*prod*", "deploy/prod/1", true),
            ("prod", "deploy/prod", false),
            ("deploy/*test", "deploy/prod", false),
        ] {
            assert_eq!(matches(pattern, key), expected, "{pattern} {key}");
        }
    }
}
