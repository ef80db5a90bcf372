//! Chooses the cryptography for TLS.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};

/// Returns the provider that the application has installed, or else ring.
pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    CryptoProvider::get_default().cloned().unwrap_or_else(|| ring::default_provider().into())
}
