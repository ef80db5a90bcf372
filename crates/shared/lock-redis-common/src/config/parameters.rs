//! The query parameters of a Redis URL, in the spellings of the common Redis clients.

use std::borrow::Cow;

use lock_core::{
    __private::{misspelled_name, query_pairs},
    Result,
};
use percent_encoding::percent_decode_str;

use crate::error::invalid_input;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Parameter {
    AcceptEviction,
    Replicas,
    MaxTtl,
    Ca,
    Cert,
    Key,
    Protocol,
    Database,
    Username,
    Password,
    Node,
    PrimaryName,
    SentinelUsername,
    SentinelPassword,
    SentinelTls,
}

impl Parameter {
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match &*normalize(name) {
            "accepteviction" => Self::AcceptEviction,
            "replicas" => Self::Replicas,
            "maxttl" => Self::MaxTtl,
            "ca" | "cacert" | "sslcacerts" => Self::Ca,
            "cert" | "sslcertfile" => Self::Cert,
            "key" | "sslkeyfile" => Self::Key,
            "protocol" => Self::Protocol,
            "db" | "database" => Self::Database,
            "user" | "username" => Self::Username,
            "pass" | "password" => Self::Password,
            "node" | "addr" => Self::Node,
            "sentinelmasterid" | "sentinelservicename" | "servicename" | "mastername" | "masterset" => {
                Self::PrimaryName
            }
            "sentinelusername" => Self::SentinelUsername,
            "sentinelpassword" => Self::SentinelPassword,
            "sentineltls" | "sentinelssl" => Self::SentinelTls,
            _ => return None,
        })
    }
}

/// Removes the letter case and the separators, in which the clients differ.
pub(super) fn normalize(name: &str) -> String {
    name.trim().to_ascii_lowercase().replace(['_', '-'], "")
}

/// The `name=value` pairs that haven't been used yet.
#[derive(Default)]
pub(super) struct Parameters<'a>(Vec<(&'a str, Option<&'a str>)>);

impl<'a> Parameters<'a> {
    /// Adds the pairs of `query`, except those that the client library has `used`.
    pub(super) fn add(&mut self, query: &'a str, used: &[&str]) {
        self.0.extend(query_pairs(query).filter(|(name, _)| !used.contains(name)));
    }

    pub(super) fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Returns the pairs whose values aren't empty.
    pub(super) fn unused(&self) -> impl Iterator<Item = (&'a str, Cow<'a, str>)> {
        let values =
            self.0.iter().filter_map(|(name, value)| Some((*name, value.filter(|value| !value.is_empty())?)));
        values.map(|(name, value)| (name, percent_decode_str(value).decode_utf8_lossy()))
    }

    pub(super) fn contains(&self, parameter: Parameter) -> bool {
        self.name_of(parameter).is_some()
    }

    fn name_of(&self, parameter: Parameter) -> Option<&'a str> {
        self.0.iter().map(|(name, _)| *name).find(|name| Parameter::named(name) == Some(parameter))
    }

    pub(super) fn take_all(&mut self, parameter: Parameter) -> Result<Vec<String>> {
        let pairs = self.0.extract_if(.., |(name, _)| Parameter::named(name) == Some(parameter));
        pairs.map(|(_, value)| decode(value.unwrap_or_default())).collect()
    }

    /// Removes a parameter and returns its value, unless that is empty, as it is for an unset variable.
    pub(super) fn take(&mut self, parameter: Parameter) -> Result<Option<String>> {
        let Some(name) = self.name_of(parameter) else { return Ok(None) };
        let value = only(self.take_all(parameter)?, &format!("the `{name}` parameter"))?;
        if value.as_deref() == Some("") {
            tracing::warn!(parameter = name, "ignoring a parameter of the Redis URL that is empty");
            return Ok(None);
        }
        Ok(value)
    }

    pub(super) fn take_flag(&mut self, parameter: Parameter) -> Result<Option<bool>> {
        let Some(name) = self.name_of(parameter) else { return Ok(None) };
        match &*self.take(parameter)?.unwrap_or_default().to_ascii_lowercase() {
            "true" | "yes" | "on" | "1" => Ok(Some(true)),
            "false" | "no" | "off" | "0" => Ok(Some(false)),
            _ => Err(invalid_input(&format!("invalid Redis URL: write {name}=true or {name}=false"))),
        }
    }

    /// Rejects a typo that would select another database or weaken a guarantee, and warns about the other parameters,
    /// which may be meant for another client.
    pub(super) fn check_unused(self, server: &str) -> Result<()> {
        let important = ["replicas", "max_ttl", "database", "cacert", "ssl_ca_certs", "sentinel_tls"];
        if let Some(name) = self.unused().find_map(|(name, _)| misspelled_name(name, &important)) {
            return Err(invalid_input(&format!(
                "invalid Redis URL: a parameter is misspelled; write {name}="
            )));
        }
        for (name, value) in self.0 {
            // Anything else may be the rest of a password that contains an `&`.
            let is_name =
                value.is_some() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
            tracing::warn!(
                server,
                parameter = if is_name { name } else { "(not of the form name=value)" },
                "ignoring a parameter of the Redis URL that is unknown or doesn't apply to its scheme"
            );
        }
        Ok(())
    }
}

/// Returns the value of a setting that a URL can contain in several places.
pub(super) fn only(values: impl IntoIterator<Item = String>, what: &str) -> Result<Option<String>> {
    let mut values = values.into_iter();
    let first = values.next();
    if values.any(|other| Some(other) != first) {
        return Err(invalid_input(&format!(
            "invalid Redis URL: {what} has two different values; remove one"
        )));
    }
    Ok(first)
}

pub(super) fn decode(text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8().map(String::from);
    decoded.map_err(|_| {
        invalid_input("invalid Redis URL: it is not valid UTF-8 after percent-decoding; write `%` as %25")
    })
}
