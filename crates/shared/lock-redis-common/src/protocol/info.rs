//! Parses `INFO`, and checks that the server is safe for locks.

use lock_core::{Error, ErrorKind, Result};

pub(crate) const STILL_LOADING: &str = "the server is still loading its data; try again later";

pub(crate) const REPLICA: &str = "the server is a replica, which cannot grant locks; connect to the primary, or follow \
                                  failovers with a redis+sentinel:// or redis+cluster:// URL";

/// Checks that the server is a primary that has loaded its data and doesn't evict locks.
pub(crate) fn check(info: Option<&str>, accept_eviction: bool) -> Result<()> {
    if let Some(role) = fields(info, "role").next()
        && !fields(info, "role").any(|role| role == "master")
    {
        return Err(not_a_primary(role));
    }
    // Valkey has renamed the field.
    if fields(info, "redis_mode").chain(fields(info, "server_mode")).any(|mode| mode == "sentinel") {
        let message = "the server is a Sentinel, which doesn't store locks; connect to its primary with \
                       redis+sentinel://host:port/name";
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    // While a server is loading, it misreports its append-only file. It may be ready by the next request, and would
    // then be validated with the wrong information.
    if is_loading(info) {
        return Err(Error::new(ErrorKind::Unavailable, STILL_LOADING));
    }
    if accept_eviction {
        return Ok(());
    }
    let mut policies = fields(info, "maxmemory_policy").peekable();
    let reason = if info.is_none() {
        "cannot check the server's maxmemory-policy; allow INFO for this user"
    } else if policies.peek().is_none() {
        "the server's INFO response doesn't include maxmemory-policy; make sure that it is noeviction"
    } else if let Some(policy) = policies.find(|policy| *policy != "noeviction") {
        return Err(eviction_error(policy));
    } else {
        return Ok(());
    };
    Err(eviction_risk(reason))
}

pub(crate) fn eviction_error(policy: &str) -> Error {
    eviction_risk(&format!(
        "the server's maxmemory-policy is {policy}, which may delete locks that are held; set it to noeviction"
    ))
}

fn eviction_risk(reason: &str) -> Error {
    let message = format!("{reason}, or accept the risk by adding ?accept_eviction=true to the URL");
    Error::new(ErrorKind::UnsafeConfig, message)
}

/// Returns whether all servers in an `INFO` response are still loading their data.
pub(crate) fn is_loading(info: Option<&str>) -> bool {
    let mut loading = fields(info, "loading").peekable();
    loading.peek().is_some() && loading.all(|loading| loading == "1")
}

fn not_a_primary(role: &str) -> Error {
    if role == "slave" {
        return Error::new(ErrorKind::Unavailable, REPLICA);
    }
    // For example KeyDB's `active-replica`: two such servers grant the same key.
    let message = format!(
        "the server's role is {role}, so another server could grant the same locks; use a single primary"
    );
    Error::new(ErrorKind::UnsafeConfig, message)
}

/// Returns all values of the field `name` in an `INFO` response.
#[doc(hidden)]
pub fn fields<'a>(info: Option<&'a str>, name: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = info.unwrap_or_default().lines().filter_map(|line| line.split_once(':'));
    lines.filter(move |(field, _)| *field == name).map(|(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_primary_that_never_evicts_is_trusted() {
        let info =
            |role: &str, policy: &str| format!("# Server\r\nrole:{role}\r\nmaxmemory_policy:{policy}\r\n");
        assert!(check(Some(&info("master", "noeviction")), false).is_ok());
        for (response, kind) in [
            (Some(info("master", "allkeys-lru")), ErrorKind::UnsafeConfig),
            (Some(info("master", "noeviction") + &info("master", "volatile-ttl")), ErrorKind::UnsafeConfig),
            (Some("nothing".to_owned()), ErrorKind::UnsafeConfig),
            (None, ErrorKind::UnsafeConfig),
            (Some(info("slave", "noeviction")), ErrorKind::Unavailable),
            (Some(info("active-replica", "noeviction")), ErrorKind::UnsafeConfig),
            (Some("redis_mode:sentinel\r\n".to_owned()), ErrorKind::InvalidInput),
        ] {
            assert_eq!(check(response.as_deref(), false).unwrap_err().kind(), kind, "{response:?}");
        }
        assert!(check(None, true).is_ok());
        let with_loading = |loading: &str| info("master", "noeviction") + "loading:" + loading + "\r\n";
        let loading = check(Some(&with_loading("1")), true).unwrap_err();
        assert_eq!((loading.kind(), loading.to_string().as_str()), (ErrorKind::Unavailable, STILL_LOADING));
        // A cluster is accepted while one of its nodes is loading.
        assert!(check(Some(&(with_loading("1") + &with_loading("0"))), false).is_ok());
        let cluster_info = info("slave", "noeviction") + &info("master", "noeviction");
        assert!(check(Some(&cluster_info), false).is_ok());
        let message = check(Some("role:master\r\n"), false).unwrap_err().to_string();
        assert!(!message.contains("allow INFO"), "{message}");
        assert!(check(Some(&info("master", "allkeys-lru")), true).is_ok());
    }
}
