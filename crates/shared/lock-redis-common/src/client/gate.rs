//! The client side of the gate, which keeps a server from granting a lock that another client may still hold. The
//! server decides in `check_server.lua`, and `term.rs` collects the proof that it asks for.

use std::{borrow::Cow, net::IpAddr, sync::Arc};

use lock_core::{Options, Result, backend::SharedAttempt};
use parking_lot::Mutex;
use redis::ConnectionAddr;
use tokio::runtime::Handle;

use crate::{
    config::{Target, TargetKind, server::tcp_address},
    protocol::scripts::{Purpose, Script},
};

/// A client's settings for the gate.
#[derive(Debug)]
pub struct Gate {
    /// `<prefix>:`
    pub(super) stem: String,
    /// The end of the open key's name. It contains the settings, because a check only applies to those.
    pub(super) suffix: String,
    /// The port of a server on this machine, or `socket`.
    pub(super) local_port: Option<String>,
    /// The ID of the last server that had replicas. One that restarts empty no longer knows that.
    pub(super) replicated: Mutex<String>,
}

/// The gate of one connection.
pub(crate) struct ConnectionGate {
    pub(super) settings: Arc<Gate>,
    /// `None` on a cluster. Its nodes fail independently, so each bucket has its own gate.
    open_key: Option<String>,
    /// Renews the term, or starts the pause in all buckets of a cluster.
    pub(super) upkeep: SharedAttempt<()>,
}

impl Gate {
    /// Creates the gate for a locker with these `options`.
    ///
    /// # Errors
    ///
    /// [`InvalidInput`](lock_core::ErrorKind::InvalidInput) if the options are invalid, or if the TTL is longer than
    /// the target allows.
    pub fn new(target: &Target, options: &Options) -> Result<Self> {
        let ttl = target.failover.longest_ttl(options.check()?.ttl())?.as_millis();
        let mut suffix = format!("#open:{ttl}:{}", target.failover.replicas.unwrap_or(0));
        let flags = [
            (!target.is_one_server() && !target.is_cluster(), ":sentinel"),
            (!options.has_recovery_pause(), ":no-pause"),
            (target.accepts_eviction, ":evictable"),
        ];
        suffix.extend(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)));
        Ok(Self {
            stem: format!("{}:", options.prefix()),
            suffix,
            local_port: local_port(target),
            replicated: Mutex::default(),
        })
    }
}

fn local_port(target: &Target) -> Option<String> {
    let TargetKind::Single(client) = &*target.kind else { return None };
    if matches!(client.get_connection_info().addr(), ConnectionAddr::Unix(_)) {
        return Some("socket".to_owned());
    }
    let (host, port) = tcp_address(client)?;
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.is_loopback());
    is_loopback.then(|| port.to_string())
}

impl ConnectionGate {
    /// Creates the gate in the current runtime.
    pub(super) fn new(settings: Arc<Gate>, has_all_keys: bool) -> Self {
        let open_key = has_all_keys.then(|| [&*settings.stem, &settings.suffix].concat());
        Self { settings, open_key, upkeep: SharedAttempt::new(Handle::current()) }
    }

    /// Returns the open key, unless each bucket has its own.
    pub(super) fn open_key(&self) -> Option<&str> {
        self.open_key.as_deref()
    }

    /// Returns the version of `script` that passes this gate, or `None` if it doesn't have to.
    pub(super) fn apply<'a>(&self, script: &'a Script) -> Option<&'a Script> {
        // A cluster node has no term. With a second key, it would also reject renewals while a hash slot migrates.
        script.behind_gate().filter(|_| self.open_key.is_some() || script.purpose == Some(Purpose::Grant))
    }

    /// Returns the open key for a script whose first key is `lock`.
    pub(super) fn open_key_for(&self, lock: &str) -> Cow<'_, str> {
        let bucket = || lock.split_inclusive('}').next().unwrap_or_default();
        self.open_key().map_or_else(|| Cow::Owned([bucket(), &self.settings.suffix].concat()), Cow::Borrowed)
    }
}
