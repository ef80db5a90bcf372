//! A separate network path to the servers, on which a property can inject faults and count requests.

use std::time::{Duration, Instant};

use lock_core::{AnyLocker, Key, Options, inspect::Scope};
use test_cluster::{
    Behaviour,
    Direction::{ToClient, ToServer},
    Proxy,
    given::Front,
};
use tokio::time;

use crate::{AnyFixture, steps::*};

/// Proxies that only the clients of one property use.
pub(crate) struct Link {
    pub(crate) front: Front,
    pub(crate) address: String,
}

impl Link {
    /// Returns whether the fixture has a single cluster of servers. An address has one word per cluster.
    pub(crate) fn supports(fx: &AnyFixture) -> bool {
        fx.capabilities.scope == Scope::Servers
            && fx.address().is_some_and(|text| text.split(' ').count() == 2)
    }

    pub(crate) fn of(fx: &AnyFixture) -> Self {
        let address = fx.address().expect("the property requires an address");
        let (prefix, urls) = Front::parts(&address);
        let front = Front::of(urls.split(',')).expect("the addresses of servers");
        Self { address: format!("{prefix} {}", front.urls()), front }
    }

    /// Starts a wait for `key` on a locker that uses this link. Returns once the waiter has stopped sending requests
    /// and is waiting for a notification.
    pub(crate) async fn wait(&self, locker: &AnyLocker, key: &Key) -> Waiter {
        let before = self.sent();
        let waiter = wait(locker, key.as_str());
        eventually("the waiter to stop sending requests", 4 * SOON.get(), || async {
            let sent = self.sent();
            // why: only waiting shows that it is idle; too short a time can hide a bug, but not invent one
            time::sleep(Duration::from_millis(500)).await;
            let more = self.sent() - sent;
            if sent > before && more == 0 { Ok(()) } else { Err(format!("{more} bytes in half a second")) }
        })
        .await;
        waiter
    }

    /// Forwards requests in `trips` steps, and returns whether `is_complete` holds without another one. Each step only
    /// forwards the requests that are already waiting, so the result doesn't depend on the speed of the servers.
    pub(crate) async fn completes_in_round_trips(&self, trips: u32, is_complete: impl Fn() -> bool) -> bool {
        let step = || {
            let requests = self.requests();
            self.each(|proxy| proxy.set(ToServer, Behaviour::StallFrom(Instant::now())));
            requests
        };
        let mut forwarded = step();
        for _ in 0..trips {
            holds_soon(|| self.requests() > forwarded || is_complete()).await;
            // why: the other requests of this step, such as those to other servers, must arrive too
            time::sleep(Duration::from_millis(100)).await;
            forwarded = step();
        }
        let has_completed = holds_soon(is_complete).await;
        self.set(Behaviour::Pass);
        has_completed
    }

    pub(crate) async fn client(&self, fx: &AnyFixture, options: &Options) -> AnyLocker {
        eventually("a client to connect through the link", SOON.get(), || fx.connect(&self.address, options))
            .await
    }

    pub(crate) fn each(&self, action: impl Fn(&Proxy)) {
        self.front.proxies().iter().for_each(action);
    }

    pub(crate) fn sent(&self) -> u64 {
        self.front.proxies().iter().map(|proxy| proxy.bytes(ToServer)).sum()
    }

    /// Sets what happens to the bytes in both directions.
    pub(crate) fn set(&self, behaviour: Behaviour) {
        self.each(|proxy| {
            [ToServer, ToClient].into_iter().for_each(|direction| proxy.set(direction, behaviour))
        });
    }

    pub(crate) fn requests(&self) -> u64 {
        self.front.proxies().iter().map(Proxy::requests).sum()
    }
}

/// Returns whether `condition` holds within two seconds. A request that stalls for so long doesn't time out yet.
async fn holds_soon(condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !condition() && start.elapsed() < Duration::from_secs(2) {
        // why: the condition has no notification
        time::sleep(Duration::from_millis(5)).await;
    }
    condition()
}
