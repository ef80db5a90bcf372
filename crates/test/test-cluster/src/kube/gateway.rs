//! A `kubectl proxy`, through which this crate reaches an API server without a TLS library.

use std::{
    ffi::OsString,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
};

use anyhow::{Context, Result, ensure};

use super::{KUBECTL, isolated};
use crate::{
    Scaled, ports,
    process::{self, ServerProcess},
    timing::TIMED_OUT,
};

const TIMEOUT: Scaled = Scaled::from_secs(20);

#[derive(Debug)]
pub(super) struct Gateway {
    _process: ServerProcess,
    port: u16,
}

impl Gateway {
    pub(super) fn start(kubeconfig: &Path) -> Result<Gateway> {
        let directory = process::directory("kubectl")?;
        let port = ports::free()?;
        let flags = [
            "proxy".to_owned(),
            "--address=127.0.0.1".to_owned(),
            format!("--port={port}"),
            format!("--kubeconfig={}", kubeconfig.display()),
        ];
        let command_line: Vec<OsString> = isolated(&KUBECTL, directory.path(), &flags)?;
        let process = ServerProcess::new(directory, &command_line)?;
        process.serve("kubectl proxy", port, |_| {
            ensure!(process.log().contains("Starting to serve"), "it is not listening yet");
            Ok(())
        })?;
        Ok(Gateway { _process: process, port })
    }

    pub(super) fn address(&self) -> SocketAddr {
        ports::loopback(self.port)
    }

    /// Sends one request, and returns the status and the body of the response.
    pub(super) fn send(&self, method: &str, path: &str, body: &str) -> Result<(u16, String)> {
        let mut stream = TcpStream::connect(self.address()).context("cannot connect to kubectl proxy")?;
        stream.set_read_timeout(Some(TIMEOUT.get()))?;
        let format = if method == "PATCH" { "merge-patch+json" } else { "json" };
        // With HTTP/1.0, the response is not chunked and ends with the connection.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Type: application/{format}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream
            .read_to_string(&mut response)
            .with_context(|| format!("{TIMED_OUT} no response to {method} {path}"))?;
        let (head, body): (&str, &str) =
            response.split_once("\r\n\r\n").context("the response is incomplete")?;
        Ok((head.split(' ').nth(1).unwrap_or_default().parse()?, body.to_owned()))
    }
}
