//! Users and passwords, in an address or beside it.

use lock_core::{Error, ErrorKind, Result};
use percent_encoding::{NON_ALPHANUMERIC, PercentEncode, percent_decode_str, utf8_percent_encode};

pub(crate) struct Login {
    pub(crate) user: String,
    pub(crate) password: String,
}

/// Takes the login out of a list of servers, and adds the password `beside` the address, if there is one. Only the
/// first server may have a login: `[scheme://][user[:password]@]server[,server…]`
pub(crate) fn take(servers: &str, beside: Option<&str>) -> Result<(Option<Login>, String)> {
    let Some((before, after)) = servers.rsplit_once('@') else {
        let refusal = "a password was given, but the URL has no username; add user@ before the first server";
        return if beside.is_some() { Err(refused(refusal)) } else { Ok((None, servers.to_owned())) };
    };
    let is_scheme =
        |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '+');
    let (scheme, login) = match before.split_once("://") {
        Some((scheme, login)) if is_scheme(scheme) => (format!("{scheme}://"), login),
        _ => (String::new(), before),
    };
    // A second login would be read as a part of the password, together with the servers before the login.
    if login.split_once('@').is_some_and(|(_, rest)| rest.contains([',', ';', ' ']) || rest.contains("://")) {
        let refusal = "the credentials appear more than once; put them only before the first server, and \
                       write an @ in a password as %40";
        return Err(refused(refusal));
    }
    let (user, password) = one_password(login, beside)?;
    let Some(password) = password.filter(|_| !user.is_empty()) else {
        return Err(refused("the credentials need both a username and a password, as in user:password@host"));
    };
    Ok((Some(Login { user: decoded(user), password }), format!("{scheme}{after}")))
}

pub(crate) fn put(address: &str, password: &str) -> Result<String> {
    let encoded: PercentEncode<'_> = utf8_percent_encode(password, NON_ALPHANUMERIC);
    let (scheme, rest) = address
        .split_once("://")
        .ok_or_else(|| refused("invalid Redis URL: the scheme must be followed by `://`"))?;
    if scheme.to_ascii_lowercase().contains("unix") {
        let separator = if rest.contains('?') { '&' } else { '?' };
        return Ok(format!("{address}{separator}pass={encoded}"));
    }
    let (login, server) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (user, _) = one_password(login, Some(password))?;
    Ok(format!("{scheme}://{user}:{encoded}@{server}"))
}

/// Splits a login into user and password. The password may stand in the login or `beside` the address, but not in both.
fn one_password<'a>(login: &'a str, beside: Option<&str>) -> Result<(&'a str, Option<String>)> {
    let (user, within) = login.split_once(':').unwrap_or((login, ""));
    match (within, beside) {
        ("", beside) => Ok((user, beside.map(str::to_owned))),
        (within, None) => Ok((user, Some(decoded(within)))),
        (_, Some(_)) => Err(refused("there are two passwords; remove the one in the URL")),
    }
}

fn refused(message: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, message).without_effect()
}

/// Decodes percent escapes. A `%` that doesn't start an escape stands for itself, as in Redis URLs.
fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_taken_out_of_the_first_server() {
        for (servers, beside, login, rest) in [
            ("http://a:1,http://b:2", None, None, "http://a:1,http://b:2"),
            ("http://ann:s3cret@a:1,b:2", None, Some(("ann", "s3cret")), "http://a:1,b:2"),
            ("ann:p/w,@%2C%@a:1", None, Some(("ann", "p/w,@,%")), "a:1"),
            ("ann@a", Some("a b%20"), Some(("ann", "a b%20")), "a"),
        ] {
            let (found, without) = take(servers, beside).unwrap();
            let found = found.as_ref().map(|login| (&*login.user, &*login.password));
            assert_eq!((found, &*without), (login, rest), "{servers}");
        }
    }

    #[test]
    fn what_is_half_a_login_or_two_is_named() {
        for (servers, beside, cause) in [
            ("ann@a", None, "a username and a password"),
            (":secret@a", None, "a username and a password"),
            ("a", Some("secret"), "has no username"),
            ("ann:secret@a", Some("secret"), "two passwords"),
            ("http://ann:secret@a,http://ann:secret@b", None, "more than once"),
            ("ann:secret@a, ann:secret@b", None, "more than once"),
        ] {
            let error = take(servers, beside).err().expect(cause);
            assert!(error.to_string().contains(cause), "{error}");
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }

    #[test]
    fn a_password_beside_an_address_of_redis_goes_into_it() {
        for (address, with) in [
            ("redis://a/2", "redis://:s%2F%40@a/2"),
            ("redis://ann@a:1", "redis://ann:s%2F%40@a:1"),
            ("unix:///run/redis?db=1", "unix:///run/redis?db=1&pass=s%2F%40"),
        ] {
            assert_eq!(put(address, "s/@").unwrap(), with);
        }
        assert!(put("redis://ann:secret@a", "other").is_err());
    }
}
