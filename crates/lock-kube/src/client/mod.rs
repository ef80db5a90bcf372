//! Sends requests to the API server.

mod dial;
mod login;
mod pool;

use std::{pin::pin, sync::Arc, time::Duration};

use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT},
};
use lock_core::{
    Error, ErrorKind, Result,
    backend::{BootInstant, Effect, restart_timeout, with_timeout},
};
use serde_json::Value;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time,
};

use crate::{
    client::{
        login::Login,
        pool::{Connection, Pool},
    },
    config::{
        cluster::{Config, Credentials},
        endpoint::Endpoint,
        files::Pem,
        tls::Tls,
    },
    error,
    protocol::response::ApiResponse,
};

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
    credentials: Credentials,
    has_certificate_file: bool,
    headers: HeaderMap,
    pub(crate) pool: Pool,
    watches: Arc<Semaphore>,
    request_timeout: Duration,
    runtime: Handle,
}

impl Client {
    pub(crate) fn new(config: Config, request_timeout: Duration, runtime: Handle) -> Result<Self> {
        let Config { endpoint, proxy, namespace, tls, credentials, headers } = config;
        let has_certificate_file = matches!(tls.cert, Some(Pem::File(_)));
        let tls: Option<Tls> = endpoint.is_tls.then(|| Tls::new(tls, &endpoint.host)).transpose()?;
        Ok(Self {
            server: format!("kube:{endpoint}/{namespace}"),
            pool: Pool::new(endpoint.clone(), proxy, tls, request_timeout, runtime.clone()),
            watches: Arc::new(Semaphore::new(MAX_WATCHES)),
            endpoint,
            namespace,
            credentials,
            has_certificate_file,
            headers,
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
        error::rejected(verb, &self.namespace, response).with_server(&self.server)
    }

    /// Reserves one of the client's watches until the permit is dropped.
    pub(crate) fn reserve_watch(&self) -> Result<OwnedSemaphorePermit> {
        Arc::clone(&self.watches).try_acquire_owned().map_err(|_| {
            let message = format!("this locker already watches {MAX_WATCHES} Leases");
            Error::new(ErrorKind::Unavailable, message).without_effect()
        })
    }

    /// Loads the certificates, and waits for the first credentials of a provider or plugin.
    pub(crate) async fn prepare_credentials(&self) -> Result<()> {
        self.pool.check_tls().await?;
        self.credentials.prepare().await.map_err(|error| error.with_server(&self.server))
    }

    /// Sends a request and reads the response. The caller must apply a timeout.
    ///
    /// A write is only sent again if the server has rejected it, so at most one copy can take effect.
    pub(crate) async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<ApiResponse> {
        let is_read = method == Method::GET;
        let send = |login: Login| async {
            let response = self.send(self.request(method.clone(), path, body, &login)?, login).await?;
            error::check_authenticated(response.status).map(|()| response)
        };
        // The permissions to delete and to watch are optional, so their absence doesn't suggest a rotation.
        let is_denied = |response: &ApiResponse| response.lacks_permission() && method != Method::DELETE;
        let result = self.credentials.authorize(self.request_timeout, send, is_denied).await;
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
        let send = |login: Login| async move {
            let request: Request<Full<Bytes>> = self.request(Method::GET, path, None, &login)?;
            let mut connection: Connection = self.pool.open(login.certificate).await?;
            let response = connection.send_request(request).await.map_err(error::disconnected)?;
            error::check_authenticated(response.status()).map(|()| response)
        };
        let result = self.credentials.authorize(self.request_timeout, send, |_| false).await;
        result.map_err(|error| error.with_server(&self.server))
    }

    async fn send(&self, request: Request<Full<Bytes>>, login: Login) -> Result<ApiResponse> {
        let started = BootInstant::now();
        let has_certificate = self.has_certificate_file || login.certificate.is_some();
        let mut exchange = pin!(async {
            if let Some(connection) = self.pool.reuse().await {
                match self.exchange(connection, request.clone()).await {
                    // The server may have just closed this connection.
                    Err(error) if request.method() == Method::GET || error.effect() == Effect::None => {}
                    // A connection keeps its client certificate, which may have been replaced since.
                    Ok(response) if has_certificate && matches!(response.status.as_u16(), 401 | 403) => {
                        self.pool.close_unused_since(BootInstant::now());
                        restart_timeout();
                    }
                    result => return result,
                }
            }
            self.exchange(self.pool.open(login.certificate).await?, request).await
        });
        match time::timeout(self.request_timeout / 2, &mut exchange).await {
            Ok(result) => result,
            Err(_) => {
                // A firewall or a failover can break all connections silently, and each would cost a timeout.
                self.pool.close_unused_since(started);
                exchange.await
            }
        }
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
        if response.status.is_server_error() {
            // Behind a load balancer, a new connection may reach a healthy server.
            self.pool.close_unused_since(BootInstant::now());
        } else {
            self.pool.put_back(connection);
        }
        Ok(response)
    }

    fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        login: &Login,
    ) -> Result<Request<Full<Bytes>>> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.endpoint.path))
            .header(HOST, self.endpoint.authority.as_str())
            .header(USER_AGENT, concat!("lock-kube/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, "application/json");
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        if let Some(authorization) = &login.authorization {
            request = request.header(AUTHORIZATION, authorization);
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
    let seconds: Option<u32> =
        response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let retry_after = seconds.map(|seconds| Duration::from_secs(seconds.into()));
    let body: Bytes =
        Limited::new(response.into_body(), MAX_BODY).collect().await.map_err(error::disconnected)?.to_bytes();
    Ok(ApiResponse { status, retry_after, body: serde_json::from_slice(&body).unwrap_or_default() })
}
