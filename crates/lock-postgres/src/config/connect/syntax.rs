//! Splits a connection string into parameters, using libpq's two formats: a URL, or `key=value` pairs.

use std::{iter::Peekable, str::Chars};

use lock_core::{
    __private::{percent_decode_strictly, query_pairs},
    Result,
};
use percent_encoding::percent_decode_str;

use super::{
    errors::invalid,
    parameters::{Parameters, is_known, is_name},
};

const FORMATS: &str = "expected postgres://USER:PASSWORD@HOST:PORT/DATABASE, or key=value pairs such as `host=HOST dbname=DATABASE`";

/// How to read `postgres://user:a@b/c@d`, which is valid in two ways.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AmbiguousAt {
    /// The host is `b` and the database is `c@d`, as in libpq.
    InDatabase,
    /// The password is `a@b/c` and the host is `d`, as in the other URLs that `lock-any` accepts.
    InPassword,
}

pub(super) fn parse(input: &str, ambiguous: AmbiguousAt) -> Result<Parameters> {
    let text: &str = input.trim_matches(|c| is_blank(c) || is_quote(c));
    let is_scheme = |scheme: &str| scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+:_-".contains(c));
    match text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
        Some((scheme, rest)) => url(&scheme.to_ascii_lowercase(), rest, ambiguous),
        None if is_npgsql(text) => Err(invalid(
            "the .NET format with semicolons is not supported; write `host=HOST port=PORT dbname=DATABASE user=USER`",
        )),
        None if text.contains('=') => pairs(unquoted(input)),
        None if text.is_empty() => Err(invalid(&format!("it is empty; {FORMATS}"))),
        None => Err(invalid(&format!("it doesn't start with a scheme and `://`; {FORMATS}"))),
    }
}

fn is_blank(character: char) -> bool {
    character.is_whitespace() || character.is_control() || character == '\u{feff}'
}

fn is_quote(character: char) -> bool {
    matches!(character, '"' | '\'')
}

/// Removes the quotes around the whole string, but not the one that closes the last value.
fn unquoted(input: &str) -> &str {
    let mut text: &str = input.trim_matches(is_blank);
    while let Some(quote) = text.chars().next().filter(|first| is_quote(*first)) {
        text = text[1..].strip_suffix(quote).unwrap_or(&text[1..]).trim_matches(is_blank);
    }
    text
}

fn is_npgsql(text: &str) -> bool {
    const KEYS: [&str; 8] = ["host", "server", "port", "database", "username", "user id", "user", "password"];
    let keys = text.split(';').filter_map(|pair| Some(pair.split_once('=')?.0.trim()));
    keys.filter(|key| KEYS.iter().any(|known| known.eq_ignore_ascii_case(key))).count() > 1
}

fn pairs(text: &str) -> Result<Parameters> {
    let skip_spaces = |rest: &mut Peekable<Chars<'_>>| while rest.next_if(|c| c.is_whitespace()).is_some() {};
    let mut parameters = Parameters::default();
    let mut rest: Peekable<Chars<'_>> = text.chars().peekable();
    while rest.peek().is_some() {
        let name: String = std::iter::from_fn(|| rest.next_if(|c| *c != '=' && !c.is_whitespace())).collect();
        skip_spaces(&mut rest);
        if rest.next() != Some('=') {
            return Err(invalid(
                "a word is not followed by `=`; put values that contain spaces in single quotes",
            ));
        }
        skip_spaces(&mut rest);
        let is_quoted = rest.next_if_eq(&'\'').is_some();
        let mut value = String::new();
        loop {
            match rest.next() {
                Some('\\') => value.extend(rest.next()),
                Some('\'') if is_quoted => break,
                Some(character) if is_quoted || !character.is_whitespace() => value.push(character),
                None if is_quoted => return Err(invalid("a quoted value has no closing quote")),
                _ => break,
            }
        }
        parameters.push(&name, value);
        skip_spaces(&mut rest);
    }
    Ok(parameters)
}

/// Parses a URL, of which `rest` is the part after `://`.
fn url(scheme: &str, rest: &str, ambiguous: AmbiguousAt) -> Result<Parameters> {
    // SQLAlchemy appends the driver, as in `postgresql+psycopg`.
    let database_system: &str = scheme.trim_start_matches("jdbc:").split('+').next().unwrap_or_default();
    if !matches!(database_system, "postgres" | "postgresql") {
        return Err(invalid(&format!("the scheme must be postgres or postgresql; {FORMATS}")));
    }
    if scheme.ends_with("+ssl") || scheme.ends_with("+tls") {
        return Err(invalid("the scheme can't select TLS; write postgres://, and add sslmode=verify-full"));
    }
    let (credentials, location) = split_credentials(rest, ambiguous)?;
    let (location, query) = location.split_once('?').unwrap_or((location, ""));
    let (hosts, database) = location.split_once('/').unwrap_or((location, ""));
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (hosts, ports) = split_hosts(hosts).ok_or_else(|| {
        invalid("expected HOST or HOST:PORT with a numeric port, and IPv6 addresses in brackets, as in [::1]:5432")
    })?;

    let mut parameters = Parameters::default();
    for (name, value) in [("password", password), ("user", user), ("host", &hosts), ("dbname", database)] {
        if !value.is_empty() {
            parameters.push(name, decoded(value));
        }
    }
    if !hosts.is_empty() || !ports.is_empty() {
        parameters.push("port", decoded(&ports));
    }
    for (name, value) in query_pairs(query) {
        let value =
            value.ok_or_else(|| invalid("a URL parameter has no `=`; write `&` inside a value as %26"))?;
        if let Some(setting) = server_setting(name, value) {
            parameters.server_settings.extend(setting);
            continue;
        }
        match &*String::from_utf8_lossy(&decoded(name)) {
            // A schema name with a malformed escape is used exactly as it is written.
            "schema" => parameters.push("schema", &*percent_decode_strictly(value).unwrap_or(value.into())),
            // For JDBC, `ssl=true` includes verification. For libpq, it doesn't.
            "ssl" if value.eq_ignore_ascii_case("true") && scheme.starts_with("jdbc:") => {
                parameters.push("ssl", "verify-full")
            }
            name => parameters.push(name, decoded(value)),
        }
    }
    Ok(parameters)
}

/// Translates sqlx's `options[NAME]=VALUE` into ` -c NAME=VALUE`. Returns `None` for any other parameter.
fn server_setting(name: &str, value: &str) -> Option<Vec<u8>> {
    let name = String::from_utf8(decoded(name)).ok()?;
    let name = name.strip_prefix("options[")?.strip_suffix(']').filter(|name| is_name(name))?;
    let mut setting = format!(" -c {name}=").into_bytes();
    // Unlike libpq, sqlx reads `+` as a space.
    for byte in decoded(&value.replace('+', " ")) {
        if byte.is_ascii_whitespace() || byte == b'\\' {
            setting.push(b'\\');
        }
        setting.push(byte);
    }
    Some(setting)
}

/// Splits `rest` at the `@` that ends the credentials.
///
/// Users don't always percent-encode, so both the password and parameter values can contain `@`, `/` and `?`. The
/// credentials end at the last `@` before the first known parameter.
fn split_credentials(rest: &str, ambiguous: AmbiguousAt) -> Result<(&str, &str)> {
    let name_after = |index: usize| rest[index + 1..].split_once('=').map_or("", |(name, _)| name);
    let mut separators = rest.match_indices(['?', '&']).map(|(index, _)| index);
    let is_parameter = |name: &str| is_known(name) || server_setting(name, "").is_some();
    let end = separators.find(|index| is_parameter(name_after(*index))).unwrap_or(rest.len());
    let Some(last) = rest[..end].rfind('@') else { return Ok(("", rest)) };
    let credentials: &str = &rest[..last];

    // The `@` may also be in the value of an unknown parameter. A wrong guess would send the password to another host.
    for (index, _) in credentials.match_indices('?').filter(|(index, _)| credentials[*index..].contains('='))
    {
        let location: &str = credentials[..index].rsplit('@').next().unwrap_or_default();
        if is_name(name_after(index)) && split_hosts(location.split('/').next().unwrap_or_default()).is_some()
        {
            return Err(invalid(
                "cannot tell whether an `@` ends the password or belongs to an unknown parameter; percent-encode the \
                 password, or remove the parameter",
            ));
        }
    }
    if ambiguous == AmbiguousAt::InDatabase
        && let Some((credentials, location)) = rest.split_once('@')
        && let Some((hosts, database)) = location.split('?').next().unwrap_or_default().split_once('/')
        && database.contains('@')
        && !database.contains(['/', ':'])
        && !hosts.contains('@')
        && split_hosts(hosts).is_some()
    {
        return Ok((credentials, location));
    }
    Ok((credentials, &rest[last + 1..]))
}

/// Splits `a:1,[::1]` into the lists `a,::1` and `1,`. Returns `None` if a port is malformed.
fn split_hosts(list: &str) -> Option<(String, String)> {
    let mut hosts: Vec<&str> = Vec::new();
    let mut ports: Vec<&str> = Vec::new();
    for entry in list.split(',') {
        let (host, port) = match entry.strip_prefix('[') {
            Some(bracketed) => match bracketed.split_once(']')? {
                (host, "") => (host, ""),
                (host, port) => (host, port.strip_prefix(':')?),
            },
            None => entry.split_once(':').unwrap_or((entry, "")),
        };
        if !decoded(port).iter().all(u8::is_ascii_digit) {
            return None;
        }
        hosts.push(host);
        ports.push(port);
    }
    Some((hosts.join(","), ports.join(",")))
}

/// Decodes percent escapes. A `%` that doesn't start an escape is left as it is.
fn decoded(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}
