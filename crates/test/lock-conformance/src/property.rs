//! A property as a value: its name, what it needs, and how it is tried.

use std::{any::Any, sync::mpsc};

use anyhow::{Result, anyhow, bail};
use lock_core::{Capabilities, Permit, Scope, TokenOrder, Waiting, backend::BoxFuture};
use test_cluster::{Scaled, timing::TIMED_OUT};
use tokio::{runtime, time};

use crate::AnyFixture;

/// No property takes longer, so one that does hangs.
const BOUND: Scaled = Scaled::from_secs(60);

/// One promise, made checkable.
#[derive(Debug)]
pub struct Property {
    group: &'static str,
    name: &'static str,
    needs: &'static [Need],
    check: fn(AnyFixture) -> BoxFuture<'static, ()>,
}

/// What a property cannot be tried without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The backend can wait.
    Waiting,
    /// Waiters are told, and do not poll.
    Told,
    /// Notices reach them.
    Notices,
    /// The number of round trips of a handoff is known.
    HandoffTrips,
    /// A waiter that doesn't take its turn loses it after a short reservation.
    Reservations,
    /// Waiters are served in order of arrival.
    Fifo,
    /// Locks are leases on servers, which can be lost.
    Servers,
    /// A record of the last run is kept.
    Runs,
    /// The backend has shared locks.
    Shared,
    /// A semaphore can have more than 64 permits. On servers, that requires a permit queue.
    ManyPermits,
    /// The waiters of a semaphore are served in order of arrival.
    FairPermits,
    /// Whoever asks is told who holds a lock.
    Holders,
    /// The servers know who is waiting for a key.
    KnownWaiters,
    /// What the servers keep is documented.
    Formats,
    /// The way to the servers can be broken for one client.
    Network,
    /// Tokens outlive a restart of the servers with their data.
    TokensWithData,
    /// Tokens outlive a restart of the servers without their data.
    TokensWithoutData,
    /// Clients in other processes take part.
    Processes,
    /// It counts what is on the servers, so no other property may use them meanwhile. Always there.
    OwnServers,
    /// The same, and it restarts them or changes their data.
    StoppedServers,
    /// It pauses the servers, so no other property may use them meanwhile. Afterwards, another one can.
    PausedServers,
    /// It keeps servers and processors busy, so no other property is tried meanwhile. Always there.
    Alone,
    /// It belongs to the full tier, like a test that is marked `#[ignore]`.
    Slow,
}

impl Property {
    pub(crate) fn new(
        module: &'static str,
        name: &'static str,
        needs: &'static [Need],
        check: fn(AnyFixture) -> BoxFuture<'static, ()>,
    ) -> Self {
        let group = module.rsplit("::").next().expect("a split has a last part");
        Self { group, name, needs, check }
    }

    /// Returns the group: what the property is about.
    #[must_use]
    pub fn group(&self) -> &'static str {
        self.group
    }

    /// Returns the name: what is promised.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Whether it must be tried with a fixture that nobody else uses.
    pub(crate) fn needs_own_servers(&self) -> bool {
        self.needs.iter().any(|need| matches!(need, Need::OwnServers | Need::StoppedServers))
    }

    /// Whether it needs servers to itself, but leaves them fit for reuse.
    pub(crate) fn borrows_servers(&self) -> bool {
        self.needs.contains(&Need::PausedServers)
    }

    /// Whether no other property may be tried meanwhile.
    pub(crate) fn runs_alone(&self) -> bool {
        self.needs.contains(&Need::Alone)
    }

    /// Returns whether it belongs to the full tier.
    pub(crate) fn is_slow(&self) -> bool {
        self.needs.contains(&Need::Slow)
    }

    /// Returns why it doesn't apply to the backend of `fixture`, or `None` if it does.
    pub(crate) fn reason_to_skip(&self, fixture: &AnyFixture) -> Option<String> {
        let reason = self.needs.iter().find_map(|need| need.reason_to_skip(fixture))?;
        Some(format!("{} {reason}", fixture.name))
    }

    /// Tries it, in a runtime of its own, with the fixture that `start` gives.
    ///
    /// # Errors
    ///
    /// It does not hold: the error says what was promised and what was seen. Or the fixture did not start.
    ///
    /// # Panics
    ///
    /// Called within a tokio runtime.
    pub fn check(&self, start: impl Future<Output = Result<AnyFixture>>) -> Result<()> {
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name(format!("{}::{}", self.group, self.name))
            .enable_all()
            .build()?;
        let fixture = runtime
            .block_on(async { time::timeout(BOUND.get(), start).await })
            .map_err(|_| anyhow!("{TIMED_OUT} the fixture has not started within {BOUND:?}"))??;
        let (ended, end) = mpsc::channel();
        let check = (self.check)(fixture.clone());
        // A task of its own turns a panic into a value, and a channel of threads gives up also when the property has
        // blocked the whole runtime.
        runtime.spawn(async move { ended.send(tokio::spawn(check).await) });
        let end = end.recv_timeout(BOUND.get());
        runtime.shutdown_background();
        match end {
            Ok(Ok(())) => Ok(()),
            Ok(Err(failure)) => bail!("{}", message_of(&*failure.into_panic())),
            Err(_) => bail!("{TIMED_OUT} it has not ended within {BOUND:?}"),
        }
    }
}

impl Need {
    fn reason_to_skip(self, fixture: &AnyFixture) -> Option<&'static str> {
        let Capabilities { scope, waiting, tokens, runs, shared, max_permits, .. } = fixture.capabilities;
        let has_many_permits: bool = max_permits > Permit::MAX_SLOTS;
        let (met, reason) = match self {
            Self::Waiting => (waiting != Waiting::Never, "cannot wait"),
            Self::Told => (matches!(waiting, Waiting::Notified | Waiting::Fifo), "is not told of releases"),
            Self::Notices => (fixture.has_notices, "lets no notice through"),
            Self::Reservations => (fixture.reservation.is_some(), "doesn't reserve a key for a waiter"),
            Self::HandoffTrips => {
                (fixture.handoff_trips.is_some(), "doesn't limit the round trips of a handoff")
            }
            Self::Fifo => (waiting == Waiting::Fifo, "promises waiters no order"),
            Self::Servers => (scope == Scope::Servers, "has no servers: its locks cannot be lost"),
            Self::Runs => (runs, "keeps no record of runs"),
            Self::Shared => (shared, "has no shared locks"),
            Self::ManyPermits => (has_many_permits, "has no permit queue"),
            Self::FairPermits => (
                waiting == Waiting::Fifo || (has_many_permits && scope == Scope::Servers),
                "promises waiters no order",
            ),
            Self::Holders => (fixture.tells_holders, "does not tell who holds a lock"),
            Self::KnownWaiters => (!fixture.is_register, "stores nothing about waiters"),
            Self::Formats => (fixture.format.is_some(), "has no table of names"),
            // The addresses of several clusters are as many words.
            Self::Network => {
                let address = fixture.address().filter(|_| scope == Scope::Servers);
                (
                    address.is_some_and(|text| text.split(' ').count() == 2),
                    "has no servers behind one network",
                )
            }
            Self::TokensWithData => (tokens != TokenOrder::Locker, "promises token order per locker only"),
            Self::TokensWithoutData if !fixture.grants_without_data() => {
                (false, "grants nothing without the servers' data")
            }
            Self::TokensWithoutData => {
                (tokens == TokenOrder::ServerData, "promises no token order without the servers' data")
            }
            Self::Processes if scope != Scope::Process => {
                (fixture.address().is_some(), "has its servers in the test process")
            }
            Self::Processes => (false, "excludes within one process only"),
            Self::OwnServers | Self::Alone | Self::Slow => (true, ""),
            Self::StoppedServers | Self::PausedServers => {
                (fixture.may_stop(), "was given servers, which are not ours to stop")
            }
        };
        (!met).then_some(reason)
    }
}

fn message_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message")
}
