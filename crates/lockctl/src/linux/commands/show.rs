//! `lockctl show`: prints the holder or the readers of one lock, or the slots of one semaphore.

use lock_any::{
    Key, Permit,
    inspect::{Eviction, LockHolder},
};

use crate::linux::{
    admin::{Access, connection::Admin, slots, with_connection, with_retries},
    cli::Show,
    output::{
        exit::{ExitReason, Logger, code},
        expiry::Expiry,
        holders, print,
        text::format_time,
    },
    settings::Settings,
};

pub(crate) fn main(show: &Show) -> Result<u8, ExitReason> {
    let key = Key::new(&show.key)?;
    let is_held: Option<bool> = with_connection(&show.server, Access::Inspect, async |locks, settings| {
        describe(&key, show.json, locks, settings).await
    })?;
    Ok(if is_held == Some(true) { 0 } else { code::FREE })
}

/// Prints the state of `key`, and returns whether it or one of its slots has a holder.
async fn describe(key: &Key, json: bool, locks: &Admin, settings: &Settings) -> Result<bool, ExitReason> {
    let found: Option<LockHolder> = with_retries(|| locks.holder(key.as_str())).await?;
    let holder: Option<&LockHolder> = found.as_ref().filter(|holder| !holder.is_fenced);
    let fences: Vec<String> =
        if holder.is_none() { locks.fences(key, found.is_some()).await } else { vec![] };
    let readers: Vec<LockHolder> = match holder {
        Some(holder) if holder.reader_id.is_some() => with_retries(|| locks.readers(key.as_str())).await?,
        _ => Vec::new(),
    };
    // Print this first, because finding the slots can take long.
    if json {
        print(found.as_ref().map(|found| holders::json_with_readers(found, &readers)).transpose()?)?;
        if !fences.is_empty() {
            Logger::DEFAULT.print(fences.join(" "));
        }
    } else if let Some(holder) = holder {
        print(holders::description(holder, Expiry::of(&settings.display_url)))?;
        print(holders::reader_table(&readers))?;
    } else if let Some((first, transactions)) = fences.split_first() {
        print([format!("{key:?} has no holder on {}; {first}", settings.location())])?;
        print(transactions.iter().map(|transaction| format!("  {transaction}")))?;
    }

    let slots: Vec<LockHolder> = match holder {
        // The slots of a held lock are a mistake, and finding a few of them is enough to report it.
        Some(_) => slots::first_holders(locks, key, Permit::MAX_SLOTS).await?,
        None => slots::holders(locks, key, 0).await?,
    };
    if holder.is_some() && !slots.is_empty() {
        Logger::DEFAULT
            .print(format_args!("warning: {key:?} is held both with and without --slots; {}", slots::ADVICE));
    }
    let idle: Option<String> = if slots.is_empty() { None } else { describe_collector(key, locks).await? };
    if json {
        print(holders::json(&slots)?)?;
        idle.into_iter().for_each(|idle| Logger::DEFAULT.print(idle));
    } else {
        print(holders::table(&slots))?;
        print(idle)?;
        if holder.is_none() && fences.is_empty() && slots.is_empty() {
            print([format!("{key:?} is free on {}", settings.location())])?;
        }
        let eviction: Option<Eviction> = with_retries(|| locks.last_eviction(key.as_str())).await?;
        print(eviction.map(|Eviction { fencing_token, by, reader_id, .. }| {
            let at = format_time(by.since).unwrap_or_default();
            let only: String = reader_id.map(|id| format!(", only reader {id}")).unwrap_or_default();
            format!("last broken at {at} (token {fencing_token}{only}) by {by}")
        }))?;
    }
    Ok(holder.is_some() || slots.iter().any(|slot| !slot.is_fenced))
}

/// Explains the slots of a call that is still waiting for more, if there is one.
async fn describe_collector(name: &Key, locks: &Admin) -> Result<Option<String>, ExitReason> {
    // A name can be too long for this key, and then has no collector.
    let Ok(key) = Key::new(&slots::collector_key(name.as_str())) else { return Ok(None) };
    let collector: Option<LockHolder> = with_retries(|| locks.holder(key.as_str())).await?;
    Ok(collector.map(|collector| {
        format!(
            "some slots may be idle, because this client is waiting for more slots: {}",
            holders::summary(&collector)
        )
    }))
}
