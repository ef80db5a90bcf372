//! The value that each server stores for a sharded lock:
//!
//! - `<owner id>:<number>@<epoch>`, with the number and the epoch of the token.
//! - `=<epoch>:copy:<from>:<move>` after that, if a migration has copied the lock and its holder hasn't adopted the
//!   copy yet. The copy can only be adopted in this epoch.
//! - `+` at the end, if there are waiters.

use lock_core::{
    FencingToken, Key,
    backend::OwnerId,
    movable::{CopyLabel, Epoch, SlotHold},
};
use lock_redis_common::{lock_value, parse_lock_value};

/// A server's vote for a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Value {
    pub(crate) owner: OwnerId,
    pub(crate) token: FencingToken,
    pub(crate) copy: Option<CopyInfo>,
}

/// The additional fields of a copied lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyInfo {
    /// The epoch in which the copy can be adopted.
    pub(crate) epoch: Epoch,
    pub(crate) label: CopyLabel,
}

impl Value {
    /// Parses a lock's value. Returns `None` if the text is something else.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.strip_suffix('+').unwrap_or(text);
        let (hold, copy) = text.split_once('=').map_or((text, None), |(hold, copy)| (hold, Some(copy)));
        let (owner, token) = parse_lock_value(hold)?;
        let parse_copy = |copy: &str| {
            let (epoch, label) = copy.split_once(':')?;
            Some(CopyInfo { epoch: Epoch::new(epoch.parse().ok()?)?, label: CopyLabel::parse(label)? })
        };
        let copy = match copy {
            Some(copy) => Some(parse_copy(copy)?),
            None => None,
        };
        Some(Self { owner, token, copy })
    }

    /// Returns the lock on `key` that this value describes.
    pub(crate) fn into_hold(self, key: Key) -> SlotHold {
        let Self { owner, token, copy } = self;
        SlotHold { key, owner, token, copy: copy.map(|copy| copy.label) }
    }
}

/// Returns the value of a copy that can be adopted in `epoch`, or `None` if `hold` has no copy label.
pub(crate) fn encode_copy(hold: &SlotHold, epoch: Epoch) -> Option<String> {
    hold.copy.as_ref().map(|label| format!("{}={epoch}:{label}", lock_value(hold.owner, hold.token)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_and_copy_values_round_trip() {
        let owner = OwnerId::parse(&"0af".repeat(11)[..32]).unwrap();
        let token = Epoch::new(3).unwrap().token(FencingToken::new((1 << 53) - 1)).unwrap();
        let label = CopyLabel::parse("copy:a.b-c_d:00000000000000ff").unwrap();
        let hold = SlotHold { key: Key::new("orders/42").unwrap(), owner, token, copy: Some(label) };
        let copy = encode_copy(&hold, Epoch::LAST).unwrap();
        assert_eq!(copy, format!("{owner}:9007199254740991@3=1023:copy:a.b-c_d:00000000000000ff"));
        for (text, expected) in
            [(copy, hold.clone()), (lock_value(owner, token), SlotHold { copy: None, ..hold })]
        {
            for text in [format!("{text}+"), text] {
                assert_eq!(Value::parse(&text).unwrap().into_hold(expected.key.clone()), expected, "{text}");
            }
        }
        for bad in ["", "x", &format!("{owner}:7"), &format!("{owner}:7@1024"), &format!("{owner}:7@1=2:x")] {
            assert_eq!(Value::parse(bad), None, "{bad}");
        }
    }
}
