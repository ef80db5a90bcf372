//! Options: invalid options are rejected when the locker is created, and valid ones are honored.

use std::time::Duration;

use lock_core::{ErrorKind, Options, backend::Effect};
use test_cluster::{scaled, timing::TIMED_OUT};

use crate::{AnyFixture, steps::*};

properties! {
    invalid_options_are_rejected [Servers],
    a_lease_lasts_for_the_requested_ttl [Servers],
    fractions_of_a_millisecond_are_truncated [Servers],
}

/// A TTL that is zero, below a millisecond or far too long is rejected, as are unusable renewal settings.
async fn invalid_options_are_rejected(fx: &AnyFixture) {
    let defaults = Options::default;
    for options in [
        defaults().with_ttl(Duration::ZERO),
        defaults().with_ttl(Duration::from_nanos(1)),
        defaults().with_ttl(Duration::from_micros(999)),
        defaults().with_ttl(Duration::MAX),
        defaults().with_ttl(Duration::from_secs(u64::from(u32::MAX))),
        defaults().with_renew_every(Duration::ZERO),
        defaults().with_renew_every(Duration::MAX),
        defaults().with_request_timeout(Duration::ZERO),
        defaults().with_request_timeout(Duration::MAX),
        defaults().with_margin(Duration::MAX),
        defaults().with_drift(-1.0),
        defaults().with_drift(f64::NAN),
    ] {
        let error = assert_fails(
            &format!("a locker with {options:?}"),
            fx.locker(&options).await,
            ErrorKind::InvalidInput,
        );
        assert_eq!(
            error.effect(),
            Effect::None,
            "the error must report that the call had no effect: {error:?}"
        );
    }
}

/// A lease that isn't renewed is valid for most of its TTL, and never while another client holds the key.
async fn a_lease_lasts_for_the_requested_ttl(fx: &AnyFixture) {
    let key = fresh_key();
    let contender = client(fx).await;
    let ttl = scaled(Duration::from_secs(6));
    let orphan = orphan(fx, &options_with_ttl(ttl), &key);
    let remaining = orphan.remaining();
    assert!(remaining <= ttl, "a lease of {ttl:?} must not be considered valid for {remaining:?}");
    assert!(
        remaining > ttl / 2,
        "{TIMED_OUT} most of a fresh lease of {ttl:?} must be left, not {remaining:?}"
    );
    // The old lock is checked while the contender holds the key, so that an overlap can't hide between two polls.
    let guard = take_within(ttl + GRACE.get(), &contender, &key).await;
    assert!(!orphan.is_held(), "another client holds {key:?}, so the old lock must be lost");
    release(guard).await;
}

/// A TTL doesn't have to be a whole number of milliseconds.
async fn fractions_of_a_millisecond_are_truncated(fx: &AnyFixture) {
    let key = fresh_key();
    let ttl = Duration::from_nanos(10_000_999_999);
    let locker = client_with(fx, &Options::default().with_ttl(ttl)).await;
    let guard = take(&locker, &key).await;
    assert!(
        guard.remaining() <= ttl,
        "a lease of {ttl:?} must not be considered valid for {:?}",
        guard.remaining()
    );
    release(guard).await;
    release(take_within(SOON.get(), &locker, &key).await).await;
}
