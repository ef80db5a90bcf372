//! `lockctl break`: evicts the holder of a lock, and then reports the state that the lock is really in.

use std::{
    env,
    io::{self, BufRead, IsTerminal, Write},
    path::{Path, PathBuf},
};

use lock_any::{Evict, FencingToken, Identity, Key, LockHolder, Options};
use lock_file::FileLocker;

use crate::linux::{
    admin::{Access, connection::Admin, slots, with_connection, with_retries},
    cli::Break,
    output::{
        exit::{ExitReason, Logger, code},
        holders::{self, summary},
        print,
        text::{escape_unsafe, format_rounded, shell_word},
    },
    settings::Settings,
};

/// The servers don't record whether a holder is running a scheduled job.
const JOB_RESTART_NOTE: &str = "If this interrupts a scheduled job (lockctl once), the next machine starts that run \
                          again, except with --at-most-once.";

pub(crate) fn main(args: &Break) -> Result<u8, ExitReason> {
    let key = Key::new(&args.key)?;
    let broken: Option<()> = with_connection(&args.server, Access::Inspect, async |locks, settings| {
        let holder: LockHolder = find(&key, args.token.map(FencingToken::new), locks, settings).await?;
        match &settings.directory {
            Some(directory) => Err(file_lock_error(&holder, directory)?),
            None => evict(&holder, args, locks).await,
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
    let found: Option<LockHolder> = with_retries(|| locks.holder(key.as_str())).await?;
    let is_fenced = found.as_ref().is_some_and(|holder| holder.is_fenced);
    if let Some(holder) = found.filter(|_| !is_fenced) {
        return if token.is_none() || is_selected(&holder) {
            Ok(holder)
        } else {
            Err(holder_changed_error(&holder))
        };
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
        let message = format!(
            "nothing was changed, because {key:?} is a semaphore with {} held slot(s); specify the slot to \
             break, as in `lockctl break {}`",
            slots.len(),
            shell_word(first.key.as_str())
        );
        let has_changed = token.is_some() && selected.is_empty();
        return Err(ExitReason::new(if has_changed { code::BUSY } else { code::USAGE }, message));
    }
    let fences: Vec<String> = locks.fences(key, is_fenced).await;
    let location: String = settings.location();
    let message = if fences.is_empty() {
        format!("{key:?} is free on {location}; there is nothing to break")
    } else {
        format!("{key:?} has no holder to remove on {location}; {}", fences.join(" "))
    };
    Err(ExitReason::new(code::FREE, message))
}

/// Returns the error for a file lock. `lock-file` only reports a pid that it has verified in this pid namespace.
fn file_lock_error(holder: &LockHolder, directory: &Path) -> Result<ExitReason, ExitReason> {
    let advice = match holders::pid(holder).filter(|_| holder.readers.unwrap_or(1) == 1) {
        Some(pid) => format!("to release it, run `kill -9 {pid}`"),
        None => {
            let options = Options::default().with_inspect_only(true);
            let file: PathBuf = FileLocker::open_with(directory, &options)?.path(holder.key.as_str())?;
            format!(
                "to find the processes that have its file open, including waiters, run `fuser -v {}` as root \
                 and outside any container",
                shell_word(&file.to_string_lossy())
            )
        }
    };
    let message = format!("cannot break a file lock; it is held by {}; {advice}", summary(holder));
    Ok(ExitReason::new(code::USAGE, message))
}

async fn evict(holder: &LockHolder, args: &Break, locks: &Admin) -> Result<(), ExitReason> {
    let key = &holder.key;
    if holder.is_evicted && !args.now {
        return print([format!("{key:?} was already broken and {}", when_free(holder))]).map(drop);
    }
    let mode = if args.now { Evict::AtOnce } else { Evict::ToldFirst };
    let may_be_job = locks.capabilities().runs && holder.readers.is_none() && key.permit().is_none();
    let mut note: Option<&str> = may_be_job.then_some(JOB_RESTART_NOTE);
    if args.token.is_none() {
        confirm(holder, mode, note.take())?;
    }
    let by = Identity::here(&user()).with_reason(args.reason.as_deref().unwrap_or_default());
    let evicted: lock_any::Result<bool> = locks.evict(holder, mode, by).await;
    // An eviction can have several steps, so its result doesn't determine the state of the lock.
    let after: lock_any::Result<Option<LockHolder>> = with_retries(|| locks.holder(key.as_str())).await;
    let is_unchanged = |current: &LockHolder| {
        // The token of a shared lock can change when its oldest reader leaves.
        let is_same =
            current.fencing_token == holder.fencing_token || current.readers.and(holder.readers).is_some();
        is_same && !current.is_fenced && (args.now || !current.is_evicted)
    };
    let state: String = match (evicted, after) {
        (Ok(false), Ok(Some(other))) => return Err(holder_changed_error(&other)),
        (Ok(false), _) => {
            return Err(ExitReason::new(code::FREE, "the lock was just released; there is nothing to break"));
        }
        (Ok(true), Err(error)) => format!("was broken, but reading its state afterward failed: {error}"),
        (Err(error), Err(_)) => {
            return Err(eviction_error(error, "check with `lockctl show` whether it was broken"));
        }
        (Err(error), Ok(Some(current))) if is_unchanged(&current) => {
            return Err(eviction_error(error, &format!("it is still held by {}", summary(&current))));
        }
        (Ok(true), Ok(current)) => format!("was broken{}", describe_state(key, current, locks).await),
        (Err(error), Ok(current)) => {
            Logger::DEFAULT
                .print(format_args!("warning: your name and reason may not have been recorded: {error}"));
            format!("was broken or released{}", describe_state(key, current, locks).await)
        }
    };
    let readers = holder.readers.map(|readers| format!("It was shared, and {readers} reader(s) lost it."));
    let overlap = args.now.then(|| {
        format!(
            "The previous holder may keep working until its lease expires, so the protected resource should \
             reject token {} from now on.",
            holder.fencing_token
        )
    });
    print([Some(format!("{key:?} {state}")), readers, overlap, note.map(str::to_owned)].into_iter().flatten())
        .map(drop)
}

/// Describes a key that was just broken and now has the holder `current`. The text continues a sentence.
async fn describe_state(key: &Key, current: Option<LockHolder>, locks: &Admin) -> String {
    let is_fenced = current.as_ref().is_some_and(|current| current.is_fenced);
    let current = current.filter(|_| !is_fenced);
    if let Some(next) = current.as_ref().filter(|current| !current.is_evicted) {
        return format!(" and is now held with token {} by {}", next.fencing_token, summary(next));
    }
    let fences = locks.fences(key, is_fenced).await.join(" ");
    match current {
        Some(current) if fences.is_empty() => format!(" and {}", when_free(&current)),
        None if fences.is_empty() => " and is free".to_owned(),
        Some(_) => format!(", and stays locked until its lease expires; {fences}"),
        None => format!("; {fences}"),
    }
}

fn when_free(evicted: &LockHolder) -> String {
    match evicted.free_in {
        Some(remaining) => format!("will be free within {}", format_rounded(remaining)),
        None => "will be free when the holder's lease expires, at the latest".to_owned(),
    }
}

fn eviction_error(error: lock_any::Error, state: &str) -> ExitReason {
    let ExitReason { code, message, has_effect, .. } = error.into();
    let delayed = if has_effect { "; the request may still take effect" } else { "" };
    ExitReason::new(code, format!("cannot break the lock: {message}; {state}{delayed}"))
}

fn holder_changed_error(holder: &LockHolder) -> ExitReason {
    let key = &holder.key;
    let token = holder.fencing_token;
    let summary = summary(holder);
    let message = format!(
        "nothing was changed, because {key:?} was already broken or has a different holder; it is now held with \
         token {token} by {summary}"
    );
    ExitReason::new(code::BUSY, message)
}

/// Asks the operator for confirmation.
fn confirm(holder: &LockHolder, mode: Evict, note: Option<&str>) -> Result<(), ExitReason> {
    let held = format!("{:?} is held by {}", holder.key, summary(holder));
    if !io::stdin().is_terminal() {
        let message = format!(
            "{held}; cannot ask for confirmation because stdin is not a terminal; pass --token {} to break \
             this lock",
            holder.fencing_token
        );
        return Err(ExitReason::new(code::USAGE, message));
    }
    let subject = if holder.readers.is_some() { "All readers" } else { "The holder" };
    let consequence = match mode {
        Evict::ToldFirst => "will lose the lock, and the key will stay locked for up to one TTL.",
        Evict::AtOnce => "will lose the lock immediately, but may keep working for up to one TTL.",
    };
    let note = note.map_or_else(String::new, |note| format!("{note}\n"));
    let _ = write!(
        io::stderr(),
        "{}.\n{note}{subject} {consequence} Break the lock? [y/N] ",
        escape_unsafe(&held)
    );
    let mut input = String::new();
    io::stdin().lock().read_line(&mut input)?;
    match input.trim().to_lowercase().as_str() {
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
