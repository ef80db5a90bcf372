//! Bearer tokens, which Kubernetes rotates while a pod is running.

use std::path::PathBuf;

use hyper::header::HeaderValue;
use lock_core::Result;
use parking_lot::Mutex;

use crate::config::files::{misconfigured, read};

/// The source of the `Authorization` header.
pub(crate) struct BearerToken {
    file: Option<PathBuf>,
    last: Mutex<HeaderValue>,
}

impl BearerToken {
    pub(crate) fn fixed(token: &str) -> Result<Self> {
        let header: HeaderValue = bearer(token.as_bytes())
            .ok_or_else(|| misconfigured("the token in the kubeconfig is invalid"))?;
        Ok(Self { file: None, last: Mutex::new(header) })
    }

    pub(crate) fn from_file(file: PathBuf) -> Result<Self> {
        let header: HeaderValue = bearer(&read("token", &file)?).ok_or_else(|| {
            misconfigured(format!("the token file {} must contain a token on one line", file.display()))
        })?;
        Ok(Self { file: Some(file), last: Mutex::new(header) })
    }

    /// Returns the header for the next request.
    ///
    /// The file is read every time. That costs far less than the request, and a replaced token is never sent. If the
    /// file is missing or empty, which can happen while it is being replaced, the previous token is used.
    pub(crate) fn header(&self) -> HeaderValue {
        let mut last = self.last.lock();
        if let Some(current) = self.file.as_ref().and_then(|file| bearer(&read("token", file).ok()?)) {
            *last = current;
        }
        last.clone()
    }
}

fn bearer(token: &[u8]) -> Option<HeaderValue> {
    let token: &[u8] = Some(token.trim_ascii()).filter(|token| !token.is_empty())?;
    let mut header = HeaderValue::from_bytes(&[b"Bearer ", token].concat()).ok()?;
    header.set_sensitive(true);
    Some(header)
}
