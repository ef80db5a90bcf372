//! The client library's options for a new connection.

use std::time::Duration;

use etcd_client::ConnectOptions;
use lock_core::Result;

use crate::config::Target;

/// How long a connection can go without a response before the server is pinged. This lets a waiter detect a dead server
/// even if its session is rarely renewed. While etcd sends nothing else to a client, it requires five seconds between
/// pings, and closes the connection at the third violation.
const PING_INTERVAL: Duration = Duration::from_secs(6);

/// The TCP keepalive time. Firewalls drop idle connections after a few minutes, and gRPC pings aren't sent on them.
const TCP_KEEPALIVE: Duration = Duration::from_secs(60);

/// The settings that all connections of a locker share.
pub(crate) struct Settings {
    options: ConnectOptions,
    pub(super) request_timeout: Duration,
    #[cfg(any(feature = "tls", feature = "tls-no-provider"))]
    tls: Option<std::sync::Arc<super::tls::TlsLoader>>,
}

impl Settings {
    pub(super) fn new(target: &Target, request_timeout: Duration) -> Self {
        let options = target
            .client
            .clone()
            .with_keep_alive(PING_INTERVAL, request_timeout)
            .with_keep_alive_while_idle(false)
            .with_tcp_keepalive(TCP_KEEPALIVE)
            .with_connect_timeout(request_timeout)
            .with_require_leader(true)
            .with_auto_token_refresh(true);
        Self {
            options,
            request_timeout,
            #[cfg(any(feature = "tls", feature = "tls-no-provider"))]
            tls: super::tls::TlsLoader::new(target),
        }
    }

    /// Returns the options with the current content of the TLS files. Fails if those have never been usable.
    pub(super) async fn load(&self) -> Result<ConnectOptions> {
        #[cfg(any(feature = "tls", feature = "tls-no-provider"))]
        if let Some(tls) = &self.tls {
            let tls = tls.load(self.request_timeout / 4).await?;
            return Ok(self.options.clone().with_tls(tls));
        }
        Ok(self.options.clone())
    }
}
