//! `lockctl break`: evicts the holder of a lock, and then reports the state that the lock is really in.

use std::{
    env,
    io::{self, BufRead, IsTerminal, Write},
    path::{Path, PathBuf},
};

use lock_any::{Evict, FencingToken, Identity, Key, LockHolder, Options};
use lock_file::FileLocker;

use crate::linux::{
    admin::{Access, ask, connection::Admin, retried, slots},
    cli::Break,
    output::{
        exit::{ExitReason, Voice, code},
        holders::{self, who},
        print,
        text::{rounded, shell_word, visible},
    },
    settings::Settings,
};

/// The servers don't record whether a holder is running a scheduled job.
const RUNS_AGAIN: &str = "If this interrupts a scheduled job (lockctl once), the next machine starts that run \
                          again, except with --at-most-once.";

pub(crate) fn main(order: &Break) -> Result<u8, ExitReason> {
    let key: Key = Key::new(&order.key)?;
    let broken: Option<()> = ask(&order.place, Access::Inspect, async |locks, settings| {
        let holder: LockHolder = find(&key, order.token.map(FencingToken::new), locks, settings).await?;
        match &settings.directory {
            Some(directory) => Err(unbreakable(&holder, directory)?),
            None => evict(&holder, order, locks).await,
        }
    })?;
    Ok(if broken.is_some() { 0 } else { code::FREE })
}

/// Returns the holder to evict. If `key` is the name of a semaphore, `token` selects the slot.
async fn find(
    key: &Key,
    token: Option<FencingToken>,
    locks: &Admin,
    settings: &Settings,
) -> Result<LockHolder, ExitReason> {
    let is_selected = |holder: &LockHolder| token == Some(holder.fencing_token);
    let found: Option<LockHolder> = retried(|| locks.holder(key.as_str())).await?;
    let is_fenced: bool = found.as_ref().is_some_and(|holder| holder.is_fenced);
    if let Some(holder) = found.filter(|_| !is_fenced) {
        return if token.is_none() || is_selected(&holder) { Ok(holder) } else { Err(changed(&holder)) };
    }
    let slots: Vec<LockHolder> = slots::holders(locks, key).await?;
    let selected: Vec<&LockHolder> =
        slots.iter().filter(|slot| is_selected(slot) && !slot.is_fenced).collect();
    // Different slots can have the same token.
    if let [slot] = selected[..] {
        return Ok(slot.clone());
    }
    if let Some(first) = slots.first() {
        print(holders::table(&slots))?;
        let why: String = format!(
            "nothing was changed, because {key:?} is a semaphore with {} held slot(s); specify the slot to \
             break, as in `lockctl break {}`",
            slots.len(),
            shell_word(first.key.as_str())
        );
        let has_changed: bool = token.is_some() && selected.is_empty();
        return Err(ExitReason::new(if has_changed { code::BUSY } else { code::USAGE }, why));
    }
    let (fences, place): (Vec<String>, String) = (locks.fences(key, is_fenced).await, settings.place());
    let why: String = if fences.is_empty() {
        format!("{key:?} is free on {place}; there is nothing to break")
    } else {
        format!("{key:?} has no holder to remove on {place}; {}", fences.join(" "))
    };
    Err(ExitReason::new(code::FREE, why))
}

/// Returns the error for a file lock. `lock-file` only reports a pid that it has verified in this pid namespace.
fn unbreakable(holder: &LockHolder, directory: &Path) -> Result<ExitReason, ExitReason> {
    let advice: String = match holders::pid(holder).filter(|_| holder.readers.unwrap_or(1) == 1) {
        Some(pid) => format!("to release it, run `kill -9 {pid}`"),
        None => {
            let options: Options = Options::default().with_inspect_only(true);
            let file: PathBuf = FileLocker::open_with(directory, &options)?.path(holder.key.as_str())?;
            format!(
                "to find the processes that have its file open, including waiters, run `fuser -v {}` as root \
                 and outside any container",
                shell_word(&file.to_string_lossy())
            )
        }
    };
    let why: String = format!("cannot break a file lock; it is held by {}; {advice}", who(holder));
    Ok(ExitReason::new(code::USAGE, why))
}

async fn evict(holder: &LockHolder, order: &Break, locks: &Admin) -> Result<(), ExitReason> {
    let key: &Key = &holder.key;
    if holder.is_evicted && !order.now {
        return print([format!("{key:?} was already broken and {}", when_free(holder))]).map(drop);
    }
    let how: Evict = if order.now { Evict::AtOnce } else { Evict::ToldFirst };
    let may_be_job: bool = locks.capabilities().runs && holder.readers.is_none() && key.permit().is_none();
    let mut note: Option<&str> = may_be_job.then_some(RUNS_AGAIN);
    if order.token.is_none() {
        confirm(holder, how, note.take())?;
    }
    let by: Identity = Identity::here(&user()).with_reason(order.reason.as_deref().unwrap_or_default());
    let evicted: lock_any::Result<bool> = locks.evict(holder, how, by).await;
    // An eviction can have several steps, so its result doesn't determine the state of the lock.
    let after: lock_any::Result<Option<LockHolder>> = retried(|| locks.holder(key.as_str())).await;
    let is_unchanged = |now: &LockHolder| {
        // The token of a shared lock can change when its oldest reader leaves.
        let is_same: bool =
            now.fencing_token == holder.fencing_token || now.readers.and(holder.readers).is_some();
        is_same && !now.is_fenced && (order.now || !now.is_evicted)
    };
    let state: String = match (evicted, after) {
        (Ok(false), Ok(Some(other))) => return Err(changed(&other)),
        (Ok(false), _) => {
            return Err(ExitReason::new(code::FREE, "the lock was just released; there is nothing to break"));
        }
        (Ok(true), Err(error)) => format!("was broken, but reading its state afterward failed: {error}"),
        (Err(error), Err(_)) => return Err(failed(error, "check with `lockctl show` whether it was broken")),
        (Err(error), Ok(Some(now))) if is_unchanged(&now) => {
            return Err(failed(error, &format!("it is still held by {}", who(&now))));
        }
        (Ok(true), Ok(now)) => format!("was broken{}", state(key, now, locks).await),
        (Err(error), Ok(now)) => {
            Voice::PLAIN
                .say(format_args!("warning: your name and reason may not have been recorded: {error}"));
            format!("was broken or released{}", state(key, now, locks).await)
        }
    };
    let readers: Option<String> =
        holder.readers.map(|readers: usize| format!("It was shared, and {readers} reader(s) lost it."));
    let overlap: Option<String> = order.now.then(|| {
        format!(
            "The previous holder may keep working until its lease expires, so the protected resource should \
             reject token {} from now on.",
            holder.fencing_token
        )
    });
    print([Some(format!("{key:?} {state}")), readers, overlap, note.map(str::to_owned)].into_iter().flatten())
        .map(drop)
}

/// Describes a key that was just broken and now has the holder `now`. The text continues a sentence.
async fn state(key: &Key, now: Option<LockHolder>, locks: &Admin) -> String {
    let is_fenced: bool = now.as_ref().is_some_and(|now| now.is_fenced);
    let now: Option<LockHolder> = now.filter(|_| !is_fenced);
    if let Some(next) = now.as_ref().filter(|now| !now.is_evicted) {
        return format!(" and is now held with token {} by {}", next.fencing_token, who(next));
    }
    let fences: String = locks.fences(key, is_fenced).await.join(" ");
    match now {
        Some(now) if fences.is_empty() => format!(" and {}", when_free(&now)),
        None if fences.is_empty() => " and is free".to_owned(),
        Some(_) => format!(", and stays locked until its lease expires; {fences}"),
        None => format!("; {fences}"),
    }
}

fn when_free(evicted: &LockHolder) -> String {
    match evicted.free_in {
        Some(left) => format!("will be free within {}", rounded(left)),
        None => "will be free when the holder's lease expires, at the latest".to_owned(),
    }
}

fn failed(error: lock_any::Error, state: &str) -> ExitReason {
    let ExitReason { code, why, has_effect, .. } = error.into();
    let delayed: &str = if has_effect { "; the request may still take effect" } else { "" };
    ExitReason::new(code, format!("cannot break the lock: {why}; {state}{delayed}"))
}

fn changed(holder: &LockHolder) -> ExitReason {
    let (key, token, who) = (&holder.key, holder.fencing_token, who(holder));
    let why: String = format!(
        "nothing was changed, because {key:?} was already broken or has a different holder; it is now held with \
         token {token} by {who}"
    );
    ExitReason::new(code::BUSY, why)
}

/// Asks the operator for confirmation.
fn confirm(holder: &LockHolder, how: Evict, note: Option<&str>) -> Result<(), ExitReason> {
    let held: String = format!("{:?} is held by {}", holder.key, who(holder));
    if !io::stdin().is_terminal() {
        let why: String = format!(
            "{held}; cannot ask for confirmation because stdin is not a terminal; pass --token {} to break \
             this lock",
            holder.fencing_token
        );
        return Err(ExitReason::new(code::USAGE, why));
    }
    let subject: &str = if holder.readers.is_some() { "All readers" } else { "The holder" };
    let meaning: &str = match how {
        Evict::ToldFirst => "will lose the lock, and the key will stay locked for up to one TTL.",
        Evict::AtOnce => "will lose the lock immediately, but may keep working for up to one TTL.",
    };
    let note: String = note.map_or_else(String::new, |note: &str| format!("{note}\n"));
    let _ = write!(io::stderr(), "{}.\n{note}{subject} {meaning} Break the lock? [y/N] ", visible(&held));
    let mut answer: String = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(ExitReason::new(code::FREE, "nothing was changed")),
    }
}

/// Returns the operator's username, according to the environment.
fn user() -> String {
    let name = |name: &str| env::var(name).ok().filter(|name| !name.is_empty());
    name("SUDO_USER")
        .or_else(|| name("USER"))
        .or_else(|| name("LOGNAME"))
        .unwrap_or_else(|| format!("user {}", rustix::process::getuid().as_raw()))
}
