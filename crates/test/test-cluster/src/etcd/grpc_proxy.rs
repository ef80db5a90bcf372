//! etcd's gRPC proxy, which responds differently from the member behind it.

use std::{
    ffi::OsString,
    fs,
    net::{SocketAddr, TcpStream},
};

use anyhow::Result;

use super::{Etcd, builder::executable};
use crate::{
    ports::{self, loopback},
    process::{self, DATA, ServerProcess},
};

/// An `etcd grpc-proxy` in front of one server. Dropping it kills the process.
#[derive(Debug)]
pub struct GrpcProxy {
    _process: ServerProcess,
    port: u16,
}

impl GrpcProxy {
    /// Starts a proxy in front of `etcd`, and waits until it listens.
    pub fn start(etcd: &Etcd) -> Result<GrpcProxy> {
        let (executable, _) = executable()?;
        ports::retry_on_conflict(|| {
            let port = ports::free()?;
            let directory = process::directory("etcd")?;
            fs::create_dir(directory.path().join(DATA))?;
            let mut data = OsString::from("--data-dir=");
            data.push(directory.path().join(DATA));
            let arguments: Vec<OsString> = vec![
                "grpc-proxy".into(),
                "start".into(),
                format!("--endpoints={}", etcd.address()).into(),
                format!("--listen-addr=127.0.0.1:{port}").into(),
                // Newer releases exit unless they can connect to this address.
                format!("--advertise-client-url=127.0.0.1:{port}").into(),
                data,
            ];
            let process = ServerProcess::new(directory, &executable.command_line(&arguments))?;
            process.serve("grpc-proxy", port, |_| Ok(TcpStream::connect(loopback(port))?))?;
            Ok(GrpcProxy { _process: process, port })
        })
    }

    /// Returns the address for a client.
    pub fn address(&self) -> SocketAddr {
        loopback(self.port)
    }
}
