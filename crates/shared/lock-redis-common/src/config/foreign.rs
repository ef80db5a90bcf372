//! Rejects the parameters with which other Redis clients choose a database, a login or TLS.
//!
//! Ignoring one would connect to the wrong place, or without the requested security. Obeying it would move the locks
//! away from running clients that ignore it.

use lock_core::Result;
use redis::Client;

use crate::{
    config::{
        parameters::{Parameter, Parameters, normalize},
        server::{tcp_address, uses_tls},
    },
    error::invalid_input,
};

pub(super) const NEEDS_TLS: &str = "a parameter requires TLS; start the URL with rediss instead of redis";

/// Fails if one of the unused `parameters` contradicts the settings of `client`.
pub(super) fn check(parameters: &Parameters<'_>, client: &Client) -> Result<()> {
    match parameters.unused().find_map(|(name, value)| contradiction(name, &value, client)) {
        Some(problem) => Err(invalid_input(&format!("invalid Redis URL: {problem}"))),
        None => Ok(()),
    }
}

/// The result quotes neither the name nor the value, because both can be a part of a password.
fn contradiction(name: &str, value: &str, client: &Client) -> Option<&'static str> {
    let (settings, address) = (client.get_connection_info().redis_settings(), tcp_address(client));
    let (agrees, problem) = match (Parameter::named(name), &*normalize(name)) {
        (Some(Parameter::Database), _) | (_, "dbindex") => (
            value.parse() == Ok(settings.db()),
            "a parameter can't select the database; write redis://host/2 or unix:///path?db=2",
        ),
        (Some(Parameter::Username | Parameter::Password), _) => (
            [settings.username().or(Some("default")), settings.password()].contains(&Some(value)),
            "a parameter can't contain the login; write redis://user:password@host or \
             unix:///path?user=user&pass=password",
        ),
        (Some(_), _) => return None,
        (_, "host" | "port" | "path") => (
            address.is_some_and(|(host, port)| value == host || value.parse() == Ok(port)),
            "a parameter can't contain the address; write redis://host:port or unix:///path",
        ),
        (_, "sslcapath" | "sslcadata" | "sslca" | "cafile") => {
            (false, "specify the CA certificates as ca=FILE")
        }
        (_, name) if ["ssl", "tls", "verifypeer"].iter().any(|word| name.contains(word)) => {
            let is_off =
                ["false", "no", "off", "0", "none", "cert_none"].contains(&&*value.to_ascii_lowercase());
            (is_off || uses_tls(client), NEEDS_TLS)
        }
        _ => return None,
    };
    (!agrees).then_some(problem)
}
