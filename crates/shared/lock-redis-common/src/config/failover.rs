//! The URL parameters `replicas` and `max_ttl`, which state what a server can't know after it has lost its data.

use std::time::Duration;

use lock_core::{Error, ErrorKind, Options, Result};

use crate::{
    config::parameters::{Parameter, Parameters},
    error::invalid_input,
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FailoverSettings {
    /// The least number of servers besides the primary.
    pub(crate) replicas: Option<u8>,
    /// The longest TTL of any client.
    pub(crate) max_ttl: Option<Duration>,
}

impl FailoverSettings {
    /// An empty value is an error, because an unset variable must not weaken the guarantee.
    pub(super) fn take_from(parameters: &mut Parameters<'_>) -> Result<Self> {
        let invalid = |example: &str| invalid_input(&format!("invalid Redis URL: expected {example}"));
        let mut take = |parameter| {
            let is_present = parameters.contains(parameter);
            parameters.take(parameter).map(|value| is_present.then(|| value.unwrap_or_default()))
        };
        let replicas = take(Parameter::Replicas)?.map(|text| text.trim().parse()).transpose();
        let max_ttl =
            take(Parameter::MaxTtl)?.map(|text| humantime::parse_duration(&text.to_ascii_lowercase()));
        Ok(Self {
            replicas: replicas
                .map_err(|_| invalid("a number of replicas from 1 to 255, as in replicas=2"))?,
            max_ttl: max_ttl.transpose().map_err(|_| invalid("max_ttl with a unit, as in max_ttl=60s"))?,
        })
    }

    pub(crate) fn check(self, is_cluster: bool) -> Result<Self> {
        match (self.replicas, self.max_ttl) {
            (Some(0), _) => {
                Err(invalid_input("replicas is 0; require at least one replica, or remove the setting"))
            }
            (Some(_), _) if is_cluster => {
                let message = "Redis Cluster doesn't support a minimum number of replicas; remove `replicas`";
                Err(Error::new(ErrorKind::Unsupported, message).without_effect())
            }
            (_, Some(max_ttl)) if !(Options::MIN_TTL..=Options::MAX_TTL).contains(&max_ttl) => {
                Err(invalid_input(&format!("max_ttl is {max_ttl:?}; it must be from 50 ms to 24 h")))
            }
            _ => Ok(self),
        }
    }

    pub(super) fn to_query(self) -> impl Iterator<Item = String> {
        let max_ttl =
            self.max_ttl.map(|ttl| format!("max_ttl={}", humantime::format_duration(ttl)).replace(' ', ""));
        self.replicas.map(|replicas| format!("replicas={replicas}")).into_iter().chain(max_ttl)
    }

    /// Returns the TTL that a pause must outlast for a client with this `ttl`.
    pub(crate) fn longest_ttl(self, ttl: Duration) -> Result<Duration> {
        match self.max_ttl {
            Some(max_ttl) if ttl > max_ttl => Err(invalid_input(&format!(
                "the TTL of {ttl:?} is longer than max_ttl, which is {max_ttl:?}; shorten the TTL, or first raise \
                 max_ttl on all clients"
            ))),
            max_ttl => Ok(max_ttl.unwrap_or(ttl)),
        }
    }
}
