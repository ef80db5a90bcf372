//! How it ended: for the shell, for people, and for a report.

use std::{fmt, fs, io::Write, path::Path, time::Duration};

use lock_any::{Error, ErrorKind, lock_core::backend::Effect};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;

use super::{
    redact::redacted,
    text::{json, visible},
};
use crate::linux::cli::LockArgs;

/// The exit codes of lockctl itself, where there are some in `sysexits.h` by these.
pub(crate) mod code {
    /// There is no holder, or nothing was done.
    pub(crate) const FREE: u8 = 1;
    pub(crate) const USAGE: u8 = 64;
    pub(crate) const PASSED_OVER: u8 = 65;
    pub(crate) const UNAVAILABLE: u8 = 69;
    pub(crate) const UNEXPECTED: u8 = 70;
    pub(crate) const BUSY: u8 = 75;
    pub(crate) const AUTH: u8 = 77;
    pub(crate) const CONFIG: u8 = 78;
    pub(crate) const LOST: u8 = 79;
    pub(crate) const CANNOT_RUN: u8 = 126;
    pub(crate) const NOT_FOUND: u8 = 127;
}

/// The last part of every message about a failure that happened before the command could start.
pub(crate) const NOT_STARTED: &str = "no command was started";

#[derive(Debug)]
pub(crate) struct ExitReason {
    pub(crate) code: u8,
    pub(crate) why: String,
    /// Whether all is well, so that only `--verbose` tells.
    pub(crate) is_expected: bool,
    /// Whether what failed may have changed something on the servers, or may still do so.
    pub(crate) has_effect: bool,
}

impl ExitReason {
    pub(crate) fn new(code: u8, why: impl Into<String>) -> Self {
        Self { code, why: why.into(), is_expected: false, has_effect: false }
    }

    /// Nothing is to be done, since all is done.
    pub(crate) fn expected(why: impl Into<String>) -> Self {
        Self { is_expected: true, ..Self::new(0, why) }
    }

    /// States that what failed may have changed something all the same.
    pub(crate) fn with_effect(self) -> Self {
        Self { has_effect: true, ..self }
    }
}

impl From<Error> for ExitReason {
    fn from(error: Error) -> Self {
        let code = match error.kind() {
            ErrorKind::InvalidInput | ErrorKind::Unsupported => code::USAGE,
            ErrorKind::Unavailable => code::UNAVAILABLE,
            ErrorKind::Lost => code::LOST,
            ErrorKind::Auth => code::AUTH,
            ErrorKind::UnsafeConfig => code::CONFIG,
            _ => code::UNEXPECTED,
        };
        let mut why = error.to_string();
        let mut cause = std::error::Error::source(&error);
        while let Some(error) = cause {
            let more = error.to_string();
            // Some libraries repeat the cause in their own words.
            if !why.contains(&more) {
                why = format!("{why}: {more}");
            }
            cause = error.source();
        }
        Self { has_effect: error.effect() == Effect::Possible, ..Self::new(code, why) }
    }
}

impl From<std::io::Error> for ExitReason {
    fn from(error: std::io::Error) -> Self {
        Self::new(code::UNEXPECTED, format!("operating system error: {error}"))
    }
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct EndReport {
    pub(crate) key: String,
    pub(crate) code: u8,
    /// Whose code it is: that of the command, or of lockctl.
    pub(crate) by: By,
    pub(crate) why: Option<String>,
    /// The name of the run, of a command that runs once.
    pub(crate) run: Option<String>,
    /// The number of the slot, of a lock that several may hold.
    pub(crate) slot: Option<usize>,
    pub(crate) token: Option<u64>,
    #[serde(rename = "waited_seconds", serialize_with = "seconds")]
    pub(crate) waited: Duration,
    #[serde(rename = "held_seconds", serialize_with = "seconds")]
    pub(crate) held: Duration,
    pub(crate) reason: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum By {
    Command,
    #[default]
    Lockctl,
}

fn seconds<S: serde::Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_secs_f64())
}

impl EndReport {
    /// Notes that lockctl itself has something to say about the end.
    pub(crate) fn refuse(&mut self, refusal: ExitReason) {
        (self.by, self.code, self.why) = (By::Lockctl, refusal.code, Some(refusal.why));
    }

    pub(crate) fn write(&self, file: &Path) -> std::io::Result<()> {
        fs::write(file, json(self)? + "\n")
    }
}

/// What is printed, all on standard error.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Voice {
    is_verbose: bool,
    is_quiet: bool,
}

impl Voice {
    /// The voice of commands with nothing to say but what they were asked for.
    pub(crate) const PLAIN: Self = Self { is_verbose: false, is_quiet: false };

    pub(crate) fn of(lock: &LockArgs) -> Self {
        Self { is_verbose: lock.verbose, is_quiet: lock.quiet }
    }

    /// Tells what everybody wants to know.
    pub(crate) fn say(self, text: impl fmt::Display) {
        if !self.is_quiet {
            // Nobody may read it any more, which is no reason to end.
            let _ = writeln!(std::io::stderr(), "lockctl: {}", visible(&redacted(text.to_string())));
        }
    }

    /// As [`say`](Self::say), but drops the text if standard error is full, because supervising the command comes
    /// first.
    pub(crate) fn say_unless_blocked(self, text: impl fmt::Display) {
        let stderr: std::io::Stderr = std::io::stderr();
        if poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], Some(&Timespec::default())) != Ok(0) {
            self.say(text);
        }
    }

    /// Prints a warning from the keeper. A single Redis server has no append-only file by default, and some managed
    /// servers can't have one. That warning needs `--verbose`, or cron would mail it after every run.
    pub(crate) fn warn(self, text: &str) {
        if self.is_verbose || !text.contains("has no append-only file, so after a restart") {
            self.say_unless_blocked(text);
        }
    }

    pub(crate) fn tell(self, text: impl fmt::Display) {
        if self.is_verbose {
            self.say(text);
        }
    }
}
