//! Reads the current context through `kubectl`, which merges the kubeconfig files and converts them to JSON.

use std::{
    io::{self, Read},
    path::Path,
    process::{Command, Output, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use lock_core::{Error, ErrorKind, Result};
use serde_json::Value;

use crate::{
    config::{
        bearer_token::BearerToken, cluster::Config, endpoint::Endpoint, files::misconfigured,
        tls::TlsSettings,
    },
    error::one_line,
};

/// Ignoring any of these settings would change who the client is, or how it reaches the server.
const UNSUPPORTED: [&str; 6] =
    ["exec", "auth-provider", "username", "as", "proxy-url", "insecure-skip-tls-verify"];

/// How long `kubectl` may run. It only reads files, but it can be a wrapper that does more, or the files can be remote.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the settings of kubectl's current context. `kubectl config view` sends no requests.
///
/// `namespace` overrides the namespace of the context.
pub(crate) fn current(namespace: Option<&str>) -> Result<Config> {
    let mut kubectl = Command::new("kubectl");
    kubectl.args(["config", "view", "--minify", "--flatten", "--raw", "--output=json"]);
    let output: Option<Output> = output_within(&mut kubectl, TIMEOUT)
        .map_err(|error| no_cluster("`kubectl` cannot be run").with_source(error))?;
    let output = output.ok_or_else(|| {
        let message =
            format!("`kubectl config view` timed out after {TIMEOUT:?}; run it yourself to see why it hangs");
        Error::new(ErrorKind::Unavailable, message).without_effect()
    })?;
    if !output.status.success() {
        // An error about the syntax of a kubeconfig can quote the file, and with it a secret.
        let stderr: String = one_line(&String::from_utf8_lossy(&output.stderr));
        let has_no_context = stderr.contains("current-context must exist");
        return Err(no_cluster(if has_no_context {
            "kubectl has no current context"
        } else {
            "`kubectl config view --minify --flatten` failed"
        }));
    }
    parse(&serde_json::from_slice(&output.stdout).unwrap_or_default(), namespace)
}

/// Runs `command`. If its output hasn't ended after `timeout`, kills it and returns `None`.
fn output_within(command: &mut Command, timeout: Duration) -> io::Result<Option<Output>> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).expect("both are piped");
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || _ = sender.send((read_all(stdout), read_all(stderr))));
    let Ok((stdout, stderr)) = receiver.recv_timeout(timeout) else {
        child.kill()?;
        child.wait()?;
        return Ok(None);
    };
    Ok(Some(Output { status: child.wait()?, stdout: stdout?, stderr: stderr? }))
}

fn read_all(mut pipe: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes: Vec<u8> = Vec::new();
    pipe.read_to_end(&mut bytes).map(|_| bytes)
}

fn parse(view: &Value, namespace: Option<&str>) -> Result<Config> {
    let cluster: &Value = &view["clusters"][0]["cluster"];
    let user: &Value = &view["users"][0]["user"];
    let server: &str =
        text(cluster, "server").ok_or_else(|| no_cluster("kubectl's context has no server"))?;
    let endpoint = Endpoint::parse(server).map_err(|problem| {
        misconfigured(format!("the server URL in the kubeconfig is invalid: {problem}"))
    })?;
    let namespace =
        namespace.or(text(&view["contexts"][0]["context"], "namespace")).unwrap_or("default").to_owned();
    if let Some(setting) = UNSUPPORTED.iter().find(|name| cluster.get(name).or(user.get(name)).is_some()) {
        return Err(misconfigured(format!(
            "kubectl's current context uses `{setting}`, which is not supported; run `kubectl proxy`, and connect \
             to kube:http://127.0.0.1:8001/{namespace}"
        )));
    }
    let tls = TlsSettings {
        ca: data(cluster, "certificate-authority-data")?,
        cert: data(user, "client-certificate-data")?,
        key: data(user, "client-key-data")?,
        server_name: text(cluster, "tls-server-name").map(str::to_owned),
    };
    let token: Option<BearerToken> = match (text(user, "tokenFile"), text(user, "token")) {
        // Like kubectl, never send a token without encryption.
        _ if !endpoint.is_tls => None,
        // kubectl resolves it against the directory of its kubeconfig, which the output doesn't reveal.
        (Some(file), _) if Path::new(file).is_relative() => {
            return Err(misconfigured("`tokenFile` in the kubeconfig is a relative path; make it absolute"));
        }
        (Some(file), _) => Some(BearerToken::from_file(file.into())?),
        (None, token) => token.map(BearerToken::fixed).transpose()?,
    };
    Ok(Config { endpoint, namespace, tls, token })
}

fn text<'a>(section: &'a Value, name: &str) -> Option<&'a str> {
    section[name].as_str().filter(|text| !text.is_empty())
}

fn data(section: &Value, name: &str) -> Result<Option<Vec<u8>>> {
    let decoded = text(section, name).map(|text| BASE64_STANDARD.decode(text)).transpose();
    decoded.map_err(|_| misconfigured(format!("`{name}` in the kubeconfig is not valid base64")))
}

fn no_cluster(reason: &str) -> Error {
    misconfigured(format!(
        "cannot find a Kubernetes cluster: {reason}; run in a pod, set up kubectl, or specify a server as in \
         kube:https://HOST:PORT/NAMESPACE?ca=FILE&token-file=FILE"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn view(server: &str, user: Value) -> Value {
        json!({ "clusters": [{ "cluster": { "server": server } }], "users": [{ "user": user }] })
    }

    #[test]
    fn a_token_is_only_sent_over_tls() {
        for (server, is_sent) in [("https://127.0.0.1:1", true), ("http://127.0.0.1:1", false)] {
            let config = parse(&view(server, json!({ "token": "secret" })), None).unwrap();
            assert_eq!((config.token.is_some(), config.namespace.as_str()), (is_sent, "default"));
        }
    }

    #[test]
    fn the_suggested_proxy_url_has_the_same_namespace() {
        let mut view: Value = view("https://127.0.0.1:1", json!({ "exec": {} }));
        view["contexts"] = json!([{ "context": { "namespace": "ci" } }]);
        for (namespace, end) in [(Some("jobs"), ":8001/jobs"), (None, ":8001/ci")] {
            let message = parse(&view, namespace).err().unwrap().to_string();
            assert!(message.ends_with(end), "{message}");
        }
    }

    #[test]
    fn a_program_that_hangs_is_killed() {
        assert!(output_within(Command::new("sleep").arg("600"), Duration::ZERO).unwrap().is_none());
    }

    #[test]
    fn an_unusable_context_is_explained() {
        for (view, advice) in [
            (Value::Null, "has no server"),
            (view("https://127.0.0.1:1", json!({ "exec": { "command": "secret" } })), "run `kubectl proxy`"),
            (view("https://127.0.0.1:1", json!({ "client-key-data": "secret!" })), "`client-key-data`"),
            (view("https://127.0.0.1:1", json!({ "tokenFile": "Cargo.toml" })), "make it absolute"),
            (view("https://me:secret@127.0.0.1:1", Value::Null), "username or password"),
        ] {
            let message = format!("{:?}", parse(&view, None).err().unwrap());
            assert!(message.contains(advice) && !message.contains("secret"), "{message}");
        }
    }
}
