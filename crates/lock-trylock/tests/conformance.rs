//! The suite that every backend passes.

use std::process::ExitCode;

use anyhow::Result;
use lock_conformance::Fixture;
use lock_core::{AnyLocker, Key, Options, inspect::Capabilities};
use lock_trylock::TryLocker;

struct TryFixture(TryLocker);

impl Fixture for TryFixture {
    const NAME: &'static str = "trylock";
    const CAPABILITIES: Capabilities = TryLocker::CAPABILITIES;
    const LISTS_HOLDERS: bool = true;

    async fn start() -> Result<Self> {
        Ok(Self(TryLocker::new()))
    }

    async fn locker(&self, _options: &Options) -> lock_core::Result<AnyLocker> {
        Ok(AnyLocker::from(self.0.clone()))
    }

    async fn traces(&self, _key: &Key) -> Result<usize> {
        Ok(self.0.keys_in_use())
    }
}

fn main() -> ExitCode {
    lock_conformance::run::<TryFixture>()
}
