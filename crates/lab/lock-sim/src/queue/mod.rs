//! The queues and sessions of `lock-core`, which `lock-etcd` and `lock-zk` use, above a simple store.
//!
//! The store keeps the rules of both servers: a session ends unless it is renewed, its entries end with it, and each
//! entry has a larger revision than all before. It is made of scripts on the simulated Redis, so that its requests meet
//! the same network.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use lock_core::{
    Error, ErrorKind, FencingToken, Key, Options, Result,
    backend::{
        Claim, Effect, Entered, Position, Predecessor, QueueStore, Queued, Released, Renewal,
        background_runtime,
    },
};
use lock_redis::{Node, Script, Target, redis::FromRedisValue};
use tokio::time;

static ENTER: LazyLock<Script> = LazyLock::new(|| with_live(include_str!("enter.lua")));
static LEAVE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("leave.lua")));
static POSITION: LazyLock<Script> = LazyLock::new(|| {
    with_live("-- script: lock-sim/position\n-- include live.lua\nreturn {position(KEYS[1], ARGV[1])}")
});
static OPEN: LazyLock<Script> = LazyLock::new(|| {
    Script::new("-- script: lock-sim/open\nredis.call('SET', KEYS[1], '', 'PX', ARGV[1])\nreturn 1")
});
static KEEP: LazyLock<Script> =
    LazyLock::new(|| Script::new("-- script: lock-sim/keep\nreturn redis.call('PEXPIRE', KEYS[1], ARGV[1])"));
static CLOSE: LazyLock<Script> =
    LazyLock::new(|| Script::new("-- script: lock-sim/close\nreturn redis.call('DEL', KEYS[1])"));

/// The pause between two looks at a queue: what a watch would tell.
const PAUSE: Duration = Duration::from_millis(20);

fn with_live(text: &str) -> Script {
    Script::new(text.replace("-- include live.lua\n", include_str!("live.lua")))
}

fn queue(claim: &Claim) -> String {
    format!("queue:{}", claim.key().as_str())
}

fn entry_name(session: &str, claim: &Claim) -> String {
    format!("{}{}{session}", claim.owner(), if claim.is_shared() { '~' } else { '@' })
}

/// Keeps queues on a simulated Redis.
#[derive(Debug)]
pub(crate) struct Queues {
    node: Node,
    limit: Duration,
    ttl: Duration,
}

/// An entry: its name, and the name of its queue.
#[derive(Debug)]
pub(crate) struct Entry {
    name: String,
    queue: String,
}

impl Queues {
    /// Connects to the store of a simulation.
    pub(crate) async fn connect(target: Target, options: &Options) -> Result<Queued<Self>> {
        let timing = options.check()?;
        let (limit, ttl) = (timing.request_timeout(), timing.ttl());
        let node = Node::new(Arc::new(target), limit, ttl, &background_runtime()?);
        node.connect().await?;
        Queued::connect(Self { node, limit, ttl }, options).await
    }

    fn position((before, is_first): (String, u8)) -> Position {
        match before.as_str() {
            "" => Position::First,
            "gone" => Position::Gone,
            _ => Position::Behind(Predecessor { name: before, is_first: is_first == 1 }),
        }
    }

    /// Runs a script, for those whose caller sets no bound.
    async fn bounded<T: FromRedisValue>(&self, script: &Script, key: &str, argument: &str) -> Result<T> {
        let (keys, arguments) = ([key], [argument]);
        match time::timeout(self.limit, self.node.run(script, &keys, &arguments)).await {
            Ok(answer) => Ok(answer?.value),
            Err(_) => Err(Error::new(ErrorKind::Unavailable, "no answer in time")),
        }
    }

    async fn look(&self, entry: &Entry) -> Result<Position> {
        self.bounded(&POSITION, &entry.queue, &entry.name).await.map(Self::position)
    }
}

impl QueueStore for Queues {
    type Session = String;
    type Entry = Entry;

    const MOST_IN_A_SESSION: usize = 2;
    const SUPPORTS_SHARED: bool = true;

    fn weight(&self, _: &Key) -> usize {
        1
    }

    async fn open(&self) -> Result<(String, Duration)> {
        let session = format!("{:016x}", std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0));
        self.bounded::<u8>(&OPEN, &format!("session:{session}"), &self.ttl.as_millis().to_string()).await?;
        Ok((session, self.ttl))
    }

    async fn keep_alive(&self, session: &String) -> Result<Renewal> {
        let (name, ttl) = (format!("session:{session}"), self.ttl.as_millis().to_string());
        Ok(Renewal::of(self.node.run(&KEEP, &[&name], &[&ttl]).await?.value, self.ttl))
    }

    async fn close(&self, session: &String) {
        let _ = self.node.run::<u8>(&CLOSE, &[&format!("session:{session}")], &[]).await;
    }

    async fn enter(&self, session: &String, claim: &Claim) -> Result<Entered<Entry>> {
        let (queue, owner, name) = (queue(claim), claim.owner().to_string(), entry_name(session, claim));
        let waits = if claim.waits() { "1" } else { "0" };
        let answer =
            self.node.run::<(u64, String, u8)>(&ENTER, &[&queue], &[&owner, session, waits, &name]).await?;
        let (revision, before, is_first) = answer.value;
        Ok(match before.as_str() {
            "over" => Entered::SessionOver,
            "busy" if answer.repeated => Entered::Busy(Effect::Possible),
            "busy" => Entered::Busy(Effect::None),
            _ => Entered::Queued {
                entry: Entry { name, queue },
                token: FencingToken::new(revision),
                position: Self::position((before, is_first)),
            },
        })
    }

    async fn advance(&self, _: &String, entry: &Entry, predecessor: &Predecessor) -> Result<Position> {
        loop {
            match self.look(entry).await? {
                Position::Behind(before) if before == *predecessor => time::sleep(PAUSE).await,
                position => return Ok(position),
            }
        }
    }

    async fn gone(&self, _: &String, entry: &Entry) {
        while !matches!(self.look(entry).await, Ok(Position::Gone)) {
            time::sleep(10 * PAUSE).await;
        }
    }

    async fn leave(&self, session: &String, claim: &Claim, _: Option<&Entry>) -> Result<Released> {
        let (owner, name): (String, String) = (claim.owner().to_string(), entry_name(session, claim));
        let answer = self.node.run(&LEAVE, &[&queue(claim)], &[&owner, &name]).await?;
        Ok(if answer.value { Released::Freed } else { Released::NotOwner })
    }

    async fn verify(&self, _: &String, entry: &Entry) -> Result<bool> {
        Ok(self.look(entry).await? != Position::Gone)
    }
}
