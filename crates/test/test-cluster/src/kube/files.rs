//! The keys, certificates and credentials in the directory of an API server.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;
use base64::{Engine, prelude::BASE64_STANDARD as BASE64};

pub(super) const ADMIN_TOKEN: &str = "admin.token";
pub(super) const KUBECONFIG: &str = "kubeconfig";

/// The server creates this file and its key. It contains the server's certificate and the CA that signed it.
pub(super) const CERTIFICATE: &str = "apiserver.crt";
const CERTIFICATE_KEY: &str = "apiserver.key";

const CLIENT_CA: &str = "client-ca.crt";
const SIGNING_KEY: &str = "service-accounts.key";
const USERS: &str = "users.csv";

/// Creates the files of a new cluster.
pub(super) fn create(directory: &Path, client_ca: Option<&str>) -> Result<()> {
    // Tests check that no error contains the word "secret".
    let token = format!("secret-{:032x}", rand::random::<u128>());
    fs::write(directory.join(USERS), format!("{token},admin,1,system:masters\n"))?;
    fs::write(directory.join(ADMIN_TOKEN), token)?;
    fs::write(directory.join(SIGNING_KEY), signing_key())?;
    Ok(client_ca.map_or(Ok(()), |pem| fs::write(directory.join(CLIENT_CA), pem))?)
}

/// Copies the files that all API servers of a cluster share.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    for name in [USERS, ADMIN_TOKEN, SIGNING_KEY, CLIENT_CA, CERTIFICATE, CERTIFICATE_KEY] {
        if from.join(name).exists() {
            fs::copy(from.join(name), to.join(name))?;
        }
    }
    Ok(())
}

/// Returns the flags that pass the files to the API server.
pub(super) fn flags(directory: &Path) -> Vec<String> {
    let files = [
        ("cert-dir", ""),
        ("token-auth-file", USERS),
        ("service-account-key-file", SIGNING_KEY),
        ("service-account-signing-key-file", SIGNING_KEY),
        ("client-ca-file", CLIENT_CA),
    ];
    let paths = files.into_iter().map(|(flag, name)| (flag, directory.join(name)));
    paths
        .filter(|(_, path)| path.exists())
        .map(|(flag, path)| format!("--{flag}={}", path.display()))
        .collect()
}

/// Writes the administrator's kubeconfig for the server on `port`, and returns its path.
pub(super) fn write_kubeconfig(directory: &Path, port: u16) -> Result<PathBuf> {
    let token: String = fs::read_to_string(directory.join(ADMIN_TOKEN))?;
    let kubeconfig = format!(
        "apiVersion: v1
kind: Config
current-context: test
contexts: [{{ name: test, context: {{ cluster: test, user: admin }} }}]
clusters: [{{ name: test, cluster: {{ server: 'https://127.0.0.1:{port}', certificate-authority: {CERTIFICATE} }} }}]
users: [{{ name: admin, user: {{ token: {token} }} }}]
"
    );
    fs::write(directory.join(KUBECONFIG), kubeconfig)?;
    Ok(directory.join(KUBECONFIG))
}

/// Returns a random P-256 private key (RFC 5915). Such a key is just a number, so no cryptography library is needed.
fn signing_key() -> String {
    const HEADER: &[u8] = &[0x30, 0x31, 0x02, 0x01, 0x01, 0x04, 0x20];
    const CURVE: &[u8] = &[0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
    let mut number: [u8; 32] = rand::random();
    // The number must be below the order of the curve.
    number[0] &= 0x7f;
    let encoded: String = BASE64.encode([HEADER, &number, CURVE].concat());
    format!("-----BEGIN EC PRIVATE KEY-----\n{encoded}\n-----END EC PRIVATE KEY-----\n")
}
