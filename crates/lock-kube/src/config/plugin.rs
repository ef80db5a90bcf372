//! Runs the credential plugin in the `exec` section of a kubeconfig.

use std::{
    io,
    path::PathBuf,
    process::{Command, Stdio},
    sync::Arc,
    time::{Duration, SystemTime},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use chrono::DateTime;
use encoding_rs::UTF_8;
use lock_core::{
    __private::{TlsReloader, command_output},
    Credential, CredentialProvider, Error, ErrorKind, Result,
};
use serde_json::{Value, json};
use tokio::time;

use crate::{
    config::{
        files::{Pem, misconfigured},
        kubectl::{items, text},
        tls::certified_key,
    },
    error::one_line,
};

const VERSIONS: [&str; 2] = ["client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1"];

/// The extension of a cluster that has settings for the plugin.
const EXTENSION: &str = "client.authentication.k8s.io/exec";

/// How long a plugin may run, which includes a login in a browser.
const TIMEOUT: Duration = Duration::from_secs(60);

/// As in kubectl, credentials without an expiry time are used until the server rejects them.
const NO_EXPIRY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A credential plugin. Its arguments and variables can contain secrets, so it doesn't implement `Debug`.
pub(super) struct Plugin {
    command: PathBuf,
    exec: Value,
    cluster: Value,
    ca: Option<Pem>,
    last_ca: TlsReloader<Vec<u8>>,
}

impl Plugin {
    pub(super) fn new(command: PathBuf, exec: &Value, cluster: &Value, ca: Option<Pem>) -> Result<Self> {
        let plugin = Self {
            command,
            exec: exec.clone(),
            cluster: cluster.clone(),
            ca,
            last_ca: TlsReloader::default(),
        };
        if !VERSIONS.iter().any(|version| exec["apiVersion"] == *version) {
            return Err(misconfigured(plugin.describe(&format!(
                "must have the `apiVersion` {} or v1beta1; update the tool that wrote the kubeconfig, and run \
                 it again",
                VERSIONS[0]
            ))));
        }
        if exec["interactiveMode"] == "Always" {
            return Err(misconfigured(plugin.describe(
                "has `interactiveMode: Always`, but must run without standard input; change that to \
                 `IfAvailable`, and log in with kubectl first",
            )));
        }
        Ok(plugin)
    }

    pub(super) fn into_provider(self) -> CredentialProvider {
        let plugin = Arc::new(self);
        // The timeout in `run` comes first, because its error names the plugin.
        CredentialProvider::new(move || Arc::clone(&plugin).run()).with_timeout(2 * TIMEOUT)
    }

    async fn run(self: Arc<Self>) -> Result<Credential> {
        let variables = items(&self.exec["env"])
            .filter_map(|variable| text(variable, "name").zip(variable["value"].as_str()));
        let mut command = Command::new(&self.command);
        command.args(items(&self.exec["args"]).filter_map(Value::as_str)).envs(variables);
        command.env("KUBERNETES_EXEC_INFO", self.input().await?.to_string()).stdin(Stdio::null());
        // A plugin that prompts on the terminal from the background stops its whole process group.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let failure: String = match time::timeout(TIMEOUT, command_output(&mut command)).await {
            Ok(Ok(output)) => {
                return parse_output(&output, &self.exec["apiVersion"]).map_err(|problem| {
                    misconfigured(self.describe(&format!("returned invalid output: {problem}")))
                });
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                let hint =
                    text(&self.exec, "installHint").unwrap_or("install it, or add its directory to PATH");
                return Err(misconfigured(self.describe(&format!("was not found; {}", one_line(hint)))));
            }
            Ok(Err(error)) => format!("failed ({error})"),
            Err(_) => format!("timed out after {TIMEOUT:?}"),
        };
        let message = self.describe(&format!(
            "{failure}; run `kubectl auth whoami` in the same context to see why, or to log in again"
        ));
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    /// Returns the `ExecCredential` that the plugin receives.
    async fn input(&self) -> Result<Value> {
        let mut spec = json!({ "interactive": false });
        if self.exec["provideClusterInfo"] == true {
            let cluster: &mut Value = &mut spec["cluster"];
            for name in
                ["server", "tls-server-name", "insecure-skip-tls-verify", "proxy-url", "disable-compression"]
            {
                if let Some(value) = self.cluster.get(name) {
                    cluster[name] = value.clone();
                }
            }
            if let Some(ca) = self.ca.clone() {
                cluster["certificate-authority-data"] =
                    BASE64_STANDARD.encode(self.last_ca.reload(move || ca.read()).await?).into();
            }
            let extension = items(&self.cluster["extensions"]).find(|entry| entry["name"] == EXTENSION);
            cluster["config"] = extension.map(|entry| entry["extension"].clone()).into();
        }
        Ok(json!({ "apiVersion": self.exec["apiVersion"], "kind": "ExecCredential", "spec": spec }))
    }

    fn describe(&self, problem: &str) -> String {
        format!("the credential plugin `{}` {problem}", self.command.display())
    }
}

/// Returns the client certificate and its key in a credential from a plugin, in PEM format.
///
/// They are stored as the session token, so that the provider caches and replaces them along with the token.
pub(crate) fn certificate(credential: &Credential) -> Option<&str> {
    credential.session_token()
}

/// Parses an `ExecCredential`, or returns what is wrong with it. The secret is empty if it has no token.
fn parse_output(output: &[u8], version: &Value) -> Result<Credential, String> {
    let output: Value = serde_json::from_str(&UTF_8.decode(output).0).map_err(|_| "it is not JSON")?;
    if output["apiVersion"] != *version {
        return Err(format!("its `apiVersion` must be {version}, as in the kubeconfig"));
    }
    let field = |name: &str| text(&output["status"], name);
    let expiry: SystemTime = match field("expirationTimestamp") {
        Some(time) => parse_time(time).ok_or("`expirationTimestamp` is not in RFC 3339 format")?,
        None => SystemTime::now() + NO_EXPIRY,
    };
    let credential = Credential::new(field("token").unwrap_or_default()).with_expiry(expiry);
    match (field("token"), field("clientCertificateData"), field("clientKeyData")) {
        (Some(_), None, None) => Ok(credential),
        (_, Some(cert), Some(key)) => {
            certified_key(cert.as_bytes(), key.as_bytes()).map_err(|error| error.to_string())?;
            Ok(credential.with_session_token(format!("{cert}\n{key}")))
        }
        _ => {
            Err("`status` must have a `token`, or both `clientCertificateData` and `clientKeyData`"
                .to_owned())
        }
    }
}

/// Parses RFC 3339. Go writes an unset time as the year 1, which a `SystemTime` cannot represent on every platform.
fn parse_time(text: &str) -> Option<SystemTime> {
    Some(DateTime::parse_from_rfc3339(text).ok()?.to_utc().max(DateTime::UNIX_EPOCH).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_is_the_same_in_every_time_zone() {
        for time in ["1970-01-02T00:00:00Z", "1970-01-02T05:30:00.000+05:30", "1970-01-01T16:00:00-08:00"] {
            assert_eq!(
                parse_time(time),
                Some(SystemTime::UNIX_EPOCH + Duration::from_secs(86_400)),
                "{time}"
            );
        }
        assert_eq!(parse_time("0001-01-01T00:00:00Z"), Some(SystemTime::UNIX_EPOCH));
    }

    #[test]
    fn invalid_output_is_explained_and_not_repeated() {
        let output = |status: Value| json!({ "apiVersion": "v1", "status": status }).to_string();
        for (output, expected) in [
            ("secret".to_owned(), "not JSON"),
            (json!({ "apiVersion": "secret" }).to_string(), "`apiVersion`"),
            (output(json!({ "token": "secret", "expirationTimestamp": "secret" })), "RFC 3339"),
            (output(json!({ "token": "secret", "clientKeyData": "secret" })), "or both"),
            (output(json!({ "clientCertificateData": "secret", "clientKeyData": "secret" })), "PEM"),
        ] {
            let problem = parse_output(output.as_bytes(), &json!("v1")).unwrap_err();
            assert!(problem.contains(expected) && !problem.contains("secret"), "{problem}");
        }
    }
}
