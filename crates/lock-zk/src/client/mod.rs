//! The ZooKeeper client. It opens sessions, and moves them to another server when their connection fails.

pub(crate) mod admin_session;
pub(crate) mod batch;
pub(crate) mod connection;
mod driver;
pub(crate) mod session;
pub(crate) mod tick_time;
pub(crate) mod tickets;

use std::{collections::HashSet, future::Future, pin::pin, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::{Error, ErrorKind, Options, Result, backend::LeaseTiming};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::{
    runtime::Handle,
    sync::oneshot,
    time::{self, Instant},
};
use zookeeper_client::{Acl, Acls, Client, Connector, Error as ZkError, SessionInfo};

use crate::{
    client::connection::Connection,
    config::{Target, acl},
    error,
};

/// The servers of an ensemble, and the settings for connecting to them.
pub(crate) struct Ensemble {
    target: Target,
    acl: Option<Vec<Acl>>,
    timing: LeaseTiming,
    /// The runtime for connections that no caller drives; `None` means the runtime of each caller.
    runtime: Option<Handle>,
}

/// A server may be unresponsive for this fraction of the session timeout before the client tries another. If that one
/// is unresponsive too, there is still time to reach a third before the locks are lost.
const CONNECTION_TIMEOUT_DIVISOR: u32 = 5;

/// Connection attempts to successive servers are staggered by this fraction of the request timeout.
const STAGGER_DIVISOR: u32 = 8;

/// The delay between two attempts to reach a server.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Ensemble {
    pub(crate) fn new(target: Target, timing: LeaseTiming, runtime: Option<Handle>) -> Result<Self> {
        #[cfg(feature = "tls")]
        if target.tls.is_some() {
            crate::config::tls::install_crypto_provider();
        }
        Ok(Self { acl: target.acl.as_deref().map(acl::parse).transpose()?, target, timing, runtime })
    }

    pub(crate) fn runtime(&self) -> Handle {
        self.runtime.clone().unwrap_or_else(Handle::current)
    }

    /// Closes an empty session in the background.
    pub(crate) fn close(&self, connection: Connection) {
        self.runtime().spawn(async move { connection.close().await });
    }

    pub(crate) fn timing(&self) -> &LeaseTiming {
        &self.timing
    }

    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    pub(crate) fn addresses(&self) -> &str {
        &self.target.addresses
    }

    /// Returns the chroot, or an empty string if there is none.
    pub(crate) fn chroot(&self) -> &str {
        &self.target.chroot
    }

    pub(crate) fn acls(&self) -> Acls<'_> {
        match &self.acl {
            Some(acl) => Acls::new(acl),
            None if !self.target.auth.is_empty() => Acls::creator_all(),
            None => Acls::anyone_all(),
        }
    }

    /// Returns how long a server may be unresponsive before the client abandons the connection, for a session whose
    /// timeout is `granted`.
    ///
    /// Every acquire in the session fails until then, so this is capped like the request timeout, even for very long
    /// sessions.
    pub(crate) fn connection_timeout(&self, granted: Duration) -> Duration {
        let timing = self.timing.shortened_to(LeaseTiming::relayed(granted));
        timing
            .request_timeout()
            .max((granted / CONNECTION_TIMEOUT_DIVISOR).min(Options::MAX_DEFAULT_REQUEST_TIMEOUT))
    }

    fn connector(&self, requested: Duration) -> Connector {
        let mut connector = Client::connector()
            .with_session_timeout(requested)
            .with_connection_timeout(self.connection_timeout(requested))
            .with_fail_eagerly();
        for (scheme, credentials) in &self.target.auth {
            connector = connector.with_auth(scheme, credentials);
        }
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.target.tls {
            connector = connector.with_tls(tls.0.clone());
        }
        connector
    }

    /// Opens an empty session. If the caller is cancelled in the meantime, the session is closed again.
    async fn open_at(&self, server: &str, requested: Duration) -> Result<Connection, ZkError> {
        let (sender, opened) = oneshot::channel();
        let connecting =
            Connection::open(self.connector(requested), server.to_owned(), self.target.uses_tls());
        self.runtime().spawn(async move {
            if let Err(Ok(unwanted)) = sender.send(connecting.await) {
                unwanted.close().await;
            }
        });
        opened.await.unwrap_or(Err(ZkError::ClientClosed))
    }

    async fn reopen_at(
        &self,
        server: &str,
        session: &SessionInfo,
        granted: Duration,
    ) -> Result<Connection, ZkError> {
        let connector = self.connector(granted).with_session(session.clone());
        Connection::open(connector, server.to_owned(), self.target.uses_tls()).await
    }

    /// Runs `attempt` for all servers concurrently, with staggered starts in a random order.
    fn try_all_servers<'a, F: Future>(
        &'a self,
        attempt: impl Fn(&'a str) -> F,
    ) -> FuturesUnordered<impl Future<Output = F::Output>> {
        let mut servers: Vec<_> = self.target.servers.iter().collect();
        servers.shuffle(&mut rand::rng());
        let stagger = self.timing.request_timeout() / STAGGER_DIVISOR;
        let attempts = (0..).zip(servers).map(|(index, server)| {
            let response = attempt(server);
            async move {
                time::sleep(stagger * index).await;
                response.await
            }
        });
        attempts.collect()
    }

    /// Opens a session, within the request timeout.
    pub(crate) async fn open(&self) -> Result<Connection> {
        self.open_with_ttl(self.timing.ttl()).await
    }

    /// Opens a session whose timeout is as close to `requested` as the servers allow.
    pub(crate) async fn open_with_ttl(&self, requested: Duration) -> Result<Connection> {
        let timeout = self.timing.request_timeout();
        let deadline = Instant::now() + timeout;
        let opened = time::timeout_at(deadline, self.open_anywhere(requested)).await;
        // The client library's own timeout expires shortly after this one. On a busy machine, its error may arrive
        // first.
        let opened = opened.ok().filter(|opened| opened.is_ok() || Instant::now() < deadline);
        let opened = opened.unwrap_or_else(|| Err(error::connect_timeout(timeout)));
        opened.map_err(|error| error.with_server(self.addresses()))
    }

    async fn open_anywhere(&self, requested: Duration) -> Result<Connection> {
        let mut responses = self.try_all_servers(async |server| {
            let opened = self.open_at(server, requested).await?;
            if self.connection_timeout(opened.granted()) >= self.connection_timeout(requested) {
                return Ok(opened);
            }
            // The connection timeout was chosen for a longer session, so reconnect with a shorter one.
            let reopened = self.reopen_at(server, opened.session(), opened.granted()).await?;
            if reopened.granted() == opened.granted() { Ok(reopened) } else { Err(ZkError::NoHosts) }
        });
        let mut failure = ZkError::NoHosts;
        while let Some(response) = responses.next().await {
            match response {
                Ok(opened) => return Ok(opened),
                Err(ZkError::NoHosts) => {}
                Err(error) => failure = error,
            }
        }
        Err(error::connect_error(failure, &self.target))
    }

    /// Moves a session to a server that grants a timeout of at least `granted`, and waits until there is such a server.
    /// Returns `None` if the session has expired, or if its timeout on the servers can no longer be determined.
    ///
    /// The request that moves a session also sets its timeout, within the limits of the server that executes it, and
    /// the response may be lost. Each server is therefore probed first with an empty session, which shows what it
    /// grants.
    pub(crate) async fn move_session(&self, session: &SessionInfo, granted: Duration) -> Option<Connection> {
        let warned = Mutex::default();
        loop {
            let (server, probe) = self.find_server(granted, &warned).await;
            let mut reopen = pin!(self.reopen_at(server, session, granted));
            let moved = tokio::select! {
                moved = &mut reopen => moved,
                () = probe.drive() => reopen.await,
            };
            // A request without a response may have been executed, or may be executed later. That is harmless if the
            // server process that granted the probe is still running, because it also executes this request.
            let is_known = moved.is_ok() || probe.drive_until(probe.check_quorum()).await.is_ok();
            self.close(probe);
            match moved {
                // Reads after this quorum check see every earlier transaction.
                Ok(moved) if moved.granted() >= granted => {
                    match moved.drive_until(moved.check_quorum()).await {
                        Ok(()) => return Some(moved),
                        Err(error) => {
                            tracing::debug!(server, %error, "cannot confirm a moved session")
                        }
                    }
                }
                Err(error) if is_known && error != ZkError::SessionExpired => {
                    tracing::debug!(server, %error, "cannot move a session to this server");
                }
                moved => {
                    tracing::warn!(
                        server,
                        ?moved,
                        "a session has expired, or its timeout on the server may be too short"
                    );
                    return None;
                }
            }
            time::sleep(RETRY_DELAY).await;
        }
    }

    /// Finds a server that grants a timeout of at least `granted`, and returns it together with the probe session.
    /// Retries until there is one, and warns once about each server that grants less.
    async fn find_server<'a>(
        &'a self,
        granted: Duration,
        warned: &Mutex<HashSet<&'a str>>,
    ) -> (&'a str, Connection) {
        let mut responses = self.try_all_servers(async |server| {
            loop {
                match self.open_at(server, granted).await {
                    Ok(opened) if opened.granted() >= granted => return (server, opened),
                    Ok(opened) => {
                        let granted = opened.granted();
                        if warned.lock().insert(server) {
                            tracing::warn!(
                                server,
                                ?granted,
                                "a server grants a shorter session timeout than before; set the same \
                                 maxSessionTimeout on all servers"
                            );
                        }
                        self.close(opened);
                    }
                    Err(error) => tracing::debug!(server, %error, "cannot open a session on this server"),
                }
                time::sleep(RETRY_DELAY).await;
            }
        });
        responses.next().await.expect("an ensemble has servers, and each is retried until it responds")
    }

    /// Fails if the servers don't know each other's sessions. Servers that don't respond quickly are skipped.
    pub(crate) async fn check(&self) -> Result<()> {
        if self.target.servers.len() < 2 {
            return Ok(());
        }
        let timeout = self.timing.request_timeout() / 2;
        let responses = self.try_all_servers(async |server| {
            let opened = time::timeout(timeout, self.open_at(server, self.timing.ttl())).await;
            Some((server, opened.ok()?.ok()?))
        });
        let responses: Vec<_> = responses.collect().await;
        let mut sessions = responses.into_iter().flatten();
        let Some((witness, witness_session)) = sessions.next() else { return Ok(()) };
        let mut outsider = None;
        for (server, session) in sessions {
            let known = self.reopen_at(witness, session.session(), session.granted());
            let known = time::timeout(timeout, known).await;
            if let Ok(Err(ZkError::SessionExpired)) = known {
                outsider = Some(server);
            }
            self.close(if let Ok(Ok(known)) = known { known } else { session });
        }
        // A witness that has lost its majority does not know the new sessions of the other servers.
        let has_quorum =
            time::timeout(timeout, witness_session.drive_until(witness_session.check_quorum())).await;
        self.close(witness_session);
        let (Some(outsider), Ok(Ok(()))) = (outsider, has_quorum) else { return Ok(()) };
        let message = format!(
            "{witness} does not know the sessions of {outsider}, so they belong to different ensembles or \
             use local sessions, and could both grant the same lock; list the servers of one ensemble, with \
             localSessionsEnabled=false"
        );
        Err(Error::new(ErrorKind::UnsafeConfig, message).with_server(self.addresses()).without_effect())
    }
}
