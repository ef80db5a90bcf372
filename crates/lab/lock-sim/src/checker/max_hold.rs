//! Checks that no lock outlasts the maximum hold time.

use crate::{
    checker,
    machine::{self, Clocks},
    network,
    verdict::fail,
};

/// Fails if a guard is valid after `max_hold`, or if the servers still have its lock one `ttl` later. The latter only
/// applies to locks that reach their limit after `settled`, from when there are no faults. All are in microseconds.
pub(crate) fn check(clocks: &[Clocks], max_hold: u64, ttl: u64, settled: Option<u64>) {
    let now = network::with(|network| network.now);
    checker::with(|checker| {
        for hold in checker.holds.values() {
            // The margin covers clock drift and the length of a tick.
            let limit = hold.since + max_hold + max_hold / 25;
            let (process, key, token) = (hold.process, hold.key, hold.guard.fencing_token().get());
            machine::set(clocks[process]);
            if now > limit && hold.guard.is_held() {
                fail(format!("max hold: p{process} considers {key} held after its limit"));
            }
            if now > limit + ttl
                && settled.is_some_and(|settled| settled < limit)
                && network::with(|network| network.validity_violation(key, token, 0)).is_none()
            {
                fail(format!("max hold: p{process} blocks {key} for more than a TTL after its limit"));
            }
        }
    });
}
