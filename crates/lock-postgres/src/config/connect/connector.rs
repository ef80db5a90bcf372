//! Starts TLS when a server offers it, and records the offer.

use std::{
    convert::Infallible,
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use lock_core::backend::BoxFuture;
#[cfg(not(feature = "tls-no-provider"))]
use tokio_postgres::NoTls as Backend;
use tokio_postgres::{
    Socket,
    tls::{MakeTlsConnect, TlsConnect},
};
#[cfg(feature = "tls-no-provider")]
use tokio_postgres_rustls::MakeRustlsConnect as Backend;

#[cfg(feature = "tls-no-provider")]
use super::certificates;
use super::tls::TlsSettings;

pub(super) type Stream = <Backend as MakeTlsConnect<Socket>>::Stream;
type BoxError = Box<dyn Error + Send + Sync>;

/// The TLS state that all connections of a target share.
pub(super) struct Tls {
    #[cfg(feature = "tls-no-provider")]
    loader: certificates::Loader,
    /// Whether a server has offered TLS to a build that doesn't support it. Later attempts on loopback don't
    /// request it.
    is_declined: AtomicBool,
}

impl Tls {
    #[cfg_attr(
        not(feature = "tls-no-provider"),
        allow(unused_variables, reason = "there is nothing to configure")
    )]
    pub(super) fn new(settings: &TlsSettings, server: &str) -> Self {
        Self {
            #[cfg(feature = "tls-no-provider")]
            loader: certificates::Loader::new(settings.clone(), server),
            is_declined: AtomicBool::new(false),
        }
    }

    pub(super) fn is_declined(&self) -> bool {
        self.is_declined.load(Ordering::Relaxed)
    }

    /// Reads the files on a blocking thread, so that a slow file system cannot delay lease renewals.
    #[cfg(feature = "tls-no-provider")]
    async fn backend(self: Arc<Self>) -> Result<Backend, BoxError> {
        Ok(Backend::new(tokio::task::spawn_blocking(move || self.loader.load()).await??))
    }

    #[cfg(not(feature = "tls-no-provider"))]
    async fn backend(self: Arc<Self>) -> Result<Backend, BoxError> {
        self.is_declined.store(true, Ordering::Relaxed);
        Ok(Backend)
    }
}

/// The connector for one attempt. Certificates are only loaded once the server has offered TLS.
#[derive(Clone)]
pub(super) struct Connector {
    tls: Arc<Tls>,
    host: String,
    was_offered: Arc<AtomicBool>,
}

impl Connector {
    pub(super) fn new(tls: &Arc<Tls>) -> Self {
        Self { tls: Arc::clone(tls), host: String::new(), was_offered: Arc::default() }
    }

    pub(super) fn was_offered(&self) -> bool {
        self.was_offered.load(Ordering::Relaxed)
    }
}

impl MakeTlsConnect<Socket> for Connector {
    type Stream = Stream;
    type TlsConnect = Self;
    type Error = Infallible;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self, Infallible> {
        Ok(Self { host: host.to_owned(), ..self.clone() })
    }
}

impl TlsConnect<Socket> for Connector {
    type Stream = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Stream, BoxError>>;

    fn connect(self, socket: Socket) -> Self::Future {
        self.was_offered.store(true, Ordering::Relaxed);
        Box::pin(async move {
            let mut backend: Backend = self.tls.backend().await?;
            Ok(MakeTlsConnect::<Socket>::make_tls_connect(&mut backend, &self.host)?.connect(socket).await?)
        })
    }
}
