//! Credentials for test clients. If `LOCK_TEST_LOGINS` is set, clients authenticate as a user who has exactly the
//! permissions that docs/operations.md lists. Otherwise, these functions have no effect.

use std::env;

use anyhow::{Result, bail, ensure};

use crate::{RedisBuilder, given, resp::Value};

/// The user name, which matches docs/operations.md.
pub const USER: &str = "clerk";
/// The user's password.
pub const PASSWORD: &str = "secret";

/// Matches the prefixes that a [`Front`](given::Front) generates.
const FRONT_PREFIXES: &str = "test-*";

const OPERATIONS_GUIDE: &str = include_str!("../../../../docs/operations.md");

/// Returns the value of `LOCK_TEST_LOGINS`, which is the type of auth token that etcd issues: `simple` or `jwt`.
#[must_use]
pub fn tokens() -> Option<String> {
    env::var("LOCK_TEST_LOGINS").ok().filter(|tokens| !tokens.is_empty())
}

/// Adds the user to a Redis server, with the permissions that docs/operations.md lists under `heading`.
pub fn on_redis(redis: RedisBuilder, heading: &str) -> RedisBuilder {
    if tokens().is_some() { redis.config("user", redis_user(heading, FRONT_PREFIXES)) } else { redis }
}

/// Returns the name of the user and the ACL rules that docs/operations.md lists under `heading`, for the keys under
/// `prefix`.
#[must_use]
pub fn redis_user(heading: &str, prefix: &str) -> String {
    let commands =
        OPERATIONS_GUIDE.split(heading).nth(1).and_then(|rest| rest.split("```").nth(1)).unwrap_or_default();
    let permissions = commands.lines().filter_map(|line| line.strip_prefix("ACL SETUSER clerk "));
    format!("{USER} {}", permissions.collect::<Vec<_>>().join(" ").replace("lock:", &format!("{prefix}:")))
}

/// Adds the user's credentials to a Redis URL.
#[must_use]
pub fn in_url(url: &str) -> String {
    let credentials = if tokens().is_some() { format!("://{USER}:{PASSWORD}@") } else { "://".to_owned() };
    url.replacen("://", &credentials, 1)
}

/// Checks that the Redis server at `url` hasn't denied any command other than `CONFIG`. The user isn't allowed to read
/// the configuration, because it may contain passwords.
pub fn check_permissions(url: &str) -> Result<()> {
    if tokens().is_some() {
        let Value::Array(denials) = given::redis(url, &["ACL", "LOG"])? else {
            bail!("the ACL log is not an array")
        };
        for entry in denials {
            let Value::Array(fields) = entry else { bail!("an ACL log entry is not an array") };
            let fields = fields.iter().map(Value::text).collect::<Vec<_>>().join(" ");
            ensure!(fields.contains(" config"), "docs/operations.md is missing a permission: {fields}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{FRONT_PREFIXES, redis_user};

    #[test]
    fn operations_guide_lists_redis_permissions() {
        for heading in ["# Redis permissions", "# Redlock permissions"] {
            let user = redis_user(heading, FRONT_PREFIXES);
            assert!(user.starts_with("clerk on >secret ~test-*:* resetchannels &test-*:* +info "), "{user}");
        }
    }
}
