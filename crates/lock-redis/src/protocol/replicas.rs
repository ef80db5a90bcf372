//! Parses what a primary reports about its replicas.

use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value};

/// A primary's response to `ROLE`.
pub(crate) struct Offsets {
    /// The length of the replication stream.
    pub(crate) written: u64,
    /// The host, the port and the acknowledged offset of each replica that is online, sorted.
    replicas: Vec<(String, String, u64)>,
}

impl Offsets {
    /// Counts the replicas that have acknowledged at least `offset`. One that has reconnected can be listed twice.
    pub(crate) fn count_from(&self, offset: u64) -> usize {
        let replicas = self.replicas.chunk_by(|a, b| (&a.0, &a.1) == (&b.0, &b.1));
        replicas.filter(|connections| connections.iter().any(|(.., acked)| *acked >= offset)).count()
    }
}

impl FromRedisValue for Offsets {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (_role, written, replicas): (Value, u64, Vec<Value>) = redis::from_redis_value(value)?;
        let mut replicas =
            replicas.into_iter().map(redis::from_redis_value).collect::<Result<Vec<_>, _>>()?;
        replicas.sort_unstable();
        Ok(Self { written, replicas })
    }
}

/// Returns how long each replica in a response to `CLIENT LIST` has been connected, longest first. Skips those that
/// haven't acknowledged anything yet. If a server stalled while the replica was connecting, that time is included.
pub(crate) fn parse_ages(clients: &str) -> Vec<Duration> {
    let age = |line: &str| {
        let field = |name: &str| line.split(' ').find_map(|field| field.strip_prefix(name));
        let seconds: u64 = field("age=").and_then(|age| age.parse().ok()).unwrap_or(0);
        // The server subtracts two times that it has rounded down to seconds.
        (!matches!(field("cmd="), Some("psync" | "sync")))
            .then(|| Duration::from_secs(seconds.saturating_sub(1)))
    };
    let mut ages: Vec<_> = clients.lines().filter_map(age).collect();
    ages.sort_unstable_by(|a, b| b.cmp(a));
    ages
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

    use super::*;

    #[test]
    fn replica_with_two_connections_counts_once() {
        let replica = |(host, offset): (&str, &str)| {
            Value::Array([host, "6379", offset].map(|text| Value::BulkString(text.into())).into())
        };
        let replicas = Value::Array([("a", "9"), ("b", "7"), ("a", "8")].map(replica).into());
        let role = Value::Array(vec![Value::BulkString("master".into()), Value::Int(9), replicas]);
        let offsets = Offsets::from_redis_value(role).unwrap();
        assert_eq!([7, 8, 9, 10].map(|offset| offsets.count_from(offset)), [2, 1, 1, 0]);
    }

    #[test]
    fn age_is_found_among_other_fields_and_never_overestimated() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..1000 {
            let seconds = rng.random_range(-3..100_i64);
            let age = format!("age={seconds}");
            let mut fields = [&age, "name=age=999", "usage=999", "user=cmd=psync", "cmd=replconf"];
            fields.shuffle(&mut rng);
            let line = fields.join(" ");
            let expected = Duration::from_secs((seconds - 1).try_into().unwrap_or(0));
            assert_eq!(parse_ages(&format!("age=999 cmd=psync\n{line}\n")), [expected], "{line}");
            let truncated = &line[..rng.random_range(1..line.len())];
            assert!(parse_ages(truncated)[0] <= expected, "{truncated}");
        }
    }
}
