//! The servers of an ensemble: opens sessions with them, and moves sessions from server to server.

pub(crate) mod admin_session;
pub(crate) mod batch;
pub(crate) mod connection;
pub(crate) mod driver;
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

pub(crate) struct Ensemble {
    target: Target,
    acl: Option<Vec<Acl>>,
    timing: LeaseTiming,
    /// The runtime for connections that no caller drives; `None` means the runtime of each caller.
    runtime: Option<Handle>,
}

/// The session timeout divided by this number is how long a server may be silent before another is asked. If the second
/// server is silent too, the third is still reached before the holders have to give up.
const PATIENCE: u32 = 5;

/// The request timeout divided by this number is the head start of each server over the next.
const HEAD_STARTS: u32 = 8;

/// The pause between two tries to reach a server.
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Ensemble {
    pub(crate) fn new(target: Target, timing: LeaseTiming, runtime: Option<Handle>) -> Result<Self> {
        #[cfg(feature = "tls")]
        if target.tls.is_some() {
            crate::config::tls::choose_cryptography();
        }
        Ok(Self { acl: target.acl.as_deref().map(acl::parse).transpose()?, target, timing, runtime })
    }

    pub(crate) fn runtime(&self) -> Handle {
        self.runtime.clone().unwrap_or_else(Handle::current)
    }

    /// Ends an empty session, in a task.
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

    /// Returns the path above all others; empty if there is none.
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

    /// Returns how long a server may be silent before the client gives the connection up, for a session of this
    /// timeout.
    ///
    /// Until then every acquire in the session fails. So the patience is limited as that for requests, however long the
    /// session timeout is.
    pub(crate) fn patience(&self, granted: Duration) -> Duration {
        let timing = self.timing.shortened_to(LeaseTiming::relayed(granted));
        timing.request_timeout().max((granted / PATIENCE).min(Options::MAX_DEFAULT_REQUEST_TIMEOUT))
    }

    fn connector(&self, asked: Duration) -> Connector {
        let mut connector = Client::connector()
            .with_session_timeout(asked)
            .with_connection_timeout(self.patience(asked))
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

    /// Opens an empty session. If the caller does not wait any more by then, closes the session.
    async fn open_at(&self, server: &str, asked: Duration) -> Result<Connection, ZkError> {
        let (sender, opened) = oneshot::channel();
        let connecting = Connection::open(self.connector(asked), server.to_owned(), self.target.speaks_tls());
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
        Connection::open(connector, server.to_owned(), self.target.speaks_tls()).await
    }

    /// Asks all servers, in a random order. Each server has a head start over the next.
    fn ask_all<'a, F: Future>(
        &'a self,
        ask: impl Fn(&'a str) -> F,
    ) -> FuturesUnordered<impl Future<Output = F::Output>> {
        let mut servers: Vec<_> = self.target.servers.iter().collect();
        servers.shuffle(&mut rand::rng());
        let head_start = self.timing.request_timeout() / HEAD_STARTS;
        let asked = (0..).zip(servers).map(|(number, server)| {
            let answer = ask(server);
            async move {
                time::sleep(head_start * number).await;
                answer.await
            }
        });
        asked.collect()
    }

    /// Opens a session, within the request timeout.
    pub(crate) async fn open(&self) -> Result<Connection> {
        self.open_for(self.timing.ttl()).await
    }

    /// Opens a session that the servers keep for this time, or as near to it as they allow.
    pub(crate) async fn open_for(&self, asked: Duration) -> Result<Connection> {
        let limit = self.timing.request_timeout();
        let end = Instant::now() + limit;
        let opened = time::timeout_at(end, self.open_anywhere(asked)).await;
        // The client library gives up soon after the limit. On a busy machine, its error may arrive before the timeout
        // fires.
        let opened = opened.ok().filter(|opened| opened.is_ok() || Instant::now() < end);
        let opened = opened.unwrap_or_else(|| Err(error::silence(limit)));
        opened.map_err(|error| error.with_server(self.addresses()))
    }

    async fn open_anywhere(&self, asked: Duration) -> Result<Connection> {
        let mut answers = self.ask_all(async |server| {
            let opened = self.open_at(server, asked).await?;
            if self.patience(opened.granted()) >= self.patience(asked) {
                return Ok(opened);
            }
            // The client library was told to be as patient as a longer session allows.
            let patient = self.reopen_at(server, opened.session(), opened.granted()).await?;
            if patient.granted() == opened.granted() { Ok(patient) } else { Err(ZkError::NoHosts) }
        });
        let mut failure = ZkError::NoHosts;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(opened) => return Ok(opened),
                Err(ZkError::NoHosts) => {}
                Err(error) => failure = error,
            }
        }
        Err(error::connect_error(failure, &self.target))
    }

    /// Moves a session to a server that keeps the session for no less than was granted, as soon as there is such a
    /// server. Returns `None` if the session is over, or if nobody can know any more for how long the servers keep it.
    ///
    /// The request that moves a session also sets the timeout of the session, within the bounds of the server that
    /// executes the request, and the answer may be lost. So each server is first asked for an empty session, which
    /// shows what it grants.
    pub(crate) async fn move_session(&self, session: &SessionInfo, granted: Duration) -> Option<Connection> {
        let warned_of = Mutex::default();
        loop {
            let (server, probe) = self.find(granted, &warned_of).await;
            let mut moving = pin!(self.reopen_at(server, session, granted));
            let moved = tokio::select! {
                moved = &mut moving => moved,
                () = probe.drive() => moving.await,
            };
            // A request without an answer may have been executed, or may be executed later. That is harmless if the
            // process that granted the empty session still runs, since it also executes this request.
            let is_known = moved.is_ok() || probe.driving(probe.vote()).await.is_ok();
            self.close(probe);
            match moved {
                // Reads after this vote see everything that was agreed on before.
                Ok(moved) if moved.granted() >= granted => match moved.driving(moved.vote()).await {
                    Ok(()) => return Some(moved),
                    Err(error) => {
                        tracing::debug!(server, %error, "cannot confirm a moved session")
                    }
                },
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

    /// Finds a server that grants a session of at least this timeout, and returns that session too. Asks until a server
    /// is found, and warns once about each server that grants less.
    async fn find<'a>(
        &'a self,
        granted: Duration,
        warned_of: &Mutex<HashSet<&'a str>>,
    ) -> (&'a str, Connection) {
        let mut answers = self.ask_all(async |server| {
            loop {
                match self.open_at(server, granted).await {
                    Ok(opened) if opened.granted() >= granted => return (server, opened),
                    Ok(opened) => {
                        let granted = opened.granted();
                        if warned_of.lock().insert(server) {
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
        answers.next().await.expect("an ensemble has servers, and each is asked until it answers")
    }

    /// Refuses servers that do not know each other's sessions. Servers that do not answer soon are not checked.
    pub(crate) async fn check(&self) -> Result<()> {
        if self.target.servers.len() < 2 {
            return Ok(());
        }
        let limit = self.timing.request_timeout() / 2;
        let answers = self.ask_all(async |server| {
            let opened = time::timeout(limit, self.open_at(server, self.timing.ttl())).await;
            Some((server, opened.ok()?.ok()?))
        });
        let answers: Vec<_> = answers.collect().await;
        let mut sessions = answers.into_iter().flatten();
        let Some((witness, shown)) = sessions.next() else { return Ok(()) };
        let mut stranger = None;
        for (server, session) in sessions {
            let known = self.reopen_at(witness, session.session(), session.granted());
            let known = time::timeout(limit, known).await;
            if let Ok(Err(ZkError::SessionExpired)) = known {
                stranger = Some(server);
            }
            self.close(if let Ok(Ok(known)) = known { known } else { session });
        }
        // A witness that has lost its majority does not know the new sessions of the other servers.
        let is_sound = time::timeout(limit, shown.driving(shown.vote())).await;
        self.close(shown);
        let (Some(stranger), Ok(Ok(()))) = (stranger, is_sound) else { return Ok(()) };
        let message = format!(
            "{witness} does not know the sessions of {stranger}, so they belong to different ensembles or \
             use local sessions, and could both grant the same lock; list the servers of one ensemble, with \
             localSessionsEnabled=false"
        );
        Err(Error::new(ErrorKind::UnsafeConfig, message).with_server(self.addresses()).without_effect())
    }
}
