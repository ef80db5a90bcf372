//! Encodes and parses the value of a lock, and builds patterns for `SCAN`.

use lock_core::{FencingToken, backend::OwnerId, movable::Epoch};

/// Returns the stored value of a held lock: `<owner ID>:<number>@<epoch>`, with the token's number and epoch.
#[doc(hidden)]
#[must_use]
pub fn lock_value(owner: OwnerId, token: FencingToken) -> String {
    format!("{owner}:{}@{}", Epoch::number_in(token), Epoch::of(token))
}

/// Parses a value from [`lock_value`]. Returns `None` for anything else.
#[doc(hidden)]
#[must_use]
pub fn parse_lock_value(text: &str) -> Option<(OwnerId, FencingToken)> {
    let (owner, token, rest) = parse(text).filter(|_| text.contains('@'))?;
    rest.is_empty().then_some((OwnerId::parse(owner)?, token))
}

/// Parses the value of a lock, which is `<owner ID>:<number>` or `<owner ID>:<number>@<epoch>`. Returns the owner ID,
/// the token, and the rest of the value.
pub(crate) fn parse(value: &str) -> Option<(&str, FencingToken, &str)> {
    let digit_count = |text: &str| text.find(|char: char| !char.is_ascii_digit()).unwrap_or(text.len());
    let (owner, rest) = value.split_once(':')?;
    let (token, rest) = rest.split_at(digit_count(rest));
    let token = FencingToken::new(token.parse().ok()?);
    let Some(rest) = rest.strip_prefix('@') else { return Some((owner, token, rest)) };
    let (epoch, rest) = rest.split_at(digit_count(rest));
    Some((owner, Epoch::new(epoch.parse().ok()?)?.token(token).ok()?, rest))
}

/// Returns a pattern that matches all keys that start with `prefix`. Special characters are escaped.
#[doc(hidden)]
#[must_use]
pub fn prefix_pattern(prefix: &str) -> String {
    escape_pattern(prefix) + "*"
}

pub(crate) fn escape_pattern(text: &str) -> String {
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
    fn patterns_escape_special_characters() {
        assert_eq!(prefix_pattern("a*[b]:{redslot:0f}:"), "a\\*\\[b\\]:{redslot:0f}:*");
        assert_eq!(prefix_pattern("a*[b]?\\{c}"), "a\\*\\[b\\]\\?\\\\{c}*");
    }
}
