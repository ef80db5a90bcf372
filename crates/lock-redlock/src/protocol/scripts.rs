//! The requests to a server, and the answers.

use std::{
    collections::BTreeMap,
    ptr,
    sync::LazyLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use lock_core::Result;
use lock_redis::{Response, Script, ServerRun};
use rand::RngExt;
use redis::{FromRedisValue, ParsingError, Value, from_redis_value};

macro_rules! scripts {
    ($($name:ident = $file:literal,)*) => {
        $(pub(crate) static $name: ::std::sync::LazyLock<::lock_redis::Script> =
            ::std::sync::LazyLock::new(|| {
                let text = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/", $file));
                $crate::protocol::scripts::script(text)
            });)*
    };
}

pub(crate) use scripts;

scripts! {
    ACQUIRE = "acquire.lua",
    RELEASE = "release.lua",
    YIELD = "yield.lua",
    HAND_ON = "reserve_next.lua",
    SURVEY = "check_metadata.lua",
    RESTORE_VOTE = "restore_vote.lua",
    LOSS_TIMERS = "loss_timers.lua",
    INFO = "info.lua",
}

/// Does what [`RELEASE`] does, and has the server refuse late requests of the claim.
pub(crate) static UNDO: LazyLock<Script> = LazyLock::new(|| {
    script(concat!(
        include_str!("../../scripts/reject_delayed.lua"),
        include_str!("../../scripts/release.lua")
    ))
});

/// Makes a script, with `queue.lua` in place of the line that includes that file.
pub(crate) fn script(text: &str) -> Script {
    Script::new(text.replace("-- include queue.lua\n", include_str!("../../scripts/queue.lua")))
}

/// Scripts that rely on what a server remembers, each with the script that runs in its place, and only after a
/// handshake has asked the server what it remembers. Behind an open connection, another server may have taken the place
/// of the first, or the first may have taken the data of another. It has no vote to give before the handshake.
pub(crate) struct Trusting(Vec<(&'static LazyLock<Script>, Script)>);

impl Trusting {
    /// `memory` is the name of what a server remembers.
    pub(crate) fn new(scripts: &[&'static LazyLock<Script>], memory: &str) -> Self {
        let judged = ["HMGET", memory, "run", "line"];
        Self(scripts.iter().map(|script| (*script, script.require_handshake(&judged))).collect())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Script> {
        self.0.iter().map(|(_, trusting)| trusting)
    }

    pub(crate) fn of(&self, script: &'static LazyLock<Script>) -> &Script {
        let trusting = self.0.iter().find(|(trusted, _)| ptr::eq(*trusted, script));
        trusting.map_or(&**script, |(_, trusting)| trusting)
    }
}

/// The flag that a server returns if it freed a key; see `release.lua`.
pub(crate) const FREED: u8 = 1;

/// The flag that a server returns instead if the claim had been evicted.
pub(crate) const EVICTED: u8 = 8;

/// What a refused claim does; see `acquire.lua`.
#[derive(Clone, Copy)]
pub(crate) enum Refused {
    /// The claim waits in the queues, with its ticket if it has one. A waiter that is not told of its turn has to look.
    Waits {
        ticket: Option<u64>,
        is_told: bool,
    },
    Goes,
}

impl Refused {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Waits { ticket: None, .. } => "come",
            Self::Waits { ticket: Some(_), .. } => "wait",
            Self::Goes => "go",
        }
    }
}

pub(crate) struct Request {
    pub(crate) script: &'static LazyLock<Script>,
    pub(crate) keys: Vec<String>,
    pub(crate) arguments: Vec<String>,
}

pub(crate) type Reply<T> = Result<Response<T>>;

/// The answer to a claim; see `acquire.lua`.
pub(crate) enum VoteReply {
    Granted(u64),
    /// Another claim has the vote, or `is_next`, for so many milliseconds, or -1 if nothing ends that.
    Busy {
        left: i64,
        owner: String,
        is_next: bool,
        ticket: Option<u64>,
    },
    /// The token must be newer than this.
    Stale(u64),
    /// The server has no vote. This is the mark of its loss.
    Forgot(String),
    Closed,
    Foreign,
}

impl FromRedisValue for VoteReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        if !matches!(value, Value::Array(_)) {
            return from_redis_value(value).map(Self::Granted);
        }
        let (word, number, name): (String, i64, String) = from_redis_value(value)?;
        Ok(match &*word {
            "busy" | "next" => {
                let (owner, ticket) = name.split_once(' ').unwrap_or((&name, ""));
                let (owner, ticket) = (owner.to_owned(), ticket.parse().ok());
                Self::Busy { left: number, owner, is_next: word == "next", ticket }
            }
            "stale" => Self::Stale(u64::try_from(number).unwrap_or(0)),
            "closed" => Self::Closed,
            "foreign" => Self::Foreign,
            _ => Self::Forgot(name),
        })
    }
}

impl VoteReply {
    /// Returns the counter of a server that refused a claim only because of the token, and 0 if another claim has the
    /// vote or is next.
    pub(crate) fn refusal(&self) -> Option<u64> {
        match self {
            Self::Busy { .. } => Some(0),
            Self::Stale(counter) => Some(*counter),
            _ => None,
        }
    }
}

/// Whether a server has its vote, the newest token, the longest TTL in ms, the mark of its loss, and its timers; see
/// `check_metadata.lua`.
pub(crate) type Memory = (String, u64, u64, String, TimerAges);

/// The age of each timer of one server in milliseconds, by the mark of the loss.
pub(crate) type TimerAges = BTreeMap<String, u64>;

impl Request {
    pub(crate) fn borrowed(&self) -> (Vec<&str>, Vec<&str>) {
        (self.keys.iter().map(String::as_str).collect(), self.arguments.iter().map(String::as_str).collect())
    }

    /// Makes the request for the same vote on behalf of a claim that has a majority by now, to a server that told its
    /// `counter`.
    pub(crate) fn of_holder(&self, counter: u64) -> Self {
        let mut arguments = self.arguments.clone();
        arguments[2] = counter.to_string();
        Self { script: self.script, keys: self.keys.clone(), arguments }
    }

    /// Makes the request that asks what a server remembers. Only over a new connection is the client `certain` whether
    /// the server logs its writes, and which line the data has; see `check_metadata.lua`.
    pub(crate) fn survey(memory: &str, ttl: Duration, run: &str, certain: Option<(bool, u32)>) -> Self {
        let flag = |set: bool| if set { "1" } else { "0" }.to_owned();
        let mark = rand::rng().random::<u128>();
        let (logs, line) = certain.unwrap_or_default();
        let (ttl, mark, new) = (ttl.as_millis().to_string(), format!("{mark:032x}"), flag(certain.is_some()));
        let arguments = vec![ttl, run.to_owned(), flag(logs), mark, new, line.to_string()];
        Self { script: &SURVEY, keys: vec![memory.to_owned()], arguments }
    }

    /// Creates a survey that judges the server's data as a handshake does, but writes nothing.
    pub(crate) fn read_only_survey(memory: &str, run: &ServerRun<'_>) -> Self {
        let mut survey = Self::survey(memory, Duration::ZERO, run.id, Some((run.logs, run.line)));
        survey.arguments.push("read-only".to_owned());
        survey
    }
}

/// Returns the time of this machine's clock in microseconds.
pub(crate) fn now() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}
