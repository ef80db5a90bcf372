//! The Lua scripts, with their requests and responses.

use std::{
    collections::BTreeMap,
    ptr,
    sync::LazyLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use lock_core::Result;
use lock_redis_common::{Response, Script, ServerRun, expand_includes, scripts};
use rand::RngExt;
use redis::{FromRedisValue, ParsingError, Value, from_redis_value};

/// The files that scripts include.
pub(crate) const INCLUDES: &[(&str, &str)] = scripts!["queue.lua", "release.lua"];

scripts! {
    includes: INCLUDES;
    pub(crate) static ACQUIRE = "acquire.lua" as Grant;
    pub(crate) static ADOPT = "adopt.lua" as Renew;
    pub(crate) static RELEASE = "release.lua";
    pub(crate) static RELEASE_ORIGINAL = "release_original.lua";
    pub(crate) static YIELD = "yield.lua";
    pub(crate) static RESERVE_NEXT = "reserve_next.lua";
    pub(crate) static CHECK_METADATA = "check_metadata.lua";
    pub(crate) static RESTORE_VOTE = "restore_vote.lua";
    pub(crate) static LOSS_TIMERS = "loss_timers.lua";
    pub(crate) static STORE_SET = "store_set.lua";
    pub(crate) static PAUSE_LEFT = "pause_left.lua";
}

/// Like [`RELEASE`], but also makes the server reject the claim's delayed requests.
pub(crate) static UNDO: LazyLock<Script> = LazyLock::new(|| {
    let source =
        concat!(include_str!("../../scripts/reject_delayed.lua"), include_str!("../../scripts/release.lua"));
    Script::new(expand_includes(source, INCLUDES))
});

/// Returns the expanded sources of the acquire and release scripts, so that a benchmark can run them without a locker.
/// `metadata` is the name of the metadata hash.
#[doc(hidden)]
#[must_use]
pub fn script_sources(metadata: &str) -> [String; 2] {
    let guarded = GuardedScripts::new(&[&ACQUIRE], metadata);
    [&ACQUIRE, &RELEASE].map(|script| guarded.of(script).source().to_owned())
}

/// Maps each script that depends on the server's metadata to a version that only runs after a handshake.
///
/// The data can change while a connection stays open: a proxy can switch to another server, or the server can
/// replicate another one. The server must not vote until a new handshake has validated its metadata.
pub(crate) struct GuardedScripts(Vec<(&'static LazyLock<Script>, Script)>);

impl GuardedScripts {
    /// `metadata` is the name of the metadata hash.
    pub(crate) fn new(scripts: &[&'static LazyLock<Script>], metadata: &str) -> Self {
        let read_validated_run = ["HMGET", metadata, RUN_ID_FIELD, REPLICATION_ID_FIELD];
        Self(scripts.iter().map(|script| (*script, script.require_handshake(&read_validated_run))).collect())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Script> {
        self.0.iter().map(|(_, guarded)| guarded)
    }

    pub(crate) fn of(&self, script: &'static LazyLock<Script>) -> &Script {
        let guarded = self.0.iter().find(|(original, _)| ptr::eq(*original, script));
        guarded.map_or(&**script, |(_, guarded)| guarded)
    }
}

/// Fields of the metadata hash; see `check_metadata.lua`.
const RUN_ID_FIELD: &str = "run";
const REPLICATION_ID_FIELD: &str = "line";

/// The status that scripts return if the server has lost its data and can't vote.
pub(crate) const DATA_LOST: &str = "forgot";

/// The flag that a server returns if it freed a key; see `release.lua`.
pub(crate) const FREED: u8 = 1;

/// A call of a script, which can be sent to several servers.
pub(crate) struct Request {
    pub(crate) script: &'static LazyLock<Script>,
    pub(crate) keys: Vec<String>,
    pub(crate) arguments: Vec<String>,
}

pub(crate) type Reply<T> = Result<Response<T>>;

/// The response to a vote request; see `acquire.lua`.
pub(crate) enum VoteReply {
    Granted(u64),
    /// Another claim has the vote, or a reservation if `is_next`. It expires in `left` milliseconds, or never if -1.
    Busy {
        left: i64,
        owner: String,
        is_next: bool,
        ticket: Option<u64>,
    },
    /// The token must be newer than this.
    Stale(u64),
    /// The server has lost its data and can't vote. Contains the loss ID.
    DataLost(String),
    /// The key's slot is not open on this server.
    Closed,
    /// Another application stores its own data under the lock's name.
    Foreign,
}

impl FromRedisValue for VoteReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        if !matches!(value, Value::Array(_)) {
            return from_redis_value(value).map(Self::Granted);
        }
        let (status, number, text): (String, i64, String) = from_redis_value(value)?;
        Ok(match &*status {
            "busy" | "next" => {
                let (owner, ticket) = text.split_once(' ').unwrap_or((&text, ""));
                Self::Busy {
                    left: number,
                    owner: owner.to_owned(),
                    is_next: status == "next",
                    ticket: ticket.parse().ok(),
                }
            }
            "stale" => Self::Stale(u64::try_from(number).unwrap_or(0)),
            "closed" => Self::Closed,
            "foreign" => Self::Foreign,
            _ => Self::DataLost(text),
        })
    }
}

impl VoteReply {
    /// Returns the counter with which a holder can retry a rejected request: the server's token counter if the token
    /// was stale, or 0 if another claim has the vote or a reservation.
    pub(crate) fn retry_counter(&self) -> Option<u64> {
        match self {
            Self::Busy { .. } => Some(0),
            Self::Stale(counter) => Some(*counter),
            _ => None,
        }
    }
}

/// The response of `check_metadata.lua`: the server's state, its largest token, the longest TTL in milliseconds, its
/// loss ID, its timers, and its record of the set of servers.
pub(crate) type Metadata = (String, u64, u64, String, TimerAges, SetFields);

/// The metadata fields that start with `server-set`, with their values.
pub(crate) type SetFields = BTreeMap<String, String>;

/// The age of each of a server's timers in milliseconds, by loss ID.
pub(crate) type TimerAges = BTreeMap<String, u64>;

impl Request {
    pub(crate) fn borrowed(&self) -> (Vec<&str>, Vec<&str>) {
        (self.keys.iter().map(String::as_str).collect(), self.arguments.iter().map(String::as_str).collect())
    }

    /// Creates a call of `check_metadata.lua`. Only a `handshake` knows for certain whether the server has an
    /// append-only file, and what its replication ID is.
    pub(crate) fn check_metadata(
        metadata: &str,
        ttl: Duration,
        run_id: &str,
        handshake: Option<(bool, u32)>,
    ) -> Self {
        let flag = |set: bool| if set { "1" } else { "0" }.to_owned();
        let loss_id = rand::rng().random::<u128>();
        let (has_aof, replication_id) = handshake.unwrap_or_default();
        let arguments = vec![
            ttl.as_millis().to_string(),
            run_id.to_owned(),
            flag(has_aof),
            format!("{loss_id:032x}"),
            flag(handshake.is_some()),
            replication_id.to_string(),
        ];
        Self { script: &CHECK_METADATA, keys: vec![metadata.to_owned()], arguments }
    }

    /// Creates a request that validates the metadata as a handshake does, but writes nothing.
    pub(crate) fn read_metadata(metadata: &str, run: &ServerRun<'_>) -> Self {
        let mut request = Self::check_metadata(metadata, Duration::ZERO, run.id, Some((run.logs, run.line)));
        request.arguments.push("read-only".to_owned());
        request
    }
}

/// Returns the time of this machine's clock in microseconds.
pub(crate) fn now() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}
