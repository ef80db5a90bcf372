//! Opens connections, unless their statements would only get stuck.

use std::{
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use lock_core::{
    __private::TlsReloader,
    Credential, Error, ErrorKind, Result,
    backend::{ReconnectBackoff, with_reported_steps},
};
use mysql_async::{Conn, DriverError, Error as ClientError, OptsBuilder, SslOpts};
use parking_lot::Mutex;

use crate::{
    client::{connection::Connection, session},
    config::{Target, tls::Mode},
    error::{TLS_REQUIRED, UNSUPPORTED_LOGIN, convert, is_from_proxy},
};

/// The servers that had no TLS and have rejected every login since, with the time when this process found that out.
///
/// `mysql_async` aborts the handshake with such a server, and a hundred aborts without a successful login make the
/// server block this machine. This outlives a locker, because applications retry `connect`.
static ABORTED_HANDSHAKES: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// How long such a server isn't asked again. It may have been given TLS, which the account may require.
const TLS_RETRY_DELAY: Duration = Duration::from_secs(3600);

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
        // mysql_async panics if it can't respond to parsec, or if a password is too long for the server's RSA key.
        let handshake =
            AssertUnwindSafe(self.handshake(self.target.opts(credential.as_ref()))).catch_unwind();
        let conn = handshake.await.map_err(|_| Error::new(ErrorKind::Auth, UNSUPPORTED_LOGIN))??;
        if has_unreliable_login(&conn) {
            return Err(Error::new(ErrorKind::Auth, UNSUPPORTED_LOGIN));
        }
        let mut connection = Connection { conn, credential, origin: None };
        let abandoned = self.abandoned.lock().clone();
        let activity = session::prepare(&mut connection, self.target.server()).await?;
        if !self.is_inspect_only {
            activity.check(&mut connection, &abandoned, self.timeout).await?;
        }
        self.abandoned.lock().drain(..abandoned.len());
        Ok(connection)
    }

    async fn handshake(&self, opts: OptsBuilder) -> Result<Conn> {
        let (tls, server) = (self.target.tls.clone(), self.target.server());
        let is_optional = tls.mode() == Mode::Preferred;
        let has_aborted =
            ABORTED_HANDSHAKES.lock().get(server).is_some_and(|at| at.elapsed() < TLS_RETRY_DELAY);
        let lacks_tls = is_optional && (self.lacks_tls.swap(false, Relaxed) || has_aborted);
        if tls.is_enabled() && !self.target.is_socket() && !lacks_tls {
            let ssl_opts = self.tls.reload_within(self.timeout / 2, move || tls.load()).await?;
            match Conn::new(opts.clone().ssl_opts(ssl_opts)).await {
                Err(ClientError::Driver(DriverError::NoClientSslFlagFromServer)) if is_optional => {
                    ABORTED_HANDSHAKES.lock().insert(server.to_owned(), Instant::now());
                }
                result => return Ok(result.map_err(convert)?),
            }
        }
        let result = Conn::new(opts).await;
        let is_rejected = match &result {
            Err(ClientError::Server(error)) => error.code != TLS_REQUIRED && !is_from_proxy(error.code),
            // A successful login resets the server's count, and a server that is unreachable may restart with TLS.
            _ => false,
        };
        if !is_rejected {
            ABORTED_HANDSHAKES.lock().remove(server);
        }
        self.lacks_tls.store(result.is_ok(), Relaxed);
        Ok(result.map_err(convert)?)
    }
}

/// Returns whether `conn` has logged in with MariaDB's ed25519 or parsec. mysql_async truncates their random challenge
/// if it ends with a zero byte, so one in 256 logins would fail. It only reveals the plugin in its debug output.
fn has_unreliable_login(conn: &Conn) -> bool {
    let state = format!("{conn:?}");
    state.contains("auth_plugin: Ed25519") || state.contains("auth_plugin: MariadbParsec")
}
