//! What the number of a lease tells. The client chooses it, and every entry shows it at no cost.
//!
//! The last five digits mark the sessions of clients that notice when a hold of theirs is bound to another lease. The
//! leases of earlier versions have random digits there, and in a million leases the mark is there by chance once.

use std::time::Duration;

/// How many bits the mark has. The 43 random bits before it are enough that no two clusters know the same lease.
const MARK_BITS: u32 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The session of a locker that notices when somebody ends a hold.
    Session = 0x10c45,
    /// To keep a key taken from which somebody evicts the holder.
    Eviction = 0xe71c7,
    /// To forget the text of an eviction.
    Note = 0x0071e,
}

impl Purpose {
    pub(crate) fn number(self) -> i64 {
        rand::random_range(1..=i64::MAX >> MARK_BITS) << MARK_BITS | self as i64
    }

    pub(crate) fn is_of(self, lease: i64) -> bool {
        lease > 0 && lease & ((1 << MARK_BITS) - 1) == self as i64
    }
}

/// Returns the length of a lease in seconds, rounded up because etcd counts in seconds.
pub(crate) fn whole_seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs() + u64::from(time.subsec_nanos() > 0)).unwrap_or(i64::MAX)
}

/// Returns the time that etcd told in seconds.
pub(crate) fn seconds(number: i64) -> Duration {
    Duration::from_secs(u64::try_from(number).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_tells_the_purpose_of_its_lease() {
        // Other versions read these digits.
        let purposes = [(Purpose::Session, "10c45"), (Purpose::Eviction, "e71c7"), (Purpose::Note, "0071e")];
        for (purpose, mark) in purposes {
            let number = purpose.number();
            assert!(number > 0 && format!("{number:x}").ends_with(mark), "{number:x}");
            for (other, _) in purposes {
                assert_eq!(other.is_of(number), other == purpose);
            }
        }
        assert!(!Purpose::Session.is_of(0), "an entry without a lease has no session");
    }
}
