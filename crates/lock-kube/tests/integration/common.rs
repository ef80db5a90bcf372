//! The API server that all tests share, and a namespace for each test.

use std::{fs, path::PathBuf, sync::LazyLock, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use lock_conformance::HANG_TIMEOUT;
use lock_kube::{KubeLocker, Options};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_cluster::{Kube, eventually, scaled};
use tokio::sync::{RwLock, RwLockReadGuard};

/// A self-signed client certificate of an administrator, and its key.
pub(crate) static CLIENT_CERTIFICATE: LazyLock<(String, String)> =
    LazyLock::new(|| certificate("system:masters"));

/// The same for a user who has no permissions.
pub(crate) static GUEST_CERTIFICATE: LazyLock<(String, String)> = LazyLock::new(|| certificate("guests"));

fn certificate(group: &str) -> (String, String) {
    let mut parameters = CertificateParams::default();
    let key = KeyPair::generate().expect("a key");
    parameters.distinguished_name.push(DnType::OrganizationName, group);
    (parameters.self_signed(&key).expect("a certificate").pem(), key.serialize_pem())
}

static KUBE: LazyLock<Result<Kube>> = LazyLock::new(|| {
    Kube::start_with_client_ca(Some(&format!("{}{}", CLIENT_CERTIFICATE.0, GUEST_CERTIFICATE.0)))
});

/// The test that restarts the server takes this exclusively.
pub(crate) static IN_USE: RwLock<()> = RwLock::const_new(());

pub(crate) fn kube() -> Result<&'static Kube> {
    lock_conformance::log::capture();
    KUBE.as_ref().map_err(|error| anyhow!("{error:#}"))
}

/// Options with which nothing expires or times out during a test.
pub(crate) fn long_ttl() -> Options {
    Options::default().with_ttl(scaled(Duration::from_secs(120))).with_request_timeout(HANG_TIMEOUT.get())
}

pub(crate) struct Namespace {
    pub(crate) kube: &'static Kube,
    pub(crate) name: String,
    files: TempDir,
    _in_use: RwLockReadGuard<'static, ()>,
}

impl Namespace {
    pub(crate) async fn create() -> Result<Self> {
        let _in_use = IN_USE.read().await;
        let kube = kube()?;
        Ok(Self { kube, name: kube.create_namespace()?, files: TempDir::new()?, _in_use })
    }

    /// Connects as an administrator.
    pub(crate) async fn locker(&self, options: Options) -> Result<KubeLocker> {
        Ok(KubeLocker::connect(self.kube.url_in(&self.name), options).await?)
    }

    /// Writes a temporary file, and returns its path.
    pub(crate) fn file(&self, name: &str, contents: &str) -> Result<PathBuf> {
        let path: PathBuf = self.files.path().join(name);
        fs::write(&path, contents)?;
        Ok(path)
    }

    /// Writes `token` to the test's token file, and returns a URL that uses the file.
    pub(crate) fn url_with(&self, token: &str) -> Result<String> {
        let file: PathBuf = self.file("token", token)?;
        Ok(format!("{}&token-file={}", self.kube.anonymous_url_in(&self.name), file.display()))
    }

    pub(crate) fn post(&self, path: &str, object: &Value) -> Result<Value> {
        Ok(serde_json::from_str(&self.kube.call("POST", path, &object.to_string())?)?)
    }

    /// Returns the path of this namespace's Leases, followed by `suffix`.
    pub(crate) fn leases(&self, suffix: &str) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases{suffix}", self.name)
    }

    pub(crate) fn lease(&self, name: &str) -> Result<Option<Value>> {
        let lease: Option<String> = self.kube.get(&self.leases(&format!("/{name}")))?;
        Ok(lease.as_deref().map(serde_json::from_str).transpose()?)
    }

    pub(crate) fn patch(&self, name: &str, patch: &Value) -> Result<()> {
        self.kube.call("PATCH", &self.leases(&format!("/{name}")), &patch.to_string()).map(drop)
    }

    /// Creates a service account that may use `verbs` on this namespace's Leases, and returns its token.
    pub(crate) fn account(&self, verbs: &[&str]) -> Result<String> {
        let name: String = verbs.join("-");
        let metadata = json!({ "name": name });
        let rbac = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{}", self.name);
        let rule = json!({ "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": verbs });
        let binding = json!({
            "metadata": metadata,
            "roleRef": { "kind": "Role", "name": name },
            "subjects": [{ "kind": "ServiceAccount", "name": name }],
        });
        self.post(
            &format!("/api/v1/namespaces/{}/serviceaccounts", self.name),
            &json!({ "metadata": metadata }),
        )?;
        self.post(&format!("{rbac}/roles"), &json!({ "metadata": metadata, "rules": [rule] }))?;
        self.post(&format!("{rbac}/rolebindings"), &binding)?;
        self.token_of(&name, verbs[0])
    }

    /// Waits until the service account `name` may use `verb` on Leases, and returns a token like that of a pod.
    pub(crate) fn token_of(&self, name: &str, verb: &str) -> Result<String> {
        let review = json!({ "spec": {
            "user": format!("system:serviceaccount:{}:{name}", self.name),
            "resourceAttributes":
                { "namespace": self.name, "group": "coordination.k8s.io", "resource": "leases", "verb": verb },
        } });
        eventually("the Role to take effect", HANG_TIMEOUT.get(), || {
            let review: Value = self.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review)?;
            ensure!(review["status"]["allowed"] == true, "{review}");
            Ok(())
        })?;
        let path = format!("/api/v1/namespaces/{}/serviceaccounts/{name}/token", self.name);
        Ok(self.post(&path, &json!({}))?["status"]["token"].as_str().context("no token")?.to_owned())
    }
}
