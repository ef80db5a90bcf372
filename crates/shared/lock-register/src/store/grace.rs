//! Distinguishes a passing rejection from wrong credentials or a revoked permission.
//!
//! A server that is starting responds with 401 or 403, and a gateway that is restarting responds with 404. Treating one
//! such response as permanent would make a standby leave its election.

use std::time::Duration;

use lock_core::{__private::ExpiringMap, Error, ErrorKind, Key, Result, backend::BootInstant};
use parking_lot::Mutex;

/// How long requests can be rejected before that counts as permanent.
const GRACE: Duration = Duration::from_secs(60);

/// A kind of request. A server can allow one kind and deny another.
#[derive(Clone, Copy, Eq, Hash, PartialEq)]
pub(super) enum Verb {
    Read,
    Create,
    Update,
}

#[derive(Clone, Copy, Default)]
enum Status {
    /// A rejection is permanent, because the locker may be misconfigured.
    #[default]
    Unproven,
    Working,
    Rejected {
        first: BootInstant,
        last: BootInstant,
    },
}

/// The rejections of one locker.
#[derive(Default)]
pub(super) struct Grace {
    /// The status of each [`Verb`].
    verbs: Mutex<[Status; 3]>,
    /// The first and the last rejection of each series. A server can deny one key while the others keep working.
    keys: ExpiringMap<(Key, Verb), (BootInstant, BootInstant)>,
}

impl Grace {
    /// Records that an acquire got its key or found it held. That counts for every verb, because a standby doesn't
    /// write until it takes over.
    pub(super) fn record_acquire(&self, now: BootInstant) {
        for status in &mut *self.verbs.lock() {
            if !matches!(*status, Status::Rejected { last, .. } if now.since(last) < GRACE) {
                *status = Status::Working;
            }
        }
    }

    /// Records the `result` of a request, and makes a rejection transient if it may pass.
    pub(super) fn apply<T>(&self, key: &Key, verb: Verb, result: Result<T>, now: BootInstant) -> Result<T> {
        let (status, id) = (&mut self.verbs.lock()[verb as usize], (key.clone(), verb));
        if result.is_ok() {
            *status = Status::Working;
            self.keys.remove(&id);
        }
        result.map_err(|error| {
            let is_rejection = matches!(error.kind(), ErrorKind::Auth | ErrorKind::Unexpected);
            let first: BootInstant = match *status {
                Status::Working if is_rejection => now,
                Status::Rejected { first, .. } if is_rejection => first,
                _ => return error,
            };
            *status = Status::Rejected { first, last: now };
            let series = self.keys.get(&id).filter(|(_, last)| now.since(*last) < GRACE);
            let first_of_key = series.map_or(now, |(first, _)| first);
            self.keys.insert(id, (first_of_key, now), now.after(GRACE));
            if now.since(first.min(first_of_key)) < GRACE { transient(error) } else { error }
        })
    }
}

fn transient(rejection: Error) -> Error {
    let message = "the server has rejected a client that it accepted earlier; try again in case it is \
                   restarting, and otherwise check the credentials and permissions";
    let mut error = Error::new(ErrorKind::Unavailable, message).with_effect(rejection.effect());
    if let Some(server) = rejection.server() {
        error = error.with_server(server);
    }
    error.with_source(rejection)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_is_permanent_at_startup_or_if_it_persists() {
        for kind in [ErrorKind::Auth, ErrorKind::Unexpected] {
            let (grace, key) = (Grace::default(), Key::new("a").unwrap());
            let is_transient = |now: BootInstant| {
                grace.apply(&key, Verb::Read, Ok(()), now).unwrap();
                grace
                    .apply::<()>(&key, Verb::Update, Err(Error::new(kind, "no")), now)
                    .unwrap_err()
                    .is_transient()
            };
            let start = BootInstant::now();
            assert!(!is_transient(start));
            for (halves, expected) in [(0, true), (1, true), (2, false), (20, true)] {
                let now = start.after(halves * GRACE / 2);
                grace.record_acquire(now);
                assert_eq!(is_transient(now), expected, "{kind:?} after {halves} halves of the period");
            }
        }
    }

    #[test]
    fn a_rejection_of_one_key_becomes_permanent_while_others_work() {
        let (grace, start) = (Grace::default(), BootInstant::now());
        let [allowed, denied] = ["a", "b"].map(|key| Key::new(key).unwrap());
        let is_transient = |halves: u32| {
            let (now, rejection) = (start.after(halves * GRACE / 2), Error::new(ErrorKind::Auth, "no"));
            grace.apply(&allowed, Verb::Read, Ok(()), now).unwrap();
            grace.apply::<()>(&denied, Verb::Read, Err(rejection), now).unwrap_err().is_transient()
        };
        assert_eq!([0, 1, 2].map(is_transient), [true, true, false]);
        grace.apply(&denied, Verb::Read, Ok(()), start.after(GRACE)).unwrap();
        assert!(is_transient(3));
    }
}
