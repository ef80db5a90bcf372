//! Runs `kubectl config view`, which merges the kubeconfig files and converts them to JSON. It sends no requests.

use std::{
    env,
    io::{self, Read, Write},
    path::{self, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use lock_core::{__private::command_output, Error, ErrorKind, Result};
use serde_json::Value;
use tokio::{runtime::Handle, time};

use crate::{config::files::misconfigured, error::one_line};

/// How long `kubectl` may run. It only reads files, but it can be a wrapper that does more, or the files can be remote.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Parts of kubectl's messages about a file, and what to report for them.
const PROBLEMS: [(&str, &str); 8] = [
    ("illegal base64", "a setting that ends in `-data` is not valid base64"),
    ("duplicate name", "two clusters, users or contexts have the same name"),
    ("is registered for version", "it must have `apiVersion: v1` and `kind: Config`"),
    ("couldn't get version/kind", "it has no settings; if it is encoded in base64, decode it"),
    ("UTF-", "it is not valid UTF-8"),
    ("yaml:", "it is not valid YAML"),
    ("permission denied", "permission denied"),
    ("is a directory", "it is a directory"),
];

/// Returns the cluster, user and namespace of `context`, or of the current context.
///
/// With `embed_files`, the result has the contents of certificate and key files instead of their paths.
pub(super) fn view_context(context: Option<&str>, embed_files: bool) -> Result<Value> {
    let mut kubectl: Command = config_view();
    kubectl.args(["--minify", "--raw"]).args(embed_files.then_some("--flatten"));
    run(kubectl.args(context.map(|name| format!("--context={name}"))))
}

/// Returns the directory of the first kubeconfig that has the entry `name` in `list`, such as `users`.
pub(super) fn directory_of(list: &str, name: &Value) -> Result<PathBuf> {
    let mut files = files().into_iter().filter(|file| file.exists()).peekable();
    while let Some(mut file) = files.next() {
        let has_entry = |view: Value| items(&view[list]).any(|entry| entry["name"] == *name);
        if files.peek().is_none() || has_entry(run(config_view().env("KUBECONFIG", &file))?) {
            file.pop();
            return Ok(file);
        }
    }
    Err(misconfigured(
        "cannot resolve a relative path in the kubeconfig; set KUBECONFIG to the kubeconfig's path",
    ))
}

/// Returns the setting `name`, unless it is missing or empty.
pub(super) fn text<'a>(section: &'a Value, name: &str) -> Option<&'a str> {
    section[name].as_str().filter(|text| !text.is_empty())
}

/// Returns the items of `list`, which is `null` if it has none.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the files that kubectl looks for, in order of precedence.
fn files() -> Vec<PathBuf> {
    match env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        Some(list) => env::split_paths(&list).filter_map(|file| path::absolute(file).ok()).collect(),
        None => env::home_dir().map(|home| home.join(".kube/config")).into_iter().collect(),
    }
}

fn config_view() -> Command {
    let mut kubectl = Command::new("kubectl");
    kubectl.args(["config", "view", "--output=json"]).stdin(Stdio::null());
    kubectl
}

/// Runs `kubectl`. This must be called within `spawn_blocking`.
fn run(kubectl: &mut Command) -> Result<Value> {
    let cannot_run = |error: io::Error| no_cluster("`kubectl` cannot be run").with_source(error);
    let (mut stderr, mut writer) = io::pipe().map_err(cannot_run)?;
    // Reading an empty pipe would block.
    writer.write_all(b"\n").map_err(cannot_run)?;
    match Handle::current().block_on(time::timeout(TIMEOUT, command_output(kubectl.stderr(writer)))) {
        Ok(Ok(stdout)) => Ok(serde_json::from_slice(&stdout).unwrap_or_default()),
        Ok(Err(error)) if error.kind() != io::ErrorKind::Other => Err(cannot_run(error)),
        Ok(Err(_)) => {
            let mut text = [0; 8192];
            let length: usize = stderr.read(&mut text).map_err(cannot_run)?;
            Err(explain(&String::from_utf8_lossy(&text[..length])))
        }
        Err(_) => {
            let message = format!(
                "`kubectl config view` timed out after {TIMEOUT:?}; run it yourself to see why it hangs"
            );
            Err(Error::new(ErrorKind::Unavailable, message).without_effect())
        }
    }
}

/// Converts kubectl's message. That can quote secrets from the file, so only names and line numbers are copied.
fn explain(stderr: &str) -> Error {
    let between = |start: &str, end: char| stderr.split_once(start)?.1.split(end).next().map(one_line);
    // CI systems often have the kubeconfig itself in a variable, as YAML, JSON or base64.
    let is_contents = |value: String| {
        value.contains(['\n', '{']) || ["apiVersion", "YXBpVmVyc2lvb"].iter().any(|text| value.contains(text))
    };
    if env::var("KUBECONFIG").is_ok_and(is_contents) || stderr.contains("file name too long") {
        return misconfigured("KUBECONFIG must be the path of a kubeconfig, and not its contents");
    }
    if let Some(file) = between("error loading config file \"", '"') {
        let line: Option<u32> = between("yaml: line ", ':').and_then(|line| line.parse().ok());
        let problem: String = match (line, between("into Go struct field ", ' ')) {
            (Some(line), _) => {
                format!("invalid YAML near line {line}; check for tabs, indentation and quotes")
            }
            (_, Some(field)) => {
                format!("`{}` has the wrong type", field.rsplit('.').next().unwrap_or_default())
            }
            _ => {
                let known = PROBLEMS.iter().find(|(text, _)| stderr.contains(text));
                known.map_or("run `kubectl config view` to see why", |(_, problem)| problem).to_owned()
            }
        };
        return misconfigured(format!("cannot load the kubeconfig {file}: {problem}"));
    }
    let files: Vec<PathBuf> = files();
    if let Some(file) = files.first().filter(|_| !files.iter().any(|file| file.exists())) {
        return no_cluster(&format!("the kubeconfig {} does not exist", file.display()));
    }
    if let Some(entry) = between("error: cannot locate ", '\n') {
        return misconfigured(format!(
            "the kubeconfig has no {entry}; run `kubectl config get-contexts`, and select a context as in \
             kube:NAMESPACE?context=NAME"
        ));
    }
    no_cluster(if stderr.contains("current-context must exist") {
        "kubectl has no current context"
    } else {
        "`kubectl config view --minify` failed"
    })
}

pub(super) fn no_cluster(reason: &str) -> Error {
    misconfigured(format!(
        "cannot find a Kubernetes cluster: {reason}; run in a pod, set up kubectl, or specify a server as in \
         kube:https://HOST:PORT/NAMESPACE?ca=FILE&token-file=FILE"
    ))
}
