//! Reads and changes the client library's settings for one server.

use lock_core::Result;
use redis::{Client, ConnectionAddr, RedisResult};

use crate::error::invalid_config;

pub(super) fn uses_tls(client: &Client) -> bool {
    matches!(client.get_connection_info().addr(), redis::ConnectionAddr::TcpTls { .. })
}

pub(crate) fn tcp_address(client: &Client) -> Option<(&str, u16)> {
    match client.get_connection_info().addr() {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => Some((host, *port)),
        _ => None,
    }
}

pub(crate) fn with_address(client: &Client, new_host: String, new_port: u16) -> RedisResult<Client> {
    let info = client.get_connection_info().clone();
    let mut address = info.addr().clone();
    if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = &mut address {
        (*host, *port) = (new_host, new_port);
    }
    Client::open(info.set_addr(address))
}

/// Replaces the client's password, and its username if one is given.
pub(super) fn with_login(client: &Client, username: Option<&str>, password: &str) -> Result<Client> {
    let info = client.get_connection_info().clone();
    let mut settings = info.redis_settings().clone().set_password(password);
    if let Some(username) = username {
        settings = settings.set_username(username);
    }
    Client::open(info.set_redis_settings(settings)).map_err(|error| invalid_config(&error))
}
