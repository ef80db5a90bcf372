//! A real Kubernetes API server on its own etcd. It has no nodes and no controllers.

mod elector;
mod files;
mod gateway;

use std::{
    ffi::OsString,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::{Context, Result, ensure};

use crate::{
    Cluster, Etcd, Kind, Server,
    needs::{self, Need, Packages},
    ports,
    process::{self, ServerProcess, wait_until_ready},
    servers::impl_server,
    tools::{self, Tool},
};

pub use elector::Elector;
use gateway::Gateway;

const API_SERVER: Tool = Tool { name: "kube-apiserver", env: "KUBE_APISERVER_BIN" };
const SCHEDULER: Tool = Tool { name: "kube-scheduler", env: "KUBE_SCHEDULER_BIN" };

/// The Kubernetes command-line client.
pub const KUBECTL: Tool = Tool { name: "kubectl", env: "KUBECTL_BIN" };

const NEED: Need = Need {
    what: "Kubernetes",
    find: || needs::find_tools(&[API_SERVER, SCHEDULER, KUBECTL]),
    packages: Packages::Conda(&["kubernetes-server=1.34.3", "kubernetes-client=1.34.3"]),
    instead: "KUBE_APISERVER_BIN, KUBE_SCHEDULER_BIN and KUBECTL_BIN to the paths of these programs",
};

/// One API server.
pub const KIND: Kind = Kind {
    name: "kube",
    about: "A Kubernetes API server",
    variable: "LOCK_TEST_KUBE",
    needs: &[&crate::etcd::NEED, &NEED],
    backends: &["lock-kube"],
    nodes: 1,
    container: None,
    environment: &[],
    url: |port| format!("kube:https://127.0.0.1:{port}/default"),
    start: |_| Ok(Box::new(Kube::start()?)),
    leads: |port| Ok(TcpStream::connect(ports::loopback(port)).map(|_| false)?),
};

/// A real `kube-apiserver` with RBAC. Starting one takes about three seconds of CPU time, so tests should share it and
/// use separate [namespaces](Self::create_namespace).
///
/// Dropping it kills its processes and removes their data. The same happens when this process is killed.
///
/// # Examples
///
/// ```no_run
/// # fn main() -> anyhow::Result<()> {
/// let kube = test_cluster::Kube::start()?;
/// let namespace: String = kube.create_namespace()?;
/// println!("connect to {}", kube.url_in(&namespace));
/// println!("{}", kube.kubectl(&["get", "leases", "--namespace", &namespace])?);
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Kube {
    gateway: Gateway,
    server: ServerProcess,
    port: u16,
    etcd: Arc<Etcd>,
}

impl_server!(Kube);

impl Kube {
    /// Starts a server, and waits until the namespace `default` exists.
    pub fn start() -> Result<Kube> {
        Self::start_with_client_ca(None)
    }

    /// Like [`start`](Self::start), but also accepts client certificates signed by the PEM certificate `client_ca`.
    pub fn start_with_client_ca(client_ca: Option<&str>) -> Result<Kube> {
        // Without the short election timeout of other tests, which costs CPU time.
        let etcd = Arc::new(Etcd::builder().default_config().start()?);
        Self::start_on(&etcd, |directory| files::create(directory, client_ca))
    }

    /// Starts another API server of the same cluster, with the same etcd, certificate and credentials.
    pub fn start_replica(&self) -> Result<Kube> {
        Self::start_on(&self.etcd, |directory| files::copy(self.server.directory(), directory))
    }

    fn start_on(etcd: &Arc<Etcd>, create_files: impl Fn(&Path) -> Result<()>) -> Result<Kube> {
        ports::retry_on_conflict(|| {
            let directory = process::directory("kube")?;
            let port = ports::free()?;
            create_files(directory.path())?;
            let kubeconfig: PathBuf = files::write_kubeconfig(directory.path(), port)?;
            let mut flags: Vec<String> = files::flags(directory.path());
            flags.extend([format!("--etcd-servers={}", etcd.url()), format!("--secure-port={port}")]);
            flags.extend(
                [
                    "--bind-address=127.0.0.1",
                    "--advertise-address=127.0.0.1",
                    "--endpoint-reconciler-type=none",
                    "--authorization-mode=RBAC",
                    "--service-account-issuer=test",
                    "--enable-priority-and-fairness=false",
                    "--profiling=false",
                ]
                .map(String::from),
            );
            let command_line: Vec<OsString> = isolated(&API_SERVER, directory.path(), &flags)?;
            let server = ServerProcess::new(directory, &command_line)?;
            // The server creates its certificate, which the gateway needs.
            server.serve(API_SERVER.name, port, |_| Ok(TcpStream::connect(ports::loopback(port))?))?;
            let kube = Kube { gateway: Gateway::start(&kubeconfig)?, server, port, etcd: Arc::clone(etcd) };
            kube.wait_until_ready()?;
            Ok(kube)
        })
    }

    /// Returns the port for a client. It stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the `kube:` URL of `namespace`, with the credentials of an administrator.
    pub fn url_in(&self, namespace: &str) -> String {
        let token_file: PathBuf = self.server.directory().join(files::ADMIN_TOKEN);
        format!("{}&token-file={}", self.anonymous_url_in(namespace), token_file.display())
    }

    /// Returns the `kube:` URL of `namespace` with only the parameter `ca`, so that credentials can be appended.
    pub fn anonymous_url_in(&self, namespace: &str) -> String {
        format!("kube:https://{}/{namespace}?ca={}", self.address(), self.ca_file().display())
    }

    /// Returns the address of a `kubectl proxy`, which serves plain HTTP and has the credentials of an administrator.
    pub fn proxy_address(&self) -> SocketAddr {
        self.gateway.address()
    }

    /// Returns the file with the certificate that clients must trust.
    pub fn ca_file(&self) -> PathBuf {
        self.server.directory().join(files::CERTIFICATE)
    }

    /// Returns the kubeconfig of an administrator.
    pub fn kubeconfig(&self) -> PathBuf {
        self.server.directory().join(files::KUBECONFIG)
    }

    /// Returns the etcd server that stores the cluster's data.
    pub fn etcd(&self) -> &Etcd {
        &self.etcd
    }

    /// Creates a namespace with a random name, and returns the name.
    pub fn create_namespace(&self) -> Result<String> {
        let name = format!("test-{:016x}", rand::random::<u64>());
        self.call("POST", "/api/v1/namespaces", &format!(r#"{{"metadata": {{"name": "{name}"}}}}"#))?;
        Ok(name)
    }

    /// Sends a request as an administrator, and returns the response body. A `PATCH` is a JSON merge patch.
    pub fn call(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let (status, response): (u16, String) = self.gateway.send(method, path, body)?;
        ensure!((200..300).contains(&status), "{method} {path} failed with {status}: {}", response.trim());
        Ok(response)
    }

    /// Returns the object at `path` as JSON, or `None` if it doesn't exist.
    pub fn get(&self, path: &str) -> Result<Option<String>> {
        let (status, response): (u16, String) = self.gateway.send("GET", path, "")?;
        ensure!(matches!(status, 200 | 404), "GET {path} failed with {status}: {}", response.trim());
        Ok((status == 200).then_some(response))
    }

    /// Runs `kubectl` as an administrator, and returns its output.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut flags: Vec<String> = vec![format!("--kubeconfig={}", self.kubeconfig().display())];
        flags.extend(arguments.iter().map(|&argument| argument.to_owned()));
        let argv: Vec<OsString> = isolated(&KUBECTL, self.server.directory(), &flags)?;
        let output = Command::new(&argv[0]).args(&argv[1..]).output().context("cannot run kubectl")?;
        ensure!(
            output.status.success(),
            "kubectl {arguments:?} failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Kills the API server if it runs, starts it again, and waits until it is ready. etcd keeps running.
    pub fn restart(&self) -> Result<()> {
        self.server.start()?;
        self.wait_until_ready()
    }

    fn wait_until_ready(&self) -> Result<()> {
        let pid: u32 = self.pid().context("the server was killed; restart it first")?;
        wait_until_ready(API_SERVER.name, self.port, pid, self.server.directory(), |_| {
            self.call("GET", "/readyz", "")?;
            self.call("GET", "/api/v1/namespaces/default", "").map(drop)
        })
    }
}

impl Cluster for Kube {
    fn servers(&self) -> Vec<&dyn Server> {
        vec![self]
    }

    fn url(&self) -> Option<String> {
        Some(self.url_in("default"))
    }

    fn empty(&self) -> Result<()> {
        self.kill()?;
        self.etcd.restart_without_data()?;
        self.restart()
    }

    /// Counts the completed requests for Leases, including those with which the API server renews its own.
    fn requests(&self) -> Result<u64> {
        let metrics: String = self.call("GET", "/metrics", "")?;
        let is_counted = |line: &&str| {
            line.starts_with("apiserver_request_total{") && line.contains(r#"resource="leases""#)
        };
        let count = |line: &str| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<f64>()? as u64);
        metrics.lines().filter(is_counted).map(count).sum()
    }
}

/// Returns a command line that runs `tool` with an empty environment, so that it cannot find a real cluster.
fn isolated(tool: &Tool, home: &Path, flags: &[String]) -> Result<Vec<OsString>> {
    // Collecting garbage less often saves CPU time.
    let environment = ["env", "-i", "GOGC=400", &format!("HOME={}", home.display())].map(String::from);
    let command_line: Vec<OsString> = tools::find_or_install(tool, &KIND)?.command_line(flags);
    Ok(environment.into_iter().map(OsString::from).chain(command_line).collect())
}
