//! Opens connections, unless their statements would only get stuck.
//!
//! A connection without a response may be half-open, and must then be replaced. But its commit may also be waiting for
//! a replica or a disk. Closing the socket doesn't stop that server thread, so replacements would use up the server's
//! connections. Only the server can tell the two apart, so each new connection asks it.

use std::{
    panic::AssertUnwindSafe,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use futures_util::FutureExt;
use lock_core::{
    Credential, Error, ErrorKind, Result,
    backend::{ReconnectBackoff, TlsReloader, with_reported_steps},
};
use mysql_async::{Conn, DriverError, Error as ClientError, OptsBuilder, SslOpts};
use parking_lot::Mutex;

use crate::{
    client::connection::Connection,
    config::{Target, tls::Mode},
    error::{UNSUPPORTED_LOGIN, convert},
    protocol::sql::{TAG, list},
};

/// Overrides the server's defaults that would break the protocol, or keep abandoned statements waiting.
const SESSION: &str = "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ; \
    SET autocommit = 1, sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', sql_select_limit = 1000000, \
    innodb_lock_wait_timeout = 1, lock_wait_timeout = 1";

pub(super) struct Connector {
    pub(super) target: Target,
    timeout: Duration,
    pub(super) is_inspect_only: bool,
    backoff: ReconnectBackoff,
    tls: TlsReloader<SslOpts>,
    /// Whether the last login succeeded on a server without TLS. A server logs every handshake that is aborted.
    lacks_tls: AtomicBool,
    /// The server's IDs of the connections whose statements may still be running.
    abandoned: Mutex<Vec<u32>>,
}

impl Connector {
    pub(super) fn new(target: Target, timeout: Duration, is_inspect_only: bool) -> Self {
        let (backoff, tls, lacks_tls, abandoned) = Default::default();
        Self { target, timeout, is_inspect_only, backoff, tls, lacks_tls, abandoned }
    }

    pub(super) fn abandon(&self, id: u32) {
        self.abandoned.lock().push(id);
    }

    /// Opens a connection, and calls `report` after each step. Calls must not overlap.
    pub(super) async fn open(&self, report: impl Fn()) -> Result<Connection> {
        self.backoff.wait(self.timeout / 2).await;
        let log_in = |credential| async {
            let connection = with_reported_steps(self.timeout, self.log_in(credential), &report).await;
            connection.unwrap_or_else(|| Err(Error::no_response(self.timeout)))
        };
        match &self.target.credentials {
            Some(provider) => provider.log_in(self.timeout, |credential| log_in(Some(credential))).await,
            None => log_in(None).await,
        }
    }

    async fn log_in(&self, credential: Option<Credential>) -> Result<Connection> {
        // mysql_async panics if it can't perform the authentication that the server asks for.
        let handshake =
            AssertUnwindSafe(self.handshake(self.target.opts(credential.as_ref()))).catch_unwind();
        let conn = handshake.await.map_err(|_| Error::new(ErrorKind::Auth, UNSUPPORTED_LOGIN))??;
        let mut connection = Connection { conn, credential };
        let abandoned = self.abandoned.lock().clone();
        // The writes of other clients count too, or every restart and every cron job would leave a thread behind.
        let sql = format!(
            "{SESSION}; SELECT COUNT(*) > 0 FROM information_schema.processlist WHERE id <> CONNECTION_ID() \
             AND db = DATABASE() AND info LIKE '%{TAG}%' AND (time > {} OR id IN ({}))",
            self.timeout.as_secs() + 2,
            list(abandoned.iter().chain([&0]))
        );
        if connection.query(&sql).await?.row()? && !self.is_inspect_only {
            let message = "earlier writes to lock_lease are stuck, for example because a semi-synchronous replica is \
                           down; check what they are waiting for with SHOW PROCESSLIST";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        self.abandoned.lock().drain(..abandoned.len());
        Ok(connection)
    }

    async fn handshake(&self, opts: OptsBuilder) -> Result<Conn> {
        let tls = self.target.tls.clone();
        if tls.is_enabled() && !self.target.is_socket() && !self.lacks_tls.swap(false, Relaxed) {
            let is_optional = tls.mode() == Mode::Preferred;
            let ssl_opts = self.tls.reload_within(self.timeout / 2, move || tls.load()).await?;
            match Conn::new(opts.clone().ssl_opts(ssl_opts)).await {
                Err(ClientError::Driver(DriverError::NoClientSslFlagFromServer)) if is_optional => {}
                result => return Ok(result.map_err(convert)?),
            }
        }
        let conn = Conn::new(opts).await.map_err(convert)?;
        self.lacks_tls.store(true, Relaxed);
        Ok(conn)
    }
}
