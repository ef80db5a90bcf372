//! The keeper process: takes the lock, renews it, and gives it back, whatever becomes of the guard process.

pub(crate) mod acquire;
pub(crate) mod connect_retry;
pub(crate) mod contention;
pub(crate) mod drain;
pub(crate) mod eviction;
pub(crate) mod held_lock;

use std::{
    env, fs, future,
    io::{self, BufRead, BufReader},
    os::{
        fd::{AsFd, OwnedFd, RawFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    panic,
    process::{self, Child, Command, ExitCode, Stdio},
    thread,
    time::Duration,
};

use lock_any::AnyLocker;
use tokio::{
    runtime,
    sync::{
        OnceCell,
        mpsc::{self, UnboundedReceiver},
    },
    time,
};

use super::{
    ipc::{FromKeeper, KeeperOrder, Mode, ToKeeper, fail, say},
    keeper::{acquire::Acquired, held_lock::KeptLock},
    output::{
        exit::{ExitReason, code},
        warnings,
    },
    settings,
    sys::{procfs::KEEPER_MARK, signals},
};

/// So long nobody wonders why the command does not begin.
const SOON: Duration = Duration::from_secs(1);

/// The name under which lockctl starts itself as the keeper.
pub(super) const KEEP: &str = "__keep";

/// Starts the keeper. It answers through a pipe, and hears through a socket, by which it also hands over the handle of
/// a lock on files.
pub(super) fn start() -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = Command::new("/proc/self/exe");
    // The locks around this one are none of its business: it lives on when they are lost, to give this one back.
    for (name, _) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"LOCK_HELD_")) {
        command.env_remove(name);
    }
    command
        .arg0("lockctl")
        .arg(KEEP)
        .env(KEEPER_MARK, "1")
        // It may have a password, and the keeper is told of that through the pipe.
        .env_remove(settings::AT)
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stdout(Stdio::piped())
        // A terminal may stop whoever writes to it from the background, and a pipe may wait for the last writer.
        .stderr(Stdio::null())
        // So that neither ^C nor ^Z reaches it.
        .process_group(0);
    Ok((signals::spawn(&mut command)?, ours))
}

pub(super) fn main() -> ExitCode {
    close_inherited();
    let told = || -> io::Result<KeeperOrder> {
        signals::survive()?;
        // The guard may be stopped for days and read nothing. That must not hold up the keeper.
        rustix::io::ioctl_fionbio(io::stdout().as_fd(), true)?;
        let mut line = String::new();
        io::stdin().read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    };
    panic::set_hook(Box::new(|panic| {
        fail(ExitReason::new(code::UNEXPECTED, format!("internal error (please report this bug): {panic}")));
        // To unwind would free the lock, and the command still runs. So the lease lasts until the guard has ended that.
        process::abort();
    }));
    warnings::forward(|text: String| say(&FromKeeper::Warning(text)));
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    match (told(), runtime) {
        (Ok(order), Ok(runtime)) => {
            runtime.block_on(keep(order, listen()));
            // A thread still waits for the guard, and would be waited for.
            process::exit(0)
        }
        (Err(error), _) | (_, Err(error)) => {
            fail(error.into());
            ExitCode::from(code::UNEXPECTED)
        }
    }
}

/// Closes what lockctl had open when it was started, such as the file of an outer lock, or a pipe to somebody who waits
/// for its end: this process may live longer.
fn close_inherited() {
    let open = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open: Vec<RawFd> = open.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for other in open.into_iter().filter(|other| *other > 2) {
        let _ = nix::unistd::close(other);
    }
}

/// Hands on what the guard says. The channel ends with the guard.
fn listen() -> UnboundedReceiver<ToKeeper> {
    let (told, heard) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in BufReader::new(io::stdin()).lines().map_while(io::Result::ok) {
            if let Ok(order) = serde_json::from_str(&line) {
                let _ = told.send(order);
            }
        }
    });
    heard
}

/// Tells once who has the lock, if it does not come soon.
async fn tell_holder(locks: &AnyLocker, order: &KeeperOrder) {
    // A drain reports its own progress.
    if order.is_watched && !matches!(order.mode, Mode::AllSlots(_)) {
        time::sleep(SOON).await;
        say(&FromKeeper::Waiting { holder: contention::holder(locks, order, None).await });
    }
    future::pending().await
}

async fn keep(order: KeeperOrder, mut told: UnboundedReceiver<ToKeeper>) {
    let connected: OnceCell<AnyLocker> = OnceCell::new();
    let acquiring = connect_retry::outlast(&order, async |wait: Option<Duration>| {
        let locks: &AnyLocker = connected.get_or_try_init(|| acquire::connect(&order)).await?;
        let acquiring = async {
            tokio::join!(contention::warn_of_mixed_use(locks, &order), acquire::acquire(locks, &order, wait))
                .1
        };
        tokio::select! {
            acquired = acquiring => Ok((locks, acquired?)),
            () = tell_holder(locks, &order) => unreachable!("it never ends"),
        }
    });
    let acquired = tokio::select! {
        acquired = acquiring => Some(acquired),
        // The guard wants it no more, or is dead. The place in the queue goes with the future.
        _ = told.recv() => None,
    };
    match acquired {
        Some(Ok((locks, Acquired::Held(lock)))) => KeptLock::new(locks, lock, &order, told).keep().await,
        Some(Ok((locks, Acquired::Busy(blocked)))) => {
            say(&FromKeeper::Busy { holder: contention::holder(locks, &order, blocked.as_deref()).await })
        }
        Some(Ok((_, Acquired::Done(record)))) => {
            let passed_over = order.run.as_ref().and_then(|which| which.passed_over_by(&record));
            say(&FromKeeper::Done { record: record.to_string(), passed_over });
        }
        Some(Err(error)) => fail(error.into()),
        None => {}
    }
    if let Some(locks) = connected.get() {
        acquire::close(locks, &order).await;
    }
}
