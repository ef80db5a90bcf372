//! Sends requests to the API server.

mod pool;
mod startup_grace;

use std::{sync::Arc, time::Duration};

use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT},
};
use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, Effect, with_timeout},
};
use serde_json::Value;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
};

use crate::{
    client::{
        pool::{Connection, Pool},
        startup_grace::StartupGrace,
    },
    config::{bearer_token::BearerToken, cluster::Config, endpoint::Endpoint, tls::Tls},
    error,
    protocol::response::ApiResponse,
};

/// The maximum number of concurrent requests, each of which needs a connection. Watches don't count.
const MAX_REQUESTS: usize = 64;

/// The maximum number of open watches. Each needs a connection, and renewals must not run out of file descriptors.
const MAX_WATCHES: usize = 256;

/// The maximum size of a response body. It is far above a page of Leases.
const MAX_BODY: usize = 64 << 20;

/// The HTTP client of one locker.
pub(crate) struct Client {
    endpoint: Endpoint,
    namespace: String,
    /// The server and namespace, as errors show them.
    server: String,
    token: Option<BearerToken>,
    pool: Pool,
    requests: Semaphore,
    watches: Arc<Semaphore>,
    pub(crate) grace: StartupGrace,
    request_timeout: Duration,
    runtime: Handle,
}

impl Client {
    pub(crate) fn new(config: Config, request_timeout: Duration, runtime: Handle) -> Result<Self> {
        let Config { endpoint, namespace, tls, token } = config;
        let tls: Option<Tls> = endpoint.is_tls.then(|| Tls::new(&tls, &endpoint.host)).transpose()?;
        Ok(Self {
            server: format!("kube:{endpoint}/{namespace}"),
            pool: Pool::new(endpoint.clone(), tls, runtime.clone()),
            requests: Semaphore::new(MAX_REQUESTS),
            watches: Arc::new(Semaphore::new(MAX_WATCHES)),
            grace: StartupGrace::default(),
            endpoint,
            namespace,
            token,
            request_timeout,
            runtime,
        })
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    pub(crate) fn server(&self) -> &str {
        &self.server
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Returns the path of the namespace's Leases, followed by `suffix`.
    pub(crate) fn leases(&self, suffix: &str) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases{suffix}", self.namespace)
    }

    /// Returns the error for an unsuccessful `response` to a request that needs the permission `verb`.
    pub(crate) fn rejected(&self, verb: &str, response: &ApiResponse) -> Error {
        let mut error = error::rejected(verb, &self.namespace, response);
        if error.kind() == ErrorKind::Auth && self.grace.record_denied(verb, BootInstant::now()) {
            let message = "the API server has denied a request that it allowed earlier; try again in case it \
                                 is starting, and otherwise check the credentials and permissions";
            error = Error::new(ErrorKind::Unavailable, message).with_source(error).without_effect();
        }
        error.with_server(&self.server)
    }

    /// Reserves one of the client's watches until the permit is dropped.
    pub(crate) fn reserve_watch(&self) -> Result<OwnedSemaphorePermit> {
        Arc::clone(&self.watches).try_acquire_owned().map_err(|_| {
            let message = format!("this locker already watches {MAX_WATCHES} Leases");
            Error::new(ErrorKind::Unavailable, message).without_effect()
        })
    }

    /// Sends a request and reads the response. A write is never sent twice. The caller must apply a timeout.
    pub(crate) async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<ApiResponse> {
        let _permit = self.requests.acquire().await.expect("the semaphore is never closed");
        let _watchdog: Watchdog<'_> = Watchdog { client: self, started: BootInstant::now() };
        let is_read = method == Method::GET;
        let exchange = async {
            let request: Request<Full<Bytes>> = self.request(method, path, body)?;
            if let Some(connection) = self.pool.reuse().await {
                // The server may have just closed this connection.
                match self.exchange(connection, request.clone()).await {
                    Err(error) if is_read || error.effect() == Effect::None => {}
                    result => return result,
                }
            }
            self.exchange(self.pool.open().await?, request).await
        };
        let result: Result<ApiResponse> = exchange.await;
        result.map_err(|error| if is_read { error.without_effect() } else { error }.with_server(&self.server))
    }

    /// Like [`call`](Self::call), but applies the request timeout.
    pub(crate) async fn call_with_timeout(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<ApiResponse> {
        let result = with_timeout(self.request_timeout, self.call(method, path, body)).await;
        result.map_err(|error| error.with_server(&self.server))
    }

    /// Sends a GET request on a dedicated connection, and returns as soon as the response headers arrive.
    pub(crate) async fn stream(&self, path: &str) -> Result<Response<Incoming>> {
        let request: Request<Full<Bytes>> = self.request(Method::GET, path, None)?;
        self.pool.open().await?.send_request(request).await.map_err(error::disconnected)
    }

    async fn exchange(
        &self,
        mut connection: Connection,
        request: Request<Full<Bytes>>,
    ) -> Result<ApiResponse> {
        let response: Response<Incoming> = connection.try_send_request(request).await.map_err(|error| {
            let is_unsent = error.message().is_some();
            let error = error::disconnected(error.into_error());
            if is_unsent { error.without_effect() } else { error }
        })?;
        let response = read_response(response).await?;
        self.pool.put_back(connection);
        Ok(response)
    }

    fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Request<Full<Bytes>>> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.endpoint.path))
            .header(HOST, self.endpoint.authority.as_str())
            .header(USER_AGENT, concat!("lock-kube/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, "application/json");
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token.header());
        }
        if body.is_some() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        request.body(Full::from(body.map(Value::to_string).unwrap_or_default())).map_err(|error| {
            Error::new(ErrorKind::Unexpected, "cannot build an HTTP request")
                .with_source(error)
                .without_effect()
        })
    }
}

/// Reads the rest of `response`.
pub(crate) async fn read_response(response: Response<Incoming>) -> Result<ApiResponse> {
    let status: StatusCode = response.status();
    let body: Bytes =
        Limited::new(response.into_body(), MAX_BODY).collect().await.map_err(error::disconnected)?.to_bytes();
    Ok(ApiResponse { status, body: serde_json::from_slice(&body).unwrap_or_default() })
}

/// Closes the idle connections after a request that took suspiciously long, including one that was dropped.
///
/// A firewall or a failover can break all connections silently. Without this, each of them would cost a timeout.
struct Watchdog<'a> {
    client: &'a Client,
    started: BootInstant,
}

impl Drop for Watchdog<'_> {
    fn drop(&mut self) {
        if BootInstant::now().since(self.started) > self.client.request_timeout / 2 {
            self.client.pool.close_unused_since(self.started);
        }
    }
}
