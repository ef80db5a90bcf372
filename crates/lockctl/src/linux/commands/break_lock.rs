//! `lockctl break`: evicts the holder of a lock, and then reports the state that the lock is really in.

use std::{
    env,
    io::{self, BufRead, IsTerminal, Write},
    path::{Path, PathBuf},
};

use lock_any::{
    Evict, FencingToken, Key, Options,
    inspect::{Identity, LockHolder},
};
use lock_file::FileLocker;

use crate::linux::{
    admin::{Access, connection::Admin, slots, with_connection, with_retries},
    cli::Break,
    output::{
        exit::{ExitReason, Logger, code},
        expiry::Expiry,
        holders::{self, summary},
        print,
        text::{escape_unsafe, shell_word},
    },
    settings::Settings,
};

/// The servers don't record whether a holder is running a scheduled job.
const JOB_RESTART_NOTE: &str = "If this interrupts a scheduled job (lockctl once), the next machine starts that run \
                          again, except with --at-most-once.";

const DETACHED_NOTE: &str =
    "A detached lock keeps its key locked for the rest of its time, unless you pass --now.";

const STILL_WORKING: &str = "may keep working for up to one TTL";

const REJECT: &str = "the protected resource should reject";

pub(crate) fn main(args: &Break) -> Result<u8, ExitReason> {
    let key = Key::new(&args.key)?;
    let broken: Option<()> = with_connection(&args.server, Access::Inspect, async |locks, settings| {
        if let Some(id) = &args.reader {
            return evict_reader(&find_reader(&key, id, args.token, locks).await?, args, locks, settings)
                .await;
        }
        let holder: LockHolder = find(&key, args.token.map(FencingToken::new), locks, settings).await?;
        match &settings.directory {
            Some(directory) => Err(file_lock_error(&holder, directory)?),
            None => evict(&holder, args, locks, Expiry::of(&settings.display_url)).await,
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
    let slots: Vec<LockHolder> = slots::holders(locks, key, 0).await?;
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

/// Returns the reader with the ID `id`, described as if it were the only one.
async fn find_reader(
    key: &Key,
    id: &str,
    token: Option<u64>,
    locks: &Admin,
) -> Result<LockHolder, ExitReason> {
    let readers: Vec<LockHolder> = with_retries(|| locks.readers(key.as_str())).await?;
    let has_id = |reader: &LockHolder| {
        reader.reader_id.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(id.trim()))
    };
    let Some(mut reader) = readers.into_iter().find(has_id) else {
        let message = format!(
            "nothing was changed, because {key:?} has no reader with the ID {id:?}; `lockctl show` lists the \
             current readers"
        );
        return Err(ExitReason::new(code::FREE, message));
    };
    if token.is_some_and(|token| token != reader.fencing_token.get()) {
        let message = format!("nothing was changed, because this reader has token {}", reader.fencing_token);
        return Err(ExitReason::new(code::BUSY, message));
    }
    reader.readers = None;
    Ok(reader)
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

async fn evict(holder: &LockHolder, args: &Break, locks: &Admin, expiry: Expiry) -> Result<(), ExitReason> {
    let key = &holder.key;
    let (still_working, hint) = match holder.is_detached() {
        true => ("is not notified and may still be working", Some(DETACHED_NOTE).filter(|_| !args.now)),
        false => (STILL_WORKING, None),
    };
    if holder.is_evicted && !args.now {
        let when: String = expiry.when_free(holder.free_in);
        return print(
            [format!("{key:?} was already broken and will be free {when}")]
                .into_iter()
                .chain(hint.map(str::to_owned)),
        )
        .map(drop);
    }
    let may_be_job = locks.capabilities().runs && holder.readers.is_none() && key.permit().is_none();
    let mut note: Option<&str> =
        if holder.is_detached() { hint } else { may_be_job.then_some(JOB_RESTART_NOTE) };
    if args.token.is_none() {
        let mut held = format!("{key:?} is held by {}", summary(holder));
        if holder.readers > Some(1) {
            held += "; to evict only one of them, pass --reader with its ID from `lockctl show`";
        }
        let subject = if holder.readers.is_some() { "All readers" } else { "The holder" };
        let subject: String = note.take().map(|note| format!("{note}\n")).unwrap_or_default() + subject;
        let consequence: String = if args.now {
            format!(" immediately, but {still_working}.")
        } else {
            format!(
                ", and the key will be free {}.",
                expiry.when_free(holder.free_in.filter(|_| holder.is_detached()))
            )
        };
        confirm(&held, &subject, holder.fencing_token, &consequence)?;
    }
    // More readers may have joined during the confirmation.
    let mut readers: Vec<LockHolder> = Vec::new();
    if holder.reader_id.is_some() {
        readers = with_retries(|| locks.readers(key.as_str())).await?;
        readers.retain(|reader| reader.is_evicted == holder.is_evicted || args.now && reader.is_evicted);
    }
    let evicted: lock_any::Result<bool> = locks.evict(holder, mode(args), operator(args)).await;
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
        (Ok(true), Ok(current)) => format!("was broken{}", describe_state(key, current, locks, expiry).await),
        (Err(error), Ok(current)) => {
            Logger::DEFAULT
                .print(format_args!("warning: your name and reason may not have been recorded: {error}"));
            format!("was broken or released{}", describe_state(key, current, locks, expiry).await)
        }
    };
    let lost = holder.readers.map(|count| {
        let count: usize = if readers.is_empty() { count } else { readers.len() };
        format!("It was shared, and {count} reader(s) lost it.")
    });
    let newest = readers.iter().map(|reader| reader.fencing_token).fold(holder.fencing_token, Ord::max);
    let overlap = args.now.then(|| match holder.readers {
        Some(_) => format!("The readers {STILL_WORKING}, so {REJECT} all tokens up to {newest} from now on."),
        None => format!("The previous holder {still_working}, so {REJECT} token {newest} from now on."),
    });
    print([Some(format!("{key:?} {state}")), lost, overlap, note.map(str::to_owned)].into_iter().flatten())
        .map(drop)
}

async fn evict_reader(
    reader: &LockHolder,
    args: &Break,
    locks: &Admin,
    settings: &Settings,
) -> Result<(), ExitReason> {
    if let Some(directory) = &settings.directory {
        return Err(file_lock_error(reader, directory)?);
    }
    let (key, token) = (&reader.key, reader.fencing_token);
    let name = format!("reader {} of {key:?}", reader.reader_id.as_deref().unwrap_or_default());
    let blocks = "keeps writers out until it releases the lock, for up to one TTL";
    if reader.is_evicted && !args.now {
        return print([format!("{name} was already evicted, and {blocks}")]).map(drop);
    }
    if args.token.is_none() {
        let consequence: String =
            if args.now { format!(" immediately, but {STILL_WORKING}.") } else { format!(". It {blocks}.") };
        confirm(&format!("{name} is {}", summary(reader)), "Only this reader", token, &consequence)?;
    }
    let evicted: lock_any::Result<bool> = locks.evict_reader(reader, mode(args), operator(args)).await;
    if !evicted
        .map_err(|error| eviction_error(error, "check with `lockctl show` whether the reader was evicted"))?
    {
        return Err(ExitReason::new(
            code::FREE,
            format!("nothing was changed, because {name} no longer holds the lock"),
        ));
    }
    let after: lock_any::Result<Vec<LockHolder>> = with_retries(|| locks.readers(key.as_str())).await;
    let others: Vec<&LockHolder> = after.iter().flatten().filter(|other| !other.is_evicted).collect();
    let state: String = match &after {
        Ok(_) => format!("{} other reader(s) still hold the lock", others.len()),
        Err(error) => format!("listing the other readers failed: {error}"),
    };
    let advice: String = if !args.now {
        format!("The evicted reader {blocks}.")
    } else if others.iter().any(|other| other.fencing_token == token) {
        format!(
            "It {STILL_WORKING}. Other readers have token {token} too, so {REJECT} it once they are done."
        )
    } else {
        format!("It {STILL_WORKING}, so {REJECT} token {token} from now on.")
    };
    print([format!("{name} was evicted; {state}"), advice]).map(drop)
}

/// Describes a key that was just broken and now has the holder `current`. The text continues a sentence.
async fn describe_state(key: &Key, current: Option<LockHolder>, locks: &Admin, expiry: Expiry) -> String {
    let is_fenced = current.as_ref().is_some_and(|current| current.is_fenced);
    let current = current.filter(|_| !is_fenced);
    if let Some(next) = current.as_ref().filter(|current| !current.is_evicted) {
        return format!(" and is now held with token {} by {}", next.fencing_token, summary(next));
    }
    let fences = locks.fences(key, is_fenced).await.join(" ");
    match current {
        Some(current) if fences.is_empty() => {
            format!(" and will be free {}", expiry.when_free(current.free_in))
        }
        None if fences.is_empty() => " and is free".to_owned(),
        Some(_) => format!(", and stays locked until its lease expires; {fences}"),
        None => format!("; {fences}"),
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

/// Asks the operator for confirmation. `held` describes the lock, and `subject` is who will lose it.
fn confirm(held: &str, subject: &str, token: FencingToken, consequence: &str) -> Result<(), ExitReason> {
    if !io::stdin().is_terminal() {
        let message = format!(
            "{held}; cannot ask for confirmation because stdin is not a terminal; pass --token {token} to \
             break this lock"
        );
        return Err(ExitReason::new(code::USAGE, message));
    }
    let held: String = escape_unsafe(held);
    let _ = write!(io::stderr(), "{held}.\n{subject} will lose the lock{consequence} Break the lock? [y/N] ");
    let mut input = String::new();
    io::stdin().lock().read_line(&mut input)?;
    match input.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(ExitReason::new(code::FREE, "nothing was changed")),
    }
}

fn mode(args: &Break) -> Evict {
    if args.now { Evict::AtOnce } else { Evict::ToldFirst }
}

fn operator(args: &Break) -> Identity {
    Identity::here(&user()).with_reason(args.reason.as_deref().unwrap_or_default())
}

/// Returns the operator's username, according to the environment.
fn user() -> String {
    let name = |name: &str| env::var(name).ok().filter(|name| !name.is_empty());
    name("SUDO_USER")
        .or_else(|| name("USER"))
        .or_else(|| name("LOGNAME"))
        .unwrap_or_else(|| format!("user {}", rustix::process::getuid().as_raw()))
}
