//! A separate network path to the servers, on which a property can inject faults and count requests.

use std::time::Duration;

use lock_core::{AnyLocker, Key, Options};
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
