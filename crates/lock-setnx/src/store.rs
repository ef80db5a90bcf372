//! The requests of the lock, one script each.

use std::{
    fmt, iter,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use lock_core::{
    Capabilities, Error, ErrorKind, FencingToken, Key, Options, Result, Scope, TokenOrder, Waiting,
    backend::{
        AcquireReply, Claim, Effect, Inspect, LeaseStore, ReleaseListener, Released, Renewal, WaitingStore,
        background_runtime,
    },
    movable::Marker,
};
use lock_redis::{
    Answer, HandOn, INSPECT, KEEP, Names, Node, Notices, Prefix, RENEW, RESERVATION, Reservations, Script,
    Target, endless, redis,
};

use crate::{
    batch::together,
    scripts::{HAND_ON, READ_RECORD, RELEASE, UNDO, WRITE_RECORD},
};

/// Keeps locks as keys of one Redis. Users see the [`SetnxLocker`](crate::SetnxLocker) around this store.
pub struct SetnxStore {
    pub(crate) node: Arc<Node>,
    pub(crate) prefix: Prefix,
    /// The script that grants a key. With slots, it runs only on a server whose markers can be trusted.
    acquire: Script,
    notices: Notices,
    pub(crate) reservations: Reservations<Queues>,
    /// The TTL in milliseconds, as each acquire and renewal sends it.
    pub(crate) ttl: String,
    /// What follows a waiter's owner id in the queue, so that the server can tell the waiter of its turn; see
    /// `queue.lua`.
    told_by: String,
}

/// The [note](Claim::note) on a claim whose acquire may still arrive at the server as a late copy, after the claim was
/// undone: the acquire was sent more than once, or got no clear answer.
const MAY_COME_LATE: u64 = 1;

/// Added to the note from the first request that ends the claim on.
const IS_ENDING: u64 = 2;

/// How long the server refuses late copies of an undone claim, at the least.
const LATEST: Duration = Duration::from_secs(600);

/// The outcome of `acquire.lua` if the slot of the key is not open as the claim expects.
const NOT_OPEN: u8 = 4;

/// The outcome of `acquire.lua` if another program uses the name of the lock.
const FOREIGN: u8 = 5;

/// What follows the owner id of a waiter that hears no notices.
const UNTOLD: &str = "?";

/// The holder of a key, as the server knows it.
///
/// # Examples
///
/// ```
/// use lock_setnx::{Result, SetnxLocker};
///
/// async fn show(locks: &SetnxLocker) -> Result<()> {
///     match locks.inspect("orders/42").await? {
///         Some(holder) => println!("held by {}, for {:?} more if not renewed", holder.owner, holder.free_in),
///         None => println!("free"),
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The random id of the claim that acquired the key.
    pub owner: String,
    /// The token of the hold.
    pub fencing_token: FencingToken,
    /// The remaining time of the lease, if no renewal comes; `Duration::MAX` if the lock has no time to live.
    pub free_in: Duration,
}

impl SetnxStore {
    /// Connects to `target`. `prepare` adds to the node what the script `acquire` needs on each new connection.
    pub(crate) async fn connect(
        target: Target,
        options: &Options,
        prefix: Prefix,
        acquire: Script,
        prepare: impl FnOnce(Node) -> Node,
    ) -> Result<Self> {
        let timing = options.check()?;
        let (target, runtime) = (Arc::new(target), background_runtime()?);
        let limit = timing.request_timeout();
        let channel = prefix.channel();
        // Servers of a cluster count only their own listeners, and a waiter may listen at another server.
        let told_by = format!("{}{channel}", if target.is_one_server() { "!" } else { UNTOLD });
        let node = Node::new(Arc::clone(&target), limit, timing.ttl(), &runtime);
        let mut node = node.with_channel(channel.clone()).with_format(prefix.format());
        for script in [&RELEASE, &UNDO, &HAND_ON] {
            node = node.with_script(script);
        }
        let node = prepare(node).with_batches(together(&acquire));
        node.connect().await?;
        let node = Arc::new(node);
        Ok(Self {
            reservations: Reservations::new(Arc::new(Queues(Arc::clone(&node))), runtime.clone()),
            node,
            prefix,
            acquire,
            notices: Notices::new(target, channel, limit, &runtime),
            ttl: timing.ttl().as_millis().to_string(),
            told_by,
        })
    }

    pub(crate) fn names(&self, key: &Key) -> Names {
        self.prefix.names(key)
    }

    pub(crate) async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        let told = self.look(key).await?;
        let [owner, token, free_in] = told.as_slice() else { return Ok(None) };
        if is_text(owner, "") {
            return Err(self.foreign(&self.names(key)));
        }
        let read = || -> redis::RedisResult<Holder> {
            Ok(Holder {
                owner: redis::from_redis_value_ref(owner)?,
                fencing_token: FencingToken::new(redis::from_redis_value_ref(token)?),
                free_in: milliseconds(redis::from_redis_value_ref(free_in)?).unwrap_or(Duration::MAX),
            })
        };
        read().map(Some).map_err(|error| self.not_ours(error))
    }

    async fn look(&self, key: &Key) -> Result<Vec<redis::Value>> {
        Ok(self.node.run(&INSPECT, &[self.names(key).lock()], &[]).await?.value)
    }

    /// Frees the key, and keeps late copies of the claim's acquire from taking effect. Over connections that went
    /// silent the server runs the undo after the acquire, in the order of sending. A late copy that may come another
    /// way is refused; see `undo.lua`.
    async fn undo_everywhere(&self, claim: &Claim) -> Result<Answer<u8>> {
        let names = self.names(claim.key());
        let (owner, keep) = (claim.owner().hex(), claim.ttl().max(LATEST).as_millis().to_string());
        let (since, keys) = (claim.begun(), [names.lock(), names.queue(), names.fence()]);
        let release = [&*owner, &*self.told_by];
        let was_ending = claim.note().fetch_or(IS_ENDING, Ordering::Relaxed) & IS_ENDING != 0;
        let undone = if may_come_late(claim) {
            let undo = [&*owner, &*keep, &*self.told_by];
            let ending = (&*RELEASE, &keys[..2], &release[..]);
            self.node.end_after_copies(since, ending, (&UNDO, &keys, &undo)).await?
        } else {
            self.node.run_everywhere(since, &RELEASE, &keys[..2], &release).await?
        };
        // A request whose answer nobody heard may have handed the key on too.
        if undone.may_have_handed_on() || was_ending {
            self.reservations.watch(&names);
        }
        claim.note().store(0, Ordering::Relaxed);
        Ok(undone)
    }

    fn foreign(&self, names: &Names) -> Error {
        let message = format!(
            "another program keeps something else under the lock's name, {}; choose another prefix",
            names.lock()
        );
        Error::new(ErrorKind::UnsafeConfig, message).with_server(self.node.server()).without_effect()
    }

    fn no_larger_token(&self, fence: &str) -> Error {
        let message = format!(
            "the fence counter {fence} is at its end, 2^53, or the server's clock beyond the year 2255"
        );
        Error::new(ErrorKind::UnsafeConfig, message).with_server(self.node.server()).without_effect()
    }

    pub(crate) fn read<T: redis::FromRedisValue>(&self, value: &redis::Value) -> Result<T> {
        redis::from_redis_value_ref(value).map_err(|error| self.not_ours(error))
    }

    pub(crate) fn not_ours(&self, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        let message =
            "the server's answer is not one of this lock's scripts; does another program use the prefix?";
        Error::new(ErrorKind::Unexpected, message).with_server(self.node.server()).with_source(error)
    }
}

impl LeaseStore for SetnxStore {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new(Scope::Servers, Waiting::Fifo, TokenOrder::ServerData).with_runs()
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        let (names, owner) = (self.names(claim.key()), claim.owner().hex());
        // A claim that is sent again has a place, which it keeps while the next connection for notices is opened.
        let has_place = claim.begun() != claim.started();
        let hears = self.notices.is_connected().or(has_place.then_some(false));
        let stands_as = match hears.filter(|_| claim.waits()) {
            None => "",
            Some(true) if self.node.may_publish() => &self.told_by,
            Some(_) => UNTOLD,
        };
        let condition = claim.slot().map(|slot| (self.prefix.marker(slot.slot()), slot.marker().to_string()));
        let (marker, open) = condition.as_ref().map_or(("", ""), |(marker, open)| (marker, open));
        let with_slot = usize::from(condition.is_some());
        let keys = [names.lock(), names.fence(), names.queue(), marker];
        let arguments = [&*owner, &self.ttl, stands_as, &self.told_by, open];
        // Stays if the caller drops the future.
        let noted = claim.note().swap(MAY_COME_LATE, Ordering::Relaxed);
        // If the request is sent twice, the script recognises the claim.
        let answer = self.node.run(&self.acquire, &keys[..3 + with_slot], &arguments[..4 + with_slot]).await;
        let effect = match &answer {
            Ok(Answer { repeated: false, .. }) => Effect::None,
            Ok(Answer { repeated: true, .. }) => Effect::Possible,
            Err(error) => error.effect(),
        };
        if effect == Effect::None {
            claim.note().store(noted, Ordering::Relaxed);
        }
        let (outcome, value) = match answer?.value {
            token @ redis::Value::BulkString(_) => {
                let token = FencingToken::new(self.read(&token)?);
                return Ok(AcquireReply::Granted { token, ttl: claim.ttl() });
            }
            refusal => self.read::<(u8, redis::Value)>(&refusal)?,
        };
        if outcome == NOT_OPEN {
            return Ok(AcquireReply::NotOpen { marker: read_marker(&self.read::<String>(&value)?)?, effect });
        }
        let number = self.read(&value)?;
        if number < 0
            && let Some(error) = endless(claim, names.lock())
        {
            return Err(error.with_server(self.node.server()));
        }
        let free_in = milliseconds(number).unwrap_or(claim.ttl());
        match outcome {
            // Nobody tells a waiter without a place of its turn. It may have a place at the next look.
            0 if claim.waits() => Ok(AcquireReply::Busy { free_in: free_in.min(RESERVATION), effect }),
            0 => Ok(AcquireReply::Busy { free_in, effect }),
            // A waiter that hears no notices has to look before a reservation for it runs out.
            3 if stands_as == UNTOLD => Ok(AcquireReply::Queued { free_in: free_in.min(RESERVATION / 3) }),
            3 => Ok(AcquireReply::Queued { free_in }),
            FOREIGN => Err(self.foreign(&names).with_effect(effect)),
            _ => Err(self.no_larger_token(names.fence()).with_effect(effect)),
        }
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        self.renew_all(&[claim]).await.remove(0)
    }

    fn renews_at_once(&self) -> usize {
        self.node.renews_at_once()
    }

    async fn renew_all(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        let names: Vec<_> = claims.iter().map(|claim| self.names(claim.key())).collect();
        let owners: Vec<_> = claims.iter().map(|claim| claim.owner().hex()).collect();
        let keys: Vec<_> = names.iter().map(Names::lock).collect();
        let arguments: Vec<_> = iter::once(&*self.ttl).chain(owners.iter().map(|owner| &**owner)).collect();
        match self.node.run::<Vec<bool>>(&RENEW, &keys, &arguments).await {
            Ok(Answer { value, .. }) => {
                let answer = |(index, claim): (usize, &&Claim)| match value.get(index) {
                    Some(renewed) => Ok(Renewal::of(*renewed, claim.ttl())),
                    None => Err(self.not_ours("an answer is missing")),
                };
                claims.iter().enumerate().map(answer).collect()
            }
            Err(error) => vec![Err(error); claims.len()],
        }
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let answer = if may_come_late(claim) {
            self.undo_everywhere(claim).await?
        } else {
            let names = self.names(claim.key());
            let keys = [names.lock(), names.queue()];
            claim.note().fetch_or(IS_ENDING, Ordering::Relaxed);
            let answer = self.node.run(&RELEASE, &keys, &[&claim.owner().hex()]).await?;
            if answer.may_have_handed_on() {
                self.reservations.watch(&names);
            }
            answer
        };
        match answer {
            Answer { value: 1.., .. } => Ok(Released::Freed),
            Answer { repeated: false, .. } => Ok(Released::NotOwner),
            Answer { repeated: true, .. } => {
                let message = "the connection broke during the release: the key is given back, but whether it was \
                               held until then is not known";
                Err(Error::new(ErrorKind::Unavailable, message).with_server(self.node.server()))
            }
        }
    }

    async fn undo(&self, claim: &Claim) -> Result<()> {
        self.undo_everywhere(claim).await.map(drop)
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        let told = self.look(claim.key()).await?;
        Ok(told.first().is_some_and(|owner| is_text(owner, &claim.owner().hex())))
    }

    async fn write_record(&self, claim: &Claim, text: &str) -> Result<bool> {
        let names = self.names(claim.key());
        let (record, owner) = (names.record(), claim.owner().hex());
        let keys = [names.lock(), &record, names.queue()];
        match self.node.run(&WRITE_RECORD, &keys, &[&*owner, text]).await? {
            Answer { value: false, repeated: true } => {
                let message =
                    "the connection broke while a record was written, and whether it is kept is not known";
                Err(Error::new(ErrorKind::Unavailable, message).with_server(self.node.server()))
            }
            Answer { value, .. } => Ok(value),
        }
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        Ok(self.node.run(&READ_RECORD, &[&self.names(key).record()], &[]).await?.value)
    }

    async fn write_card(&self, process: &str, card: &str, lifetime: Duration) -> Result<()> {
        let lifetime = lifetime.as_millis().to_string();
        self.node.run::<u8>(&KEEP, &[&self.prefix.card(process)], &[card, &lifetime]).await.map(drop)
    }

    fn inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

impl WaitingStore for SetnxStore {
    fn listener(&self, key: &Key) -> impl ReleaseListener {
        self.notices.listener(self.names(key).lock().to_owned())
    }
}

pub(crate) struct Queues(Arc<Node>);

impl HandOn for Queues {
    async fn hand_on(&self, names: &Names) -> bool {
        let handed_on = self.0.run::<bool>(&HAND_ON, &[names.lock(), names.queue()], &[]).await;
        handed_on.is_ok_and(|handed_on| handed_on.value)
    }
}

fn may_come_late(claim: &Claim) -> bool {
    claim.note().load(Ordering::Relaxed) & MAY_COME_LATE != 0
}

fn is_text(value: &redis::Value, text: &str) -> bool {
    matches!(value, redis::Value::BulkString(bytes) if bytes == text.as_bytes())
}

/// Reads the marker of a slot from the answer of a script, which is empty if there is no marker.
pub(crate) fn read_marker(found: &str) -> Result<Option<Marker>> {
    Some(found).filter(|found| !found.is_empty()).map(str::parse).transpose()
}

/// Returns a time to live from the answer of Redis; `None` if the key has no time to live, because somebody removed it.
fn milliseconds(told: i64) -> Option<Duration> {
    u64::try_from(told).ok().map(Duration::from_millis)
}

impl fmt::Debug for SetnxStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetnxStore").finish_non_exhaustive()
    }
}
