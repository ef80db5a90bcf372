//! A type-erased fixture, so that the properties are compiled once instead of once per backend.

use std::{fmt, ops::Deref, sync::Arc, time::Duration};

use anyhow::Result;
use lock_core::{AnyLocker, Key, Options, backend::BoxFuture, inspect::Capabilities};

use crate::{Data, Fixture};

/// A type-erased [`Fixture`]. It is cheap to clone, and clones share the servers.
#[derive(Clone)]
pub struct AnyFixture {
    pub(crate) name: &'static str,
    pub(crate) capabilities: Capabilities,
    pub(crate) format: Option<&'static str>,
    pub(crate) lists_holders: bool,
    pub(crate) has_notifications: bool,
    pub(crate) handoff_trips: Option<[u32; 2]>,
    pub(crate) reservation: Option<Duration>,
    pub(crate) is_register: bool,
    pub(crate) is_paired_with_files: bool,
    pub(crate) many_keys: usize,
    fixture: Arc<dyn Erased>,
}

impl AnyFixture {
    /// Erases the type of `fixture`.
    #[must_use]
    pub fn new<F: Fixture>(fixture: F) -> Self {
        Self {
            name: F::NAME,
            capabilities: F::CAPABILITIES,
            format: F::FORMAT,
            lists_holders: F::LISTS_HOLDERS,
            has_notifications: F::HAS_NOTIFICATIONS,
            handoff_trips: F::HANDOFF_TRIPS,
            reservation: F::RESERVATION,
            is_register: F::IS_REGISTER,
            is_paired_with_files: F::IS_PAIRED_WITH_FILES,
            many_keys: F::MANY_KEYS,
            fixture: Arc::new(fixture),
        }
    }
}

impl Deref for AnyFixture {
    type Target = dyn Erased;

    fn deref(&self) -> &Self::Target {
        &*self.fixture
    }
}

impl fmt::Debug for AnyFixture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AnyFixture").field(&self.name).finish()
    }
}

/// Defines a dyn-compatible trait with the given methods of [`Fixture`], whose futures are boxed.
macro_rules! erase {
    ($($name:ident($($argument:ident: $ty:ty),*) -> $output:ty;)+) => {
        /// The methods of a [`Fixture`] that properties call.
        pub trait Erased: Send + Sync {
            fn address(&self) -> Option<String>;
            fn may_stop(&self) -> bool;
            fn grants_without_data(&self) -> bool;
            fn connect<'a>(
                &'a self,
                address: &'a str,
                options: &'a Options,
            ) -> BoxFuture<'a, lock_core::Result<AnyLocker>>;
            $(fn $name<'a>(&'a self, $($argument: $ty),*) -> BoxFuture<'a, $output>;)+
        }

        impl<F: Fixture> Erased for F {
            fn address(&self) -> Option<String> {
                Fixture::address(self)
            }

            fn may_stop(&self) -> bool {
                Fixture::may_stop(self)
            }

            fn grants_without_data(&self) -> bool {
                Fixture::grants_without_data(self)
            }

            fn connect<'a>(
                &'a self,
                address: &'a str,
                options: &'a Options,
            ) -> BoxFuture<'a, lock_core::Result<AnyLocker>> {
                Box::pin(F::connect(address, options))
            }

            $(fn $name<'a>(&'a self, $($argument: $ty),*) -> BoxFuture<'a, $output> {
                Box::pin(Fixture::$name(self, $($argument),*))
            })+
        }
    };
}

erase! {
    locker(options: &'a Options) -> lock_core::Result<AnyLocker>;
    traces(key: &'a Key) -> Result<usize>;
    lose(key: &'a Key) -> Result<()>;
    lose_data(key: &'a Key) -> Result<()>;
    pin(key: &'a Key) -> Box<dyn Send>;
    dump() -> Result<Vec<(String, String)>>;
    set_format(number: u32) -> Result<()>;
    copy_hold(key: &'a Key) -> Result<String>;
    connections() -> Result<usize>;
    pause() -> Result<()>;
    resume() -> Result<()>;
    maintain() -> Result<()>;
    restart(data: Data) -> Result<()>;
}
