//! Sends requests to one server, reconnects to it, and tracks whether it is responsive.
//!
//! `InFlight` updates the server's health from the result of each request. An unresponsive server is skipped for a
//! while. After that, one caller probes it on behalf of all others: `should_contact` atomically extends the skip
//! period, and only returns `true` to the caller that succeeds. Any response marks the server as responsive again.
//!
//! A vote request that was dropped or has failed can still arrive later. `client/abandoned.rs` in `lock-redis-common`
//! explains how the cleanup is ordered after it, and `reject_delayed.lua` how the server rejects it. A claim's vote
//! requests are dropped before its cleanup starts, so `AbandonGuard` records them in time.

use std::{
    ptr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, with_timeout},
};
use lock_redis_common::{LastAbandoned, Node, Response, voting};
use parking_lot::Mutex;
use redis::FromRedisValue;
use tokio::{runtime::Handle, time};

use crate::{
    client::handshake::VoterHandshake,
    protocol::{
        batch::batch_scripts,
        scripts::{
            ACQUIRE, CHECK_METADATA, GuardedScripts, RELEASE, RESERVE_NEXT, RESTORE_VOTE, Reply, Request,
            UNDO, VoteReply, YIELD,
        },
    },
};

/// The client for one of the servers.
pub(crate) struct Voter {
    node: Node,
    guarded_scripts: Arc<GuardedScripts>,
    metadata: String,
    found_no_vote: Arc<AtomicBool>,
    pub(crate) server_timeout: Duration,
    /// Until when the server is skipped, in nanoseconds of a [`BootInstant`]. This is 0 if the server is responsive.
    skip_until: AtomicU64,
    /// Until when vote requests fail with `pause` without being sent, in the same unit. Checking each of them would
    /// overload the server, because the other servers keep the clients running at full speed.
    paused_until: AtomicU64,
    pause: Mutex<Option<Error>>,
    /// When a vote was last requested, whether or not the server responded.
    last_vote_request: LastAbandoned,
    /// When a vote request or a yield was last abandoned without a response.
    last_abandoned: LastAbandoned,
    is_connecting: AtomicBool,
    runtime: Handle,
}

impl Voter {
    pub(crate) fn new(
        node: Node,
        request_timeout: Duration,
        handshake: VoterHandshake,
        channel: String,
        format: String,
        runtime: Handle,
    ) -> Self {
        let server_timeout = voting::server_timeout(request_timeout);
        let guarded_scripts = Arc::clone(&handshake.guarded_scripts);
        let metadata = handshake.metadata.clone();
        let found_no_vote = Arc::clone(&handshake.found_no_vote);
        let node = node.with_handshake(handshake).with_channel(channel).with_format(format);
        let scripts = [&RELEASE, &YIELD, &UNDO, &RESERVE_NEXT, &CHECK_METADATA, &RESTORE_VOTE];
        let node = scripts.into_iter().fold(node, Node::with_script);
        let node = node.with_batches(batch_scripts(guarded_scripts.of(&ACQUIRE)));
        Self {
            guarded_scripts,
            metadata,
            found_no_vote,
            // No caller waits for a slow minority, so it can take longer to connect.
            node: node.with_connect_timeout(4 * server_timeout),
            server_timeout,
            skip_until: AtomicU64::new(0),
            paused_until: AtomicU64::new(0),
            pause: Mutex::default(),
            last_vote_request: LastAbandoned::default(),
            last_abandoned: LastAbandoned::default(),
            is_connecting: AtomicBool::new(false),
            runtime,
        }
    }

    pub(crate) fn server(&self) -> &str {
        self.node.server()
    }

    /// Returns whether the latest handshake found that the server can't vote.
    pub(crate) fn connected_without_vote(&self) -> bool {
        self.found_no_vote.load(Ordering::Relaxed)
    }

    pub(crate) fn max_renewals_per_request(&self) -> usize {
        self.node.max_renewals_per_request()
    }

    pub(crate) fn may_publish(&self) -> bool {
        self.node.may_publish()
    }

    pub(crate) fn has_credential_provider(&self) -> bool {
        self.node.has_credential_provider()
    }

    pub(crate) async fn connect(self: &Arc<Self>) -> Result<()> {
        self.track_health(self.node.connect()).await
    }

    /// Returns whether to send this server a request. An unresponsive server is skipped, but one caller periodically
    /// gets `true` and probes it.
    pub(crate) fn should_contact(&self) -> bool {
        let skip_until = self.skip_until.load(Ordering::Relaxed);
        let now = BootInstant::now();
        let next_probe = now.after(self.skip_duration()).as_nanos();
        skip_until == 0
            || (now.as_nanos() >= skip_until
                && self
                    .skip_until
                    .compare_exchange(skip_until, next_probe, Ordering::Relaxed, Ordering::Relaxed)
                    .is_ok())
    }

    /// Returns the error that explains why the server was skipped.
    pub(crate) fn skipped_error(&self) -> Error {
        let message = "the server was skipped because it has not responded recently";
        Error::new(ErrorKind::Unavailable, message).with_server(self.server()).without_effect()
    }

    /// Returns whether a claim that was created at `started` may have been sent to this server.
    pub(crate) fn may_have_received(&self, started: BootInstant) -> bool {
        self.last_vote_request.is_since(started)
    }

    /// Requests this server's vote. The caller must apply a timeout.
    pub(crate) fn request_vote<T>(
        self: &Arc<Self>,
        request: &Arc<Request>,
    ) -> impl Future<Output = Reply<T>> + Send + use<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        self.last_vote_request.record();
        let mut guard = AbandonGuard(Some(Arc::clone(self)));
        self.request(request).inspect(move |reply| {
            if let Ok(response) = reply {
                guard.on_response(response);
            }
        })
    }

    /// Retries a vote request after a `pause`.
    pub(crate) fn retry_vote(
        self: Arc<Self>,
        request: Request,
        pause: Duration,
    ) -> impl Future<Output = Reply<VoteReply>> + Send {
        let pause = {
            // Create the timer on the background runtime, because the caller's may be blocked or shut down later.
            let _entered = self.runtime.enter();
            time::sleep(pause)
        };
        async move {
            pause.await;
            self.with_timeout(self.request_vote(&Arc::new(request))).await
        }
    }

    /// Cleans up a claim that was created at `started`, and has proposed no token above `max_token`. The caller must
    /// apply a timeout.
    pub(crate) async fn clean_up(
        self: Arc<Self>,
        started: BootInstant,
        request: Arc<Request>,
        max_token: u64,
    ) -> Reply<u8> {
        if !self.last_abandoned.is_since(started) {
            return self.request(&request).await;
        }
        Box::pin(self.clean_up_delayed(started, &request, max_token)).await
    }

    /// Releases a held lock. Unlike [`clean_up`](Self::clean_up), this may be batched, so it may never be sent if the
    /// server becomes unresponsive.
    pub(crate) async fn release(
        self: Arc<Self>,
        started: BootInstant,
        request: Arc<Request>,
        max_token: u64,
    ) -> Reply<u8> {
        let first = self.release_once(started, &request, max_token).await;
        voting::retry_release(first, || self.clean_up(started, request, max_token)).await
    }

    async fn release_once(
        self: &Arc<Self>,
        started: BootInstant,
        request: &Arc<Request>,
        max_token: u64,
    ) -> Reply<u8> {
        let clean_up = || Box::pin(Arc::clone(self).clean_up(started, Arc::clone(request), max_token));
        if !self.node.comes_after(started) {
            return clean_up().await;
        }
        let released = self.request(request).await?;
        if !released.repeated {
            return Ok(released);
        }
        // The release was resent over another connection, so it may have overtaken an earlier vote request.
        let cleanup = clean_up().await?;
        Ok(Response { value: released.value | cleanup.value, repeated: true })
    }

    /// Cleans up a claim whose abandoned requests may still reach the server.
    async fn clean_up_delayed(
        self: &Arc<Self>,
        started: BootInstant,
        request: &Request,
        max_token: u64,
    ) -> Reply<u8> {
        let undo = request.to_undo(&self.metadata, max_token);
        let (keys, arguments) = request.borrowed();
        let (undo_keys, undo_arguments) = undo.borrowed();
        let release_call = (&**request.script, &*keys, &*arguments);
        let undo_call = (&**undo.script, &*undo_keys, &*undo_arguments);
        self.track_health(self.node.clean_up(started, release_call, undo_call)).await
    }

    /// Releases the vote of a claim that keeps waiting. This can enqueue the claim, so its cleanup must follow this
    /// request too, on every connection where it may still arrive.
    pub(crate) async fn yield_vote(
        self: Arc<Self>,
        started: BootInstant,
        request: Arc<Request>,
    ) -> Reply<u8> {
        let mut guard = AbandonGuard(Some(Arc::clone(&self)));
        let reply = if self.last_abandoned.is_since(started) {
            let (keys, arguments) = request.borrowed();
            let everywhere = self.node.run_everywhere(started, request.script, &keys, &arguments);
            Box::pin(self.track_health(everywhere)).await
        } else {
            self.request(&request).await
        };
        reply.inspect(|response| guard.on_response(response))
    }

    /// Sends a request, and waits at most `server_timeout` for each response. The future must stay in its runtime.
    pub(crate) async fn send<T>(self: Arc<Self>, request: Arc<Request>) -> Reply<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        with_timeout(self.server_timeout, self.request(&request))
            .await
            .map_err(|error| error.with_server(self.server()))
    }

    /// Makes the server's recovery pause outlast leases of this `ttl`.
    pub(crate) async fn extend_pause(&self, ttl: Duration) -> Result<()> {
        with_timeout(self.server_timeout, self.node.extend_pause(ttl)).await
    }

    /// Sends a renewal, without a timeout.
    pub(crate) async fn renew(self: Arc<Self>, request: Arc<Request>) -> Reply<Vec<bool>> {
        let (keys, arguments) = request.borrowed();
        self.track_health(self.node.renew(self.guarded_scripts.of(request.script), &keys, &arguments)).await
    }

    /// Applies a timeout that keeps running if the caller's runtime shuts down.
    pub(crate) async fn with_timeout<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.node
            .timeout(self.server_timeout, request)
            .await
            .unwrap_or_else(|_| Err(Error::no_response(self.server_timeout).with_server(self.server())))
    }

    /// Sends a request. The caller must apply a timeout.
    pub(crate) fn request<T>(
        self: &Arc<Self>,
        request: &Arc<Request>,
    ) -> impl Future<Output = Reply<T>> + Send + use<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        let voter = Arc::clone(self);
        let request = Arc::clone(request);
        async move {
            if ptr::eq(request.script, &raw const ACQUIRE)
                && let Some(pause) = voter.recent_pause()
            {
                return Err(pause);
            }
            let (keys, arguments) = request.borrowed();
            let script = voter.guarded_scripts.of(request.script);
            let mut in_flight = InFlight::new(&voter);
            let result = voter.node.run(script, &keys, &arguments).await;
            in_flight.on_result(&result);
            result
        }
    }

    async fn track_health<T>(self: &Arc<Self>, request: impl Future<Output = Result<T>>) -> Result<T> {
        let mut in_flight = InFlight::new(self);
        let result = request.await;
        in_flight.on_result(&result);
        result
    }

    /// Connects in a background task, because a caller that has dropped its request no longer drives the connection.
    fn connect_in_background(self: &Arc<Self>) {
        if !self.node.is_connected() && !self.is_connecting.swap(true, Ordering::Relaxed) {
            let voter = Arc::clone(self);
            self.runtime.spawn(async move {
                let _ = voter.node.connect().await;
                voter.is_connecting.store(false, Ordering::Relaxed);
            });
        }
    }

    fn recent_pause(&self) -> Option<Error> {
        let until = self.paused_until.load(Ordering::Relaxed);
        (until > 0 && BootInstant::now().as_nanos() < until).then(|| self.pause.lock().clone())?
    }

    fn mark_paused(&self, pause: &Error) {
        let remaining = pause.retry_after().unwrap_or_default().min(self.skip_duration());
        *self.pause.lock() = Some(pause.clone());
        self.paused_until.store(BootInstant::now().after(remaining).as_nanos(), Ordering::Relaxed);
        // The server still renews its votes.
        self.skip_until.store(0, Ordering::Relaxed);
    }

    fn mark_unresponsive(&self) {
        let until = BootInstant::now().after(self.skip_duration()).as_nanos();
        self.skip_until.store(until, Ordering::Relaxed);
    }

    fn skip_duration(&self) -> Duration {
        self.server_timeout / 4
    }
}

/// Records a vote request or a yield as abandoned if it is dropped without a response. The claim's cleanup must then
/// follow the request on every connection where it may still arrive.
struct AbandonGuard(Option<Arc<Voter>>);

impl AbandonGuard {
    fn on_response<T>(&mut self, response: &Response<T>) {
        // If the request was sent twice, the first attempt may still arrive.
        if !response.repeated {
            self.0 = None;
        }
    }
}

impl Drop for AbandonGuard {
    fn drop(&mut self) {
        if let Some(voter) = &self.0 {
            voter.last_abandoned.record();
        }
    }
}

/// Updates the server's health when a request completes, or is dropped because the other servers have decided.
struct InFlight<'a> {
    voter: &'a Arc<Voter>,
    sent: BootInstant,
    is_complete: bool,
}

impl<'a> InFlight<'a> {
    fn new(voter: &'a Arc<Voter>) -> Self {
        Self { voter, sent: BootInstant::now(), is_complete: false }
    }

    fn on_result<T>(&mut self, result: &Result<T>) {
        self.is_complete = true;
        match result {
            Err(error) if error.is_recovery_pause() => self.voter.mark_paused(error),
            Err(error) if error.kind() == ErrorKind::Unavailable => self.voter.mark_unresponsive(),
            _ => self.voter.skip_until.store(0, Ordering::Relaxed),
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if self.is_complete {
            return;
        }
        if BootInstant::now().since(self.sent) >= self.voter.server_timeout / 2 {
            self.voter.mark_unresponsive();
        }
        self.voter.connect_in_background();
    }
}
