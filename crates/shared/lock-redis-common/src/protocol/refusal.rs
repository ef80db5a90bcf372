//! The errors with which `check_server.lua` refuses a request.

use std::time::Duration;

use lock_core::{Error, ErrorKind};
use redis::RedisError;

use crate::protocol::info::eviction_error;

/// Why the gate has refused a request. The request had no effect.
pub(crate) enum Refusal {
    /// The server needs proof that it is still the primary.
    Term(Sample),
    Pause {
        remaining: Duration,
        cause: &'static str,
        is_new: bool,
    },
    Eviction {
        policy: String,
    },
}

/// A moment in a primary's replication stream. Evidence from after that moment renews the term.
pub(crate) struct Sample {
    pub(crate) server_id: String,
    pub(crate) time: String,
    pub(crate) offset: String,
    /// If this isn't zero, the server accepts the request when it is sent again.
    pub(crate) term_left: Duration,
    expected_replicas: usize,
    pub(crate) online_replicas: usize,
}

impl Refusal {
    pub(crate) fn parse(error: &RedisError) -> Option<Self> {
        let words: Vec<&str> = error.detail()?.split(' ').collect();
        let millis = |word: &str| word.parse().ok().map(Duration::from_millis);
        Some(match (error.code()?, &words[..]) {
            ("LOCKTERM", &[server_id, time, offset, term_left, expected, online]) => Self::Term(Sample {
                server_id: server_id.to_owned(),
                time: time.to_owned(),
                offset: offset.to_owned(),
                term_left: millis(term_left)?,
                expected_replicas: expected.parse().ok()?,
                online_replicas: online.parse().ok()?,
            }),
            ("LOCKPAUSE", &[remaining, cause, phase]) => {
                let cause = match cause {
                    "empty" => "the server is new to this prefix or has lost its data",
                    "restart" => "the server has restarted or has taken over from another one",
                    _ => "the server's replicas have changed or synced again, as after a failover",
                };
                Self::Pause { remaining: millis(remaining)?, cause, is_new: phase == "new" }
            }
            ("LOCKEVICT", &[policy]) => Self::Eviction { policy: policy.to_owned() },
            _ => return None,
        })
    }

    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Term(Sample { expected_replicas, online_replicas, .. }) => {
                let message = format!(
                    "cannot confirm that the server is still the primary: it has {online_replicas} of \
                     {expected_replicas} replicas online; check that the replicas and any Sentinels respond, or if you \
                     have removed replicas, see \"Removing replicas\" in lock-setnx's README"
                );
                Error::new(ErrorKind::Unavailable, message)
            }
            Self::Pause { remaining, cause, .. } => Error::recovery_pause(cause, remaining),
            Self::Eviction { policy } => eviction_error(&policy),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};

    #[test]
    fn random_errors_are_only_accepted_with_the_right_fields() {
        let words = ["0", "1", "7", "3000", "18446744073709551615", "-1", "inf", "é"];
        let mut random = StdRng::seed_from_u64(1);
        let codes = [("LOCKTERM", "sssnnn"), ("LOCKPAUSE", "nss"), ("LOCKEVICT", "s"), ("ERR", "")];
        for (round, (code, shape)) in codes.iter().cycle().take(10_000).enumerate() {
            let fields: Vec<_> = (0..=round % 7).map(|_| *words.choose(&mut random).unwrap()).collect();
            let is_valid = fields.len() == shape.len()
                && shape
                    .chars()
                    .zip(&fields)
                    .all(|(kind, field)| kind == 's' || field.parse::<u64>().is_ok());
            let error = crate::error::parse_error(&format!("{code} {}", fields.join(" "))).unwrap();
            assert_eq!(
                super::Refusal::parse(&error).map(super::Refusal::into_error).is_some(),
                is_valid,
                "{error}"
            );
        }
    }
}
