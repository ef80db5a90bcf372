//! Limits how often the cluster client connects to a node.
//!
//! The client library connects once for each request that is redirected to an unresponsive node, and without any pause
//! if all nodes reject it. Its only hook for each attempt is the DNS lookup, so that is where we delay it.
//! It also returns to its seeds when all nodes are down, so the same hook keeps it away from another cluster.

use std::{collections::HashMap, io, net::SocketAddr, time::Duration};

use parking_lot::Mutex;
use redis::{RedisFuture, io::AsyncDNSResolver};
use tokio::{
    net,
    time::{self, Instant},
};

use crate::client::seeds::Seeds;

pub(super) struct DialPacer {
    connect_timeout: Duration,
    seeds: Seeds,
    /// When the next attempt can start, for each node.
    next_attempts: Mutex<HashMap<(String, u16), Instant>>,
}

impl DialPacer {
    pub(super) fn new(connect_timeout: Duration, seeds: Seeds) -> Self {
        Self { connect_timeout, seeds, next_attempts: Mutex::default() }
    }

    /// Returns the delay for an attempt, or `None` if it would use up too much of the attempt's timeout.
    fn reserve(&self, host: &str, port: u16) -> Option<Duration> {
        let (now, interval) = (Instant::now(), self.connect_timeout / 3);
        let mut next_attempts = self.next_attempts.lock();
        next_attempts.retain(|_, next| *next > now);
        let next = next_attempts.entry((host.to_owned(), port)).or_insert(now);
        let delay = Some(*next - now).filter(|delay| *delay <= interval)?;
        *next += interval;
        Some(delay)
    }
}

impl AsyncDNSResolver for DialPacer {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        host: &'b str,
        port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(async move {
            let delay = self.reserve(host, port);
            time::sleep(delay.unwrap_or(self.connect_timeout)).await;
            delay.ok_or(io::Error::from(io::ErrorKind::TimedOut))?;
            if self.seeds.is_foreign(host, port).await {
                return Err(io::Error::other("the node belongs to another cluster").into());
            }
            Ok(Box::new(net::lookup_host((host, port)).await?) as Box<dyn Iterator<Item = SocketAddr> + Send>)
        })
    }
}
