//! Reads the TLS files of a target, and remembers the last usable ones.

use std::{sync::Arc, time::Duration};

use etcd_client::{Certificate, Identity, TlsOptions};
use lock_core::{
    __private::{TlsReloader, read_pem, unusable_tls_file},
    Result,
};
use tonic::transport::Endpoint;

use crate::config::{Target, query::TlsFiles};

pub(super) struct TlsLoader {
    files: TlsFiles,
    base: TlsOptions,
    reloader: TlsReloader<TlsOptions>,
}

impl TlsLoader {
    /// Returns `None` if the target has no TLS files.
    pub(super) fn new(target: &Target) -> Option<Arc<Self>> {
        let (files, base) = (target.tls_files.clone(), TlsOptions::clone(&target.tls));
        (!files.is_empty()).then(|| Arc::new(Self { files, base, reloader: TlsReloader::default() }))
    }

    /// Reads the files. If they are unusable, as in the middle of a rotation, returns their last usable content.
    pub(super) async fn load(self: &Arc<Self>, max_wait: Duration) -> Result<TlsOptions> {
        let loader = Arc::clone(self);
        Box::pin(self.reloader.reload_within(max_wait, move || loader.read())).await
    }

    fn read(&self) -> Result<TlsOptions> {
        let mut options = self.base.clone();
        if let Some(ca) = &self.files.ca {
            options = options.ca_certificate(Certificate::from_pem(read_section(ca, "CERTIFICATE")?));
            check(&options, ca, "it is not a valid list of CA certificates")?;
        }
        if let Some((cert, key)) = &self.files.identity {
            let identity =
                Identity::from_pem(read_section(cert, "CERTIFICATE")?, read_section(key, "PRIVATE KEY")?);
            options = options.identity(identity);
            check(&options, cert, "it must be an X.509 v3 certificate with a matching, unencrypted key")?;
        }
        Ok(options)
    }
}

fn read_section(path: &str, label: &str) -> Result<String> {
    let text = read_pem(path)?;
    if !text.contains(&format!("{label}-----")) {
        return Err(unusable_tls_file(
            path,
            format!("it contains no {} in PEM format", label.to_lowercase()),
        ));
    }
    Ok(text)
}

/// Makes the client library parse `options`. This opens no connection.
fn check(options: &TlsOptions, path: &str, problem: &str) -> Result<()> {
    let parsed = Endpoint::from_static("https://localhost").tls_config(options.clone());
    parsed.map(drop).map_err(|error| unusable_tls_file(path, problem).with_source(error))
}
