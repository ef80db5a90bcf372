//! The trait that a backend implements to run the suite.

use std::{
    future::{self, Future},
    time::Duration,
};

use anyhow::{Result, bail};
use lock_core::{AnyLocker, Error, ErrorKind, Key, Options, inspect::Capabilities};
use test_cluster::given::Front;

/// A backend's servers, or the state that replaces them, and the operations that tests perform on them.
///
/// An in-process backend implements [`start`](Self::start), [`locker`](Self::locker) and [`traces`](Self::traces). A
/// single-machine backend implements [`address`](Self::address) and [`connect`](Self::connect) instead of `locker`,
/// and also [`lose_data`](Self::lose_data). A backend that declares
/// [`Scope::Servers`](lock_core::inspect::Scope::Servers) also implements the other methods. A property that needs a
/// missing method fails with that method's name.
///
/// # Examples
///
/// ```
/// use anyhow::Result;
/// use lock_conformance::{Fixture, MemoryServer, MemoryStore};
/// use lock_core::{AnyLocker, Key, Locker, Options, backend::Leased, inspect::{Capabilities, Scope, TokenOrder,
/// Waiting}};
///
/// struct MemoryFixture(MemoryServer);
///
/// impl Fixture for MemoryFixture {
///     const NAME: &'static str = "memory";
///     const CAPABILITIES: Capabilities = Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::ServerData);
///
///     async fn start() -> Result<Self> {
///         Ok(Self(MemoryServer::default()))
///     }
///
///     async fn locker(&self, options: &Options) -> lock_core::Result<AnyLocker> {
///         let client = MemoryStore::new(&self.0);
///         Ok(AnyLocker::new(Locker::new(Leased::new(client, options)?)))
///     }
///
///     async fn traces(&self, key: &Key) -> Result<usize> {
///         Ok(self.0.traces(key))
///     }
/// }
/// ```
pub trait Fixture: Sized + Send + Sync + 'static {
    /// The backend's name in reports, such as `setnx` for `lock-setnx`.
    const NAME: &'static str;

    /// The capabilities that the backend's documentation lists. They select the properties that it must pass, and the
    /// suite fails if its lockers report different ones.
    const CAPABILITIES: Capabilities;

    /// The most properties that run concurrently. They spend most of their time waiting, so this can exceed the number
    /// of CPUs. Lower it if each fixture starts many servers, because renewals that wait for a CPU arrive too late.
    const CONCURRENCY: usize = 8;

    /// The only groups of properties that run on this fixture. The default is `None`, which runs all groups.
    const GROUPS: Option<&'static [&'static str]> = None;

    /// Whether a lock on the servers is paired with a file lock, which doesn't expire.
    const IS_PAIRED_WITH_FILES: bool = false;

    /// Whether the backend can report who holds a lock.
    const LISTS_HOLDERS: bool = false;

    /// Whether waiters receive notifications. Some connection poolers don't forward them, so the backend polls.
    const HAS_NOTIFICATIONS: bool = true;

    /// The most round trips that a handoff takes between two lockers, and between two tasks of one locker. `None` if
    /// the backend gives no such guarantee.
    const HANDOFF_TRIPS: Option<[u32; 2]> = None;

    /// How long a free key is reserved for the first waiter before the next one may get it. `None` if a waiter keeps
    /// its position for as long as its session lasts.
    const RESERVATION: Option<Duration> = None;

    /// Whether the backend is built on `lock-register`. Such a backend reads a record before it acquires the key, and
    /// stores nothing about waiters.
    const IS_REGISTER: bool = false;

    /// How many keys one locker must be able to hold and renew. The default is more than any backend lists on one page.
    const MANY_KEYS: usize = 1_100;

    /// The heading of the table in `docs/internals/formats.md` that lists what the servers store. If you set this,
    /// also implement [`dump`](Self::dump), [`set_format`](Self::set_format) and [`copy_hold`](Self::copy_hold).
    const FORMAT: Option<&'static str> = None;

    /// Starts empty servers, or uses existing ones under names that nothing else uses.
    ///
    /// Most properties share one fixture and use different keys. A property gets its own fixture if it stops the
    /// servers or counts their connections, or if the backend is in-process. Dropping a fixture stops its servers, even
    /// if they are paused.
    fn start() -> impl Future<Output = Result<Self>> + Send;

    /// Returns a fresh client, which must look to the servers like another process.
    ///
    /// If only the clones of one locker share locks, this returns a clone. Any tasks that the client needs are started
    /// in the caller's runtime. The default calls [`connect`](Self::connect) with the fixture's address.
    fn locker(&self, options: &Options) -> impl Future<Output = lock_core::Result<AnyLocker>> + Send {
        let address = self.address().unwrap_or_default();
        async move { Self::connect(&address, options).await }
    }

    /// Returns the number of records, queue entries and subscriptions for `key`, which the suite calls its traces. An
    /// in-process backend returns the number of keys in use.
    ///
    /// A held key has at least one trace, and a key without a holder or waiters has none. If a backend with servers
    /// declares [`Fifo`](lock_core::inspect::Waiting::Fifo), each queued waiter counts.
    fn traces(&self, key: &Key) -> impl Future<Output = Result<usize>> + Send;

    /// Returns the proxies in front of the servers, if the servers have addresses. The default implementations of
    /// [`address`](Self::address) and [`connections`](Self::connections) use them.
    fn front(&self) -> Option<&Front> {
        None
    }

    /// Returns the address that another process passes to [`connect`](Self::connect), or `None` if it can't connect.
    fn address(&self) -> Option<String> {
        self.front().map(Front::address)
    }

    /// Connects to the fixture that has this address. This can be called in another process.
    fn connect(
        address: &str,
        options: &Options,
    ) -> impl Future<Output = lock_core::Result<AnyLocker>> + Send {
        let _ = (address, options);
        let message =
            format!("the fixture of {} must implement connect, or locker without an address", Self::NAME);
        future::ready(Err(Error::new(ErrorKind::Unsupported, message)))
    }

    /// Returns whether properties may [`pause`](Self::pause) and [`restart`](Self::restart) the servers. That isn't
    /// allowed for external servers.
    fn may_stop(&self) -> bool {
        true
    }

    /// Whether servers that have lost their data grant keys again by themselves.
    fn grants_without_data(&self) -> bool {
        true
    }

    /// Deletes the lock on `key` from the servers, as an operator might.
    fn lose(&self, key: &Key) -> impl Future<Output = Result<()>> + Send {
        let _ = key;
        missing::<Self, _>("lose")
    }

    /// Makes the servers forget the lock on `key` in an accident. Unlike [`restart`](Self::restart), this must not skip
    /// the recovery pause. The default deletes a register's record, and restarts other servers without their data.
    fn lose_data(&self, key: &Key) -> impl Future<Output = Result<()>> + Send {
        async { if Self::IS_REGISTER { self.lose(key).await } else { self.restart(Data::Erased).await } }
    }

    /// Prevents `key` from migrating to other servers until the result is dropped. By default, keys don't migrate.
    ///
    /// Call it while the key is free. [`traces`](Self::traces) and [`lose`](Self::lose) may wait until the result is
    /// dropped.
    fn pin(&self, key: &Key) -> impl Future<Output = Box<dyn Send>> + Send {
        let _ = key;
        future::ready(Box::new(()) as _)
    }

    /// Returns everything that the servers store, as names and values.
    fn dump(&self) -> impl Future<Output = Result<Vec<(String, String)>>> + Send {
        missing::<Self, _>("dump")
    }

    /// Writes the format version, as a client that uses this format would.
    fn set_format(&self, version: u32) -> impl Future<Output = Result<()>> + Send {
        let _ = version;
        missing::<Self, _>("set_format")
    }

    /// Stores a lock on `key` in storage format 0, but without a TTL, as a tool that copies data without
    /// leases would. Returns the name that an operator has to delete.
    fn copy_hold(&self, key: &Key) -> impl Future<Output = Result<String>> + Send {
        let _ = key;
        missing::<Self, _>("copy_hold")
    }

    /// Returns how many clients are connected to the servers, not counting what the fixture itself uses.
    fn connections(&self) -> impl Future<Output = Result<usize>> + Send {
        let count = self.front().map(Front::open_connections);
        async move { count.map_or(missing::<Self, _>("connections").await, Ok) }
    }

    /// Pauses the servers. They still accept requests, but don't execute them or respond.
    fn pause(&self) -> impl Future<Output = Result<()>> + Send {
        missing::<Self, _>("pause")
    }

    /// Resumes paused servers, which then execute the requests that arrived during the pause.
    fn resume(&self) -> impl Future<Output = Result<()>> + Send {
        missing::<Self, _>("resume")
    }

    /// Performs routine maintenance while locks are held, such as adding users and a rolling restart. Returns once all
    /// servers respond. The default does nothing.
    fn maintain(&self) -> impl Future<Output = Result<()>> + Send {
        future::ready(Ok(()))
    }

    /// Kills the servers, restarts them at the same address, and returns once they respond.
    fn restart(&self, data: Data) -> impl Future<Output = Result<()>> + Send {
        let _ = data;
        missing::<Self, _>("restart")
    }
}

/// What happens to the servers' data during a [restart](Fixture::restart).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// All data survives.
    Kept,
    /// All data is lost.
    Erased,
}

async fn missing<F: Fixture, T>(method: &str) -> Result<T> {
    bail!("{} declares Scope::Servers: its fixture must implement {method}", F::NAME)
}
