//! A server with its vote: how the server is asked, and for how long it is believed to be silent.
//!
//! `InFlight` learns from the result of each request whether the server is silent. A silent server is
//! left out for a pause. After that a single caller probes the server for all others: `is_worth_asking` moves the end
//! of the pause on in one atomic step, and only the caller that succeeds gets `true`. Any answer ends the silence.
//!
//! A request for a vote can be dropped, or fail, and still arrive later: `unanswered.rs` of lock-redis says how the end
//! of a claim comes after it, and `reject_delayed.lua` how the server refuses late copies. The requests for a claim's votes are
//! dropped before the claim is ended, so `OpenClaim` has noted them in time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use lock_core::{Error, ErrorKind, Result, backend::BootInstant};
use lock_redis::{LastAbandoned, Node, Response};
use redis::FromRedisValue;
use tokio::{runtime::Handle, time};

use crate::{
    client::handshake::VoterHandshake,
    protocol::{
        batch::together,
        names::fence_of,
        scripts::{
            ACQUIRE, HAND_ON, RELEASE, RESTORE_VOTE, Reply, Request, SURVEY, Trusting, UNDO, VoteReply, YIELD,
        },
    },
};

pub(crate) struct Voter {
    node: Node,
    trusting: Arc<Trusting>,
    memory: String,
    found_no_vote: Arc<AtomicBool>,
    /// How long an answer is waited for: a little less than the caller waits, since the caller would not know which
    /// server was late.
    pub(crate) patience: Duration,
    /// Until when the server need not be asked, in nanoseconds of a [`BootInstant`]; 0 if the server is not silent.
    silent_until: AtomicU64,
    claimed: LastAbandoned,
    /// When a claim was last left without an answer.
    unanswered: LastAbandoned,
    dialing: AtomicBool,
    runtime: Handle,
}

impl Voter {
    pub(crate) fn new(
        node: Node,
        limit: Duration,
        handshake: VoterHandshake,
        channel: String,
        format: String,
        runtime: Handle,
    ) -> Self {
        let patience = limit - limit / 8;
        let (trusting, memory) = (Arc::clone(&handshake.trusting), handshake.memory.clone());
        let found_no_vote = Arc::clone(&handshake.found_no_vote);
        let node = node.with_handshake(handshake).with_channel(channel).with_format(format);
        let scripts = [&RELEASE, &YIELD, &UNDO, &HAND_ON, &SURVEY, &RESTORE_VOTE];
        let node = scripts.into_iter().fold(node, Node::with_script);
        let node = node.with_batches(together(trusting.of(&ACQUIRE)));
        Self {
            trusting,
            memory,
            found_no_vote,
            // Connecting takes several round trips, where a request takes one.
            node: node.with_connect_timeout(4 * patience),
            patience,
            silent_until: AtomicU64::new(0),
            claimed: LastAbandoned::default(),
            unanswered: LastAbandoned::default(),
            dialing: AtomicBool::new(false),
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

    pub(crate) fn renews_at_once(&self) -> usize {
        self.node.max_renewals_per_request()
    }

    pub(crate) fn may_publish(&self) -> bool {
        self.node.may_publish()
    }

    pub(crate) async fn connect(self: &Arc<Self>) -> Result<()> {
        self.within(self.dialing_time(), self.watched(self.node.connect())).await
    }

    /// Returns whether to ask this server for a vote. A silent server is left out, but now and then one caller gets
    /// `true` and probes the server for all others.
    pub(crate) fn is_worth_asking(&self) -> bool {
        let silent_until = self.silent_until.load(Ordering::Relaxed);
        let now = BootInstant::now();
        let next_try = now.after(self.pause()).as_nanos();
        silent_until == 0
            || (now.as_nanos() >= silent_until
                && self
                    .silent_until
                    .compare_exchange(silent_until, next_try, Ordering::Relaxed, Ordering::Relaxed)
                    .is_ok())
    }

    /// Returns the error that says why the server was not asked.
    pub(crate) fn left_out(&self) -> Error {
        let message = "the server was skipped because it has not responded recently";
        Error::new(ErrorKind::Unavailable, message).with_server(self.server()).without_effect()
    }

    /// Returns whether a claim that was made at `started` may have been sent to this server.
    pub(crate) fn may_know(&self, started: BootInstant) -> bool {
        self.claimed.is_since(started)
    }

    /// Asks for a vote. The caller bounds the time.
    pub(crate) fn claim<T>(
        self: &Arc<Self>,
        request: &Arc<Request>,
    ) -> impl Future<Output = Reply<T>> + Send + use<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        self.claimed.record();
        let mut open = OpenClaim(Some(Arc::clone(self)));
        self.request(request).inspect(move |reply| {
            if let Ok(answer) = reply {
                open.hear(answer);
            }
        })
    }

    /// Asks once more for a vote that was refused, after a `pause`.
    pub(crate) fn claim_again(
        self: Arc<Self>,
        request: Request,
        pause: Duration,
    ) -> impl Future<Output = Reply<VoteReply>> + Send {
        let pause = {
            // The timer belongs to the locker's runtime: the caller's runtime may be busy computing from now on, or
            // end.
            let _entered = self.runtime.enter();
            time::sleep(pause)
        };
        async move {
            pause.await;
            self.in_time(self.claim(&Arc::new(request))).await
        }
    }

    /// Asks to end a claim that was made at `started`, and has proposed no token above `newest`. The caller bounds the
    /// time.
    pub(crate) async fn end(
        self: Arc<Self>,
        started: BootInstant,
        request: Arc<Request>,
        newest: u64,
    ) -> Reply<u8> {
        if !self.unanswered.is_since(started) {
            return self.request(&request).await;
        }
        Box::pin(self.end_late_copies(started, &request, newest)).await
    }

    /// Asks to end a hold. As this may go with the requests of others, it may never be sent if the server falls silent,
    /// unlike what [`end`](Self::end) sends.
    pub(crate) async fn release(
        self: Arc<Self>,
        started: BootInstant,
        request: Arc<Request>,
        newest: u64,
    ) -> Reply<u8> {
        if !self.node.comes_after(started) {
            return Box::pin(self.end(started, request, newest)).await;
        }
        let released = self.request(&request).await?;
        if !released.repeated {
            return Ok(released);
        }
        // It was sent again over another connection, so an earlier request for the vote may have come after it.
        let ended = Box::pin(self.end(started, request, newest)).await?;
        Ok(Response { value: released.value | ended.value, repeated: true })
    }

    async fn end_late_copies(
        self: &Arc<Self>,
        started: BootInstant,
        request: &Request,
        newest: u64,
    ) -> Reply<u8> {
        let undoing = self.undoing(request, newest);
        let ((keys, arguments), (all_keys, all_arguments)) = (request.borrowed(), undoing.borrowed());
        let ending = (&**request.script, &*keys, &*arguments);
        let refusing = (&**undoing.script, &*all_keys, &*all_arguments);
        self.watched(self.node.clean_up(started, ending, refusing)).await
    }

    /// Makes a request that does what `request` does, and has late copies refused; see `reject_delayed.lua`.
    fn undoing(&self, request: &Request, newest: u64) -> Request {
        let (mut keys, mut arguments) = (request.keys.clone(), request.arguments.clone());
        keys.push(self.memory.clone());
        arguments.resize(2, String::new());
        arguments.extend([fence_of(&keys[0]), newest.to_string()]);
        Request { script: &UNDO, keys, arguments }
    }

    /// Takes back the vote of a claim that goes on waiting. This request can put the claim into the queue, so the end
    /// of the claim must later go after this request too, wherever it may still arrive.
    pub(crate) async fn end_for_now(
        self: Arc<Self>,
        started: BootInstant,
        request: Arc<Request>,
    ) -> Reply<u8> {
        let mut open = OpenClaim(Some(Arc::clone(&self)));
        let ended = if self.unanswered.is_since(started) {
            let (keys, arguments) = request.borrowed();
            let everywhere = self.node.run_everywhere(started, request.script, &keys, &arguments);
            Box::pin(self.watched(everywhere)).await
        } else {
            self.request(&request).await
        };
        ended.inspect(|answer| open.hear(answer))
    }

    /// Sends a request, and waits for the answer no longer than `patience`.
    pub(crate) async fn ask<T>(self: Arc<Self>, request: Arc<Request>) -> Reply<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        self.in_time(self.request(&request)).await
    }

    pub(crate) async fn in_time<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.within(self.patience, request).await
    }

    async fn within<T>(&self, time: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.node
            .timeout(time, request)
            .await
            .unwrap_or_else(|_| Err(Error::no_response(time).with_server(self.server())))
    }

    fn request<T>(self: &Arc<Self>, request: &Arc<Request>) -> impl Future<Output = Reply<T>> + Send + use<T>
    where
        T: FromRedisValue + Send + 'static,
    {
        let (voter, request) = (Arc::clone(self), Arc::clone(request));
        async move {
            let (keys, arguments) = request.borrowed();
            let script = voter.trusting.of(request.script);
            let mut in_flight = InFlight::of(&voter);
            let result = voter.node.run(script, &keys, &arguments).await;
            in_flight.hear(&result);
            result
        }
    }

    async fn watched<T>(self: &Arc<Self>, request: impl Future<Output = Result<T>>) -> Result<T> {
        let mut in_flight = InFlight::of(self);
        let result = request.await;
        in_flight.hear(&result);
        result
    }

    /// Connects in a task of the locker, since the caller that dropped its request does not wait for the connection.
    fn dial_in_background(self: &Arc<Self>) {
        if !self.node.is_connected() && !self.dialing.swap(true, Ordering::Relaxed) {
            let voter = Arc::clone(self);
            self.runtime.spawn(async move {
                let _ = time::timeout(voter.dialing_time(), voter.node.connect()).await;
                voter.dialing.store(false, Ordering::Relaxed);
            });
        }
    }

    /// Connecting takes several round trips, where a request takes one.
    fn dialing_time(&self) -> Duration {
        4 * self.patience
    }

    fn fell_silent(&self) {
        let until = BootInstant::now().after(self.pause()).as_nanos();
        self.silent_until.store(until, Ordering::Relaxed);
    }

    fn pause(&self) -> Duration {
        self.patience / 4
    }
}

/// A request for a vote or a place. If this is dropped without an answer, the end of the claim has to go after the
/// request, wherever the request may still arrive.
struct OpenClaim(Option<Arc<Voter>>);

impl OpenClaim {
    fn hear<T>(&mut self, answer: &Response<T>) {
        // An earlier copy of a request that was sent twice may still arrive.
        if !answer.repeated {
            self.0 = None;
        }
    }
}

impl Drop for OpenClaim {
    fn drop(&mut self) {
        if let Some(voter) = &self.0 {
            voter.unanswered.record();
        }
    }
}

/// A request under way, which may be dropped as soon as the other servers have decided.
struct InFlight<'a> {
    voter: &'a Arc<Voter>,
    sent: BootInstant,
    answered: bool,
}

impl<'a> InFlight<'a> {
    fn of(voter: &'a Arc<Voter>) -> Self {
        Self { voter, sent: BootInstant::now(), answered: false }
    }

    fn hear<T>(&mut self, result: &Result<T>) {
        self.answered = true;
        match result {
            Err(error) if error.kind() == ErrorKind::Unavailable => self.voter.fell_silent(),
            _ => self.voter.silent_until.store(0, Ordering::Relaxed),
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if self.answered {
            return;
        }
        if BootInstant::now().since(self.sent) >= self.voter.patience / 2 {
            self.voter.fell_silent();
        }
        self.voter.dial_in_background();
    }
}
