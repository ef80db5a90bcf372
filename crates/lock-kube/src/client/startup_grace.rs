//! Distinguishes an API server that is starting from a revoked permission.
//!
//! Until it has loaded its Roles and service accounts, an API server responds with 401 or 403. Treating that as
//! permanent would make every standby leave its election.

use std::{collections::HashMap, time::Duration};

use lock_core::backend::BootInstant;
use parking_lot::Mutex;

/// How long a verb that used to be allowed can be denied before that counts as permanent.
const GRACE: Duration = Duration::from_secs(60);

/// The verbs that the server has allowed, each with the time of the first denial since then.
#[derive(Default)]
pub(crate) struct StartupGrace(Mutex<HashMap<&'static str, Option<BootInstant>>>);

impl StartupGrace {
    pub(crate) fn record_allowed(&self, verb: &'static str) {
        self.0.lock().insert(verb, None);
    }

    /// Records that `verb` was denied, and returns whether that may be temporary.
    pub(crate) fn record_denied(&self, verb: &str, now: BootInstant) -> bool {
        self.0.lock().get_mut(verb).is_some_and(|first| now.since(*first.get_or_insert(now)) < GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_denials_of_an_allowed_verb_are_temporary() {
        let grace = StartupGrace::default();
        let start = BootInstant::now();
        for now in [start, start.after(10 * GRACE)] {
            grace.record_allowed("get");
            assert!(!grace.record_denied("update", now));
            assert!(grace.record_denied("get", now));
            assert!(grace.record_denied("get", now.after(GRACE / 2)));
            assert!(!grace.record_denied("get", now.after(GRACE)));
        }
    }
}
