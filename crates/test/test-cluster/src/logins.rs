//! Logins for the clients of tests, if `LOCK_TEST_LOGINS` is set: a user with the rights that docs/operations.md lists,
//! and no others. Without the variable, everything here does nothing.

use std::env;

use anyhow::{Result, bail, ensure};

use crate::{RedisBuilder, given, resp::Value};

/// The user, as the page has it.
pub const USER: &str = "clerk";
/// The password of the user.
pub const PASSWORD: &str = "secret";

const PAGE: &str = include_str!("../../../../docs/operations.md");

/// Returns the value of the variable: the kind of tokens that an etcd gives to those who log in, `simple` or `jwt`.
#[must_use]
pub fn tokens() -> Option<String> {
    env::var("LOCK_TEST_LOGINS").ok().filter(|tokens| !tokens.is_empty())
}

/// Adds the user to a Redis, with the rights that the page lists below `heading`.
pub fn on_redis(redis: RedisBuilder, heading: &str) -> RedisBuilder {
    if tokens().is_some() { redis.config("user", redis_user(heading)) } else { redis }
}

/// Returns the user as a line of a configuration. The user's names begin as those of a [`Front`](given::Front).
fn redis_user(heading: &str) -> String {
    let commands = PAGE.split(heading).nth(1).and_then(|rest| rest.split("```").nth(1)).unwrap_or_default();
    let rights = commands.lines().filter_map(|line| line.strip_prefix("ACL SETUSER clerk "));
    format!("{USER} {}", rights.collect::<Vec<_>>().join(" ").replace("lock:", "test-*:"))
}

/// Returns the URL of a Redis with the user in it.
#[must_use]
pub fn in_url(url: &str) -> String {
    let login = if tokens().is_some() { format!("://{USER}:{PASSWORD}@") } else { "://".to_owned() };
    url.replacen("://", &login, 1)
}

/// Checks that the Redis at `url` has refused nothing but a look at its configuration, which may show passwords.
pub fn check_permissions(url: &str) -> Result<()> {
    if tokens().is_some() {
        let Value::Array(refused) = given::redis(url, &["ACL", "LOG"])? else { bail!("the log is a list") };
        for entry in refused {
            let Value::Array(told) = entry else { bail!("an entry is a list") };
            let told = told.iter().map(Value::text).collect::<Vec<_>>().join(" ");
            ensure!(told.contains(" config"), "the page for operators lacks a right: {told}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::redis_user;

    #[test]
    fn the_page_lists_rights_on_redis() {
        for heading in ["# Redis permissions", "# Redlock permissions"] {
            let user = redis_user(heading);
            assert!(user.starts_with("clerk on >secret ~test-*:* resetchannels &test-*:* +info "), "{user}");
        }
    }
}
