//! Describes the holder of a lock: in a message, as a row of a table, and in JSON.

use std::{
    io::{self, IsTerminal},
    time::{Duration, SystemTime},
};

use lock_any::inspect::{Identity, LockHolder};
use serde::Serialize;

use super::{
    expiry::Expiry,
    table::{Column, Row, Table},
    text::{self, format_key, format_rounded, format_time},
};

const EVICTED: &str = "a former holder (the lock was broken)";

const FENCED: &str = "an open transaction that called lock_fence";

const EXCLUSIVE: &str = "exclusive";

pub(crate) const COLUMNS: [Column; 6] =
    [("KEY", "-"), ("MODE", EXCLUSIVE), ("HELD BY", "-"), ("FOR", "-"), ("WAITING", "-"), ("TOKEN", "-")];

/// Scripts read these fields, so they must not be renamed or removed.
#[derive(Debug, Serialize)]
struct HolderJson<'a> {
    key: &'a str,
    token: u64,
    since: Option<String>,
    ends_in_seconds: Option<f64>,
    waiting: Option<usize>,
    name: Option<&'a str>,
    host: Option<&'a str>,
    pid: Option<u32>,
    reason: Option<&'a str>,
    /// Whether the lock was broken, and is not free yet.
    is_taken_away: bool,
    is_fenced: bool,
    is_detached: bool,
    mode: &'static str,
    readers: Option<usize>,
    semaphore: Option<&'a str>,
    slot: Option<usize>,
    reader_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    all_readers: Vec<Self>,
}

pub(crate) fn age(holder: &LockHolder) -> Option<Duration> {
    // Another machine's clock may be ahead.
    holder.since.map(|since| since.elapsed().unwrap_or_default())
}

/// Returns the holder's pid, if it is known. A file lock that is held in another container can have a pid of 0.
pub(crate) fn pid(holder: &LockHolder) -> Option<u32> {
    holder.identity.as_ref().map(|identity| identity.pid).filter(|pid| *pid != 0 && !holder.is_detached())
}

/// Returns the name of the holder, if it is known. For a shared lock, that is the described reader.
fn name(holder: &LockHolder) -> Option<String> {
    if holder.is_fenced {
        Some(FENCED.to_owned())
    } else if holder.is_evicted {
        Some(EVICTED.to_owned())
    } else if holder.is_detached() {
        let until = holder.free_in.and_then(|time| format_time(SystemTime::now().checked_add(time)?));
        let until = until.map(|until| format!(" until {until}"));
        let by = holder.identity.as_ref().map(|Identity { name, host, reason, .. }| {
            format!(" by {name} on {host}")
                + &reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default()
        });
        Some(format!("a ticket, detached{}{}", until.unwrap_or_default(), by.unwrap_or_default()))
    } else {
        holder.identity.as_ref().map(Identity::to_string)
    }
}

fn count_readers(readers: usize) -> String {
    format!("{readers} reader{}", if readers == 1 { "" } else { "s" })
}

/// Returns the mode of a shared lock, and `None` for an exclusive one.
fn shared_mode(holder: &LockHolder) -> Option<String> {
    holder.readers.map(|readers| format!("shared ({})", count_readers(readers)))
}

/// Returns the text that follows "is held by".
pub(crate) fn summary(holder: &LockHolder) -> String {
    let summary = match (name(holder), holder.readers) {
        (Some(name), _) if holder.is_evicted || holder.is_fenced || holder.is_detached() => return name,
        (Some(name), None) => name,
        (None, None) => "an unnamed client".to_owned(),
        (Some(name), Some(1)) => format!("1 reader, {name}"),
        (Some(name), Some(readers)) => format!("{readers} readers, including {name}"),
        (None, Some(readers)) => count_readers(readers),
    };
    match age(holder) {
        Some(age) => format!("{summary}, for {}", format_rounded(age)),
        None => summary,
    }
}

pub(crate) fn rows(holders: &[LockHolder]) -> Vec<Row<6>> {
    let is_terminal = io::stdout().is_terminal();
    let row = |holder: &LockHolder| -> Row<6> {
        [
            Some(format_key(holder.key.as_str(), is_terminal)),
            shared_mode(holder),
            name(holder),
            age(holder).map(format_rounded),
            holder.waiting.map(|waiting| waiting.to_string()),
            Some(holder.fencing_token.to_string()),
        ]
    };
    holders.iter().map(row).collect()
}

pub(crate) fn table(holders: &[LockHolder]) -> Vec<String> {
    Table::new(COLUMNS).lines(&rows(holders), true)
}

pub(crate) fn reader_table(readers: &[LockHolder]) -> Vec<String> {
    let row = |reader: &LockHolder| -> Row<4> {
        let token: String = reader.fencing_token.to_string();
        [reader.reader_id.clone(), name(reader), age(reader).map(format_rounded), Some(token)]
    };
    let columns: [Column; 4] = [("READER", "-"), ("HELD BY", "-"), ("FOR", "-"), ("TOKEN", "-")];
    Table::new(columns).lines(&readers.iter().map(row).collect::<Vec<Row<4>>>(), true)
}

/// Returns one line of JSON per holder.
pub(crate) fn json(holders: &[LockHolder]) -> io::Result<Vec<String>> {
    holders.iter().map(|holder| json_with_readers(holder, &[])).collect()
}

pub(crate) fn json_with_readers(holder: &LockHolder, readers: &[LockHolder]) -> io::Result<String> {
    text::json(&HolderJson { all_readers: readers.iter().map(fields).collect(), ..fields(holder) })
}

fn fields(holder: &LockHolder) -> HolderJson<'_> {
    let identity = holder.identity.as_ref();
    let (semaphore, slot) = holder.key.permit().unzip();
    HolderJson {
        key: holder.key.as_str(),
        token: holder.fencing_token.get(),
        since: holder.since.and_then(format_time),
        ends_in_seconds: holder.free_in.map(|remaining| remaining.as_secs_f64()),
        waiting: holder.waiting,
        name: identity.map(|identity| &*identity.name),
        host: identity.map(|identity| &*identity.host),
        pid: pid(holder),
        reason: identity.and_then(|identity| identity.reason.as_deref()),
        is_taken_away: holder.is_evicted,
        is_fenced: holder.is_fenced,
        is_detached: holder.is_detached(),
        mode: if holder.readers.is_some() { "shared" } else { EXCLUSIVE },
        readers: holder.readers,
        semaphore,
        slot,
        reader_id: holder.reader_id.as_deref(),
        all_readers: Vec::new(),
    }
}

pub(crate) fn description(holder: &LockHolder, expiry: Expiry) -> Vec<String> {
    let unless = if holder.is_evicted {
        ""
    } else if holder.is_detached() {
        " unless it is resumed"
    } else {
        " unless it is renewed"
    };
    let free: Option<String> = match expiry {
        Expiry::Automatic => {
            holder.free_in.map(|remaining| format!("in {}{unless}", format_rounded(remaining)))
        }
        Expiry::Takeover => Some(expiry.when_free(None) + unless),
    };
    let details: [(&str, Option<String>); 5] = [
        ("mode", shared_mode(holder).or_else(|| Some(EXCLUSIVE.to_owned()))),
        ("since", holder.since.and_then(format_time)),
        ("token", Some(holder.fencing_token.to_string())),
        ("waiting", holder.waiting.map(|waiting| waiting.to_string())),
        ("free", free),
    ];
    let details = details.into_iter().filter_map(|(label, value)| Some(format!("  {label:8} {}", value?)));
    [format!("{:?} is held by {}", holder.key, summary(holder))].into_iter().chain(details).collect()
}
