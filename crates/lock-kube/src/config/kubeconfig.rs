//! Interprets a context of a kubeconfig.

use std::path::{self, Path, PathBuf};

use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::{HeaderMap, header::HeaderName};
use lock_core::Result;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::config::{
    Target,
    bearer_token::{BearerToken, basic_auth},
    cluster::{Config, Credentials},
    endpoint::Endpoint,
    files::{Pem, misconfigured},
    is_secret,
    kubectl::{self, items, no_cluster, text},
    plugin::Plugin,
    proxy::Proxy,
    tls::TlsSettings,
};

/// Settings that kubectl doesn't allow together.
const CONFLICTS: [(&str, &str); 7] = [
    ("certificate-authority", "certificate-authority-data"),
    ("insecure-skip-tls-verify", "certificate-authority"),
    ("insecure-skip-tls-verify", "certificate-authority-data"),
    ("client-certificate", "client-certificate-data"),
    ("client-key", "client-key-data"),
    ("username", "token"),
    ("username", "tokenFile"),
];

/// Returns the settings of the target's context, or of kubectl's current context.
pub(crate) fn load(target: &Target) -> Result<Config> {
    parse(&kubectl::view_context(target.context.as_deref(), false)?, target)
}

fn parse(view: &Value, target: &Target) -> Result<Config> {
    let [cluster, user] = ["cluster", "user"].map(|kind| Section { view, kind });
    let server: &str = cluster.text("server").ok_or_else(|| no_cluster("kubectl's context has no server"))?;
    let endpoint = Endpoint::parse(server).map_err(|problem| {
        misconfigured(format!("the server URL in the kubeconfig is invalid: {problem}"))
    })?;
    let namespace: &str = target
        .namespace
        .as_deref()
        .or(text(&view["contexts"][0]["context"], "namespace"))
        .unwrap_or("default");
    let unsupported = |setting: &str| {
        misconfigured(format!(
            "the kubeconfig uses {setting}, which is not supported; run `kubectl proxy --context={}`, and \
             connect to kube:http://127.0.0.1:8001/{namespace}",
            text(view, "current-context").unwrap_or_default()
        ))
    };
    let has = |name: &str| cluster.settings().get(name).or(user.settings().get(name)).is_some();
    if let Some((one, other)) = CONFLICTS.iter().find(|(one, other)| has(one) && has(other)) {
        return Err(misconfigured(format!(
            "the kubeconfig has both `{one}` and `{other}`; remove one of them"
        )));
    }
    let proxy = cluster.text("proxy-url").map(|url| {
        Proxy::parse(url)
            .ok_or_else(|| unsupported("a `proxy-url` other than http://[USER:PASSWORD@]HOST:PORT"))
    });
    let mut tls = TlsSettings {
        ca: cluster.pem("certificate-authority")?,
        server_name: cluster.text("tls-server-name").map(str::to_owned),
        is_insecure: cluster.settings()["insecure-skip-tls-verify"] == true,
        ..TlsSettings::default()
    };
    let credentials: Credentials = match &target.provider {
        Some(provider) => Credentials::Provider(provider.clone()),
        // Like kubectl, never send credentials without encryption.
        None if !endpoint.is_tls => Credentials::None,
        None if has("auth-provider") => {
            return Err(unsupported("`auth-provider` instead of an `exec` plugin"));
        }
        None => {
            (tls.cert, tls.key) = (user.pem("client-certificate")?, user.pem("client-key")?);
            credentials(user, cluster, &tls)?
        }
    };
    let headers: HeaderMap = impersonation(user.settings())?;
    Ok(Config {
        endpoint,
        proxy: proxy.transpose()?,
        namespace: namespace.to_owned(),
        tls,
        credentials,
        headers,
    })
}

/// As in kubectl, a plugin only runs if the user has no other credentials.
fn credentials(user: Section<'_>, cluster: Section<'_>, tls: &TlsSettings) -> Result<Credentials> {
    Ok(if let Some(file) = user.text("tokenFile") {
        Credentials::Token(BearerToken::from_file(user.path("tokenFile", file)?)?)
    } else if let Some(token) = user.text("token") {
        Credentials::Token(BearerToken::fixed(token)?)
    } else if let Some(username) = user.text("username") {
        Credentials::Basic(basic_auth(username, user.text("password").unwrap_or_default()))
    } else if let Some(exec) = user.settings().get("exec").filter(|_| tls.cert.is_none()) {
        let command: PathBuf = match text(exec, "command") {
            Some(file) if file.contains(path::is_separator) => user.path("command", file)?,
            Some(name) => name.into(),
            None => return Err(misconfigured("`exec` in the kubeconfig has no `command`")),
        };
        Credentials::Plugin(Plugin::new(command, exec, cluster.settings(), tls.ca.clone())?.into_provider())
    } else {
        Credentials::None
    })
}

/// Returns the headers with which `user` acts as another user.
fn impersonation(user: &Value) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    let mut add = |setting: &str, header: &str, values: &Value| {
        for value in values.as_str().into_iter().chain(items(values).filter_map(Value::as_str)) {
            let (Ok(header), Ok(value)) = (HeaderName::try_from(header), value.try_into()) else {
                return Err(misconfigured(format!("`{setting}` in the kubeconfig has an invalid character")));
            };
            if user["as"].is_null() {
                return Err(misconfigured(format!("`{setting}` in the kubeconfig requires `as`")));
            }
            headers.append(header, value);
        }
        Ok(())
    };
    add("as", "impersonate-user", &user["as"])?;
    add("as-uid", "impersonate-uid", &user["as-uid"])?;
    add("as-groups", "impersonate-group", &user["as-groups"])?;
    for (name, values) in user["as-user-extra"].as_object().into_iter().flatten() {
        let header = format!("impersonate-extra-{}", utf8_percent_encode(name, NON_ALPHANUMERIC));
        add("as-user-extra", &header, values)?;
    }
    Ok(headers)
}

/// The cluster or the user of a context.
#[derive(Clone, Copy)]
struct Section<'a> {
    view: &'a Value,
    kind: &'static str,
}

impl<'a> Section<'a> {
    fn list(self) -> String {
        format!("{}s", self.kind)
    }

    fn settings(self) -> &'a Value {
        &self.view[self.list()][0][self.kind]
    }

    fn text(self, name: &str) -> Option<&'a str> {
        text(self.settings(), name)
    }

    /// Resolves `file`, the value of `setting`, against the kubeconfig that defines this section.
    fn path(self, setting: &str, file: &str) -> Result<PathBuf> {
        if is_secret(file) {
            return Err(misconfigured(format!("`{setting}` in the kubeconfig must be the path of a file")));
        }
        if Path::new(file).is_absolute() {
            return Ok(file.into());
        }
        Ok(kubectl::directory_of(&self.list(), &self.view[self.list()][0]["name"])?.join(file))
    }

    fn pem(self, name: &str) -> Result<Option<Pem>> {
        let Some(file) = self.text(name) else { return self.embedded(name) };
        self.path(name, file).and_then(|file| Pem::from_file(&file)).map(Some).or_else(|error| {
            // A wrapper around kubectl can use a kubeconfig or files that this process doesn't see.
            let view = kubectl::view_context(text(self.view, "current-context"), true).map_err(|_| error)?;
            Section { view: &view, kind: self.kind }.embedded(name)
        })
    }

    fn embedded(self, name: &str) -> Result<Option<Pem>> {
        let name = format!("{name}-data");
        let decoded = self.text(&name).map(|text| BASE64_STANDARD.decode(text).map(Pem::Data)).transpose();
        decoded.map_err(|_| misconfigured(format!("`{name}` in the kubeconfig is not valid base64")))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses a context in which both the cluster and the user have `settings`.
    fn parse_with(url: &str, mut settings: Value) -> Result<Config> {
        settings.as_object_mut().unwrap().entry("server").or_insert("https://127.0.0.1:1".into());
        let view = json!({
            "current-context": "prod",
            "contexts": [{ "context": { "namespace": "ci" } }],
            "clusters": [{ "cluster": settings }],
            "users": [{ "user": settings }],
        });
        parse(&view, &url.parse().unwrap())
    }

    #[test]
    fn a_token_is_only_sent_over_tls() {
        for (server, is_sent) in [("https://127.0.0.1:1", true), ("http://127.0.0.1:1", false)] {
            let config = parse_with("kube:", json!({ "server": server, "token": "secret" })).unwrap();
            assert_eq!(matches!(config.credentials, Credentials::Token(_)), is_sent);
        }
    }

    #[test]
    fn the_suggested_proxy_has_the_same_context_and_namespace() {
        for (url, end) in [("kube:jobs", ":8001/jobs"), ("kube:", ":8001/ci")] {
            let message = parse_with(url, json!({ "auth-provider": {} })).err().unwrap().to_string();
            assert!(message.contains("--context=prod") && message.ends_with(end), "{message}");
        }
    }

    #[test]
    fn an_unusable_context_is_explained() {
        let exec = |version: &str, mode: &str| {
            let version = format!("client.authentication.k8s.io/{version}");
            json!({ "exec": { "command": "a", "apiVersion": version, "interactiveMode": mode } })
        };
        for (settings, advice) in [
            (json!({ "server": "" }), "has no server"),
            (json!({ "server": "https://me:secret@127.0.0.1:1" }), "username or password"),
            (json!({ "auth-provider": { "name": "oidc" } }), "`auth-provider`"),
            (json!({ "proxy-url": "socks5://me:secret@127.0.0.1:1" }), "`proxy-url`"),
            (json!({ "as-groups": ["ops"] }), "requires `as`"),
            (json!({ "insecure-skip-tls-verify": true, "certificate-authority": "a" }), "remove one"),
            (json!({ "client-key-data": "secret!" }), "`client-key-data`"),
            (json!({ "tokenFile": "eyJsecret" }), "the path of a file"),
            (exec("v1alpha1", "Never"), "`apiVersion`"),
            (exec("v1", "Always"), "`interactiveMode"),
        ] {
            let message = format!("{:?}", parse_with("kube:", settings).err().unwrap());
            assert!(message.contains(advice) && !message.contains("secret"), "{message}");
        }
    }
}
