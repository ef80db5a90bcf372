//! An HTTP client that trusts a CA bundle, and follows changes to that file.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{
    __private::{read_pem, unusable_tls_file},
    Result,
};
use object_store::{
    Certificate, ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
        ReqwestConnector,
    },
};
use parking_lot::Mutex;
use tokio::task;

/// How often the file is reread while connections work, so that a CA that was removed is no longer trusted.
const REREAD_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct CaClient(Arc<Shared>);

struct Shared {
    path: PathBuf,
    options: ClientOptions,
    client: Mutex<HttpClient>,
    /// The contents that `client` trusts. It is locked while the file is read.
    pem: Mutex<Option<String>>,
    read_at: Mutex<Instant>,
}

impl CaClient {
    /// Unless the file `is_required`, the client starts with the system's certificates if it cannot be used.
    pub(super) fn new(
        path: PathBuf,
        options: &ClientOptions,
        is_required: bool,
    ) -> object_store::Result<Self> {
        let client: HttpClient =
            ReqwestConnector::default().connect(&options.clone().with_no_system_certificates(true))?;
        let shared = Shared {
            path,
            options: options.clone(),
            client: client.into(),
            pem: None.into(),
            read_at: Instant::now().into(),
        };
        if let Err(problem) = shared.reread() {
            if is_required {
                return Err(object_store::Error::Generic { store: "S3", source: problem.into() });
            }
            tracing::warn!("{problem}; using the system's root certificates");
            *shared.client.lock() = ReqwestConnector::default().connect(options)?;
        }
        Ok(Self(Arc::new(shared)))
    }

    /// Reads on another thread, because a slow file system must not delay renewals.
    fn reread(&self) -> task::JoinHandle<Result<()>> {
        *self.0.read_at.lock() = Instant::now();
        let shared = Arc::clone(&self.0);
        task::spawn_blocking(move || shared.reread())
    }
}

impl Shared {
    /// Replaces the client if the file has changed and is valid.
    fn reread(&self) -> Result<()> {
        let Some(mut trusted) = self.pem.try_lock() else { return Ok(()) };
        let pem: String = read_pem(&self.path)?;
        if trusted.as_ref() != Some(&pem) {
            let certificates = Certificate::from_pem_bundle(pem.as_bytes()).unwrap_or_default();
            if certificates.is_empty() {
                return Err(unusable_tls_file(&self.path, "it must contain certificates in PEM format"));
            }
            let options =
                certificates.into_iter().fold(self.options.clone(), ClientOptions::with_root_certificate);
            let client = ReqwestConnector::default().connect(&options);
            *self.client.lock() = client.map_err(|error| unusable_tls_file(&self.path, error))?;
            *trusted = Some(pem);
        }
        Ok(())
    }
}

#[async_trait::async_trait]
impl HttpService for CaClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if self.0.read_at.lock().elapsed() > REREAD_INTERVAL {
            let reread = self.reread();
            task::spawn(async {
                if let Ok(Err(problem)) = reread.await {
                    tracing::warn!("{problem}; using the previous certificates");
                }
            });
        }
        let client: HttpClient = self.0.client.lock().clone();
        let result = client.execute(request).await;
        // The caller retries after a failed connection.
        if result.as_ref().is_err_and(|error| error.kind() == HttpErrorKind::Connect)
            && let Ok(Err(problem)) = self.reread().await
        {
            return Err(HttpError::new(HttpErrorKind::Connect, problem));
        }
        result
    }
}

impl std::fmt::Debug for CaClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("CaClient").field(&self.0.path).finish()
    }
}
