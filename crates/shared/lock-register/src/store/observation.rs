//! What a locker knows about a record: its state, and for how long that has been unchanged.

use std::time::Duration;

use lock_core::{__private::DIVERGED, FencingToken, RunHistory, backend::BootInstant};

use crate::{protocol::record::State, register::Register};

/// How long a record without a run history must have been free before it may be deleted.
///
/// Deleting it lets a delayed request create it again, so this is far longer than any request can be delayed. A locker
/// that has seen the key held within this time doesn't treat a missing record as free.
pub const MIN_SWEEP_AGE: Duration = Duration::from_secs(3600);

/// A key's record, as one response showed it.
pub(crate) struct Observation<R: Register> {
    pub(crate) state: State,
    /// `None` if the key has no record.
    pub(crate) version: Option<R::Version>,
    pub(crate) origin: Origin,
    /// When this response arrived.
    seen_at: BootInstant,
    /// When the first response with this state arrived. The write was sent before that.
    first_seen_at: BootInstant,
    /// When the last response with the previous state arrived.
    previous_seen_at: Option<BootInstant>,
}

/// Where the state of an [`Observation`] comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Store,
    /// The store has lost the record, so this is the last known state, with a placeholder for its holder (model R10).
    Memory,
    /// The store has an older record that is held. This is that record, with the last known token, TTL and history.
    Both,
}

impl<R: Register> Observation<R> {
    /// Describes a response that has just arrived. `previous` is the last observation, if the key was held then.
    pub(super) fn new(
        state: State,
        version: Option<R::Version>,
        origin: Origin,
        previous: Option<&Self>,
    ) -> Self {
        let seen_at = BootInstant::now();
        let (first_seen_at, previous_seen_at): (BootInstant, Option<BootInstant>) = match previous {
            // Another program can create a new version of the same state, for example by adding a label.
            Some(last) if last.version == version || last.state == state => {
                (last.first_seen_at, last.previous_seen_at)
            }
            _ => (seen_at, previous.map(|last| last.seen_at)),
        };
        Self { state, version, origin, seen_at, first_seen_at, previous_seen_at }
    }

    pub(crate) fn is_held_by(&self, id: &str) -> bool {
        self.state.holder.as_deref() == Some(id)
    }

    pub(crate) fn token(&self) -> Option<FencingToken> {
        self.state.token.or_else(|| R::token(self.version.as_ref()?))
    }

    /// Returns the state in which the key is free, and still has its last token.
    pub(super) fn freed(&self) -> State {
        State { token: self.token(), ..self.state.clone().freed() }
    }

    /// Returns whether a `later` response can't have followed from this record, because it is gone, blank or older.
    pub(super) fn is_missing_from(&self, later: &State, version: Option<&R::Version>) -> bool {
        let State { holder, ttl, token, nonce, runs, .. } = &self.state;
        if runs.is_empty() && BootInstant::now().since(self.seen_at) > MIN_SWEEP_AGE.max(*ttl) {
            return false;
        }
        let Some(version) = version else { return true };
        let later_token = later.token.or(R::token(version).filter(|_| later.holder.is_some()));
        // Another program's release keeps the nonce. The holder's own writes can store a token below `self.token()`,
        // which may be the version of a later edit.
        let continues =
            later.nonce == *nonce || holder.is_some() && [&later.holder, &later.freed_by].contains(&holder);
        later_token < *token || later_token < self.token() && !continues
    }

    /// Returns the state to use instead of `later`, from which this record is missing.
    pub(super) fn restored_over(&self, later: State) -> (State, Origin) {
        // A smaller token doesn't prove an older history, because a client may have run the job after the loss.
        let runs: String = match RunHistory::merge(&self.state.runs, &later.runs) {
            Ok(merged) => merged.strip_suffix(DIVERGED).unwrap_or(&merged).to_owned(),
            Err(_) => later.runs.clone(),
        };
        let (token, ttl, expiry) = (self.token(), self.state.ttl.max(later.ttl), later.expiry);
        match later.holder {
            // This holder may be alive too, so the last known one must not be able to free the key.
            Some(_) => (State { token, ttl, runs, ..later }, Origin::Both),
            None => (State { token, runs, expiry, ..self.state.clone() }.with_placeholder(), Origin::Memory),
        }
    }

    /// Returns the time until the holder's lease has definitely expired, unless it was renewed after this observation.
    pub(crate) fn free_in(&self) -> Duration {
        self.first_seen_at.after(self.state.ttl).since(BootInstant::now())
    }

    /// Returns whether the holder seems to have stopped renewing. A wrong wall clock on either side looks the same,
    /// until this locker sees the record change.
    pub(crate) fn seems_abandoned(&self) -> bool {
        let ttl: Duration = self.state.ttl;
        let offset: Duration = self.state.stamp.elapsed().unwrap_or_else(|ahead| ahead.duration());
        let is_quiet = self.previous_seen_at.is_none_or(|seen_at| BootInstant::now().since(seen_at) > ttl);
        self.origin == Origin::Memory || offset > ttl && is_quiet
    }
}
