//! The parameters at the end of a connection string. Errors never quote a value, which could be a secret.

use lock_core::{
    __private::{format_query, parse_query, query_pairs},
    Error, ErrorKind, Result,
};
use percent_encoding::{AsciiSet, CONTROLS};

#[cfg(feature = "tls")]
use crate::config::tls::Tls;
use crate::config::{Target, parse};

const NAMES: [&str; 5] = ["tls", "ca", "cert", "key", "acl"];

const RESERVED: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'\'').add(b'`').add(b'#').add(b'%').add(b'&').add(b'?').add(b'@');

/// Starts the parameters where a plain `?` is part of a name. No valid path contains `//`.
const SEPARATOR: &str = "//?";

pub(crate) const MISPLACED: &str = "the `?` is treated as part of a chroot or host name; to add parameters, \
                                    write `//?`, as in host:2281/shop//?ca=FILE";

/// Splits off the parameters. A string that can reach a server without being split keeps that meaning, so that it
/// refers to the same locks as in clients that have no parameters.
pub(super) fn split(text: &str) -> (&str, &str) {
    // The lines of a pasted key must not become host names, which messages show.
    let is_usable = !text.contains("-----BEGIN")
        && parse(text).is_ok_and(|(servers, _)| servers.iter().any(|server| !server.contains('?')));
    let is_query = |(before, _): &(&str, &str)| !is_usable && !before.replace("://", "").contains('/');
    let is_scheme = |before: &str| before.ends_with(':') && !before.contains('/');
    let separated = text.split_once(SEPARATOR).filter(|(before, _)| !is_scheme(before));
    separated.or(text.split_once('?').filter(is_query)).unwrap_or((text, ""))
}

/// Returns whether a part of `addresses` was probably meant as a parameter.
pub(crate) fn is_misplaced(addresses: &str) -> bool {
    addresses.split_once('?').is_some_and(|(_, rest)| rest.contains('='))
}

/// Returns whether `addresses` contains one of our parameters, which would then have no effect.
pub(crate) fn hides_parameter(addresses: &str) -> bool {
    let mut pairs = addresses.split(['?', '&']).skip(1).filter_map(|pair| pair.split_once('='));
    addresses.contains('?') && pairs.any(|(name, _)| NAMES.contains(&&*name.trim().to_ascii_lowercase()))
}

pub(super) fn apply(query: &str, mut target: Target) -> Result<Target> {
    if query_pairs(query).any(|(name, _)| matches!(&*name.to_ascii_lowercase(), "password" | "pass" | "pwd"))
    {
        return Err(invalid(
            "the password is in the wrong place; lockctl and lock-any accept zk://user:password@host",
        ));
    }
    let [tls, ca, cert, key, acl] = parse_query(query, NAMES).map_err(|problem| invalid(&problem))?;
    target.acl = acl;
    if cert.is_some() != key.is_some() {
        return Err(invalid("`cert` and `key` must be specified together"));
    }
    let has_files = ca.is_some() || cert.is_some();
    match (tls.map(|tls| tls.to_ascii_lowercase()).as_deref(), has_files) {
        (None | Some("false" | "0"), false) => Ok(target),
        (Some("false" | "0"), true) => Err(invalid("certificates require TLS; remove them or tls=false")),
        #[cfg(feature = "tls")]
        (None | Some("true" | "1"), _) => {
            let tls = ca.map(Tls::from_ca_file).unwrap_or_default();
            Ok(target.with_tls(match cert.zip(key) {
                Some((cert, key)) => tls.with_identity_files(cert, key),
                None => tls,
            }))
        }
        #[cfg(not(feature = "tls"))]
        (None | Some("true" | "1"), _) => Err(invalid(
            "it requires TLS, but this program was built without it; enable the `tls` feature of lock-zk, \
             or `zk-tls` of lock-any or lockctl",
        )),
        _ => Err(invalid("`tls` must be true or false")),
    }
}

pub(super) fn format(target: &Target) -> String {
    let mut pairs = vec![("tls", target.uses_tls().then(|| "true".to_owned()))];
    #[cfg(feature = "tls")]
    for (name, file) in target.tls.iter().flat_map(Tls::files) {
        pairs.push((name, Some(super::tls::display(file))));
    }
    pairs.push(("acl", target.acl.clone().filter(|acl| !acl.to_ascii_lowercase().contains("digest:"))));
    let (addresses, query) = (target.addresses(), format_query(pairs, RESERVED));
    let is_clear = !hides_parameter(addresses) && split(&format!("{addresses}{query}")).0 == addresses;
    if is_clear { query } else { format!("{SEPARATOR}{}", query.trim_start_matches('?')) }
}

fn invalid(problem: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("invalid ZooKeeper connection string: {problem}"))
        .without_effect()
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    #[test]
    fn parameters_are_separated_from_the_chroot() {
        for (text, addresses, query) in [
            (
                "'zk://a,b/shop//? ACL=auth::cdr,ip:10.0.0.0/8:r&'\r\n",
                "a,b/shop",
                "//?acl=auth::cdr,ip:10.0.0.0/8:r",
            ),
            ("a:1?acl=digest:ann:secret=:r", "a:1", ""),
            ("a/what?", "a/what?", ""),
            ("a/app?id=1", "a/app?id=1", ""),
            ("a/app?acl=x//?", "a/app?acl=x", "//?"),
            ("a,b:1?acl=x", "a,b:1", "?acl=x"),
            ("a,b//?acl=x", "a,b", "//?acl=x"),
            ("a/app?key=1//?acl=x", "a/app?key=1", "//?acl=x"),
            #[cfg(feature = "tls")]
            ("a?key=/k%40&cert='/c'&ca=/my ca", "a", "?tls=true&ca=/my%20ca&cert=/c&key=/k%40"),
        ] {
            let target = Target::new(text).unwrap();
            assert_eq!((target.addresses(), &*target.query()), (addresses, query));
        }
    }

    #[test]
    fn errors_name_the_problem_but_no_value() {
        for (text, problem) in [
            ("a?ssl=secret", "unknown parameter `ssl`"),
            ("zk://?acl=x", "a host is missing"),
            ("a?secret", "name=value"),
            ("a?tls=secret", "true or false"),
            ("a?tls=false&ca=/c", "require TLS"),
            ("a?key=secret", "together"),
            ("a?key=-----BEGIN secret", "not its contents"),
            ("a?ca=", "empty"),
            ("a?ca=/a&ca=/b", "more than once"),
            ("a/app?acl=secret,x", "write `//?`"),
            ("a/app?acl=secret", "write `//?`"),
            ("a/app/?id=1&TLS=true", "write `//?`"),
            ("a,b?ca=/secret", "write `//?`"),
        ] {
            lock_conformance::assert_rejected(Target::new(text), ErrorKind::InvalidInput, problem);
        }
    }

    #[test]
    fn every_accepted_string_round_trips() {
        let pieces = [
            "?acl=", "//?acl=", "?ca=/", "&acl=", "&tls=1", "/a", "?", "%", "%26", "%20", "%27", "=", "é",
            "+", "#",
        ];
        let mut rng = StdRng::seed_from_u64(63);
        let mut with_query = 0;
        for _ in 0..5000 {
            let text: String = (0..5).map(|_| *pieces.choose(&mut rng).unwrap()).collect();
            let Ok(target) = Target::new(&format!("a,b:1{text}")) else { continue };
            let again = Target::new(&format!("{}{}", target.addresses(), target.query())).unwrap();
            with_query += usize::from(!target.query().is_empty());
            assert_eq!(
                (again.query(), again.servers, again.acl),
                (target.query(), target.servers, target.acl)
            );
        }
        assert!(with_query > 100);
    }
}
