//! Shard slots, which are the unit of migration, and their epochs.

use std::fmt;

use crate::{
    error::{Error, ErrorKind, Result},
    key::Key,
    token::FencingToken,
};

/// A shard slot: one of the [`COUNT`](Self::COUNT) partitions of all keys.
///
/// A key always belongs to the same slot, and a slot is open on at most one cluster at a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub(super) u8);

impl Slot {
    /// The number of slots. It can never change, because two applications with different numbers could hold the same
    /// lock at the same time. `lock-setnx` also stores one fencing token counter per slot, next to the locks.
    pub const COUNT: usize = 256;

    /// Returns the slot with this number, or `None` if it is out of range.
    #[must_use]
    pub fn new(number: usize) -> Option<Self> {
        u8::try_from(number).ok().map(Self)
    }

    /// Returns all slots in ascending order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..=u8::MAX).map(Self)
    }

    /// Returns the slot of `key`.
    ///
    /// If the key contains a non-empty hash tag, which is the text between the first `{` and the next `}`, only the tag
    /// is hashed. Use this to put related keys in the same slot.
    ///
    /// # Examples
    ///
    /// ```
    /// use lock_core::{Key, movable::Slot};
    ///
    /// let slot = |key: &str| Slot::of(&Key::new(key).unwrap());
    /// assert_eq!(slot("{order-42}/stock"), slot("{order-42}/payment"));
    /// ```
    #[must_use]
    pub fn of(key: &Key) -> Self {
        let keep = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'{' | b'}');
        let tag = tag(key.as_str()).and_then(|tag| Key::new(tag).ok());
        let hash = fnv1a(tag.as_ref().unwrap_or(key).percent_encoded(keep).as_bytes());
        Self(u8::try_from(hash % 256).expect("a remainder of 256"))
    }

    /// Returns the number of the slot.
    #[must_use]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

fn tag(key: &str) -> Option<&str> {
    let (_, rest) = key.split_once('{')?;
    let (tag, _) = rest.split_once('}')?;
    (!tag.is_empty()).then_some(tag)
}

/// Returns the 64-bit FNV-1a hash, which is simple and identical in every version and language that shares the locks.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A counter that increases each time a slot is reopened, for example by a migration.
///
/// The epoch forms the upper bits of every fencing token, so tokens from the new cluster are larger than all tokens
/// from the old one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(u16);

impl Epoch {
    /// The highest epoch, which is the last one whose tokens fit in a signed 64-bit integer.
    pub const LAST: Self = Self(1023);

    /// The bits that remain for the cluster's own number.
    const NUMBER_BITS: u32 = 53;

    /// Returns the epoch with this number, or `None` if it is out of range.
    #[must_use]
    pub fn new(number: u16) -> Option<Self> {
        (number <= Self::LAST.0).then_some(Self(number))
    }

    /// Returns the next epoch.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`]: this is the last epoch.
    pub fn next(self) -> Result<Self> {
        Self::new(self.0 + 1).ok_or_else(|| {
            let message =
                format!("cannot migrate the slot again: it has reached the last epoch ({})", self.0);
            Error::new(ErrorKind::Unsupported, message).without_effect()
        })
    }

    /// Returns the number of the epoch.
    #[must_use]
    pub fn number(self) -> u16 {
        self.0
    }

    /// Combines this epoch with the cluster's own token `number` into a fencing token. In epoch 0, the result is
    /// `number`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::UnsafeConfig`]: `number` is 2⁵³ or more, so it would overflow into the epoch bits.
    pub fn token(self, number: FencingToken) -> Result<FencingToken> {
        if number.get() >> Self::NUMBER_BITS != 0 {
            let message = format!(
                "this cluster cannot be used for sharding, because its fencing tokens have reached 2^53 ({number})"
            );
            return Err(Error::new(ErrorKind::UnsafeConfig, message));
        }
        Ok(FencingToken::new(u64::from(self.0) << Self::NUMBER_BITS | number.get()))
    }

    /// Returns the cluster's own number in a token, without the epoch.
    #[must_use]
    pub fn number_in(token: FencingToken) -> u64 {
        token.get() & ((1 << Self::NUMBER_BITS) - 1)
    }

    /// Returns the epoch in which a token was issued.
    #[must_use]
    pub fn of(token: FencingToken) -> Self {
        Self(u16::try_from(token.get() >> Self::NUMBER_BITS).unwrap_or(u16::MAX))
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(key: &str) -> usize {
        Slot::of(&Key::new(key).unwrap()).index()
    }

    #[test]
    fn slot_assignment_is_stable() {
        // Changing these would let two versions of an application hold the same lock at the same time.
        assert_eq!((slot("orders/42"), slot("{}a"), slot("a{b}{c}")), (0xdf, slot("{}a"), slot("b")));
        assert_eq!(slot("{a}b\r\n%"), slot("a"));
        assert_eq!(slot("a"), 0x8c, "the last byte of a published test vector of FNV-1a");
    }

    #[test]
    fn a_token_of_a_later_epoch_is_larger_and_fits_a_signed_column() {
        let largest = FencingToken::new((1 << 53) - 1);
        let old = Epoch(1).token(largest).unwrap();
        let new = Epoch(2).token(FencingToken::new(1)).unwrap();
        assert!(old < new && Epoch::of(old) == Epoch(1) && Epoch::of(new) == Epoch(2));
        assert_eq!((Epoch::number_in(old), Epoch::number_in(new)), (largest.get(), 1));
        assert_eq!(Epoch(0).token(FencingToken::new(7)).unwrap().get(), 7);
        assert_eq!(Epoch::LAST.token(largest).unwrap().get(), i64::MAX.unsigned_abs());
        assert!(Epoch(0).token(FencingToken::new(1 << 53)).is_err());
        assert!(Epoch::LAST.next().is_err());
    }
}
