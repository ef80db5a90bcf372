//! Opens a TCP connection to the API server, directly or through an HTTP proxy.

use std::{io, time::Duration};

use hyper_util::{
    client::legacy::connect::{HttpConnector, proxy::Tunnel},
    rt::TokioIo,
};
use lock_core::{Error, ErrorKind, Result};
use tokio::{net::TcpStream, time};
use tower_service::Service;

use crate::{
    config::{endpoint::Endpoint, proxy::Proxy},
    error,
};

/// The idle time before the first TCP keepalive probe, and the time between probes.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// `timeout` is divided among the addresses of the host, so that an unresponsive one doesn't block the others.
pub(super) async fn dial(server: &Endpoint, proxy: Option<&Proxy>, timeout: Duration) -> Result<TcpStream> {
    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(timeout));
    connector.set_nodelay(true);
    connector.set_keepalive(Some(KEEPALIVE));
    connector.set_keepalive_interval(Some(KEEPALIVE));
    let Some(Proxy { endpoint, authorization }) = proxy else {
        let stream = connector.call(server.address.clone()).await;
        return Ok(stream.map_err(|error| error::not_connected(io::Error::other(error)))?.into_inner());
    };
    let mut tunnel = authorization
        .iter()
        .cloned()
        .fold(Tunnel::new(endpoint.address.clone(), connector), Tunnel::with_auth);
    let message = format!("cannot connect to the API server through the proxy {endpoint}");
    let error = Error::new(ErrorKind::Unavailable, message).without_effect();
    // Give up before the request does, because its error doesn't mention the proxy.
    match time::timeout(timeout * 3 / 4, tunnel.call(server.address.clone())).await {
        Ok(result) => result.map(TokioIo::into_inner).map_err(|cause| error.with_source(cause)),
        Err(cause) => Err(error.with_source(cause)),
    }
}
