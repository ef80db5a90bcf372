//! The lock algorithm for a single Redis server. Each operation runs one Lua script.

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
        batch::batch_scripts,
        release::{Call, EVICTED, ReleaseKind},
        scripts::{READ_RECORD, RELEASE, RESERVE_NEXT, UNDO, WRITE_RECORD},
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

/// The minimum time for which the server rejects the delayed requests of a claim after its cleanup.
const MIN_REJECTION_TIME: Duration = Duration::from_secs(600);

/// The maximum number of permits in a semaphore. Scanning all of them takes ten requests of a few milliseconds each.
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
    /// Connects to `target`. `prepare` configures the node with the handshake and scripts that `acquire` depends on.
    pub(crate) async fn connect(
        target: Target,
        options: &Options,
        prefix: Prefix,
        acquire: Script,
        prepare: impl FnOnce(Node) -> Node,
    ) -> Result<Self> {
        let timing = options.check()?;
        let target = Arc::new(target);
        let runtime = background_runtime()?;
        let request_timeout = timing.request_timeout();
        let channel = prefix.channel();
        let ttl = timing.ttl().as_millis().to_string();
        // Scripts recognize a reader in the queue by the last letter of its channel, and a writer that accepts a direct
        // handoff by the TTL at the end of it.
        let readers = format!("{channel}r");
        let writers = if options.has_direct_handoff() { format!("{channel}t{ttl}") } else { channel };
        let node = Node::new(Arc::clone(&target), request_timeout, timing.ttl(), &runtime)
            .with_inspect_only(options.is_inspect_only());
        let mut node = node.with_channel(writers.clone()).with_format(prefix.format());
        for script in [&RELEASE, &UNDO, &RESERVE_NEXT] {
            node = node.with_script(script);
        }
        let node = prepare(node).with_batches(batch_scripts(&acquire));
        node.connect().await?;
        let node = Arc::new(node);
        Ok(Self {
            reservations: Reservations::new(Arc::new(Queues(Arc::clone(&node))), runtime.clone()),
            node,
            prefix,
            acquire,
            readers: Waiters::new(&target, readers, request_timeout, &runtime),
            writers: Waiters::new(&target, writers, request_timeout, &runtime),
            ttl,
            request_timeout,
            has_permit_queue: false,
        })
    }

    pub(crate) fn names(&self, key: &Key) -> Names {
        self.prefix.names(key)
    }

    fn release_kind(&self, key: &Key, names: &Names, is_shared: bool) -> ReleaseKind {
        ReleaseKind::new(key, names, is_shared, self.has_permit_queue.then_some(&self.prefix))
    }

    pub(crate) fn waiters(&self, claim: &Claim) -> &Waiters {
        if claim.is_shared() { &self.readers } else { &self.writers }
    }

    pub(crate) async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        let response = self.read_lock(key).await?;
        let [owner, token, free_in] = response.as_slice() else { return Ok(None) };
        if is_text(owner, "") {
            return Err(self.foreign_key_error(&self.names(key)));
        }
        let parse = || -> redis::RedisResult<Holder> {
            Ok(Holder {
                owner: redis::from_redis_value_ref(owner)?,
                fencing_token: FencingToken::new(redis::from_redis_value_ref(token)?),
                free_in: parse_ttl(redis::from_redis_value_ref(free_in)?).unwrap_or(Duration::MAX),
            })
        };
        parse().map(Some).map_err(|error| self.unexpected_response(error))
    }

    async fn read_lock(&self, key: &Key) -> Result<Vec<redis::Value>> {
        Ok(self.node.run(&INSPECT, &[self.names(key).lock()], &[]).await?.value)
    }

    /// Frees the key, and prevents the claim's delayed acquires from taking effect. On an unresponsive connection, the
    /// cleanup is sent after the acquire, and the server runs them in that order. A delayed request that it can't
    /// follow is rejected; see `undo.lua`.
    async fn clean_up(&self, claim: &Claim) -> Result<Response<u8>> {
        let names = self.names(claim.key());
        let owner = claim.owner().hex();
        let reject_for = claim.ttl().max(MIN_REJECTION_TIME).as_millis().to_string();
        let since = claim.begun();
        let queue_suffix = &*self.waiters(claim).subscriber_suffix;
        let release_kind = self.release_kind(claim.key(), &names, claim.is_shared());
        let Call { script, keys, arguments } = release_kind.call(&names, &owner, queue_suffix, "");
        let is_retry = claim.mark_ending();
        let response = if claim.may_be_delayed() {
            let undo = release_kind.call(&names, &owner, queue_suffix, &reject_for);
            let release = (script, &*keys, &*arguments);
            let undo = (undo.script, &*undo.keys, &*undo.arguments);
            self.node.clean_up(since, release, undo).await?
        } else {
            self.node.run_everywhere(since, script, &keys, &arguments).await?
        };
        // An earlier attempt whose response was lost may also have reserved the key for a waiter.
        if response.may_have_reserved() || is_retry {
            self.reservations.watch(&names);
        }
        claim.mark_ended();
        Ok(response)
    }

    /// Releases the key if `owner` holds it.
    pub(crate) async fn release_as(&self, key: &Key, owner: &str, is_shared: bool) -> Result<Response<u8>> {
        let names = self.names(key);
        let response: Response<u8> = match self.release_kind(key, &names, is_shared) {
            // The common case doesn't allocate.
            ReleaseKind::Exclusive => {
                self.node.run(&RELEASE, &[names.lock(), names.queue()], &[owner]).await?
            }
            release_kind => {
                let Call { script, keys, arguments } = release_kind.call(&names, owner, "", "");
                Box::pin(self.node.run(script, &keys, &arguments)).await?
            }
        };
        if response.may_have_reserved() {
            self.reservations.watch(&names);
        }
        Ok(response)
    }

    /// Interprets the result of a release or cleanup script.
    pub(crate) fn parse_release(&self, response: &Response<u8>) -> Result<Released> {
        match *response {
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

    pub(crate) fn foreign_key_error(&self, names: &Names) -> Error {
        let message = format!(
            "another application stores its own data under this lock's Redis key, {}; choose a different \
             prefix",
            names.lock()
        );
        Error::new(ErrorKind::UnsafeConfig, message).with_server(self.node.server()).without_effect()
    }

    pub(crate) fn parse<T: redis::FromRedisValue>(&self, value: &redis::Value) -> Result<T> {
        redis::from_redis_value_ref(value).map_err(|error| self.unexpected_response(error))
    }

    pub(crate) fn unexpected_response(
        &self,
        error: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Error {
        let message = "the server returned an unexpected response; check whether another application uses \
                       the same prefix";
        Error::new(ErrorKind::Unexpected, message).with_server(self.node.server()).with_source(error)
    }
}

/// Returns what the value of a lock starts with while the guard of `claim` holds it.
pub(crate) fn value_prefix(claim: &Claim) -> String {
    format!("{}:{}", claim.owner(), stored_token(claim))
}

/// Returns the token of the claim's guard without the epoch of its shard slot, which is stored separately.
fn stored_token(claim: &Claim) -> u64 {
    claim.token().map_or(0, Epoch::number_in)
}

impl LeaseStore for SetnxStore {
    fn capabilities(&self) -> Capabilities {
        let capabilities = Capabilities::new(Scope::Servers, Waiting::Fifo, TokenOrder::ServerData)
            .with_runs()
            .with_shared_locks();
        if self.has_permit_queue { capabilities.with_max_permits(MAX_PERMITS) } else { capabilities }
    }

    async fn acquire(&self, claim: &Claim) -> Result<AcquireReply> {
        self.acquire_claim(claim).await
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
        let response = if claim.may_be_delayed() {
            self.clean_up(claim).await?
        } else {
            claim.mark_ending();
            self.release_as(claim.key(), &claim.owner().hex(), claim.is_shared()).await?
        };
        self.parse_release(&response)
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
        self.release_and_acquire(holder, next, report).await
    }

    async fn undo(&self, claim: &Claim) -> Result<()> {
        self.clean_up(claim).await.map(drop)
    }

    async fn verify(&self, claim: &Claim) -> Result<bool> {
        if claim.is_shared() {
            return self.verify_shared(claim).await;
        }
        let response = self.read_lock(claim.key()).await?;
        let [owner, token, _] = response.as_slice() else { return Ok(false) };
        Ok(is_text(owner, &claim.owner().hex()) && self.parse::<u64>(token)? == stored_token(claim))
    }

    async fn write_record(&self, claim: &Claim, text: &str) -> Result<bool> {
        let names = self.names(claim.key());
        let record = names.record();
        let owner = value_prefix(claim);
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

    async fn write_card(&self, process: &str, client_info: &str, lifetime: Duration) -> Result<()> {
        let lifetime = lifetime.as_millis().to_string();
        self.node
            .run::<u8>(&PUT_INFO, &[&self.prefix.client_info(process)], &[client_info, &lifetime])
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
        self.writers.subscriber.listener(self.names(key).lock().to_owned())
    }

    fn shared_listener(&self, key: &Key) -> impl ReleaseListener {
        self.readers.subscriber.listener(self.names(key).lock().to_owned())
    }
}

/// Reserves keys for waiters on behalf of [`Reservations`](lock_redis::Reservations).
pub(crate) struct Queues(Arc<Node>);

impl HandOn for Queues {
    async fn hand_on(&self, names: &Names) -> bool {
        let response = self.0.run::<bool>(&RESERVE_NEXT, &[names.lock(), names.queue()], &[]).await;
        response.is_ok_and(|response| response.value)
    }
}

fn is_text(value: &redis::Value, text: &str) -> bool {
    matches!(value, redis::Value::BulkString(bytes) if bytes == text.as_bytes())
}

/// Parses the slot marker in a script's response. An empty string means that there is no marker.
pub(crate) fn parse_marker(found: &str) -> Result<Option<Marker>> {
    Some(found).filter(|found| !found.is_empty()).map(str::parse).transpose()
}

/// Converts the result of `PTTL`. Returns `None` if the key's TTL has been removed.
pub(crate) fn parse_ttl(millis: i64) -> Option<Duration> {
    u64::try_from(millis).ok().map(Duration::from_millis)
}

impl fmt::Debug for SetnxStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetnxStore").finish_non_exhaustive()
    }
}
