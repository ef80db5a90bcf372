//! The parameters of a connection string, and the names that are recognized.
//!
//! Errors never quote a value, because a typo can move the password into any of them.

use std::str::FromStr;

use lock_core::{Error, Result};

use super::errors::invalid;

/// Parameters that affect the connection, with the environment variable that provides the default, if there is one.
pub(super) const SUPPORTED: &[(&str, Option<&str>)] = &[
    ("application_name", Some("PGAPPNAME")),
    ("channel_binding", Some("PGCHANNELBINDING")),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT")),
    ("currentSchema", None),
    ("dbname", Some("PGDATABASE")),
    ("fallback_application_name", None),
    ("gssencmode", Some("PGGSSENCMODE")),
    ("host", Some("PGHOST")),
    ("hostaddr", Some("PGHOSTADDR")),
    ("keepalives", None),
    ("keepalives_count", None),
    ("keepalives_idle", None),
    ("keepalives_interval", None),
    ("keepalives_retries", None),
    ("load_balance_hosts", Some("PGLOADBALANCEHOSTS")),
    ("options", Some("PGOPTIONS")),
    ("passfile", Some("PGPASSFILE")),
    ("password", Some("PGPASSWORD")),
    ("pool_mode", None),
    ("port", Some("PGPORT")),
    ("requiressl", Some("PGREQUIRESSL")),
    ("schema", None),
    ("search_path", None),
    ("ssl", None),
    ("ssl_max_protocol_version", Some("PGSSLMAXPROTOCOLVERSION")),
    ("ssl_min_protocol_version", Some("PGSSLMINPROTOCOLVERSION")),
    ("sslcert", Some("PGSSLCERT")),
    ("sslcertmode", Some("PGSSLCERTMODE")),
    ("sslkey", Some("PGSSLKEY")),
    ("sslmode", Some("PGSSLMODE")),
    ("sslnegotiation", Some("PGSSLNEGOTIATION")),
    ("sslrootcert", Some("PGSSLROOTCERT")),
    ("sslsni", Some("PGSSLSNI")),
    ("target_session_attrs", None),
    ("tcp_user_timeout", None),
    ("user", Some("PGUSER")),
];

/// libpq parameters that are not implemented, and that would be unsafe to ignore.
pub(super) const UNSUPPORTED: &[(&str, Option<&str>)] = &[
    ("require_auth", Some("PGREQUIREAUTH")),
    ("requirepeer", Some("PGREQUIREPEER")),
    ("service", Some("PGSERVICE")),
    ("sslcrl", Some("PGSSLCRL")),
    ("sslcrldir", Some("PGSSLCRLDIR")),
    ("sslpassword", None),
];

/// Parameters that affect neither security nor the location of the lock table.
const IGNORED: &[&str] = &[
    // libpq
    "client_encoding",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "sslcompression",
    // Prisma
    "connection_limit",
    "pgbouncer",
    "pool_timeout",
    "socket_timeout",
    "statement_cache_size",
    // Go drivers and tools
    "binary_parameters",
    "default_query_exec_mode",
    "pool_health_check_period",
    "pool_max_conn_idle_time",
    "pool_max_conn_lifetime",
    "pool_max_conns",
    "pool_min_conns",
    "statement_cache_capacity",
    "x-migrations-table",
    "x-multi-statement",
    // JDBC
    "ApplicationName",
    "connectTimeout",
    "prepareThreshold",
    "reWriteBatchedInserts",
    "tcpKeepAlive",
    // Other drivers, frameworks and hosting services
    "TimeZone",
    "charset",
    "encoding",
    "pool",
    "pool_size",
    "prepared_statement_cache_size",
    "prepared_statements",
    "serverVersion",
    "statement-cache-capacity",
    "statement_timeout",
    "supa",
    "timezone",
    "uselibpqcompat",
    "workaround",
];

/// Translates the other names that sqlx has for libpq's parameters.
fn libpq_name(name: &str) -> &str {
    match name {
        "ssl-mode" => "sslmode",
        "ssl-ca" | "ssl-root-cert" => "sslrootcert",
        "ssl-cert" => "sslcert",
        "ssl-key" => "sslkey",
        name => name,
    }
}

pub(super) fn is_known(name: &str) -> bool {
    let name = libpq_name(name);
    IGNORED.contains(&name) || SUPPORTED.iter().chain(UNSUPPORTED).any(|(known, _)| *known == name)
}

/// Returns whether `text` has the form of a parameter name.
pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-.[]".contains(c))
}

struct Parameter {
    name: String,
    /// Bytes, because a password does not have to be valid UTF-8.
    value: Vec<u8>,
    /// The environment variable that provided the value.
    variable: Option<&'static str>,
}

/// Parameters in the order in which they were written. If a name is repeated, the last value applies.
#[derive(Default)]
pub(super) struct Parameters {
    list: Vec<Parameter>,
    /// What sqlx's `options[NAME]` parameters add to `options`, wherever that comes from.
    pub(super) server_settings: Vec<u8>,
}

impl Parameters {
    pub(super) fn push(&mut self, name: &str, value: impl Into<Vec<u8>>) {
        self.list.push(Parameter { name: libpq_name(name).to_owned(), value: value.into(), variable: None });
    }

    pub(super) fn push_variable(&mut self, name: &str, value: String, variable: &'static str) {
        self.list.push(Parameter { name: name.to_owned(), value: value.into(), variable: Some(variable) });
    }

    pub(super) fn append_server_settings(&mut self) {
        if !self.server_settings.is_empty() {
            let options =
                [self.get("options").unwrap_or_default().as_bytes(), &self.server_settings].concat();
            self.push("options", options.trim_ascii_start());
        }
    }

    fn last(&self, name: &str) -> Option<&Parameter> {
        self.list.iter().rfind(|parameter| parameter.name == name)
    }

    /// Returns whether `name` is present, even with an empty value.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.last(name).is_some()
    }

    pub(super) fn is_from_variable(&self, name: &str) -> bool {
        self.last(name).is_some_and(|parameter| parameter.variable.is_some())
    }

    /// Returns every value of `name`, including empty ones.
    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        let matching = self.list.iter().filter(|parameter| parameter.name == name);
        matching.filter_map(|parameter| str::from_utf8(&parameter.value).ok()).collect()
    }

    /// Returns the value of `name`, unless it is empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).pop().filter(|value| !value.is_empty())
    }

    pub(super) fn password(&self) -> Option<&[u8]> {
        self.last("password").map(|parameter| &parameter.value[..]).filter(|value| !value.is_empty())
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let parse = |value: &str| value.trim().parse().map_err(|_| self.invalid(name, "an integer"));
        self.get(name).map(parse).transpose()
    }

    /// Looks up the value of `name` in `choices`. An empty value is an error, so that `sslmode=$UNSET` is noticed.
    pub(super) fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let Some(parameter) = self.last(name) else { return Ok(None) };
        match choices.iter().find(|(word, _)| word.as_bytes().eq_ignore_ascii_case(&parameter.value)) {
            Some((_, choice)) => Ok(Some(*choice)),
            None => {
                let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
                Err(self.invalid(name, &format!("one of: {}", words.join(", "))))
            }
        }
    }

    /// Returns the error for a value of `name` that is not what was `expected`.
    pub(super) fn invalid(&self, name: &str, expected: &str) -> Error {
        invalid(&format!("{} must be {expected}", self.label(name)))
    }

    fn label(&self, name: &str) -> String {
        match self.last(name).and_then(|parameter| parameter.variable) {
            Some(variable) => format!("`{name}` (set by {variable})"),
            None => format!("`{name}`"),
        }
    }

    /// Rejects unknown and unsupported parameters, and values that accidentally include a password.
    pub(super) fn check(&self) -> Result<()> {
        let mut previous = "";
        for Parameter { name, value, .. } in &self.list {
            if !is_known(name) {
                return Err(self.unknown(name, previous));
            }
            if UNSUPPORTED.iter().any(|(unsupported, _)| unsupported == name) && !value.is_empty() {
                let label: String = self.label(name);
                let advice = match name.as_str() {
                    // The service usually names the host, so only removing it would select another server.
                    "service" => "replace it with the parameters from the service file",
                    _ => "remove it to connect without it",
                };
                return Err(invalid(&format!("{label} is not supported; {advice}")));
            }
            if name != "password" {
                let text = str::from_utf8(value).map_err(|_| self.invalid(name, "valid UTF-8"))?;
                if text.contains('\0') {
                    return Err(self.invalid(name, "free of NUL characters"));
                }
                // In `user= password=secret`, the user is `password=secret`, which the server would quote.
                let text = text.to_ascii_lowercase().replace(char::is_whitespace, "");
                let has_url = text.contains("://") && name != "application_name";
                // The name of a custom server setting in `options`, such as `app.password`, always has a dot.
                let has_password = ["password=", "pwd="]
                    .iter()
                    .flat_map(|key| text.match_indices(key))
                    .any(|(index, _)| name != "options" || !text[..index].ends_with(['.', '_']));
                if has_password || has_url && name != "options" {
                    return Err(invalid(&format!(
                        "the value of {} contains another parameter or a URL; check for an empty value or a wrong \
                         separator",
                        self.label(name)
                    )));
                }
            }
            previous = name;
        }
        Ok(())
    }

    fn unknown(&self, name: &str, previous: &str) -> Error {
        if previous.ends_with("password") {
            invalid(&format!(
                "unknown parameter after `{previous}` (not shown, because it may be part of the password); remove it, \
                 or quote or percent-encode the password"
            ))
        } else if is_name(name) && self.list.iter().any(|parameter| is_known(&parameter.name)) {
            invalid(&format!("unknown parameter `{name}`; correct its spelling or remove it"))
        } else {
            invalid("unknown parameter; expected names such as host, port, dbname and user")
        }
    }
}
