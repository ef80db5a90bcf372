//! Parses what a primary reports about its replicas.

use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value};

/// A primary's response to `ROLE`.
pub(crate) struct Offsets {
    /// The length of the replication stream.
    pub(crate) written: u64,
    /// The host, the port and the acknowledged offset of each replica that is online, sorted.
    replicas: Vec<(String, String, u64)>,
    /// The acknowledged offsets of the connections that announce no port, such as backup and migration tools.
    tools: Vec<u64>,
}

impl Offsets {
    /// Counts the replicas that have acknowledged at least `offset`. One that has reconnected can be listed twice.
    pub(crate) fn count_from(&self, offset: u64) -> usize {
        let replicas = self.replicas.chunk_by(|a, b| (&a.0, &a.1) == (&b.0, &b.1));
        replicas.filter(|connections| connections.iter().any(|(.., acked)| *acked >= offset)).count()
    }

    pub(crate) fn count_tools_from(&self, offset: u64) -> usize {
        self.tools.iter().filter(|acked| **acked >= offset).count()
    }

    /// Counts all entries, including tools and duplicates.
    pub(crate) fn connections(&self) -> usize {
        self.replicas.len() + self.tools.len()
    }
}

impl FromRedisValue for Offsets {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let (_role, written, entries): (Value, u64, Vec<Value>) = redis::from_redis_value(value)?;
        let mut replicas: Vec<(String, String, u64)> =
            entries.into_iter().map(redis::from_redis_value).collect::<Result<_, _>>()?;
        let tools = replicas.extract_if(.., |(_, port, _)| port == "0").map(|(.., acked)| acked).collect();
        replicas.sort_unstable();
        Ok(Self { written, replicas, tools })
    }
}

/// A connection in a response to `CLIENT LIST`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) id: u64,
    pub(crate) address: String,
    /// The age according to the server. If a server stalled while the replica was connecting, that time is included.
    pub(crate) reported_age: Duration,
    /// Whether the replica hasn't acknowledged anything yet.
    pub(crate) is_syncing: bool,
}

pub(crate) fn parse_clients(clients: &str) -> Vec<Listed> {
    let parse = |line: &str| {
        let field = |name: &str| line.split(' ').find_map(|field| field.strip_prefix(name));
        let seconds: u64 = field("age=").and_then(|age| age.parse().ok()).unwrap_or(0);
        Some(Listed {
            id: field("id=")?.parse().ok()?,
            address: field("addr=").unwrap_or_default().to_owned(),
            // The server subtracts two times that it has rounded down to seconds.
            reported_age: Duration::from_secs(seconds.saturating_sub(1)),
            is_syncing: matches!(field("cmd="), Some("psync" | "sync")),
        })
    };
    clients.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

    use super::*;

    #[test]
    fn replica_with_two_connections_counts_once_and_a_tool_not_at_all() {
        let entry =
            |fields: [&str; 3]| Value::Array(fields.map(|text| Value::BulkString(text.into())).into());
        let entries = [["a", "6379", "9"], ["b", "6379", "7"], ["c", "0", "10"], ["a", "6379", "8"]];
        let entries = Value::Array(entries.map(entry).into());
        let role = Value::Array(vec![Value::BulkString("master".into()), Value::Int(10), entries]);
        let offsets = Offsets::from_redis_value(role).unwrap();
        assert_eq!([7, 8, 9, 10].map(|offset| offsets.count_from(offset)), [2, 1, 1, 0]);
        assert_eq!((offsets.count_tools_from(10), offsets.connections()), (1, 4));
    }

    #[test]
    fn fields_are_found_among_similar_ones_and_age_is_never_overestimated() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..1000 {
            let (id, seconds, is_syncing) = (rng.random(), rng.random_range(-3..100_i64), rng.random());
            let command = if is_syncing { "psync" } else { "replconf" };
            let line = format!("id={id} addr=[::1]:7 age={seconds} cmd={command}");
            let similar = ["name=age=999", "usage=999", "user=cmd=psync", "laddr=[::1]:6379", "redir-id=3"];
            let mut fields: Vec<_> = line.split(' ').chain(similar).collect();
            fields.shuffle(&mut rng);
            let line = fields.join(" ");
            let reported_age = Duration::from_secs((seconds - 1).try_into().unwrap_or(0));
            let expected = Listed { id, address: "[::1]:7".to_owned(), reported_age, is_syncing };
            assert_eq!(parse_clients(&format!("age=999\n{line}\n")), [expected], "{line}");
            let truncated = &line[..rng.random_range(1..line.len())];
            let listed = parse_clients(&format!("id=1 {truncated}"));
            assert!(listed[0].reported_age <= reported_age, "{truncated}");
        }
    }
}
