//! A minimal client for etcd's JSON gateway.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result, bail};

/// Posts `body` to `path` on a new connection, and returns the response body.
pub(super) fn post(
    address: SocketAddr,
    path: &str,
    token: Option<&str>,
    body: &str,
    timeout: Duration,
) -> Result<String> {
    let authorization = token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
    let length = body.len();
    let head = format!("{authorization}Content-Type: application/json\r\nContent-Length: {length}\r\n");
    exchange(address, &format!("POST {path}"), &head, body, timeout)
}

/// Sends a `GET` request for `path`, and returns the response body.
pub(super) fn get(address: SocketAddr, path: &str, timeout: Duration) -> Result<String> {
    exchange(address, &format!("GET {path}"), "", "", timeout)
}

fn exchange(
    address: SocketAddr,
    method_and_path: &str,
    head: &str,
    body: &str,
    timeout: Duration,
) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)
        .with_context(|| format!("cannot connect to {address}"))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    // With HTTP/1.0, the response is not chunked and ends with the connection.
    let request = format!("{method_and_path} HTTP/1.0\r\nHost: {address}\r\n{head}\r\n{body}");
    stream.write_all(request.as_bytes()).context("cannot send to etcd")?;
    let mut response = String::new();
    stream.read_to_string(&mut response).context("no response from etcd")?;
    let (head, body) = response.split_once("\r\n\r\n").context("the response from etcd is incomplete")?;
    let status = head.split(' ').nth(1).unwrap_or_default();
    if status != "200" {
        bail!("etcd rejected {method_and_path} with {status}: {}", body.trim());
    }
    Ok(body.to_owned())
}

/// Returns the first field `name` in `json`, which must be a string or a number. etcd encodes 64-bit numbers as
/// strings.
pub(super) fn field<'a>(json: &'a str, name: &str) -> Option<&'a str> {
    let value = json.split_once(&format!("\"{name}\":"))?.1.trim_start();
    match value.strip_prefix('"') {
        Some(text) => text.split('"').next(),
        None => value.split([',', '}', ']']).next().map(str::trim),
    }
}

/// Encodes `text` as a JSON string.
pub(super) fn quoted(text: &str) -> String {
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            c if c.is_control() => quoted.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => quoted.push(c),
        }
    }
    quoted + "\""
}
