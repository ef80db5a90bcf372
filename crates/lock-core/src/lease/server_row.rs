//! Decides when a SQL database starts a recovery pause, from the row `%server` of its lock table.

use std::time::Duration;

/// The length of a pause until a client raises it or an operator lowers it. This is the default TTL of `lockctl`. A
/// shorter one would have to be raised for `lockctl`, and a failover can lose that write together with the lease.
pub(super) const DEFAULT_PAUSE: Duration = Duration::from_secs(60);

/// One client with a very long TTL must not stop all others for hours.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// MySQL shows the creation of a table in whole seconds.
const CLOCK_RESOLUTION: i64 = 1_000_000;

const LOST: &str = "the database has lost the contents of its lock table";
const REPLACED: &str = "the database has failed over or was restored";
const REBUILT: &str = "the database has restored or rebuilt its lock table";
const RESTARTED: &str = "the database doesn't flush each commit to disk and has restarted";

/// The row `%server`. Times are microseconds since 1970 on the server's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRow {
    /// When the row was created or the last pause was started. It only increases.
    pub id: i64,
    /// Four lines: the server's process, its lineage, its durability, and the cause of the last pause. It is empty if
    /// the setup has found that the table was lost.
    pub text: String,
    /// How long a pause lasts.
    pub pause: Duration,
    /// When the last pause ends, or 0 if there has been none.
    pub paused_until: i64,
}

/// What one request has read from a server.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The server's time.
    pub now: i64,
    /// A time that is no earlier than the start of the server's process.
    pub started: i64,
    /// When the table was created or rebuilt, if that was after `started`, and the two fields below don't show it.
    pub rebuilt: Option<i64>,
    /// Identifies the table and the server's process. While it stays the same, no commit has been lost.
    pub process: String,
    /// Identifies the table and the server across restarts. It is empty if the server hides that.
    pub lineage: String,
    /// Whether commits survive a crash.
    pub is_durable: bool,
    /// Whether the database shows that the table has been in use, and has lost its rows.
    pub is_lost: bool,
    /// The row, if it exists.
    pub row: Option<ServerRow>,
    /// The value that a grant from this server would return as its source. It changes with the row's ID.
    pub source: Option<i64>,
}

impl ServerRow {
    pub(super) fn cause(&self) -> &str {
        self.lines()[3]
    }

    fn lines(&self) -> [&str; 4] {
        let mut lines = self.text.lines();
        std::array::from_fn(|_| lines.next().unwrap_or_default())
    }
}

impl Observation {
    /// Returns what the row must contain before a locker with `ttl` can rely on it. `known_id` is the ID that the same
    /// locker has seen last.
    pub(super) fn required_row(&self, known_id: Option<i64>, ttl: Duration) -> ServerRow {
        let pause = self.row.as_ref().map_or(DEFAULT_PAUSE, |row| row.pause).max(ttl.min(MAX_PAUSE));
        let length = pause.as_micros() as i64;
        let (mut id, mut paused_until, mut cause) = match &self.row {
            // A clock that moves backward must not lengthen the pause.
            Some(row) => (row.id, row.paused_until.min(self.now + length), row.cause()),
            None => (self.now, 0, ""),
        };
        if let Some((start, new_cause)) = self.find_loss(known_id)
            && start + length > self.now
        {
            // The new ID makes all other lockers read the row before they accept another grant.
            id = self.now.max(id.max(known_id.unwrap_or(0)) + 1);
            paused_until = paused_until.max(start.min(self.now) + length);
            cause = new_cause;
        }
        let durability = if self.is_durable { "durable" } else { "volatile" };
        let text = [&self.process, &self.lineage, durability, cause].join("\n");
        ServerRow { id, text, pause, paused_until }
    }

    /// If the server may lack a lease, returns a time by which all such leases had been confirmed, and the cause.
    fn find_loss(&self, known_id: Option<i64>) -> Option<(i64, &'static str)> {
        let Some(row) = &self.row else {
            // Otherwise the table is new, or only clients of the last release have used it.
            return (self.is_lost || known_id.is_some()).then_some((self.now, LOST));
        };
        let [process, lineage, durability, _] = row.lines();
        let is_other_process = process != self.process;
        if self.is_lost || row.text.is_empty() {
            Some((self.now, LOST))
        } else if is_other_process && (lineage != self.lineage || lineage.is_empty()) {
            Some((self.now, REPLACED))
        } else if known_id > Some(row.id) {
            // This locker has seen newer data, so this is a snapshot or a former primary.
            Some((self.now, REPLACED))
        } else if let Some(rebuilt) = self.rebuilt.filter(|rebuilt| (row.id + 1..=self.now).contains(rebuilt))
        {
            // The row is older than its table, so it may come from a dump. Another server may have used it until now.
            Some((if is_other_process { self.now } else { rebuilt + CLOCK_RESOLUTION }, REBUILT))
        } else if row.paused_until == 0 && known_id.is_some_and(|known| known != row.id) {
            // The client that created the row couldn't tell that an earlier table had been in use.
            Some((row.id, LOST))
        } else if is_other_process && !(self.is_durable && durability == "durable") {
            Some((self.started, RESTARTED))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;
    const NOW: i64 = 10_000 * SECOND;
    const ID: i64 = NOW - 20 * SECOND;
    const TTL: Duration = Duration::from_secs(10);

    /// Returns a server that has been running for five seconds, and whose row has these `lines`.
    fn server(lineage: &str, lines: &str) -> Observation {
        Observation {
            now: NOW,
            started: NOW - 5 * SECOND,
            rebuilt: None,
            process: "new".to_owned(),
            lineage: lineage.to_owned(),
            is_durable: true,
            is_lost: false,
            row: Some(ServerRow {
                id: ID,
                text: lines.replace(' ', "\n"),
                pause: DEFAULT_PAUSE,
                paused_until: 0,
            }),
            source: None,
        }
    }

    #[test]
    fn a_pause_outlasts_every_lease_that_may_be_missing() {
        let unchanged = server("a", "new a durable");
        let without_row = Observation { row: None, ..unchanged.clone() };
        for (what, server, known_id, seconds_left) in [
            ("no change", unchanged.clone(), Some(ID), 0),
            ("a new table", without_row.clone(), None, 0),
            ("a durable restart", server("a", "old a durable"), Some(ID), 0),
            ("a role that can't see the lineage", server("", "new a durable"), None, 0),
            ("a restart as that role", server("", "old  durable"), None, 60),
            ("a failover", server("b", "old a durable"), None, 60),
            ("a volatile restart", server("a", "old a volatile"), None, 55),
            (
                "a restart as volatile",
                Observation { is_durable: false, ..server("a", "old a durable") },
                None,
                55,
            ),
            ("an earlier restart", Observation { started: 0, ..server("a", "old a volatile") }, None, 0),
            ("a deleted row", without_row, Some(ID), 60),
            ("a loss that the setup found", server("a", ""), None, 60),
            ("a table that another client created", unchanged.clone(), Some(ID - 1), 40),
            ("a dump", Observation { rebuilt: Some(NOW - 3 * SECOND), ..unchanged.clone() }, Some(ID), 58),
            ("a snapshot", unchanged, Some(NOW + SECOND), 60),
        ] {
            let row = server.required_row(known_id, TTL);
            assert_eq!((row.paused_until - NOW).max(0) / SECOND, seconds_left, "{what}");
            assert!(
                seconds_left == 0 || Some(row.id) > known_id.max(Some(ID)),
                "{what}: the ID must increase"
            );
            let next = Observation { row: Some(row.clone()), ..server };
            assert_eq!(next.required_row(known_id, TTL), row, "{what}: one write is enough");
        }
    }

    #[test]
    fn a_long_ttl_lengthens_the_next_pause_up_to_a_limit() {
        let pause =
            |seconds| server("a", "new a durable").required_row(None, Duration::from_secs(seconds)).pause;
        assert_eq!([10, 90, 86_400].map(|ttl| pause(ttl).as_secs()), [60, 90, 300]);
    }
}
