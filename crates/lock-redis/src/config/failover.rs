//! The settings of failover mode.

use std::time::Duration;

use lock_core::{Options, Result};

use crate::{
    config::parameters::{Parameter, Parameters},
    error::invalid_input,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailoverMode {
    /// The number of servers besides the primary.
    pub(crate) replicas: u8,
    /// The longest TTL of any client.
    pub(crate) max_ttl: Duration,
}

impl FailoverMode {
    pub(super) fn new(replicas: u8, max_ttl: Duration) -> Result<Self> {
        if replicas == 0 {
            return Err(invalid_input("failover mode requires at least one replica, but replicas is 0"));
        }
        if !(Options::MIN_TTL..=Options::MAX_TTL).contains(&max_ttl) {
            return Err(invalid_input(&format!("max_ttl is {max_ttl:?}; it must be from 50 ms to 24 h")));
        }
        Ok(Self { replicas, max_ttl })
    }

    /// An empty value is an error, because an unset variable must not turn the mode off.
    pub(super) fn take_from(parameters: &mut Parameters<'_>) -> Result<Option<Self>> {
        if !parameters.contains(Parameter::Replicas) && !parameters.contains(Parameter::MaxTtl) {
            return Ok(None);
        }
        let invalid = |needed: &str| {
            invalid_input(&format!(
                "invalid Redis URL: failover mode requires {needed}, as in ?replicas=2&max_ttl=10s"
            ))
        };
        if !parameters.contains(Parameter::Replicas) || !parameters.contains(Parameter::MaxTtl) {
            return Err(invalid("both replicas and max_ttl (in a shell, quote the URL)"));
        }
        let replicas = parameters.take(Parameter::Replicas)?.unwrap_or_default();
        let replicas = replicas.trim().parse().map_err(|_| invalid("a number of replicas from 1 to 255"))?;
        let max_ttl = parameters.take(Parameter::MaxTtl)?.unwrap_or_default().to_ascii_lowercase();
        let max_ttl = humantime::parse_duration(&max_ttl).map_err(|_| invalid("max_ttl with a unit"))?;
        Ok(Some(Self { replicas, max_ttl }))
    }

    pub(crate) fn to_query(self) -> String {
        let max_ttl = humantime::format_duration(self.max_ttl).to_string().replace(' ', "");
        format!("replicas={}&max_ttl={max_ttl}", self.replicas)
    }

    pub(crate) fn check_ttl(self, ttl: Duration) -> Result<()> {
        if ttl <= self.max_ttl {
            return Ok(());
        }
        Err(invalid_input(&format!(
            "the TTL of {ttl:?} is longer than max_ttl, which is {:?}; shorten the TTL, or first raise max_ttl on \
             all clients",
            self.max_ttl
        )))
    }
}
