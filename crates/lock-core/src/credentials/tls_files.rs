//! Rereads certificate and key files, which can be missing, incomplete or mismatched while they are being replaced.

use std::{fmt, path::Path, sync::Arc, time::Duration};

use tokio::{task, time};

use crate::{
    error::{Error, ErrorKind, Result},
    runtime::background::runtime_ended,
    util::small_file::read_small_file,
    util::{log_throttle::LogThrottle, mutex::Mutex},
};

/// How long a new connection waits for the files by default, if it can use the previous ones instead.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Remembers the last TLS configuration that could be loaded.
pub struct TlsReloader<T> {
    last_valid: Arc<Mutex<Option<T>>>,
    failures: LogThrottle,
    timeouts: LogThrottle,
}

impl<T: Clone + Send + 'static> TlsReloader<T> {
    /// Runs `load` on another thread, so that a slow file system can't delay renewals. If it fails or takes more than a
    /// second, logs a warning and returns the last valid configuration. A late result is kept for the next call.
    ///
    /// # Errors
    ///
    /// The error of `load`, if it has never succeeded. Until it has, there is no time limit.
    pub async fn reload(&self, load: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        self.reload_within(MAX_WAIT, load).await
    }

    /// Like [`reload`](Self::reload), but with another time limit.
    ///
    /// # Errors
    ///
    /// The error of `load`, if it has never succeeded.
    pub async fn reload_within(
        &self,
        max_wait: Duration,
        load: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let last_valid = Arc::clone(&self.last_valid);
        let loading =
            task::spawn_blocking(move || load().map(|config| last_valid.lock().insert(config).clone()));
        let loading = async { loading.await.map_err(|_| runtime_ended())? };
        let Some(previous) = self.last_valid() else { return loading.await };
        match time::timeout(max_wait, loading).await {
            Ok(Ok(config)) => return Ok(config),
            Ok(Err(error)) if self.failures.should_warn() => {
                tracing::warn!(%error, "cannot reload the TLS files; using the previous ones");
            }
            Err(_) if self.timeouts.should_warn() => {
                tracing::warn!("reading the TLS files took more than {max_wait:?}; using the previous ones");
            }
            _ => {}
        }
        Ok(previous)
    }

    /// Returns the last valid configuration, without reading any file.
    #[must_use]
    pub fn last_valid(&self) -> Option<T> {
        self.last_valid.lock().clone()
    }
}

impl<T> Default for TlsReloader<T> {
    fn default() -> Self {
        Self {
            last_valid: Arc::default(),
            failures: LogThrottle::default(),
            timeouts: LogThrottle::default(),
        }
    }
}

impl<T> fmt::Debug for TlsReloader<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsReloader").finish_non_exhaustive()
    }
}

/// Reads a PEM file without its byte order marks, each of which would make a parser skip a section.
///
/// # Errors
///
/// [`unusable_tls_file`] if the file can't be read.
pub fn read_pem(path: impl AsRef<Path>) -> Result<String> {
    let bytes = read_small_file(&path).map_err(|error| unusable_tls_file(path, error))?;
    Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', ""))
}

/// Returns the error for a certificate or key file. It omits the path if a key was passed in its place.
#[must_use]
pub fn unusable_tls_file(path: impl AsRef<Path>, problem: impl fmt::Display) -> Error {
    let path = path.as_ref().to_string_lossy();
    // The second form is PEM in Base64, as in a Kubernetes secret.
    let is_pem = path.contains("-----") || path.contains("LS0tLS1");
    let path = if is_pem { "(PEM text instead of a path)" } else { &path };
    Error::new(ErrorKind::InvalidInput, format!("cannot use the TLS file {path}: {problem}")).without_effect()
}
