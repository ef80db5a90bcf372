//! Authorization headers, above all for bearer tokens, which Kubernetes rotates while a pod is running.

use std::path::PathBuf;

use base64::{Engine, prelude::BASE64_STANDARD};
use encoding_rs::UTF_8;
use hyper::header::HeaderValue;
use lock_core::{__private::read_small_file, Result};
use parking_lot::Mutex;

use crate::config::files::misconfigured;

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
        let token: Vec<u8> = read_small_file(&file).map_err(|error| {
            misconfigured(format!("cannot read the token file {}", file.display())).with_source(error)
        })?;
        let header: HeaderValue = bearer(&token).ok_or_else(|| {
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
        if let Some(current) = self.file.as_ref().and_then(|file| bearer(&read_small_file(file).ok()?)) {
            *last = current;
        }
        last.clone()
    }
}

pub(super) fn basic_auth(username: impl AsRef<[u8]>, password: impl AsRef<[u8]>) -> HeaderValue {
    let encoded: String = BASE64_STANDARD.encode([username.as_ref(), b":", password.as_ref()].concat());
    let mut header = HeaderValue::try_from(format!("Basic {encoded}")).expect("base64 is printable");
    header.set_sensitive(true);
    header
}

pub(crate) fn bearer(token: &[u8]) -> Option<HeaderValue> {
    let (token, _, false) = UTF_8.decode(token) else { return None };
    let token: &str = Some(token.trim()).filter(|token| !token.is_empty())?;
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    header.set_sensitive(true);
    Some(header)
}
