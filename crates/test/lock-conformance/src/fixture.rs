//! What a backend must supply to be tested.

use std::{
    future::{self, Future},
    time::Duration,
};

use anyhow::{Result, bail};
use lock_core::{AnyLocker, Capabilities, Error, ErrorKind, Key, Options};
use test_cluster::given::Front;

/// The servers of a backend, or the state that stands for them, and what a test does to them.
///
/// A backend of one process supplies [`start`](Self::start), [`locker`](Self::locker) and [`traces`](Self::traces), one
/// of one machine [`address`](Self::address) and [`connect`](Self::connect) in place of `locker`. One that declares
/// [`Scope::Servers`](lock_core::Scope::Servers) supplies the rest too: where a property needs a part that is missing,
/// it fails and names that part.
///
/// # Examples
///
/// ```
/// use anyhow::Result;
/// use lock_conformance::{Fixture, MemoryServer, MemoryStore};
/// use lock_core::{AnyLocker, Capabilities, Key, Locker, Options, Scope, TokenOrder, Waiting, backend::Leased};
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
    /// What the backend is called in reports: `setnx` for `lock-setnx`.
    const NAME: &'static str;

    /// The capabilities that the backend's documentation lists. They select the properties that it must pass, and the
    /// suite fails if its lockers report different ones.
    const CAPABILITIES: Capabilities;

    /// How many properties run at once. Most wait most of the time, so they are more than there are processors. What
    /// brings many servers for each names fewer: renewals that wait for a processor come too late.
    const CONCURRENCY: usize = 8;

    /// Whether the backend tells who holds a lock.
    const LISTS_HOLDERS: bool = false;

    /// Whether notices reach those who wait. Some pools let none through, and the backend polls behind them.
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

    /// The heading of the table in `docs/formats.md` that lists what the servers keep. Whoever names one supplies
    /// [`dump`](Self::dump), [`set_format`](Self::set_format) and [`copy_hold`](Self::copy_hold).
    const FORMAT: Option<&'static str> = None;

    /// Starts the servers, without any data; or takes those that are there, under names that nothing else uses.
    ///
    /// One fixture is shared by most properties, which use different keys; those that stop the servers or count
    /// their connections get one of their own, as do all where locks exclude within one process. Dropping a fixture
    /// stops its servers, paused or not.
    fn start() -> impl Future<Output = Result<Self>> + Send;

    /// Returns a fresh client, which must look to the servers like another process.
    ///
    /// Where locks exclude only those who share one locker, it is a clone. Whatever it needs to run is started in
    /// the runtime of the caller. By default it is what [`connect`](Self::connect) makes of the address.
    fn locker(&self, options: &Options) -> impl Future<Output = lock_core::Result<AnyLocker>> + Send {
        let address = self.address().unwrap_or_default();
        async move { Self::connect(&address, options).await }
    }

    /// Returns how many records, queue entries and subscriptions there are for `key`; in one process: how many keys are
    /// in use.
    ///
    /// A held key without waiters has at least one, one that nobody holds or awaits has none. In a backend that
    /// declares [`Fifo`](lock_core::Waiting::Fifo) on servers, each waiter that has its place counts.
    fn traces(&self, key: &Key) -> impl Future<Output = Result<usize>> + Send;

    /// The way to the servers, if they have addresses: with it, a fixture has the next one and
    /// [`connections`](Self::connections) too.
    fn front(&self) -> Option<&Front> {
        None
    }

    /// Returns what another process must know to [`connect`](Self::connect); `None` if no other process can.
    fn address(&self) -> Option<String> {
        self.front().map(Front::address)
    }

    /// A client of the fixture with this address, in another process.
    fn connect(
        address: &str,
        options: &Options,
    ) -> impl Future<Output = lock_core::Result<AnyLocker>> + Send {
        let _ = (address, options);
        let message =
            format!("the fixture of {} must implement connect, or locker without an address", Self::NAME);
        future::ready(Err(Error::new(ErrorKind::Unsupported, message)))
    }

    /// Whether properties may [`pause`](Self::pause) and [`restart`](Self::restart) the servers; not those of others.
    fn may_stop(&self) -> bool {
        true
    }

    /// Whether servers that have lost their data grant keys again by themselves.
    fn grants_without_data(&self) -> bool {
        true
    }

    /// Makes the servers forget who holds `key`, as an operator would who deletes a record.
    fn lose(&self, key: &Key) -> impl Future<Output = Result<()>> + Send {
        let _ = key;
        missing::<Self, _>("lose")
    }

    /// Keeps `key` on the servers where it is until the result is dropped. By default keys do not move.
    ///
    /// Call it while nobody holds the key. [`traces`](Self::traces) and [`lose`](Self::lose) may wait for the result.
    fn pin(&self, key: &Key) -> impl Future<Output = Box<dyn Send>> + Send {
        let _ = key;
        future::ready(Box::new(()) as _)
    }

    /// Returns all that the servers keep: names, and their values.
    fn dump(&self) -> impl Future<Output = Result<Vec<(String, String)>>> + Send {
        missing::<Self, _>("kept")
    }

    /// Writes the number of the format, as a program of that format would.
    fn set_format(&self, number: u32) -> impl Future<Output = Result<()>> + Send {
        let _ = number;
        missing::<Self, _>("set_format")
    }

    /// Makes a hold of `key` as f3d1101 wrote it, but one that nothing ends, as a tool leaves it that copies names and
    /// no leases. Returns the name that an operator has to delete.
    fn copy_hold(&self, key: &Key) -> impl Future<Output = Result<String>> + Send {
        let _ = key;
        missing::<Self, _>("copy_hold")
    }

    /// Returns how many clients are connected to the servers, not counting what the fixture itself uses.
    fn connections(&self) -> impl Future<Output = Result<usize>> + Send {
        let counted = self.front().map(Front::open_connections);
        async move { counted.map_or(missing::<Self, _>("connections").await, Ok) }
    }

    /// Freezes the servers: they take requests, and neither act on them nor answer.
    fn pause(&self) -> impl Future<Output = Result<()>> + Send {
        missing::<Self, _>("pause")
    }

    /// Lets frozen servers go on, with the requests that have come meanwhile.
    fn resume(&self) -> impl Future<Output = Result<()>> + Send {
        missing::<Self, _>("resume")
    }

    /// Does what operators do while locks are held, such as to add users and to restart one server after another.
    /// Returns once all servers answer. By default nothing.
    fn maintain(&self) -> impl Future<Output = Result<()>> + Send {
        future::ready(Ok(()))
    }

    /// Kills the servers, starts them again under the same address, and returns once they answer.
    fn restart(&self, data: Data) -> impl Future<Output = Result<()>> + Send {
        let _ = data;
        missing::<Self, _>("restart")
    }
}

/// What becomes of the servers' data at a [restart](Fixture::restart).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// All of it is still there.
    Kept,
    /// None of it is.
    Erased,
}

async fn missing<F: Fixture, T>(part: &str) -> Result<T> {
    bail!("{} declares Scope::Servers: its fixture must implement {part}", F::NAME)
}
