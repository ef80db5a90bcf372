//! The conformance suite, on a try-lock that waits by retrying.

use std::{process::ExitCode, time::Duration};

use anyhow::Result;
use lock_conformance::Fixture;
use lock_core::{
    AnyLocker, Backoff, ErrorKind, Key, Options,
    inspect::{Capabilities, Scope, TokenOrder, Waiting},
};
use lock_trylock::{OptionalExt, TryLocker};

struct RetryingFixture(TryLocker);

impl Fixture for RetryingFixture {
    const NAME: &'static str = "trylock, retrying";
    const CAPABILITIES: Capabilities =
        Capabilities::new(Scope::Process, Waiting::Polling, TokenOrder::Locker).with_listing_only();

    async fn start() -> Result<Self> {
        Ok(Self(TryLocker::new()))
    }

    async fn locker(&self, _options: &Options) -> lock_core::Result<AnyLocker> {
        let backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(20))?;
        Ok(AnyLocker::new(self.0.retrying(backoff)))
    }

    /// A key that the retrying locker holds is also busy for the underlying locker.
    async fn traces(&self, key: &Key) -> Result<usize> {
        match self.0.try_lock_now(key.as_str()).optional() {
            Err(error) if error.kind() == ErrorKind::Closed => Ok(self.0.keys_in_use()),
            result => Ok(usize::from(result?.is_none())),
        }
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<RetryingFixture>()
}
