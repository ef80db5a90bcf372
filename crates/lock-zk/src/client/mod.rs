//! The ZooKeeper client. It opens sessions, and moves them to another server when their connection fails.

pub(crate) mod admin_session;
pub(crate) mod batch;
pub(crate) mod connection;
mod driver;
mod identities;
pub(crate) mod listings;
pub(crate) mod session;
pub(crate) mod tick_time;
pub(crate) mod tickets;

use std::{collections::HashSet, future::Future, pin::pin, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::{
    Error, ErrorKind, Options, Result,
    backend::{Delays, LeaseTiming, restart_timeout},
};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::{
    runtime::Handle,
    sync::oneshot,
    time::{self, Instant},
};
use zookeeper_client::{Acl, Acls, Client, Connector, Error as ZkError, SessionInfo};

use crate::{
    client::{
        connection::{Connection, RequestFuture},
        identities::Identities,
    },
    config::{Target, acl, query},
    error,
};

/// The first delay of the loops that reconnect or restore a watch.
pub(crate) const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The servers of an ensemble, and the settings for connecting to them.
pub(crate) struct Ensemble {
    target: Target,
    acl: Option<Vec<Acl>>,
    pub(crate) identities: Identities,
    #[cfg(feature = "tls")]
    certificates: lock_core::__private::TlsReloader<zookeeper_client::TlsOptions>,
    timing: LeaseTiming,
    /// Four ticks if the TTL is shorter than that, and otherwise zero.
    safe_timeout: Mutex<Duration>,
    /// The runtime for connections that no caller drives; `None` means the runtime of each caller.
    runtime: Option<Handle>,
}

/// A server may be unresponsive for this fraction of the session timeout before the client tries another. If that one
/// is unresponsive too, there is still time to reach a third before the locks are lost.
const CONNECTION_TIMEOUT_DIVISOR: u32 = 5;

/// Connection attempts to successive servers are staggered by this fraction of the request timeout.
const STAGGER_DIVISOR: u32 = 8;

/// A server, and an empty session that it has just granted.
type Probe<'a> = (&'a str, Connection);

/// The servers whose session timeout was logged as too short.
type Warned<'a> = Mutex<HashSet<&'a str>>;

impl Ensemble {
    pub(crate) fn new(target: Target, timing: LeaseTiming, runtime: Option<Handle>) -> Result<Self> {
        #[cfg(feature = "tls")]
        if target.tls.is_some() {
            crate::config::tls::install_crypto_provider();
        }
        // One of our own parameters can only be in a chroot on purpose.
        if query::is_misplaced(&target.addresses) && !query::hides_parameter(&target.addresses) {
            tracing::warn!("in the ZooKeeper connection string, {}", query::MISPLACED);
        }
        Ok(Self {
            acl: target.acl.as_deref().map(acl::parse).transpose()?,
            identities: Identities::default(),
            #[cfg(feature = "tls")]
            certificates: lock_core::__private::TlsReloader::default(),
            target,
            timing,
            safe_timeout: Mutex::default(),
            runtime,
        })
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
            None if self.target.has_credentials() => Acls::creator_all(),
            None => Acls::anyone_all(),
        }
    }

    /// Returns how long a server may be unresponsive before the client looks for another one, for a session whose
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

    /// Returns how long a server may be unresponsive before the library closes the connection, even if no other server
    /// is faster.
    fn library_timeout(&self, granted: Duration) -> Duration {
        self.connection_timeout(granted).max((granted / 2).min(Options::MAX_DEFAULT_REQUEST_TIMEOUT))
    }

    /// Returns the connection timeout, unless the library enforces it.
    fn own_timeout(&self, granted: Duration) -> Option<Duration> {
        Some(self.connection_timeout(granted)).filter(|timeout| *timeout < self.library_timeout(granted))
    }

    async fn with_connection_timeout<T>(
        &self,
        granted: Duration,
        request: impl RequestFuture<T>,
    ) -> Result<T, ZkError> {
        let timeout = self.own_timeout(granted).unwrap_or(Duration::MAX);
        time::timeout(timeout, request).await.unwrap_or(Err(ZkError::Timeout))
    }

    /// Returns the pauses between attempts to reconnect. They stay short, because the session expires in the meantime.
    fn backoff(&self, granted: Duration) -> Delays {
        let longest = self.connection_timeout(granted).min(Options::MAX_DEFAULT_REQUEST_TIMEOUT) / 6;
        Delays::new(FIRST_RETRY_DELAY, longest.max(2 * FIRST_RETRY_DELAY))
    }

    fn connector(&self, requested: Duration, timeout: Duration) -> Connector {
        let connector = Client::connector()
            .with_session_timeout(requested)
            .with_connection_timeout(timeout)
            .with_fail_eagerly();
        #[cfg(feature = "tls")]
        let connector = match &self.target.tls {
            Some(tls) => {
                connector.with_tls(self.certificates.last_valid().unwrap_or_else(|| tls.options.clone()))
            }
            None => connector,
        };
        self.identities.add_to(connector, &self.target)
    }

    /// Loads the current password and certificates. The first call can be slow, so a locker makes it before any timeout
    /// or lease starts.
    pub(crate) async fn load_credentials(&self) -> Result<()> {
        #[cfg(feature = "tls")]
        self.reload_certificates().await?;
        Box::pin(self.identities.refresh(&self.target, self.credentials_wait())).await
    }

    /// Reads the TLS files. Once that has succeeded, this never fails.
    #[cfg(feature = "tls")]
    async fn reload_certificates(&self) -> Result<()> {
        let Some(tls) = self.target.tls.clone().filter(|tls| tls.files().next().is_some()) else {
            return Ok(());
        };
        let loaded = Box::pin(self.certificates.reload_within(self.credentials_wait(), || tls.load())).await;
        loaded.map(drop).map_err(|error| error.with_server(self.addresses()))
    }

    /// Returns how long to wait for new credentials. This is short, because the previous ones usually still work.
    fn credentials_wait(&self) -> Duration {
        self.timing.request_timeout() / 8
    }

    /// Opens an empty session. If the caller is cancelled in the meantime, the session is closed again.
    async fn open_at(
        &self,
        server: &str,
        requested: Duration,
        timeout: Duration,
    ) -> Result<Connection, ZkError> {
        let (sender, opened) = oneshot::channel();
        let connecting =
            Connection::open(self.connector(requested, timeout), server.to_owned(), self.target.uses_tls());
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
        let connector = self.connector(granted, self.library_timeout(granted)).with_session(session.clone());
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

    /// Opens a session with the configured TTL, or with four ticks if that is longer.
    pub(crate) async fn open(&self) -> Result<Connection> {
        let requested: Duration = self.timing.ttl().max(*self.safe_timeout.lock());
        self.open_with_ttl(requested).await
    }

    /// Returns how long the client can rely on a session whose timeout is `granted`. If the servers don't allow four
    /// ticks, it keeps the reserve that four ticks would have.
    pub(crate) fn effective_ttl(&self, granted: Duration) -> Duration {
        let safe: Duration = granted.max(*self.safe_timeout.lock());
        LeaseTiming::relayed(safe).saturating_sub(safe - granted)
    }

    /// Opens a session whose timeout is as close to `requested` as the servers allow.
    pub(crate) async fn open_with_ttl(&self, requested: Duration) -> Result<Connection> {
        self.load_credentials().await?;
        let timeout = self.timing.request_timeout();
        let deadline = Instant::now() + timeout;
        // The handshake takes several round trips, which the library doesn't report. They share a longer timeout, which
        // replaces the caller's.
        let limit = timeout * if self.target.uses_tls() { 3 } else { 2 };
        let mut opening = pin!(time::timeout(limit, self.open_anywhere(requested)));
        let opened = loop {
            let opened = time::timeout(timeout / 2, &mut opening).await;
            restart_timeout();
            if let Ok(opened) = opened {
                break opened;
            }
        };
        // The library's own timeout may expire first, but its error doesn't say that.
        let opened = opened.ok().filter(|opened| opened.is_ok() || Instant::now() < deadline);
        let opened = opened.unwrap_or_else(|| Err(error::connect_timeout(timeout)));
        opened.map_err(|error| error.with_server(self.addresses()))
    }

    async fn open_anywhere(&self, requested: Duration) -> Result<Connection> {
        let mut responses = self.try_all_servers(async |server| {
            let opened = self.open_at(server, requested, self.library_timeout(requested)).await?;
            if self.library_timeout(opened.granted()) >= self.library_timeout(requested) {
                return Ok(opened);
            }
            // The library's timeout was chosen for a longer session, so reconnect with a shorter one.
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

    /// Waits until `connection` is unresponsive, and a new connection is faster.
    ///
    /// A move takes several round trips, during which the session can't be renewed. If all servers are slow, the
    /// session therefore stays where it is. The probe needs a quorum too, and loses the race in that case.
    async fn find_replacement<'a>(
        &'a self,
        connection: &Connection,
        granted: Duration,
        warned: &Warned<'a>,
    ) -> Probe<'a> {
        let timeout = self.own_timeout(granted);
        loop {
            tokio::select! {
                () = connection.quorum_overdue.notified() => {}
                () = connection.unresponsive_for(timeout.unwrap_or_default()), if timeout.is_some() => {}
            }
            tokio::select! {
                biased;
                Ok(()) = connection.check_quorum() => {}
                probe = self.find_server(granted, warned) => return probe,
            }
        }
    }

    /// Moves a session to a server that grants a timeout of at least `granted`, and waits until there is such a server.
    /// Returns `None` if the session has expired, or if its timeout on the servers can no longer be determined.
    ///
    /// The request that moves a session also sets its timeout, within the limits of the server that executes it, and
    /// the response may be lost. Each server is therefore probed first with an empty session, which shows what it
    /// grants. `found` is the first probe, if there already is one.
    async fn move_session<'a>(
        &'a self,
        session: &SessionInfo,
        granted: Duration,
        mut found: Option<Probe<'a>>,
        warned: &Warned<'a>,
    ) -> Option<Connection> {
        // This can only fail before the first session.
        let _ = self.identities.refresh(&self.target, self.credentials_wait()).await;
        let mut backoff = self.backoff(granted);
        loop {
            let (server, probe) = match found.take() {
                Some(found) => found,
                None => self.find_server(granted, warned).await,
            };
            let mut reopen =
                pin!(self.with_connection_timeout(granted, self.reopen_at(server, session, granted)));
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
                    let confirmed = moved.drive_until(moved.check_quorum());
                    match self.with_connection_timeout(granted, confirmed).await {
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
            backoff.wait().await;
        }
    }

    /// Finds a server that grants a timeout of at least `granted`, and returns it together with the probe session.
    /// Retries until there is one, and warns once about each server that grants less.
    async fn find_server<'a>(&'a self, granted: Duration, warned: &Warned<'a>) -> Probe<'a> {
        let mut responses = self.try_all_servers(async |server| {
            let mut backoff = self.backoff(granted);
            loop {
                #[cfg(feature = "tls")]
                let _ = self.reload_certificates().await;
                match self.open_at(server, granted, self.connection_timeout(granted)).await {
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
                backoff.wait().await;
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
            let ttl = self.timing.ttl();
            let opened =
                time::timeout(timeout, self.open_at(server, ttl, self.connection_timeout(ttl))).await;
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
