//! Describes the other users of a key to a command that wants it. These lookups only serve messages, so their errors
//! are ignored.

use lock_any::{AnyLocker, inspect::LockHolder};

use super::acquire;
use crate::linux::{
    cli::detach,
    ipc::{KeeperRequest, Mode},
    output::holders::summary,
};

/// How many holders of a semaphore a message lists.
const MAX_LISTED: usize = 3;

/// The longest description, in characters. Its message then fits into one atomic write to a pipe.
const MAX_CHARS: usize = 800;

const OWN_TICKET: &str =
    "; that is your ticket, so use `lockctl run --resume` to continue, or `lockctl release`";

/// Returns the text that follows "is held by". `blocked` is the key that a drain could not acquire.
pub(crate) async fn holder(
    locks: &AnyLocker,
    request: &KeeperRequest,
    blocked: Option<&str>,
) -> Option<String> {
    let text: String = if let Some(also) = &request.also
        && !is_primary_busy(locks, request).await?
    {
        format!("another client, probably through {}", also.describe(&request.key))
    } else if let Mode::OneSlot(count) = request.mode {
        let holders: Vec<LockHolder> =
            locks.permits(&request.key, count.min(MAX_LISTED)).holders().await.ok()?;
        let others = if count > MAX_LISTED && !holders.is_empty() { "; and others" } else { "" };
        holders.iter().map(with_slot).collect::<Vec<String>>().join("; ") + others
    } else {
        let key: &str = blocked.unwrap_or(&request.key);
        let holder: LockHolder = locks.holder(key).await.ok()?.filter(|holder| !holder.is_fenced)?;
        let ticket = match &request.transfer {
            Some(transfer) => (!transfer.step.resumes()).then(|| transfer.ticket.clone()),
            None => detach::ticket(None).ok().flatten(),
        };
        match request.mode {
            Mode::Shared if holder.readers.is_some() && !holder.is_evicted => {
                format!("{}; new readers have to wait, because a writer is waiting", summary(&holder))
            }
            Mode::AllSlots(_) => with_slot(&holder),
            _ if ticket.is_some_and(|ticket| holder.is_detached_with(&ticket)) => {
                summary(&holder) + OWN_TICKET
            }
            _ => summary(&holder),
        }
    };
    (!text.is_empty()).then(|| text.chars().take(MAX_CHARS).collect())
}

/// Returns whether other holders of the primary lock explain the wait. This process holds that lock itself while it
/// waits for the secondary one.
pub(super) async fn is_primary_busy(locks: &AnyLocker, request: &KeeperRequest) -> Option<bool> {
    let own = acquire::options(&request.prefix, request).identity()?;
    let blocks = |holder: &LockHolder| {
        if holder.is_detached() {
            return !request.transfer.as_ref().is_some_and(|transfer| transfer.step.resumes());
        }
        holder.identity.as_ref().is_none_or(|other| (&other.host, other.pid) != (&own.host, own.pid))
            && (request.mode != Mode::Shared || holder.readers.is_none() || holder.waiting > Some(0))
    };
    Some(if let Mode::OneSlot(count) = request.mode {
        let holders: Vec<LockHolder> = locks.permits(&request.key, count).holders().await.ok()?;
        holders.len() == count && holders.iter().all(blocks)
    } else {
        locks.holder(&request.key).await.ok()?.as_ref().is_some_and(blocks)
    })
}

fn with_slot(holder: &LockHolder) -> String {
    let slot = holder.key.permit().map(|(_, slot)| format!(" (slot {slot})"));
    summary(holder) + &slot.unwrap_or_default()
}
