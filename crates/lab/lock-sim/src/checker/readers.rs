//! Checks that readers take turns with writers, and don't wait for each other.

use crate::{
    checker::{self, Blockage, Blocked, Checker, Hold},
    network,
    verdict::fail,
    workload::{Access, KEYS, Wait},
};

/// How long a writer can take to join the queue when there are no faults, in microseconds.
const QUEUEING: u64 = 50_000;

/// How long a reader takes to probe a dead writer and to remove it from the queue, in microseconds.
const PROBE: u64 = 1_100_000;

impl Checker {
    fn blocked(&self, key: &'static str) -> Option<Blocked> {
        if self.held.get(key) != Some(&Access::Shared(key)) {
            return None;
        }
        let waits = |access: Access| {
            self.requests
                .values()
                .any(|(request, _)| request.access == access && request.wait == Wait::Forever)
        };
        if waits(Access::Exclusive(key)) {
            return Some(Blocked::Writer);
        }
        let has_writer = self.requests.values().any(|(request, _)| request.access == Access::Exclusive(key));
        (!has_writer && waits(Access::Shared(key))).then_some(Blocked::Reader)
    }
}

/// Fails if readers hold a key, and another reader waits for longer than `limit` microseconds for no reason, or gets in
/// although a writer has waited for that long.
pub(crate) fn check(limit: u64) {
    let now = network::with(|network| network.now);
    checker::with(|checker| {
        for key in KEYS {
            let Some(blocked) = checker.blocked(key) else {
                checker.blocked_since.remove(key);
                continue;
            };
            let new = Blockage { blocked, since: now, probes: 0 };
            let entry = checker.blocked_since.entry(key).or_insert(new);
            if entry.blocked != blocked {
                *entry = new;
            }
            entry.probes = entry.probes.max(network::with(|network| network.undetectably_dead(key)));
            let due = entry.since + limit;
            let waited = (now - entry.since) / 1000;
            // A reader that arrived earlier may be queued behind another writer, and gets in when that one gives up.
            let overtook = |hold: &Hold| {
                hold.key == key && hold.since > due && hold.requested_at > entry.since + QUEUEING
            };
            match blocked {
                Blocked::Writer if checker.holds.values().any(overtook) => {
                    fail(format!("starvation: a reader got {key} after a writer had waited for {waited} ms"));
                }
                Blocked::Reader if now > due + entry.probes * PROBE => {
                    fail(format!(
                        "reader: only readers use {key}, but one of them has waited for {waited} ms"
                    ));
                }
                Blocked::Writer | Blocked::Reader => {}
            }
        }
    });
}
