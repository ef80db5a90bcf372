//! The tests that every [`Register`] must pass, in addition to the conformance suite.
//!
//! Each test creates its own lockers on the given register, uses its own keys, and panics if it fails.

mod faulty;
pub mod http;

use std::{
    future::ready,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use lock_core::{AnyLocker, ErrorKind, Evict, Key, LockGuard, Options, inspect::Identity};
use lock_register::{Register, RegisterLocker, Registered, State};
use parking_lot::MutexGuard;
use test_cluster::timing::TIMED_OUT;
use tokio::time;

use crate::{log, steps::*};
use faulty::{Clock, Fault, FaultyRegister, Script};

/// The interval between the renewals of a locker with [`frequent_renewals`] options.
const RENEW_EVERY: Duration = Duration::from_millis(200);

/// Runs all tests of this module concurrently, on the register of `locker`.
pub async fn check_all<R: Register>(locker: &RegisterLocker<R>) {
    let register: &Arc<R> = locker.backend().store().register();
    tokio::join!(
        Box::pin(a_delayed_acquire_fails_after_its_cleanup(register)),
        Box::pin(a_delayed_create_fails_after_a_release(register)),
        Box::pin(a_duplicated_write_counts_once(register)),
        Box::pin(an_evicted_holder_frees_only_its_own_key(register)),
        Box::pin(a_read_is_not_a_renewal(register)),
        Box::pin(every_renewal_changes_the_version(register)),
        Box::pin(a_waiter_uses_the_ttl_of_the_holder(register)),
        Box::pin(wrong_clocks_cause_no_overlap(register)),
        Box::pin(one_try_takes_over_from_a_dead_holder_only(register)),
        Box::pin(a_timeout_is_kept_behind_a_dead_holder(register)),
        Box::pin(requests_are_counted(register)),
    );
}

/// A locker whose writes can fail.
struct Client<R: Register> {
    locks: AnyLocker,
    register: Arc<FaultyRegister<R>>,
}

impl<R: Register> Client<R> {
    fn new(register: &Arc<R>, options: &Options) -> Self {
        Self::with_clock(register, options, Clock::Correct)
    }

    fn with_clock(register: &Arc<R>, options: &Options, clock: Clock) -> Self {
        let locks: RegisterLocker<FaultyRegister<R>> =
            Registered::locker(FaultyRegister::new(register, clock), options).expect("valid options");
        Self { register: Arc::clone(locks.backend().store().register()), locks: locks.into() }
    }

    fn script(&self) -> MutexGuard<'_, Script<R::Version>> {
        self.register.script.lock()
    }

    /// Acquires `key`, and never renews or releases it, as if the process had crashed.
    async fn die_holding(&self, key: &Key) -> LockGuard {
        // If this were set after the acquire, a renewal could already be in flight.
        self.script().then = Fault::DropUnlessAcquire;
        take_within(HANG_TIMEOUT.get(), &self.locks, key).await
    }

    /// Waits until `count` writes have got their responses.
    async fn wait_for_writes(&self, count: usize) {
        eventually(&format!("{count} writes"), HANG_TIMEOUT.get(), || {
            let written: usize = self.script().writes.len();
            ready(if written >= count { Ok(()) } else { Err(written) })
        })
        .await;
    }

    /// Tries to acquire `key` until a write is sent, and returns that write without delivering it.
    async fn delay_acquire(&self, key: &Key) -> (State, Option<R::Version>) {
        self.script().next.push_back(Fault::Delay);
        eventually("an acquiring write", HANG_TIMEOUT.get(), || async {
            let attempt = self.locks.lock_timeout(key.as_str(), Duration::ZERO).await.optional();
            self.script().delayed.take().ok_or_else(|| format!("{attempt:?}"))
        })
        .await
    }
}

/// Options with a long lease, and with requests that don't time out if the machine stalls for a few seconds. The
/// cleanup after a timeout would use up scripted faults, and could leave a key locked for a moment.
fn long_ttl() -> Options {
    options_with_ttl(HANG_TIMEOUT.get())
}

/// Options with a long lease that is renewed several times per second.
fn frequent_renewals() -> Options {
    long_ttl().with_renew_every(RENEW_EVERY)
}

/// Polls for the key of `dead` with `contender`, and checks that the two never hold it at the same time.
async fn assert_taken_over<R: Register>(dead: &LockGuard, contender: &Client<R>) {
    let guard = take_within(HANG_TIMEOUT.get(), &contender.locks, dead.key()).await;
    assert!(!dead.is_held(), "{guard:?} was granted while {dead:?} was still held");
    assert!(guard.fencing_token() > dead.fencing_token(), "{guard:?} follows {dead:?}");
}

/// An acquire that is delivered after its cleanup has no effect, whether the key was new, free or expired.
pub async fn a_delayed_acquire_fails_after_its_cleanup<R: Register>(register: &Arc<R>) {
    let [new, free, expired]: [Key; 3] = [fresh_key(), fresh_key(), fresh_key()];
    release(take(&Client::new(register, &long_ttl()).locks, &free).await).await;
    let _dead: LockGuard = Client::new(register, &short_ttl()).die_holding(&expired).await;
    for (key, what) in [(new, "new"), (free, "free"), (expired, "expired")] {
        let client = Client::new(register, &long_ttl());
        let (state, only_if) = client.delay_acquire(&key).await;
        client.locks.close().await;
        let written = soon("a write", register.write(&state, only_if.as_ref())).await.expect("a response");
        assert!(written.is_none(), "a delayed acquire has locked a key that was {what}");
        release(take(&Client::new(register, &long_ttl()).locks, &key).await).await;
    }
}

/// The first acquire of a key has no effect if it is delivered after another client has held and released the key.
pub async fn a_delayed_create_fails_after_a_release<R: Register>(register: &Arc<R>) {
    let key = fresh_key();
    let client = Client::new(register, &long_ttl());
    // Without this, the client's own cleanup would stop the write.
    client.script().then = Fault::Drop;
    let (state, only_if) = client.delay_acquire(&key).await;
    release(take(&Client::new(register, &long_ttl()).locks, &key).await).await;
    let written = soon("a write", register.write(&state, only_if.as_ref())).await.expect("a response");
    assert!(written.is_none(), "a delayed create has locked a key that was released");
    client.script().then = Fault::None;
    client.locks.close().await;
}

/// An acquire, a release and a renewal succeed if they are delivered twice, although the second copy is rejected.
pub async fn a_duplicated_write_counts_once<R: Register>(register: &Arc<R>) {
    let client = Client::new(register, &long_ttl());
    client.script().next.extend([Fault::Duplicate; 2]);
    release(take(&client.locks, &fresh_key()).await).await;
    assert!(client.script().writes.contains(&None), "the register must reject a duplicate");

    let client = Client::new(register, &frequent_renewals());
    client.script().then = Fault::Duplicate;
    let guard = take(&client.locks, &fresh_key()).await;
    let mut last: Duration = guard.remaining();
    eventually("a duplicated renewal to extend the lease", HANG_TIMEOUT.get(), || {
        let previous = mem::replace(&mut last, guard.remaining());
        ready(if last > previous { Ok(()) } else { Err(format!("{last:?} remain")) })
    })
    .await;
    release(guard).await;
}

/// An evicted holder's key stays locked until its guard is released or dropped. An earlier holder cannot free it.
pub async fn an_evicted_holder_frees_only_its_own_key<R: Register>(register: &Arc<R>) {
    let key = fresh_key();
    let client = Client::new(register, &very_long_ttl());
    let evicted_guard = async |how: Evict| {
        let guard = soon("a free key", acquire(&client.locks, &key)).await;
        let holder = client.locks.holder(key.as_str()).await.expect("a response").expect("a holder");
        assert!(client.locks.evict(&holder, how, Identity::here("ann")).await.expect("a response"));
        guard
    };
    let earlier = evicted_guard(Evict::AtOnce).await;
    let guard = evicted_guard(Evict::ToldFirst).await;
    assert_fails("verify", guard.verify().await, ErrorKind::Lost);
    assert_fails("the earlier holder's release", earlier.release().await, ErrorKind::Lost);
    assert_held(&client.locks, &key).await;
    drop(guard);

    let guard = evicted_guard(Evict::ToldFirst).await;
    assert_fails("a release that detects the loss", guard.release().await, ErrorKind::Lost);
    let guard = evicted_guard(Evict::ToldFirst).await;
    client.script().next.extend([Fault::None, Fault::Drop]);
    assert_fails("a release that cannot free the key", guard.release().await, ErrorKind::Lost);
}

/// After a renewal whose response was lost, reading that renewal back doesn't extend the lease. A contender has been
/// counting the TTL since the write.
pub async fn a_read_is_not_a_renewal<R: Register>(register: &Arc<R>) {
    let holder = Client::new(register, &short_ttl());
    let guard = take(&holder.locks, &fresh_key()).await;
    // The retry of the renewal reads the record, and nothing is written after that.
    holder.script().next.push_back(Fault::LoseResponse);
    holder.script().then = Fault::Drop;
    assert_taken_over(&guard, &Client::new(register, &long_ttl())).await;
}

/// If every response arrives after the request timeout, each renewal overlaps with its retries. No write is rejected.
///
/// This is not part of [`check_all`], because it needs a register that adds no latency of its own.
pub async fn overlapping_renewals_do_not_reject_each_other<R: Register>(register: &Arc<R>) {
    let timeout: Duration = test_cluster::scaled(Duration::from_millis(100));
    let holder = Client::new(register, &frequent_renewals().with_request_timeout(timeout));
    let guard = acquire(&holder.locks, &fresh_key()).await;
    holder.script().latency = timeout.mul_f64(2.5);
    holder.script().writes.clear();
    holder.wait_for_writes(6).await;
    assert!(!holder.script().writes.contains(&None), "{TIMED_OUT} a renewal of {guard:?} was rejected");
    holder.script().latency = Duration::ZERO;
}

/// Every renewal creates a new version, even if the holder's clock has stopped. Otherwise contenders would miss it.
pub async fn every_renewal_changes_the_version<R: Register>(register: &Arc<R>) {
    let holder = Client::with_clock(register, &frequent_renewals(), Clock::Stopped);
    let guard = take(&holder.locks, &fresh_key()).await;
    holder.wait_for_writes(4).await;
    let versions: Vec<R::Version> = holder.script().writes.iter().flatten().cloned().collect();
    for (index, version) in versions.iter().enumerate() {
        assert!(!versions[..index].contains(version), "write {index} has the version of an earlier one");
    }
    release(guard).await;
}

/// A waiter with a short TTL waits out the longer TTL of the holder.
pub async fn a_waiter_uses_the_ttl_of_the_holder<R: Register>(register: &Arc<R>) {
    let dead: LockGuard =
        Client::new(register, &options_with_ttl(2 * TTL.get())).die_holding(&fresh_key()).await;
    assert_taken_over(&dead, &Client::new(register, &short_ttl())).await;
}

/// A holder whose clock is an hour behind keeps its key until its lease expires.
pub async fn wrong_clocks_cause_no_overlap<R: Register>(register: &Arc<R>) {
    let dead: LockGuard =
        Client::with_clock(register, &short_ttl(), Clock::Behind).die_holding(&fresh_key()).await;
    assert_taken_over(&dead, &Client::new(register, &long_ttl())).await;
}

/// One `try_lock` of a new locker takes over from a dead holder, whatever its clock was, and logs that it waits. It
/// leaves a live holder with a wrong clock alone.
pub async fn one_try_takes_over_from_a_dead_holder_only<R: Register>(register: &Arc<R>) {
    log::capture();
    let dead = join_all([Clock::Correct, Clock::Ahead, Clock::Behind].map(|clock| async move {
        let key = fresh_key();
        let dead: LockGuard = Client::with_clock(register, &short_ttl(), clock).die_holding(&key).await;
        if clock == Clock::Correct {
            // why: the record only looks abandoned once it is older than its TTL
            time::sleep(TTL.get() + TTL.get() / 20).await;
        }
        let locks: AnyLocker = Client::new(register, &long_ttl()).locks;
        let attempt =
            soon("one attempt", with_retries(|| async { locks.try_lock(key.as_str()).await.optional() }))
                .await
                .expect("a response");
        let guard = attempt.unwrap_or_else(|| panic!("a dead holder has kept its key: {clock:?}"));
        assert!(
            !dead.is_held() && guard.fencing_token() > dead.fencing_token(),
            "{guard:?} follows {dead:?}"
        );
        // If the machine stalls for a TTL right after the first read, there is nothing left to wait for.
        check_warning(&key, "waiting for up to one TTL")
            .unwrap_or_else(|missing| panic!("{TIMED_OUT} {missing}"));
    }));
    let live = async {
        let holder = Client::with_clock(register, &frequent_renewals(), Clock::Behind);
        let guard = take(&holder.locks, &fresh_key()).await;
        let contender: AnyLocker = Client::new(register, &long_ttl()).locks;
        within("an attempt behind a live holder", 4 * SOON.get(), assert_held(&contender, guard.key())).await;
        release(guard).await;
    };
    tokio::join!(dead, live);
}

/// A call with a timeout doesn't wait out a dead holder's TTL, and logs why it has failed.
pub async fn a_timeout_is_kept_behind_a_dead_holder<R: Register>(register: &Arc<R>) {
    log::capture();
    for timeout in [Duration::ZERO, RENEW_EVERY] {
        let holder = Client::with_clock(register, &very_long_ttl(), Clock::Behind);
        let key = fresh_key();
        let contender: AnyLocker = Client::new(register, &long_ttl()).locks;
        let dead: LockGuard = holder.die_holding(&key).await;
        let attempt = soon(
            "an attempt with a timeout",
            with_retries(|| async { contender.lock_timeout(key.as_str(), timeout).await.optional() }),
        )
        .await;
        assert!(matches!(attempt, Ok(None)), "{dead:?} is still held, but the attempt returned {attempt:?}");
        check_warning(&key, "timed out behind a holder").unwrap_or_else(|missing| panic!("{missing}"));
        holder.script().then = Fault::None;
    }
}

fn check_warning(key: &Key, expected: &str) -> Result<(), String> {
    let warnings: Vec<String> = log::warnings_containing(key.as_str());
    let is_warned = warnings.iter().any(|warning| warning.contains(expected));
    is_warned.then_some(()).ok_or_else(|| format!("expected {expected:?} in {warnings:?}"))
}

/// An uncontended acquire costs one read and one write. A release and a renewal cost one write each.
pub async fn requests_are_counted<R: Register>(register: &Arc<R>) {
    // No request times out, so none is retried.
    let options =
        Options::default().with_ttl(20 * HANG_TIMEOUT.get()).with_request_timeout(HANG_TIMEOUT.get());
    let counts = |client: &Client<R>| -> (usize, usize) {
        let script = client.script();
        (script.reads, script.writes.len())
    };
    let key = fresh_key();
    let clients: [Client<R>; 2] = [(); 2].map(|()| Client::new(register, &options));
    for round in 1..=2 {
        for client in &clients {
            let guard = acquire(&client.locks, &key).await;
            assert_eq!(counts(client), (round, 2 * round - 1), "reads and writes after acquire {round}");
            release(guard).await;
            assert_eq!(counts(client), (round, 2 * round), "reads and writes after release {round}");
        }
    }

    let client = Client::new(register, &options.with_renew_every(RENEW_EVERY));
    let start = Instant::now();
    let _guard = acquire(&client.locks, &key).await;
    client.wait_for_writes(6).await;
    let (reads, writes): (usize, usize) = counts(&client);
    // A renewal can be early by an eighth of the interval. A slow machine only causes fewer writes.
    let due: f64 = start.elapsed().div_duration_f64(RENEW_EVERY) * 1.15;
    assert_eq!(reads, 1, "a renewal must not read");
    assert!((writes - 1) as f64 <= due, "{writes} writes for one acquire and at most {due} renewals");
}
