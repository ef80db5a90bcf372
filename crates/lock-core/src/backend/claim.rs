//! A claim: one attempt to hold a key, as the servers identify it.

use std::{
    fmt,
    ops::Deref,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rand::{TryRng, rngs::SysRng};

use crate::{
    error::Effect,
    key::Key,
    movable::ExpectedSlot,
    token::FencingToken,
    util::{clock::BootInstant, mutex::Mutex},
};

/// How many hex digits of an owner id tell the process. Of 10⁹ claims of a process, which differ in 80 bits, two have
/// the same id with a probability of 4·10⁻⁷.
pub(crate) const PROCESS_DIGITS: usize = 12;

/// An attempt to hold a key: the key, and an owner id that no other attempt has or will have.
#[derive(Clone, Debug)]
pub struct Claim {
    key: Key,
    owner: OwnerId,
    ttl: Duration,
    waits: bool,
    mode: Mode,
    /// Boxed because few claims have one.
    ticket: Option<Box<OwnerId>>,
    /// What is expected of the slot, if the claim has one: that changes with what servers tell.
    slot: Mutex<Option<ExpectedSlot>>,
    begun: BootInstant,
    started: BootInstant,
    token: OnceLock<FencingToken>,
    note: Note,
}

/// Whether a lock excludes all other holders, or only writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Shared,
}

/// The flag in the note that [`Claim::may_be_delayed`] reads.
const MAY_COME_LATE: u64 = 1;

/// The flag in the note that [`Claim::mark_ending`] sets.
const IS_ENDING: u64 = 2;

/// A copy of a claim has a copy of the note.
#[derive(Debug, Default)]
struct Note(AtomicU64);

impl Clone for Note {
    fn clone(&self) -> Self {
        Self(self.0.load(Ordering::Relaxed).into())
    }
}

impl Claim {
    // Only this crate makes claims, so that none goes without its undo.
    pub(crate) fn new(
        key: Key,
        owner: OwnerId,
        ttl: Duration,
        waits: bool,
        slot: Option<ExpectedSlot>,
    ) -> Self {
        let (begun, slot) = (BootInstant::now(), Mutex::new(slot));
        Self {
            key,
            owner,
            ttl,
            waits,
            mode: Mode::Exclusive,
            ticket: None,
            slot,
            begun,
            started: begun,
            token: OnceLock::new(),
            note: Note::default(),
        }
    }

    pub(crate) fn with_mode(self, mode: Mode) -> Self {
        Self { mode, ..self }
    }

    pub(crate) fn with_ticket(self, ticket: Option<OwnerId>) -> Self {
        Self { ticket: ticket.map(Box::new), ..self }
    }

    /// Returns the claim with a new start, to be sent again from its place in a queue.
    pub(crate) fn restarted(&self) -> Self {
        Self { started: BootInstant::now(), ..self.clone() }
    }

    /// Expects something else of the slot from now on.
    pub(crate) fn expect_slot(&self, slot: ExpectedSlot) {
        *self.slot.lock() = Some(slot);
    }

    /// Returns the claim with the id `owner`, for a lock that `owner` already holds, here or on another cluster.
    pub(crate) fn adopting(self, owner: OwnerId) -> Self {
        Self { owner, ..self }
    }

    /// Returns the key that is claimed.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the owner id, by which servers know the claim.
    #[must_use]
    pub fn owner(&self) -> OwnerId {
        self.owner
    }

    /// Returns the fencing token of the claim's guard, once a lease store has granted it.
    ///
    /// After an eviction, a delayed duplicate of the acquire may get the key again, with the same owner ID and a new
    /// token. A store that allows this must compare the token when it renews or verifies a claim.
    #[must_use]
    pub fn token(&self) -> Option<FencingToken> {
        self.token.get().copied()
    }

    pub(crate) fn set_token(&self, token: FencingToken) {
        self.token.get_or_init(|| token);
    }

    /// Returns the TTL to ask for, in whole milliseconds.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns an instant before the first byte of the last attempt was sent. The lease counts from this instant.
    #[must_use]
    pub fn started(&self) -> BootInstant {
        self.started
    }

    /// Returns an instant before the first byte of the first attempt was sent. Differs from [`started`](Self::started)
    /// if the claim was sent again from a place in a queue.
    #[must_use]
    pub fn begun(&self) -> BootInstant {
        self.begun
    }

    /// Returns the slot of the key, and the epoch in which the slot must be open for the claim to be granted; `None` if
    /// the locker has no slots.
    #[must_use]
    pub fn slot(&self) -> Option<ExpectedSlot> {
        *self.slot.lock()
    }

    /// Returns whether the claimant, if refused, waits to be told of its turn.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.waits
    }

    /// Returns whether the claim is for a shared lock. Only stores that declare support for shared locks get such
    /// claims.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.mode == Mode::Shared
    }

    /// Returns the ID of the ticket that was offered this permit. Only stores that have a
    /// [`TicketStore`](crate::backend::TicketStore) get such claims, and the claims never wait.
    #[must_use]
    pub fn ticket(&self) -> Option<OwnerId> {
        self.ticket.as_deref().copied()
    }

    /// Returns what a [`LeaseStore`](crate::backend::LeaseStore) notes on the claim from one request to the next: 0 at
    /// first. The next request finds the note, whatever else of the claim has changed meanwhile. A hold that is taken
    /// over from another cluster begins without a note.
    #[must_use]
    pub fn store_state(&self) -> &AtomicU64 {
        &self.note.0
    }
}

// For the stores of this workspace that use the note for nothing else. These methods may change with any version.
#[doc(hidden)]
impl Claim {
    /// Records that an acquire is about to be sent. The claim [may come late](Self::may_be_delayed) from now on, unless
    /// the returned function is called with [`Effect::None`]. So the flag stays set if the request is cancelled.
    pub fn begin_acquire(&self) -> impl FnOnce(Effect) {
        let before: u64 = self.store_state().swap(MAY_COME_LATE, Ordering::Relaxed);
        move |effect: Effect| {
            if effect == Effect::None {
                self.store_state().store(before, Ordering::Relaxed);
            }
        }
    }

    /// Returns whether an acquire may still reach the server after the claim was cleaned up, because it was sent more
    /// than once or got no clear response.
    #[must_use]
    pub fn may_be_delayed(&self) -> bool {
        self.store_state().load(Ordering::Relaxed) & MAY_COME_LATE != 0
    }

    /// Records that a request to end the claim is about to be sent. Returns whether an earlier one was recorded.
    pub fn mark_ending(&self) -> bool {
        self.store_state().fetch_or(IS_ENDING, Ordering::Relaxed) & IS_ENDING != 0
    }

    /// Clears both flags, once the server has confirmed the cleanup.
    pub fn mark_ended(&self) {
        self.store_state().store(0, Ordering::Relaxed);
    }
}

/// A random 128-bit number, new for each claim; shown as 32 hex digits. The first 12 are the same for all claims of a
/// locker with [a name](crate::Options::with_name).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct OwnerId(u128);

impl OwnerId {
    /// Makes an id that no other claim has.
    ///
    /// Each id comes from the system's own generator: a generator inside the process would repeat ids in a forked
    /// child, which has a copy of its state.
    pub(crate) fn random() -> Self {
        let mut bytes = [0; 16];
        SysRng.try_fill_bytes(&mut bytes).expect("the system has a source of randomness");
        Self(u128::from_ne_bytes(bytes))
    }

    /// Makes an id that no other claim has, and that begins as `process` does.
    pub(crate) fn random_of(process: Self) -> Self {
        const OWN: u32 = u128::BITS - 4 * PROCESS_DIGITS as u32;
        Self(process.0 >> OWN << OWN | Self::random().0 & ((1 << OWN) - 1))
    }

    /// Parses the text that [`Display`](fmt::Display) writes, which servers store.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32).map(Self)
    }

    /// Returns the 32 hex digits without allocating.
    #[must_use]
    pub fn hex(self) -> OwnerHex {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut hex = [0; 32];
        for (pair, byte) in hex.chunks_exact_mut(2).zip(self.0.to_be_bytes()) {
            pair.copy_from_slice(&[DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]);
        }
        OwnerHex(hex)
    }
}

/// The 32 hex digits of an [`OwnerId`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct OwnerHex([u8; 32]);

impl Deref for OwnerHex {
    type Target = str;

    fn deref(&self) -> &str {
        str::from_utf8(&self.0).expect("hex digits are text")
    }
}

impl fmt::Debug for OwnerHex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

impl fmt::Display for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.hex())
    }
}

impl fmt::Debug for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OwnerId({self})")
    }
}
