//! Checks that the server's version is supported.

use std::sync::Once;

use lock_core::{Error, ErrorKind};

use crate::error::Failure;

/// The oldest version that lets the client choose the ID of a watch.
const MIN_VERSION: (u64, u64) = (3, 4);

/// The first patch release of each series in which a lease cannot expire while it is being renewed.
const LEASE_FIXES: [(&str, u64); 3] = [("3.4.", 42), ("3.5.", 28), ("3.6.", 9)];

/// Rejects versions that assign watch IDs themselves, because a waiter would be notified about the wrong key.
pub(crate) fn check(version: &str) -> Result<(), Failure> {
    let mut numbers = version.split('.').map_while(|number| number.parse::<u64>().ok());
    if let (Some(major), Some(minor)) = (numbers.next(), numbers.next())
        && (major, minor) < MIN_VERSION
    {
        let message = format!(
            "etcd {version} is not supported, because two clients could hold the same lock; use etcd {}.{} \
             or newer",
            MIN_VERSION.0, MIN_VERSION.1
        );
        return Err(Failure::Own(Error::new(ErrorKind::UnsafeConfig, message)));
    }
    Ok(())
}

/// Logs a warning if `version` can lose leases, unless `warning` has already been used.
pub(crate) fn warn_if_unsafe(version: &str, server: &str, warning: &Once) {
    let Some(fixed) = missing_lease_fix(version) else { return };
    warning.call_once(|| {
        tracing::warn!(
            server,
            "etcd {version} can expire a lease that is being renewed, so two clients could hold the same lock; \
             upgrade all members to {fixed} or later"
        );
    });
}

/// Returns the first release of the same series with the lease fix, if `version` is older than that.
fn missing_lease_fix(version: &str) -> Option<String> {
    LEASE_FIXES.into_iter().find_map(|(series, fixed)| {
        let patch: u64 = version.strip_prefix(series)?.split(['-', '+']).next()?.parse().ok()?;
        (patch < fixed).then(|| format!("{series}{fixed}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_series_has_its_own_lease_fix() {
        for (old, fixed) in [("3.4.41", "3.4.42"), ("3.5.27", "3.5.28"), ("3.6.0-rc.1", "3.6.9")] {
            assert_eq!(missing_lease_fix(old).as_deref(), Some(fixed));
        }
        for fine in ["3.4.42", "3.5.28", "3.6.9", "3.6.10", "3.7.0", "3.40.1", ""] {
            assert_eq!(missing_lease_fix(fine), None, "{fine}");
        }
    }

    #[test]
    fn versions_before_3_4_are_rejected() {
        for old in ["3.3.25", "3.0.0", "2.3.8"] {
            let Err(Failure::Own(error)) = check(old) else { panic!("{old} is accepted") };
            assert_eq!(error.kind(), ErrorKind::UnsafeConfig);
            assert!(error.to_string().contains(old), "{error}");
        }
        for fine in ["3.4.0", "3.4.0-rc.1", "3.10.2", "4.0.0", "", "none"] {
            assert!(check(fine).is_ok(), "{fine}");
        }
    }
}
