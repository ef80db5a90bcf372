//! The requests of the lock, one script each.

pub(crate) mod acquire;
pub(crate) mod renew;
pub(crate) mod wait;

use std::{fmt, sync::Arc, time::Duration};

use lock_core::{
    Capabilities, Error, ErrorKind, FencingToken, Key, Options, Result, Scope, TokenOrder, Waiting,
    backend::{
        AcquireReply, Claim, Inspect, LeaseStore, PermitQueue, ReleaseListener, Released, Renewal,
        WaitingStore, background_runtime,
    },
    movable::{Epoch, Marker},
};
use lock_redis::{
    HandOn, INSPECT, Names, Node, PUT_INFO, Prefix, Reservations, Response, Script, Target, redis,
};

use crate::{
    protocol::{
        batch::together,
        release::{Call, EVICTED, Ending},
        scripts::{HAND_ON, READ_RECORD, RELEASE, UNDO, WRITE_RECORD},
    },
    store::wait::Waiters,
};

/// Stores locks as keys on a single Redis server. Applications use it through [`SetnxLocker`](crate::SetnxLocker).
pub struct SetnxStore {
    pub(crate) node: Arc<Node>,
    pub(crate) prefix: Prefix,
    /// The script that grants a key. With slots, it runs only on a server whose markers can be trusted.
    pub(crate) acquire: Script,
    pub(crate) writers: Waiters,
    readers: Waiters,
    pub(crate) reservations: Reservations<Queues>,
    /// The TTL in milliseconds, as each acquire and renewal sends it.
    pub(crate) ttl: String,
    pub(crate) request_timeout: Duration,
    /// Whether semaphores use `permits.lua`, which works neither on Redis Cluster nor with shard slots.
    pub(crate) has_permit_queue: bool,
}

/// How long the server refuses late copies of an undone claim, at the least.
const LATEST: Duration = Duration::from_secs(600);

/// The most permits in one semaphore. Scanning all of them takes ten requests of a few milliseconds each.
const MAX_PERMITS: usize = 10_000;

/// The holder of a lock, as reported by the server.
///
/// # Examples
///
/// ```
/// use lock_setnx::{Result, SetnxLocker};
///
/// async fn show(locks: &SetnxLocker) -> Result<()> {
///     match locks.inspect("orders/42").await? {
///         Some(holder) => println!("held by {}, expires in {:?} unless renewed", holder.owner, holder.free_in),
///         None => println!("free"),
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The random owner ID, which is new for each acquisition.
    pub owner: String,
    /// The holder's fencing token.
    pub fencing_token: FencingToken,
    /// The time until the lease expires unless it is renewed, or `Duration::MAX` if the Redis key has no TTL.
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
        let (channel, ttl): (String, String) = (prefix.channel(), timing.ttl().as_millis().to_string());
        // Scripts recognize a reader in the queue by the last letter of its channel, and a writer that accepts a direct
        // handoff by the TTL at the end of it.
        let readers: String = format!("{channel}r");
        let writers: String = if options.has_direct_handoff() { format!("{channel}t{ttl}") } else { channel };
        let node = Node::new(Arc::clone(&target), limit, timing.ttl(), &runtime)
            .with_inspect_only(options.is_inspect_only());
        let mut node = node.with_channel(writers.clone()).with_format(prefix.format());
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
            readers: Waiters::new(&target, readers, limit, &runtime),
            writers: Waiters::new(&target, writers, limit, &runtime),
            ttl,
            request_timeout: limit,
            has_permit_queue: false,
        })
    }

    pub(crate) fn names(&self, key: &Key) -> Names {
        self.prefix.names(key)
    }

    fn ending(&self, key: &Key, names: &Names, is_shared: bool) -> Ending {
        Ending::new(key, names, is_shared, self.has_permit_queue.then_some(&self.prefix))
    }

    pub(crate) fn waiters(&self, claim: &Claim) -> &Waiters {
        if claim.is_shared() { &self.readers } else { &self.writers }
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
    async fn undo_everywhere(&self, claim: &Claim) -> Result<Response<u8>> {
        let names = self.names(claim.key());
        let (owner, keep) = (claim.owner().hex(), claim.ttl().max(LATEST).as_millis().to_string());
        let (since, place) = (claim.begun(), &*self.waiters(claim).told_by);
        let ending: Ending = self.ending(claim.key(), &names, claim.is_shared());
        let Call { script, keys, arguments } = ending.call(&names, &owner, place, "");
        let was_ending: bool = claim.mark_ending();
        let undone = if claim.may_be_delayed() {
            let undo: Call<'_> = ending.call(&names, &owner, place, &keep);
            let (release, undo) =
                ((script, &*keys, &*arguments), (undo.script, &*undo.keys, &*undo.arguments));
            self.node.clean_up(since, release, undo).await?
        } else {
            self.node.run_everywhere(since, script, &keys, &arguments).await?
        };
        // A request whose answer nobody heard may have handed the key on too.
        if undone.may_have_reserved() || was_ending {
            self.reservations.watch(&names);
        }
        claim.mark_ended();
        Ok(undone)
    }

    /// Releases the key if `owner` holds it.
    pub(crate) async fn release_as(&self, key: &Key, owner: &str, is_shared: bool) -> Result<Response<u8>> {
        let names: Names = self.names(key);
        let answer: Response<u8> = match self.ending(key, &names, is_shared) {
            // The common case doesn't allocate.
            Ending::Exclusive => self.node.run(&RELEASE, &[names.lock(), names.queue()], &[owner]).await?,
            ending => {
                let Call { script, keys, arguments } = ending.call(&names, owner, "", "");
                Box::pin(self.node.run(script, &keys, &arguments)).await?
            }
        };
        if answer.may_have_reserved() {
            self.reservations.watch(&names);
        }
        Ok(answer)
    }

    /// Interprets the result of a script that ends a claim.
    pub(crate) fn released(&self, answer: &Response<u8>) -> Result<Released> {
        match *answer {
            Response { value, .. } if value & EVICTED != 0 => Ok(Released::NotOwner),
            Response { value: 1.., .. } => Ok(Released::Freed),
            Response { repeated: false, .. } => Ok(Released::NotOwner),
            Response { repeated: true, .. } => {
                let message = "the connection was interrupted during the release; the lock is released, but \
                               it may have been lost before that";
                Err(Error::new(ErrorKind::Unavailable, message).with_server(self.node.server()))
            }
        }
    }

    pub(crate) fn foreign(&self, names: &Names) -> Error {
        let message = format!(
            "another application stores its own data under this lock's Redis key, {}; choose a different \
             prefix",
            names.lock()
        );
        Error::new(ErrorKind::UnsafeConfig, message).with_server(self.node.server()).without_effect()
    }

    pub(crate) fn read<T: redis::FromRedisValue>(&self, value: &redis::Value) -> Result<T> {
        redis::from_redis_value_ref(value).map_err(|error| self.not_ours(error))
    }

    pub(crate) fn not_ours(&self, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        let message = "the server returned an unexpected response; check whether another application uses \
                       the same prefix";
        Error::new(ErrorKind::Unexpected, message).with_server(self.node.server()).with_source(error)
    }
}

/// Returns what the value of a lock starts with while the guard of `claim` holds it.
pub(crate) fn held_as(claim: &Claim) -> String {
    format!("{}:{}", claim.owner(), stored_token(claim))
}

/// Returns the token of the claim's guard without the epoch of its shard slot, which is stored separately.
fn stored_token(claim: &Claim) -> u64 {
    claim.token().map_or(0, Epoch::number_in)
}

impl LeaseStore for SetnxStore {
    fn capabilities(&self) -> Capabilities {
        let capabilities: Capabilities =
            Capabilities::new(Scope::Servers, Waiting::Fifo, TokenOrder::ServerData)
                .with_runs()
                .with_shared_locks();
        if self.has_permit_queue { capabilities.with_max_permits(MAX_PERMITS) } else { capabilities }
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        self.acquire_alone(claim).await
    }

    /// Redis sends a response only after it has synced all earlier writes, including those of other clients.
    async fn confirm_grant(&self, claim: &Claim) -> Result<Option<FencingToken>> {
        let holder = self.inspect(claim.key()).await?;
        Ok(holder.filter(|holder| holder.owner == *claim.owner().hex()).map(|holder| holder.fencing_token))
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal> {
        self.renew_all(&[claim]).await.remove(0)
    }

    fn renews_at_once(&self) -> usize {
        self.node.max_renewals_per_request()
    }

    async fn renew_all(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        self.renew_claims(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Released> {
        let answer = if claim.may_be_delayed() {
            self.undo_everywhere(claim).await?
        } else {
            claim.mark_ending();
            self.release_as(claim.key(), &claim.owner().hex(), claim.is_shared()).await?
        };
        self.released(&answer)
    }

    fn can_hand_over(&self, key: &Key) -> bool {
        key.permit().is_none()
    }

    async fn hand_over(
        &self,
        holder: &Claim,
        next: &Claim,
        report: impl FnOnce(Result<Released>) + Send,
    ) -> Result<AcquireReply> {
        if holder.may_be_delayed() {
            report(self.release(holder).await);
            return self.acquire(next).await;
        }
        self.acquire_after(holder, next, report).await
    }

    async fn undo(&self, claim: &Claim) -> Result<()> {
        self.undo_everywhere(claim).await.map(drop)
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        if claim.is_shared() {
            return self.verify_shared(claim).await;
        }
        let told = self.look(claim.key()).await?;
        let [owner, token, _] = told.as_slice() else { return Ok(false) };
        Ok(is_text(owner, &claim.owner().hex()) && self.read::<u64>(token)? == stored_token(claim))
    }

    async fn write_record(&self, claim: &Claim, text: &str) -> Result<bool> {
        let names = self.names(claim.key());
        let (record, owner) = (names.record(), held_as(claim));
        let keys = [names.lock(), &record, names.queue()];
        match self.node.run(&WRITE_RECORD, &keys, &[&*owner, text]).await? {
            Response { value: false, repeated: true } => {
                let message = "the connection was interrupted while writing the run history; the write may \
                               have taken effect";
                Err(Error::new(ErrorKind::Unavailable, message).with_server(self.node.server()))
            }
            Response { value, .. } => Ok(value),
        }
    }

    async fn read_record(&self, key: &Key) -> Result<Option<String>> {
        Ok(self.node.run(&READ_RECORD, &[&self.names(key).record()], &[]).await?.value)
    }

    async fn write_card(&self, process: &str, card: &str, lifetime: Duration) -> Result<()> {
        let lifetime = lifetime.as_millis().to_string();
        self.node
            .run::<u8>(&PUT_INFO, &[&self.prefix.client_info(process)], &[card, &lifetime])
            .await
            .map(drop)
    }

    fn inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }

    fn permit_queue(&self) -> Option<&dyn PermitQueue> {
        self.has_permit_queue.then_some(self)
    }
}

impl WaitingStore for SetnxStore {
    fn listener(&self, key: &Key) -> impl ReleaseListener {
        self.writers.notices.listener(self.names(key).lock().to_owned())
    }

    fn shared_listener(&self, key: &Key) -> impl ReleaseListener {
        self.readers.notices.listener(self.names(key).lock().to_owned())
    }
}

pub(crate) struct Queues(Arc<Node>);

impl HandOn for Queues {
    async fn hand_on(&self, names: &Names) -> bool {
        let handed_on = self.0.run::<bool>(&HAND_ON, &[names.lock(), names.queue()], &[]).await;
        handed_on.is_ok_and(|handed_on| handed_on.value)
    }
}

fn is_text(value: &redis::Value, text: &str) -> bool {
    matches!(value, redis::Value::BulkString(bytes) if bytes == text.as_bytes())
}

/// Reads the marker of a slot from the answer of a script, which is empty if there is no marker.
pub(crate) fn read_marker(found: &str) -> Result<Option<Marker>> {
    Some(found).filter(|found| !found.is_empty()).map(str::parse).transpose()
}

/// Returns a time to live from the answer of Redis; `None` if the key has no time to live, because somebody removed it.
pub(crate) fn milliseconds(told: i64) -> Option<Duration> {
    u64::try_from(told).ok().map(Duration::from_millis)
}

impl fmt::Debug for SetnxStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetnxStore").finish_non_exhaustive()
    }
}
