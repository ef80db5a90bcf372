//! The session timeout that a node stores after its holder's identity.

use std::time::Duration;

/// Precedes the session timeout in a node's data. The timeout is in milliseconds, and follows the holder's identity.
const TTL_PREFIX: &str = "ttl ";

pub(crate) fn with_ttl(data: String, timeout: Duration) -> String {
    format!("{data}{TTL_PREFIX}{}\n", timeout.as_millis())
}

/// Returns the session timeout that is stored in a node's data, if any.
pub(crate) fn parse_ttl(data: &str) -> Option<Duration> {
    let millis = data.lines().find_map(|line| line.strip_prefix(TTL_PREFIX));
    millis?.parse().ok().map(Duration::from_millis)
}

#[cfg(test)]
mod tests {
    use lock_core::inspect::Identity;

    use super::*;

    #[test]
    fn node_data_contains_identity_and_ttl() {
        let identity = Identity::here("billing").with_reason("ttl 7");
        let data = with_ttl(identity.to_text(), Duration::from_secs(4));
        assert_eq!(
            (Identity::parse(&data), parse_ttl(&data)),
            (Some(identity), Some(Duration::from_secs(4)))
        );
        assert_eq!(parse_ttl(""), None);
    }
}
