//! A shard map in an etcd key.

use std::time::Duration;

use lock_any::Credentials;
use lock_etcd::{
    Target,
    etcd_client::{Client, Compare, CompareOp, ConnectOptions, Txn, TxnOp},
};

type Error = Box<dyn std::error::Error + Send + Sync>;

pub(super) struct MapKey {
    pub(super) target: Target,
    pub(super) credentials: Option<Credentials>,
    pub(super) key: String,
}

const TIMEOUT: Duration = Duration::from_secs(5);

impl MapKey {
    async fn client(&self) -> Result<Client, Error> {
        self.target.check_crypto_provider()?;
        let options = ConnectOptions::new().with_connect_timeout(TIMEOUT).with_timeout(TIMEOUT);
        let options = match &self.credentials {
            Some(Credentials { user, password }) => options.with_user(user, password),
            None => options,
        };
        #[cfg(any(feature = "tls", feature = "tls-no-provider"))]
        let options = match self.target.query().strip_prefix('?') {
            Some(query) => options.with_tls(read_tls_files(query)?),
            None => options,
        };
        Ok(Client::connect(self.target.endpoints(), Some(options)).await?)
    }

    /// Returns the value and its revision.
    pub(super) async fn get(&self) -> Result<Option<(Vec<u8>, i64)>, Error> {
        let response = self.client().await?.get(self.key.as_str(), None).await?;
        Ok(response.kvs().first().map(|pair| (pair.value().to_vec(), pair.mod_revision())))
    }

    /// Returns `false` if the key no longer has the `expected` revision.
    pub(super) async fn put(&self, text: String, expected: Option<i64>) -> Result<bool, Error> {
        let key = self.key.as_str();
        let condition = expected.map(|revision| Compare::mod_revision(key, CompareOp::Equal, revision));
        let put = Txn::new().when(Vec::from_iter(condition)).and_then([TxnOp::put(key, text, None)]);
        Ok(self.client().await?.txn(put).await?.succeeded())
    }
}

/// Reads the files in a query that [`Target`] has validated and normalized.
#[cfg(any(feature = "tls", feature = "tls-no-provider"))]
fn read_tls_files(query: &str) -> Result<lock_etcd::etcd_client::TlsOptions, Error> {
    use lock_core::__private::{parse_query, read_pem};
    use lock_etcd::etcd_client::{Certificate, Identity, TlsOptions};

    let [ca, cert, key] = parse_query(query, ["ca", "cert", "key"])?.map(|path| path.map(read_pem));
    let tls = TlsOptions::new().ca_certificates(ca.transpose()?.map(Certificate::from_pem));
    Ok(match cert.zip(key) {
        Some((cert, key)) => tls.identity(Identity::from_pem(cert?, key?)),
        None => tls,
    })
}
