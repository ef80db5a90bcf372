//! Rejects a lock that doesn't exclude other users of its name, because they pass `--slots` differently.

use lock_any::{AnyLocker, Error, ErrorKind, Key, Result, inspect::LockHolder};

use crate::linux::{
    admin::{has_expired, slots, with_retries},
    ipc::{KeeperRequest, Mode},
    output::holders::summary,
};

/// Checks the name after its lock or its slots were acquired.
///
/// Finding slots requires a list of the server's keys, which would slow down every job. Only `lockctl hold` does that.
pub(super) async fn check(locks: &AnyLocker, request: &KeeperRequest) -> Result<()> {
    let name = Key::new(&request.key)?;
    let reject = |message: String| Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
    if let Mode::OneSlot(_) | Mode::AllSlots(_) = request.mode
        && let Some(holder) = with_retries(|| locks.holder(&request.key)).await?.filter(is_active)
    {
        return reject(format!("it is held without --slots by {}; {}", summary(&holder), slots::ADVICE));
    }
    let held_slots: usize = match request.mode {
        Mode::AllSlots(count) => count,
        Mode::Exclusive | Mode::Shared if request.command.is_none() => 0,
        Mode::Exclusive | Mode::Shared | Mode::OneSlot(_) => return Ok(()),
    };
    let holders: Vec<LockHolder> = slots::holders(locks, &name, held_slots).await?;
    let highest =
        holders.iter().filter(|holder| is_active(holder)).filter_map(|holder| holder.key.permit()).max();
    match highest {
        Some((_, slot)) if slot >= held_slots => reject(format!(
            "slot {slot} of this semaphore is in use; to block all slots, pass --drain and the largest --slots \
             of its jobs, which is at least {}",
            slot + 1
        )),
        _ => Ok(()),
    }
}

fn is_active(holder: &LockHolder) -> bool {
    !holder.is_fenced && !has_expired(holder)
}
