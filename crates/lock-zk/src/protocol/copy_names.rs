//! The names of holds from another cluster: of copies, and of holds that were taken over.

use lock_core::{
    FencingToken,
    backend::OwnerId,
    movable::{CopyLabel, SlotHold},
};

use crate::protocol::names::{EntryName, FROM_ELSEWHERE, ID_LEN, Prefix};

impl Prefix {
    /// Returns the node whose data identifies this ensemble.
    pub(crate) fn identity(&self) -> String {
        format!("{}/.ensemble", self.path())
    }
}

impl EntryName {
    /// Returns the name of a hold that was taken over into `session`: `<owner id>=held:<session>:<token>`.
    pub(crate) fn held(owner: OwnerId, session: i64, token: FencingToken) -> Self {
        Self::from_elsewhere(format!("{owner}{FROM_ELSEWHERE}held:{session:x}:{token}"))
    }

    /// Returns the owner of the entry.
    pub(crate) fn owner(&self) -> Option<OwnerId> {
        OwnerId::parse(&self.as_str()[..ID_LEN])
    }

    /// Returns the owner and the token that the name tells, and the label unless the hold was taken over. `None` if the
    /// hold did not come from another cluster, or if the name is not ours.
    pub(crate) fn told(&self) -> Option<(OwnerId, FencingToken, Option<CopyLabel>)> {
        let rest = self.as_str()[ID_LEN..].strip_prefix(FROM_ELSEWHERE)?;
        let (label, token) = rest.rsplit_once(':')?;
        let copy = if label.starts_with("held:") { None } else { Some(CopyLabel::parse(label)?) };
        Some((self.owner()?, FencingToken::new(token.parse().ok()?), copy))
    }
}

/// Returns the name of the node of a copy: `<owner id>=copy:<from>:<move>:<token>`; `None` if `hold` is no copy.
pub(crate) fn copy(hold: &SlotHold) -> Option<String> {
    let label = hold.copy.as_ref()?;
    Some(format!("{}{FROM_ELSEWHERE}{label}:{}", hold.owner, hold.token))
}

/// Returns whether `node` is a hold of `owner` from another cluster, taken over or not.
pub(crate) fn is_from_elsewhere(node: &str, owner: OwnerId) -> bool {
    node.split_at_checked(ID_LEN)
        .is_some_and(|(id, rest)| id == owner.to_string() && rest.starts_with(FROM_ELSEWHERE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::names::is_copy;

    #[test]
    fn what_came_from_elsewhere_is_before_all_numbers() {
        let id = format!("{:032x}", 7);
        let entry = |number: i32| EntryName::parse(&format!("{id}-{number:010}")).unwrap().unwrap();
        let copy = EntryName::parse(&format!("{id}=copy:a:00000000000000ff:12")).unwrap().unwrap();
        let held = EntryName::held(OwnerId::parse(&id).unwrap(), -2, FencingToken::new(12));
        for number in [0, 9, i32::MAX - 1] {
            for first in [&copy, &held] {
                assert!(first.lead_over(&entry(number)) > 0 && entry(number).lead_over(first) < 0);
            }
        }
        assert!((copy.lead_over(&held) > 0) != (held.lead_over(&copy) > 0) && copy.lead_over(&copy) == 0);
        let told = |name: &EntryName| name.told().map(|(_, token, copy)| (token.get(), copy.is_some()));
        assert_eq!(
            (told(&copy), told(&held), told(&entry(3)).is_none()),
            (Some((12, true)), Some((12, false)), true)
        );
        assert!(is_copy(copy.as_str()) && !is_copy(held.as_str()) && !is_copy(entry(3).as_str()));
    }
}
