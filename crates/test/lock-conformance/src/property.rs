//! A property's name, its requirements, and the code that runs it.

use std::{any::Any, sync::mpsc};

use anyhow::{Result, anyhow, bail};
use lock_core::{
    Permit,
    backend::BoxFuture,
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use test_cluster::{Scaled, timing::TIMED_OUT};
use tokio::{runtime, time};

use crate::{AnyFixture, link::Link, log::TestLog};

/// A property that takes longer than this is considered to hang.
const TIMEOUT: Scaled = Scaled::from_secs(60);

/// A test of one guarantee.
#[derive(Debug)]
pub struct Property {
    group: &'static str,
    name: &'static str,
    requirements: &'static [Requirement],
    check: fn(AnyFixture) -> BoxFuture<'static, ()>,
}

/// A requirement that must be met for a property to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// The backend can wait.
    Waiting,
    /// The backend notifies waiters of a release, so they don't poll.
    Notified,
    /// The fixture's setup delivers notifications to waiters.
    Notifications,
    /// The number of round trips of a handoff is known.
    HandoffTrips,
    /// A waiter that doesn't take its turn loses it after a short reservation.
    Reservations,
    /// Waiters are served in order of arrival.
    Fifo,
    /// Locks are leases on servers, which can be lost.
    Servers,
    /// The key of a paused process becomes free.
    Expiry,
    /// The backend stores a run history.
    Runs,
    /// The backend has shared locks.
    Shared,
    /// The backend can detach and resume locks.
    Detach,
    /// A semaphore can have more than 64 permits. On servers, that requires a permit queue.
    ManyPermits,
    /// The waiters of a semaphore are served in order of arrival.
    FairPermits,
    /// The backend can report who holds a lock.
    Holders,
    /// An operator can free a key immediately.
    ImmediateEviction,
    /// The servers know who is waiting for a key.
    KnownWaiters,
    /// The format of the stored data is documented.
    Formats,
    /// Network faults can be injected for a single client.
    Network,
    /// The locks don't follow the protocol of another library.
    OwnProtocol,
    /// Tokens keep increasing after the servers restart with their data.
    TokensWithData,
    /// Servers that have lost their data grant keys again by themselves.
    GrantsWithoutData,
    /// Tokens keep increasing after the servers restart without their data.
    TokensWithoutData,
    /// Clients can run in other processes.
    Processes,
    /// The property counts what is on the servers, so it can't share them. This requirement is always met.
    OwnServers,
    /// The property restarts the servers or changes their data, so it can't share them.
    StoppedServers,
    /// The property pauses the servers, so it can't share them. Another property can reuse them afterwards.
    PausedServers,
    /// The property puts load on the servers and CPUs, so no other one runs concurrently. This requirement is always
    /// met.
    Exclusive,
    /// The property belongs to the full tier, like a test that is marked `#[ignore]`.
    Slow,
}

impl Property {
    pub(crate) fn new(
        module: &'static str,
        name: &'static str,
        requirements: &'static [Requirement],
        check: fn(AnyFixture) -> BoxFuture<'static, ()>,
    ) -> Self {
        let group = module.rsplit("::").next().expect("a split has a last part");
        Self { group, name, requirements, check }
    }

    /// Returns the name of the property's group.
    #[must_use]
    pub fn group(&self) -> &'static str {
        self.group
    }

    /// Returns the property's name, which states the guarantee.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns whether the property needs its own fixture.
    pub(crate) fn needs_own_servers(&self) -> bool {
        self.requirements
            .iter()
            .any(|requirement| matches!(requirement, Requirement::OwnServers | Requirement::StoppedServers))
    }

    /// Returns whether the property needs exclusive use of the servers, but leaves them fit for reuse.
    pub(crate) fn borrows_servers(&self) -> bool {
        self.requirements.contains(&Requirement::PausedServers)
    }

    /// Returns whether the property must not run concurrently with any other.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.requirements.contains(&Requirement::Exclusive)
    }

    /// Returns whether it belongs to the full tier.
    pub(crate) fn is_slow(&self) -> bool {
        self.requirements.contains(&Requirement::Slow)
    }

    /// Returns why it doesn't apply to the backend of `fixture`, or `None` if it does.
    pub(crate) fn reason_to_skip(&self, fixture: &AnyFixture) -> Option<String> {
        let reason = self.requirements.iter().find_map(|requirement| requirement.reason_to_skip(fixture))?;
        Some(format!("{} {reason}", fixture.name))
    }

    /// Runs the property in its own runtime, with the fixture that `start` returns.
    ///
    /// # Errors
    ///
    /// Returns an error if the fixture doesn't start, or if the property fails. In the latter case, the error states
    /// what was expected and what was observed.
    ///
    /// # Panics
    ///
    /// Panics if it is called within a tokio runtime.
    pub fn check(&self, start: impl Future<Output = Result<AnyFixture>>) -> Result<()> {
        let name = format!("{}::{}", self.group, self.name);
        let _log = TestLog::start(&name);
        let runtime =
            runtime::Builder::new_multi_thread().worker_threads(2).thread_name(name).enable_all().build()?;
        let fixture = runtime
            .block_on(async { time::timeout(TIMEOUT.get(), start).await })
            .map_err(|_| anyhow!("{TIMED_OUT} the fixture has not started within {TIMEOUT:?}"))??;
        let (sender, result) = mpsc::channel();
        let check = (self.check)(fixture.clone());
        // The inner task turns a panic into a value. The channel is synchronous, so that the timeout also works if the
        // property has blocked the whole runtime.
        runtime.spawn(async move { sender.send(tokio::spawn(check).await) });
        let result = result.recv_timeout(TIMEOUT.get());
        runtime.shutdown_background();
        match result {
            Ok(Ok(())) => Ok(()),
            Ok(Err(failure)) => bail!("{}", panic_message(&*failure.into_panic())),
            Err(_) => bail!("{TIMED_OUT} the property did not complete within {TIMEOUT:?}"),
        }
    }
}

impl Requirement {
    fn reason_to_skip(self, fixture: &AnyFixture) -> Option<&'static str> {
        let Capabilities { scope, waiting, tokens, runs, shared, max_permits, .. } = fixture.capabilities;
        let has_many_permits = max_permits > Permit::MAX_SLOTS;
        let (is_met, reason) = match self {
            Self::Waiting => (waiting != Waiting::Never, "cannot wait"),
            Self::Notified => {
                (matches!(waiting, Waiting::Notified | Waiting::Fifo), "doesn't notify waiters of releases")
            }
            Self::Notifications => (fixture.has_notifications, "doesn't deliver notifications"),
            Self::Reservations => (fixture.reservation.is_some(), "doesn't reserve a key for a waiter"),
            Self::HandoffTrips => {
                (fixture.handoff_trips.is_some(), "doesn't limit the round trips of a handoff")
            }
            Self::Fifo => (waiting == Waiting::Fifo, "doesn't guarantee the order of waiters"),
            Self::Servers => (scope == Scope::Servers, "has no servers: its locks cannot be lost"),
            Self::Expiry => (!fixture.is_paired_with_files, "keeps the file lock of a paused process"),
            Self::Runs => (runs, "doesn't store a run history"),
            Self::Shared => (shared, "has no shared locks"),
            Self::Detach => (fixture.capabilities.detach, "cannot detach locks"),
            Self::ManyPermits => (has_many_permits, "has no permit queue"),
            Self::FairPermits => (
                waiting == Waiting::Fifo || (has_many_permits && scope == Scope::Servers),
                "doesn't guarantee the order of waiters",
            ),
            Self::Holders => (fixture.lists_holders, "can't report who holds a lock"),
            Self::ImmediateEviction => {
                (!fixture.capabilities.secondary, "leaves the secondary lock to an evicted holder")
            }
            Self::OwnProtocol => {
                (!fixture.capabilities.secondary, "has a secondary lock, whose protocol we can't change")
            }
            Self::KnownWaiters => (!fixture.is_register, "stores nothing about waiters"),
            Self::Formats => (fixture.format.is_some(), "has no documented storage format"),
            Self::Network => (Link::supports(fixture), "doesn't use a single cluster of servers"),
            Self::TokensWithData => {
                (tokens != TokenOrder::Locker, "only guarantees token order within a locker")
            }
            Self::GrantsWithoutData => (fixture.grants_without_data(), "doesn't grant locks after data loss"),
            Self::TokensWithoutData => {
                (tokens == TokenOrder::ServerData, "doesn't guarantee token order after data loss")
            }
            Self::Processes if scope != Scope::Process => {
                (fixture.address().is_some(), "has its servers in the test process")
            }
            Self::Processes => (false, "only works within one process"),
            Self::OwnServers | Self::Exclusive | Self::Slow => (true, ""),
            Self::StoppedServers | Self::PausedServers => {
                (fixture.may_stop(), "uses external servers, which the suite must not stop")
            }
        };
        (!is_met).then_some(reason)
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message")
}
