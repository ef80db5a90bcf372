//! Credentials for test clients. If `LOCK_TEST_LOGINS` is set, clients authenticate as a user who has exactly the
//! permissions that the backend's README lists. Otherwise, these functions have no effect.

use std::env;

use anyhow::{Result, bail, ensure};

use crate::{RedisBuilder, given, resp::Value};

/// The user name, which matches the READMEs.
pub const USER: &str = "clerk";
/// The user's password.
pub const PASSWORD: &str = "secret";

/// Matches the prefixes that a [`Front`](given::Front) generates.
const FRONT_PREFIXES: &str = "test-*";

/// The README of `lock-setnx`, which lists its permissions.
pub const SETNX_README: &str = include_str!("../../../lock-setnx/README.md");
/// The README of `lock-redlock`, which lists its permissions.
pub const REDLOCK_README: &str = include_str!("../../../lock-redlock/README.md");

/// Returns the value of `LOCK_TEST_LOGINS`, which is the type of auth token that etcd issues: `simple` or `jwt`.
#[must_use]
pub fn tokens() -> Option<String> {
    env::var("LOCK_TEST_LOGINS").ok().filter(|tokens| !tokens.is_empty())
}

/// Adds the user to a Redis server, with the permissions that `readme` lists.
pub fn on_redis(redis: RedisBuilder, readme: &str) -> RedisBuilder {
    if tokens().is_some() { redis.config("user", redis_user(readme, FRONT_PREFIXES)) } else { redis }
}

/// Returns the name of the user and the ACL rules that `readme` lists, for the keys under `prefix`.
#[must_use]
pub fn redis_user(readme: &str, prefix: &str) -> String {
    let commands =
        readme.split("## Permissions").nth(1).and_then(|rest| rest.split("```").nth(1)).unwrap_or_default();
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
            ensure!(fields.contains(" config"), "the README is missing a permission: {fields}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{FRONT_PREFIXES, REDLOCK_README, SETNX_README, redis_user};

    #[test]
    fn readmes_list_redis_permissions() {
        for readme in [SETNX_README, REDLOCK_README] {
            let user = redis_user(readme, FRONT_PREFIXES);
            assert!(user.starts_with("clerk on >secret ~test-*:* resetchannels &test-*:* +info "), "{user}");
        }
    }
}
