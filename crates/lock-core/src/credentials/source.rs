//! Calls the function of a credential provider on its own thread, and remembers the last credential.

use std::{
    error::Error as StdError,
    pin::Pin,
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use tokio::{
    sync::{Semaphore, oneshot, watch},
    time,
};

use crate::{
    credentials::{credential::Credential, pacing::Pacing},
    error::{Error, ErrorKind, Result},
    runtime::background::{runtime_ended, shared_runtime},
    util::{clock::BootInstant, log_throttle::LogThrottle, mutex::Mutex},
};

/// The shortest pause between two calls, so that a server that rejects every credential causes no busy loop.
const CALL_PAUSE: Duration = Duration::from_millis(250);

/// How long new connections share the result of one call, at least. A locker opens several connections in a row.
const SHARING_WINDOW: Duration = Duration::from_secs(1);

/// How many calls can be blocked at a time. A timeout can't interrupt a function that blocks its thread.
const MAX_THREADS: usize = 8;

/// How often a credential without an expiry time is refreshed, and the longest delay after a failed refresh.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type Cause = Box<dyn StdError + Send + Sync>;
pub(super) type Function = dyn Fn() -> Pin<Box<dyn Future<Output = Result<Credential, Cause>>>> + Send + Sync;

pub(super) struct Source {
    pub(super) function: Arc<Function>,
    timeout: Duration,
    threads: Arc<Semaphore>,
    state: Mutex<State>,
    warnings: LogThrottle,
}

/// Why the function is called. Each reason has its own backoff, so that the attempts to reach a dead Redlock server
/// don't delay a rotation on the others.
#[derive(Clone, Copy)]
pub(super) enum Reason {
    /// There is no credential that works.
    Required,
    /// The last credential probably still works.
    Refresh,
}

struct State {
    cached: Option<Cached>,
    in_flight: Option<watch::Receiver<Option<Result<Credential>>>>,
    last_result_at: Option<BootInstant>,
    required_calls: Pacing,
    refreshes: Pacing,
}

impl State {
    fn pacing(&mut self, reason: Reason) -> &mut Pacing {
        match reason {
            Reason::Required => &mut self.required_calls,
            Reason::Refresh => &mut self.refreshes,
        }
    }

    fn due_in(&mut self, reason: Reason) -> Duration {
        let now = BootInstant::now();
        let interval = self.pacing(reason).interval(now);
        self.last_result_at.map_or(Duration::ZERO, |last| last.after(interval).since(now))
    }
}

/// The last credential that the function has returned.
#[derive(Clone)]
pub(super) struct Cached {
    pub(super) credential: Credential,
    pub(super) refresh_at: BootInstant,
    expires_at: Option<BootInstant>,
}

impl Cached {
    fn new(credential: Credential, now: BootInstant) -> Self {
        let lifetime = credential.expiry().and_then(|expiry| expiry.duration_since(SystemTime::now()).ok());
        let expires_at = lifetime.map(|lifetime| now.after(lifetime));
        let mut cached = Self { credential, refresh_at: now, expires_at };
        cached.schedule_refresh(now, Duration::MAX);
        cached
    }

    fn schedule_refresh(&mut self, now: BootInstant, max_delay: Duration) {
        let delay = self.expires_at.map_or(REFRESH_INTERVAL, |expires_at| expires_at.since(now) / 2);
        self.refresh_at = now.after(delay.clamp(MIN_REFRESH_INTERVAL, max_delay));
    }
}

impl Source {
    pub(super) fn new(function: Arc<Function>, timeout: Duration) -> Arc<Self> {
        let threads = Arc::new(Semaphore::new(MAX_THREADS));
        Arc::new(Self {
            function,
            timeout,
            threads,
            state: Mutex::new(State {
                cached: None,
                in_flight: None,
                last_result_at: None,
                required_calls: Pacing::new(CALL_PAUSE),
                refreshes: Pacing::new(SHARING_WINDOW),
            }),
            warnings: LogThrottle::default(),
        })
    }

    /// Returns the last credential, unless it has expired.
    pub(super) fn cached(&self) -> Option<Cached> {
        let now = BootInstant::now();
        self.state.lock().cached.clone().filter(|cached| cached.expires_at.is_none_or(|expiry| now < expiry))
    }

    /// Returns how long it is until the next call for this reason is allowed.
    pub(super) fn due_in(&self, reason: Reason) -> Duration {
        self.state.lock().due_in(reason)
    }

    /// Starts a call unless one is in flight. The call keeps running if the returned future is dropped.
    pub(super) fn call(self: &Arc<Self>, reason: Reason) -> impl Future<Output = Result<Credential>> + use<> {
        let outcome = shared_runtime().map(|runtime| {
            let mut state = self.state.lock();
            // A required call may join this one, so a refresh doesn't wait any longer.
            let pause = state.due_in(Reason::Required);
            let start = || {
                let (sender, outcome) = watch::channel(None);
                let source = Arc::clone(self);
                runtime.spawn(async move {
                    time::sleep(pause).await;
                    let result = source.call_on_thread().await;
                    source.record(reason, &result);
                    sender.send_replace(Some(result));
                });
                outcome
            };
            state.in_flight.get_or_insert_with(start).clone()
        });
        async move {
            let result = outcome?.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
            result.unwrap_or_else(|| Err(runtime_ended()))
        }
    }

    async fn call_on_thread(&self) -> Result<Credential> {
        let permit = Arc::clone(&self.threads).try_acquire_owned().map_err(|_| {
            unavailable("earlier calls of the credential provider are still blocked; give its I/O a timeout")
        })?;
        let (function, runtime) = (Arc::clone(&self.function), shared_runtime()?);
        let (mut sender, receiver) = oneshot::channel();
        let call = move || {
            let _permit = permit;
            runtime.block_on(async move {
                tokio::select! {
                    result = function() => drop(sender.send(result)),
                    () = sender.closed() => {}
                }
            });
        };
        thread::Builder::new().name("lock-credentials".to_owned()).spawn(call).map_err(|error| {
            unavailable("cannot start a thread for the credential provider").with_source(error)
        })?;
        match time::timeout(self.timeout, receiver).await {
            Ok(Ok(Ok(credential))) => Ok(credential),
            // Only our own messages are known to contain no secret.
            Ok(Ok(Err(cause))) if cause.is::<Error>() => {
                Err(unavailable(cause.to_string()).with_source(cause))
            }
            Ok(Ok(Err(cause))) => Err(unavailable("the credential provider failed").with_source(cause)),
            Ok(Err(_)) => Err(unavailable("the credential provider panicked")),
            Err(_) => Err(unavailable(format!(
                "no credentials were provided within {:?}; check the command or service that supplies them",
                self.timeout
            ))),
        }
    }

    fn record(&self, reason: Reason, result: &Result<Credential>) {
        let now = BootInstant::now();
        let mut state = self.state.lock();
        (state.in_flight, state.last_result_at) = (None, Some(now));
        state.pacing(reason).record_call(now);
        match (result, &mut state.cached) {
            (Ok(credential), cached) => *cached = Some(Cached::new(credential.clone(), now)),
            (Err(error), Some(cached)) => {
                cached.schedule_refresh(now, REFRESH_INTERVAL);
                drop(state);
                if self.warnings.should_warn() {
                    tracing::warn!(%error, "cannot refresh the credentials; using the previous ones while they work");
                }
            }
            (Err(_), None) => {}
        }
    }
}

fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, message).without_effect()
}
