//! The name, host and PID that identify a lock's holder.

use std::{
    fmt, process,
    time::{Duration, SystemTime},
};

/// The maximum length of a name, a reason or the outcome of a run, in characters.
const MAX_CHARS: usize = 200;

/// The name, host and PID of a process, so that operators can see who holds a lock.
///
/// A locker stores its identity on the servers if you give it [a name](crate::Options::with_name).
///
/// # Examples
///
/// ```
/// use lock_core::inspect::Identity;
///
/// let identity = Identity::here("billing").with_reason("db upgrade, ask ann");
/// assert!(identity.to_string().starts_with("billing on "));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The name that the application chose for itself.
    pub name: String,
    /// The host name of the machine.
    pub host: String,
    /// The process ID, as the process itself sees it. If it runs in a container, its ID on the host is different.
    ///
    /// `lock-file` reports the ID as the caller sees it instead, and **0 if it is unknown**. Never send a signal to 0.
    pub pid: u32,
    /// When this identity was created, by that machine's clock and in whole milliseconds.
    pub since: SystemTime,
    /// A note for operators on why the process holds or breaks locks.
    pub reason: Option<String>,
}

impl Identity {
    /// Returns the identity of this process. `name` is stored as a single line of at most 200 characters.
    #[must_use]
    pub fn here(name: &str) -> Self {
        let since =
            parse_unix_millis(&unix_millis(SystemTime::now()).to_string()).unwrap_or(SystemTime::UNIX_EPOCH);
        Self { name: one_line(name), host: one_line(&host_name()), pid: process::id(), since, reason: None }
    }

    /// Adds a reason, which is stored as a single line of at most 200 characters.
    #[must_use]
    pub fn with_reason(self, reason: &str) -> Self {
        Self { reason: Some(one_line(reason)).filter(|reason| !reason.is_empty()), ..self }
    }

    /// Serializes the identity for storage on the servers, with one line per field. Only backends need this.
    #[doc(hidden)]
    #[must_use]
    pub fn to_text(&self) -> String {
        let Self { name, host, pid, since, reason } = self;
        let since = unix_millis(*since);
        let reason = reason.as_ref().map_or_else(String::new, |reason| format!("reason {reason}\n"));
        format!("name {name}\nhost {host}\npid {pid}\nsince {since}\n{reason}")
    }

    /// Parses the output of [`to_text`](Self::to_text). Unknown lines are ignored, because later versions may add some.
    #[doc(hidden)]
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Some(Self {
            // Sanitize the fields, because another application may have written them and they are shown on terminals.
            name: one_line(field("name")?),
            host: one_line(field("host")?),
            pid: field("pid")?.parse().ok()?,
            since: parse_unix_millis(field("since")?)?,
            reason: field("reason").map(one_line).filter(|reason| !reason.is_empty()),
        })
    }
}

/// Formats the identity like `billing on web-2, pid 812 (db upgrade, ask ann)`.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, host, pid, reason, .. } = self;
        let pid: &dyn fmt::Display = if *pid == 0 { &"unknown" } else { pid };
        write!(f, "{name} on {host}, pid {pid}")?;
        reason.as_ref().map_or(Ok(()), |reason| write!(f, " ({reason})"))
    }
}

pub(crate) fn unix_millis(time: SystemTime) -> u128 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis()
}

/// Parses a Unix timestamp in milliseconds. Times after the year 9999 are rejected, because they can't be formatted.
pub(crate) fn parse_unix_millis(millis: &str) -> Option<SystemTime> {
    let millis = millis.parse().ok().filter(|millis| *millis < 253_402_300_800_000)?;
    Some(SystemTime::UNIX_EPOCH + Duration::from_millis(millis))
}

/// Converts `text` to the single, length-limited line that is stored and displayed. This is idempotent.
pub(crate) fn one_line(text: &str) -> String {
    let text: String = text.chars().map(|char| if char.is_control() { ' ' } else { char }).collect();
    let truncated: String = text.trim().chars().take(MAX_CHARS).collect();
    truncated.trim_end().to_owned()
}

#[cfg(unix)]
pub(crate) fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if name.is_empty() { "a machine without a name".to_owned() } else { name }
}

#[cfg(not(unix))]
pub(crate) fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_else(|_| "a machine without a name".to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn stored_format_is_stable() {
        // This format is documented in docs/internals/formats.md, and other versions read it.
        let since = SystemTime::UNIX_EPOCH + Duration::from_millis(1_766_239_200_123);
        let identity = Identity { host: "web-2".to_owned(), pid: 812, since, ..Identity::here("billing") };
        assert_eq!(identity.to_text(), "name billing\nhost web-2\npid 812\nsince 1766239200123\n");
        assert_eq!(identity.with_reason("ask ann").to_string(), "billing on web-2, pid 812 (ask ann)");
    }

    proptest! {
        #[test]
        fn text_round_trips(name in "\\PC{0,300}|(.|\\n){0,20}", reason in "(.|\\n){0,20}") {
            let identity = Identity::here(&name).with_reason(&reason);
            prop_assert_eq!(Identity::parse(&identity.to_text()), Some(identity));
        }

        #[test]
        fn parse_never_panics(text in "(name |host |pid |since |[0-9]{1,20}|\\n|.){0,20}") {
            let _ = Identity::parse(&text);
        }
    }
}
