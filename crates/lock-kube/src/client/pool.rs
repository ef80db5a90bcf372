//! Opens and reuses HTTP/1.1 connections to the API server.

use std::{io, sync::Arc, time::Duration};

use http_body_util::Full;
use hyper::{
    body::Bytes,
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use lock_core::{
    Result,
    backend::{BootInstant, restart_timeout, runtime_ended},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    runtime::Handle,
    sync::oneshot,
};

use crate::{
    client::dial::dial,
    config::{endpoint::Endpoint, proxy::Proxy, tls::Tls},
    error,
};

/// Load balancers commonly close a connection that has been idle for a minute, which could race with a request.
const MAX_IDLE: Duration = Duration::from_secs(50);

/// A connection. Dropping it closes the connection as soon as no response is being read.
pub(crate) type Connection = SendRequest<Full<Bytes>>;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The connections of one locker.
pub(crate) struct Pool {
    endpoint: Endpoint,
    proxy: Option<Proxy>,
    tls: Option<Arc<Tls>>,
    connect_timeout: Duration,
    /// Drives all connections, so that renewals never depend on the application's threads.
    runtime: Handle,
    /// Each connection with the time when it was last used. The most recent one is last.
    idle: Mutex<Vec<(Connection, BootInstant)>>,
}

impl Pool {
    pub(crate) fn new(
        endpoint: Endpoint,
        proxy: Option<Proxy>,
        tls: Option<Tls>,
        connect_timeout: Duration,
        runtime: Handle,
    ) -> Self {
        Self { endpoint, proxy, tls: tls.map(Arc::new), connect_timeout, runtime, idle: Mutex::default() }
    }

    /// Fails if the certificates or the key are unusable.
    pub(crate) async fn check_tls(&self) -> Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        tls.load(None).await.map(drop)
    }

    /// Returns an idle connection that is still open, if there is one.
    pub(crate) async fn reuse(&self) -> Option<Connection> {
        let now = BootInstant::now();
        self.idle.lock().retain(|(_, used)| now.since(*used) < MAX_IDLE);
        loop {
            let (mut connection, _): (Connection, BootInstant) = self.idle.lock().pop()?;
            if connection.ready().await.is_ok() {
                return Some(connection);
            }
        }
    }

    /// Takes back a connection whose response has been read completely.
    pub(crate) fn put_back(&self, connection: Connection) {
        self.idle.lock().push((connection, BootInstant::now()));
    }

    /// Closes the idle connections that have not been used since `time`.
    pub(crate) fn close_unused_since(&self, time: BootInstant) {
        self.idle.lock().retain(|(_, used)| *used > time);
    }

    /// Opens a new connection. Dropping the future stops the attempt.
    pub(crate) async fn open(&self, plugin_certificate: Option<String>) -> Result<Connection> {
        let endpoint = self.endpoint.clone();
        let proxy: Option<Proxy> = self.proxy.clone();
        let tls: Option<Arc<Tls>> = self.tls.clone();
        let timeout: Duration = self.connect_timeout;
        let (mut sender, receiver) = oneshot::channel::<Result<Connection>>();
        self.runtime.spawn(async move {
            let handshake = async {
                let stream = dial(&endpoint, proxy.as_ref(), timeout).await?;
                let stream: Box<dyn Stream> = match tls {
                    Some(tls) => {
                        Box::new(tls.connect(stream, plugin_certificate).await.map_err(error::not_connected)?)
                    }
                    None => Box::new(stream),
                };
                http1::handshake(TokioIo::new(stream))
                    .await
                    .map_err(|error| error::not_connected(io::Error::other(error)))
            };
            let result = tokio::select! {
                result = handshake => result,
                () = sender.closed() => return,
            };
            match result {
                Ok((connection, driver)) => {
                    _ = sender.send(Ok(connection));
                    // An error is reported to the request that it affects.
                    _ = driver.await;
                }
                Err(error) => _ = sender.send(Err(error)),
            }
        });
        let connection = receiver.await.map_err(|_| runtime_ended())??;
        restart_timeout();
        Ok(connection)
    }
}
