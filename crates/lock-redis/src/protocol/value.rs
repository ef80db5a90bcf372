//! What Redis keeps of a hold whose slot can move, and how all holds of a slot are found.

use lock_core::{FencingToken, backend::OwnerId, movable::Epoch};

/// Returns the stored value of a held lock: `<owner id>:<number>@<epoch>`, with the token's number and epoch.
#[must_use]
pub fn lock_value(owner: OwnerId, token: FencingToken) -> String {
    format!("{owner}:{}@{}", Epoch::number_in(token), Epoch::of(token))
}

/// Parses a value from [`lock_value`]. Returns `None` for anything else.
#[must_use]
pub fn parse_lock_value(text: &str) -> Option<(OwnerId, FencingToken)> {
    let (owner, token, rest) = read(text).filter(|_| text.contains('@'))?;
    rest.is_empty().then_some((OwnerId::parse(owner)?, token))
}

/// Reads the value of any lock on Redis, `<owner id>:<number>` or `<owner id>:<number>@<epoch>`, and returns the owner
/// id, the token, and what follows them.
pub(crate) fn read(value: &str) -> Option<(&str, FencingToken, &str)> {
    let number = |text: &str| text.find(|char: char| !char.is_ascii_digit()).unwrap_or(text.len());
    let (owner, rest) = value.split_once(':')?;
    let (token, rest) = rest.split_at(number(rest));
    let token = FencingToken::new(token.parse().ok()?);
    let Some(rest) = rest.strip_prefix('@') else { return Some((owner, token, rest)) };
    let (epoch, rest) = rest.split_at(number(rest));
    Some((owner, Epoch::new(epoch.parse().ok()?)?.token(token).ok()?, rest))
}

/// Returns a pattern that matches all keys that start with `prefix`. Special characters are escaped.
#[must_use]
pub fn prefix_pattern(prefix: &str) -> String {
    literal(prefix) + "*"
}

pub(crate) fn literal(text: &str) -> String {
    let mut pattern = String::with_capacity(text.len() + 1);
    for character in text.chars() {
        pattern.extend(matches!(character, '*' | '?' | '[' | ']' | '^' | '-' | '\\').then_some('\\'));
        pattern.push(character);
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_stands_there() {
        assert_eq!(prefix_pattern("a*[b]:{redslot:0f}:"), "a\\*\\[b\\]:{redslot:0f}:*");
        assert_eq!(prefix_pattern("a*[b]?\\{c}"), "a\\*\\[b\\]\\?\\\\{c}*");
    }
}
