//! The time scale of tests, and how to tell a timeout from other failures.
//!
//! A busy machine needs longer leases, timeouts and bounds. Tests multiply all of them by one factor, so that a
//! relation such as "sooner than the lease expires" keeps its meaning. Leave a duration unscaled if the test compares
//! it with a constant of the product, or if it is only the interval of a poll.

use std::{env, fmt, sync::LazyLock, time::Duration};

/// The environment variable that holds the factor: a whole number from 1 to [`MAX_SCALE`].
pub const SCALE_VARIABLE: &str = "LOCK_TEST_TIME_SCALE";

/// The environment variable that specifies a directory for the library's warnings, which help to explain a timeout.
/// Each file in it is named after a test.
pub const WARNINGS_VARIABLE: &str = "LOCK_TEST_WARNINGS";

/// The largest factor. The longest scaled lease must stay within the limits of the servers.
pub const MAX_SCALE: u32 = 9;

/// Marks the message of a failure that a slow machine can cause, such as a wait that ran out of time.
pub const TIMED_OUT: &str = "[timed out]";

/// How the lock library describes a request that timed out, and a lease that it could not renew in time. If a message
/// is reworded and this list is not, such a failure is no longer retried.
const LIBRARY_TIMEOUTS: [&str; 7] = [
    "no response within",
    "timed out after",
    "no session was opened within",
    "checking the lock table took more than",
    "expired before a renewal was acknowledged",
    "could not be renewed in time",
    "Some(Deadline)",
];

/// Returns the factor that [`SCALE_VARIABLE`] sets, or `None` if it is not set.
///
/// # Errors
///
/// The value is not a whole number from 1 to [`MAX_SCALE`].
pub fn requested_scale() -> anyhow::Result<Option<u32>> {
    let Some(text) = env::var(SCALE_VARIABLE).ok().filter(|text| !text.is_empty()) else { return Ok(None) };
    match text.trim().parse::<u32>() {
        Ok(scale @ 1..=MAX_SCALE) => Ok(Some(scale)),
        _ => anyhow::bail!("{SCALE_VARIABLE} must be a whole number from 1 to {MAX_SCALE}, not {text:?}"),
    }
}

/// Returns the factor, which is 1 by default.
///
/// # Panics
///
/// [`SCALE_VARIABLE`] has an invalid value.
#[must_use]
pub fn scale() -> u32 {
    static SCALE: LazyLock<u32> =
        LazyLock::new(|| requested_scale().unwrap_or_else(|error| panic!("{error}")).unwrap_or(1));
    *SCALE
}

/// Multiplies `duration` by the [`scale`].
#[must_use]
pub fn scaled(duration: Duration) -> Duration {
    duration * scale()
}

/// A [`scaled`] duration that can be a constant.
#[derive(Clone, Copy)]
pub struct Scaled(Duration);

impl Scaled {
    /// Creates a duration that lasts `seconds` at scale 1.
    #[must_use]
    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// Creates a duration that lasts `millis` at scale 1.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// Returns the duration at the current scale.
    #[must_use]
    pub fn get(self) -> Duration {
        scaled(self.0)
    }
}

impl fmt::Debug for Scaled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

/// Returns whether the message of a panic or an error reports a timeout.
///
/// Only such a failure can be blamed on a slow machine. Any other, such as two holders or a token out of order, is a
/// bug however busy the machine was.
#[must_use]
pub fn is_timeout(message: &str) -> bool {
    message.contains(TIMED_OUT) || LIBRARY_TIMEOUTS.iter().any(|phrase| message.contains(phrase))
}
