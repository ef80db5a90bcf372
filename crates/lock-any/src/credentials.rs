//! Usernames and passwords, which are either part of a URL or passed separately.

use std::fmt;

use lock_core::{__private::is_wrapping, Error, ErrorKind, Result};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// A percent-decoded username and password. `Debug` doesn't show the password.
// For `lock-bench`: it may change with any version.
#[doc(hidden)]
#[derive(Clone)]
pub struct Credentials {
    pub user: String,
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// Splits a server list into its credentials and the list without them. The password can also be passed separately.
/// Only the first server can have credentials: `[scheme://][user[:password]@]server[,server…]`
// For `lock-bench`: it may change with any version.
#[doc(hidden)]
pub fn split_credentials(
    servers: &str,
    separate_password: Option<&str>,
) -> Result<(Option<Credentials>, String)> {
    let Some((before, after)) = servers.rsplit_once('@') else {
        let message = "a password was given, but the URL has no username; add user@ before the first server";
        return if separate_password.is_some() {
            Err(invalid_input(message))
        } else {
            Ok((None, servers.to_owned()))
        };
    };
    let is_scheme =
        |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '+');
    let (scheme, userinfo) = match before.split_once("://") {
        Some((scheme, userinfo)) if is_scheme(scheme) => (format!("{scheme}://"), userinfo),
        _ => (String::new(), before),
    };
    // A second set of credentials, and the servers before it, would otherwise be parsed as part of the password.
    if userinfo
        .split_once('@')
        .is_some_and(|(_, rest)| rest.contains([',', ';', ' ']) || rest.contains("://"))
    {
        let message = "the credentials appear more than once; put them only before the first server, and \
                       write an @ in a password as %40";
        return Err(invalid_input(message));
    }
    let (user, password) = split_userinfo(userinfo, separate_password)?;
    let Some(password) = password.filter(|_| !user.is_empty()) else {
        return Err(invalid_input(
            "the credentials need both a username and a password, as in user:password@host",
        ));
    };
    Ok((Some(Credentials { user: decode(user), password }), format!("{scheme}{after}")))
}

/// Splits off the credentials, and passes the servers to `parse`.
///
/// Rejects `host:2181?ca=/run/job@1/ca`, in which the rest of the path would become the host.
pub(crate) fn parse_servers<T>(
    text: &str,
    separate_password: Option<&str>,
    parse: impl FnOnce(&str) -> Result<T>,
) -> Result<(Option<Credentials>, T)> {
    let query = split_query(text.rsplit_once('@').unwrap_or_default().0).1.to_ascii_lowercase();
    if ["ca=", "cert=", "key=", "password=", "pass=", "pwd="].iter().any(|name| query.contains(name)) {
        return Err(invalid_input(
            "the URL is ambiguous; write the credentials as user:password@host, an @ in a parameter as %40, and \
             a ? in a password as %3F",
        ));
    }
    let (credentials, servers) = split_credentials(text.trim_start_matches('/'), separate_password)?;
    Ok((credentials, parse(&servers)?))
}

/// Adds a password for a provider to replace, if the URL has only a username and its backend requires both.
pub(crate) fn with_placeholder(url: &str) -> String {
    let (scheme, rest) = url.trim_start_matches(is_wrapping).split_once(':').unwrap_or_default();
    // An access key ID never contains a `?`, but a username can.
    let (rest, query) = if scheme.eq_ignore_ascii_case("s3") { split_query(rest) } else { (rest, "") };
    let (before, servers) = rest.rsplit_once('@').unwrap_or_default();
    let user = before.strip_suffix(':').unwrap_or(before);
    let requires_both = matches!(&*scheme.to_ascii_lowercase(), "etcd" | "zk" | "zookeeper" | "s3");
    if requires_both && !user.is_empty() && !user.replacen("://", "", 1).contains(':') {
        format!("{scheme}:{user}:placeholder@{servers}{query}")
    } else {
        url.to_owned()
    }
}

/// Splits a URL before its first `?`.
pub(crate) fn split_query(url: &str) -> (&str, &str) {
    url.split_at(url.find('?').unwrap_or(url.len()))
}

/// Returns `url` with the percent-encoded `password` added to it.
pub(crate) fn insert_password(url: &str, password: &str) -> Result<String> {
    let encoded = utf8_percent_encode(password, NON_ALPHANUMERIC);
    let (scheme, rest) = url
        .split_once("://")
        .ok_or_else(|| invalid_input("invalid Redis URL: the scheme must be followed by `://`"))?;
    if scheme.to_ascii_lowercase().contains("unix") {
        let separator = if rest.contains('?') { '&' } else { '?' };
        return Ok(format!("{url}{separator}pass={encoded}"));
    }
    let (userinfo, server) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (user, _) = split_userinfo(userinfo, Some(password))?;
    Ok(format!("{scheme}://{user}:{encoded}@{server}"))
}

/// Splits `user[:password]`. The password can be in `userinfo` or passed separately, but not both.
fn split_userinfo<'a>(
    userinfo: &'a str,
    separate_password: Option<&str>,
) -> Result<(&'a str, Option<String>)> {
    let (user, inline) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    match (inline, separate_password) {
        ("", separate_password) => Ok((user, separate_password.map(str::to_owned))),
        (inline, None) => Ok((user, Some(decode(inline)))),
        (_, Some(_)) => Err(invalid_input("there are two passwords; remove the one in the URL")),
    }
}

pub(crate) fn invalid_input(message: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Decodes percent escapes. A `%` that doesn't start an escape is left as it is, as in Redis URLs.
fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_split_from_the_first_server() {
        for (servers, separate_password, credentials, rest) in [
            ("http://a:1,http://b:2", None, None, "http://a:1,http://b:2"),
            ("http://ann:s3cret@a:1,b:2", None, Some(("ann", "s3cret")), "http://a:1,b:2"),
            ("ann:p/w,@%2C%@a:1", None, Some(("ann", "p/w,@,%")), "a:1"),
            ("ann@a", Some("a b%20"), Some(("ann", "a b%20")), "a"),
        ] {
            let (actual, stripped) = split_credentials(servers, separate_password).unwrap();
            let actual = actual.as_ref().map(|credentials| (&*credentials.user, &*credentials.password));
            assert_eq!((actual, &*stripped), (credentials, rest), "{servers}");
        }
    }

    #[test]
    fn incomplete_or_duplicate_credentials_are_rejected() {
        for (servers, separate_password, cause) in [
            ("ann@a", None, "a username and a password"),
            (":secret@a", None, "a username and a password"),
            ("a", Some("secret"), "has no username"),
            ("ann:secret@a", Some("secret"), "two passwords"),
            ("http://ann:secret@a,http://ann:secret@b", None, "more than once"),
            ("ann:secret@a, ann:secret@b", None, "more than once"),
        ] {
            let error = split_credentials(servers, separate_password).expect_err(cause);
            assert!(error.to_string().contains(cause), "{error}");
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }

    #[test]
    fn separate_password_is_inserted_into_a_redis_url() {
        for (url, expected) in [
            ("redis://a/2", "redis://:s%2F%40@a/2"),
            ("redis://ann@a:1", "redis://ann:s%2F%40@a:1"),
            ("unix:///run/redis?db=1", "unix:///run/redis?db=1&pass=s%2F%40"),
        ] {
            assert_eq!(insert_password(url, "s/@").unwrap(), expected);
        }
        assert!(insert_password("redis://ann:secret@a", "other").is_err());
    }
}
