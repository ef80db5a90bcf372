//! Opens and reuses HTTP/1.1 connections to the API server.

use std::{io, time::Duration};

use http_body_util::Full;
use hyper::{
    body::Bytes,
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use lock_core::{
    Result,
    backend::{BootInstant, runtime_ended},
};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    runtime::Handle,
    sync::oneshot,
};

use crate::{
    config::{endpoint::Endpoint, tls::Tls},
    error,
};

/// Load balancers commonly close a connection that has been idle for a minute, which could race with a request.
const MAX_IDLE: Duration = Duration::from_secs(50);

/// The idle time before the first TCP keepalive probe, and the time between probes.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// A connection. Dropping it closes the connection as soon as no response is being read.
pub(crate) type Connection = SendRequest<Full<Bytes>>;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The connections of one locker.
pub(crate) struct Pool {
    endpoint: Endpoint,
    tls: Option<Tls>,
    /// Drives all connections, so that renewals never depend on the application's threads.
    runtime: Handle,
    /// Each connection with the time when it was last used. The most recent one is last.
    idle: Mutex<Vec<(Connection, BootInstant)>>,
}

impl Pool {
    pub(crate) fn new(endpoint: Endpoint, tls: Option<Tls>, runtime: Handle) -> Self {
        Self { endpoint, tls, runtime, idle: Mutex::default() }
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
    pub(crate) async fn open(&self) -> Result<Connection> {
        let endpoint = self.endpoint.clone();
        let tls: Option<Tls> = self.tls.clone();
        let (mut sender, receiver) = oneshot::channel::<io::Result<Connection>>();
        self.runtime.spawn(async move {
            let handshake = async {
                let stream: Box<dyn Stream> = connect(&endpoint, tls.as_ref()).await?;
                http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)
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
        receiver.await.map_err(|_| runtime_ended())?.map_err(error::not_connected)
    }
}

async fn connect(endpoint: &Endpoint, tls: Option<&Tls>) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect((endpoint.host.as_str(), endpoint.port)).await?;
    stream.set_nodelay(true)?;
    SockRef::from(&stream)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    Ok(match tls {
        Some(tls) => Box::new(tls.connect(stream).await?),
        None => Box::new(stream),
    })
}
