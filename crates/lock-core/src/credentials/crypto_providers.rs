//! Chooses the crypto provider of rustls, without making this crate depend on rustls.

use std::sync::Arc;

use crate::error::{Error, ErrorKind, Result};

/// Returns the [`CryptoProviders`] of the program. The calling crate must depend on `rustls`, and its `tls` feature
/// must be the one that enables ring.
#[doc(hidden)]
#[macro_export]
macro_rules! crypto_providers {
    () => {{
        // A crate can't test the features of a dependency. But rustls only has the module of a provider if that is
        // enabled, and the glob import below then shadows the module of the same name here.
        #[allow(dead_code)]
        mod ring {
            pub(super) fn default_provider() -> Option<::rustls::crypto::CryptoProvider> {
                None
            }
        }
        #[allow(unused_imports)]
        use ring as aws_lc_rs;
        #[allow(deprecated, reason = "rustls deprecates ring, but applications still enable it")]
        {
            use ::rustls::crypto::*;
            $crate::__private::CryptoProviders::<CryptoProvider> {
                installed: CryptoProvider::get_default().cloned(),
                ring: ring::default_provider().into(),
                aws_lc: aws_lc_rs::default_provider().into(),
                prefers_ring: cfg!(feature = "tls"),
            }
        }
    }};
}

/// The providers that a program has. `P` is rustls's `CryptoProvider`.
#[derive(Debug)]
pub struct CryptoProviders<P> {
    /// The default of the process.
    pub installed: Option<Arc<P>>,
    /// `None` unless some crate enables it in rustls.
    pub ring: Option<P>,
    /// `None` unless some crate enables it in rustls.
    pub aws_lc: Option<P>,
    /// Whether to use ring if both are enabled.
    pub prefers_ring: bool,
}

impl<P> CryptoProviders<P> {
    /// Returns whether rustls can do without our help. If a single provider is enabled, rustls installs it during the
    /// first handshake.
    pub fn is_unambiguous(&self) -> bool {
        self.installed.is_some() || self.ring.is_some() != self.aws_lc.is_some()
    }

    /// Returns the installed provider, or else the one that is enabled.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the application has to choose.
    pub fn choose(self) -> Result<Arc<P>> {
        if let Some(installed) = self.installed {
            return Ok(installed);
        }
        match (self.ring, self.aws_lc) {
            (Some(only), None) | (None, Some(only)) => Ok(only.into()),
            (Some(ring), Some(_)) if self.prefers_ring => Ok(ring.into()),
            _ => {
                let message = "cannot choose a crypto provider for TLS, because rustls was built with none or with \
                               several; call `CryptoProvider::install_default` before you connect, or use the `tls` \
                               feature instead of `tls-no-provider`";
                Err(Error::new(ErrorKind::InvalidInput, message).without_effect())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_of_the_application_comes_first() {
        let [own, ring, aws_lc] = ["own", "ring", "aws-lc"].map(Some);
        for (installed, ring, aws_lc, prefers_ring, expected) in [
            (own, ring, aws_lc, true, (true, own)),
            (own, None, None, false, (true, own)),
            (None, ring, None, true, (true, ring)),
            (None, None, aws_lc, false, (true, aws_lc)),
            (None, ring, aws_lc, true, (false, ring)),
            (None, ring, aws_lc, false, (false, None)),
            (None, None, None, false, (false, None)),
        ] {
            let providers =
                CryptoProviders { installed: installed.map(Arc::new), ring, aws_lc, prefers_ring };
            let case = format!("{providers:?}");
            assert_eq!(
                (providers.is_unambiguous(), providers.choose().ok().map(|it| *it)),
                expected,
                "{case}"
            );
        }
    }
}
