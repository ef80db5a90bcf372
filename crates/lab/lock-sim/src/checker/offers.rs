//! Checks that the offers of a semaphore's queue are used. Waiters also poll, so an unused offer only shows as a delay.

use crate::{checker, network, verdict::fail, workload::PERMITS};

/// How long a permit may be both free and offered, in microseconds. This is longer than a reservation, which can make
/// the ticket's attempt fail, and shorter than an offer.
const MAX_UNUSED: u64 = 700_000;

/// Fails if a ticket neither uses its offer nor passes it on. Only tickets that arrived after `calm` count, in
/// microseconds, because a fault can leave a ticket behind.
pub(crate) fn check(calm: u64) {
    for key in PERMITS {
        let (now, is_unused): (u64, bool) =
            network::with(|network| (network.now, network.has_unused_offer(key, calm)));
        checker::with(|checker| {
            if !is_unused {
                checker.offered_since.remove(key);
            } else if now - *checker.offered_since.entry(key).or_insert(now) > MAX_UNUSED {
                fail(format!("offer: {key} is free, and is offered to a ticket that doesn't use it"));
            }
        });
    }
}
