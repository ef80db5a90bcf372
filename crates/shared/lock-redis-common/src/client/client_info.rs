//! Stores the client info of a named locker together with its acquires.
//!
//! A client can't tell when a server has lost its data, so a `SET` is pipelined ahead of every acquire or batch.
//! It is a separate command, so that it can't fail the acquire, and so that unnamed lockers run the same scripts.

use std::sync::Arc;

use lock_core::__private::ClientInfo;
use redis::Cmd;

use crate::protocol::{names::Prefix, scripts::Script};

/// The commands that store a locker's client info.
pub(crate) struct InfoCommands {
    info: Arc<ClientInfo>,
    acquires: Vec<&'static Script>,
    renewals: Vec<&'static Script>,
    /// For a single server. It only writes if the info is missing, so it normally adds nothing to the append-only file.
    pub(crate) restore: Cmd,
}

impl InfoCommands {
    pub(crate) fn new(
        info: Arc<ClientInfo>,
        prefix: &Prefix,
        acquires: &[&'static Script],
        renewals: &[&'static Script],
    ) -> Self {
        let mut restore = set(&prefix.client_info(&info.process), &info);
        restore.arg("NX");
        Self { info, acquires: acquires.to_vec(), renewals: renewals.to_vec(), restore }
    }

    /// Returns whether `script` is one of the acquires, with or without a precondition.
    pub(crate) fn is_acquire(&self, script: &Script) -> bool {
        self.acquires.iter().any(|acquire| acquire.parts().1 == script.parts().1)
    }

    /// Returns the command that precedes `script` on Redis Cluster, if any. Nodes fail and lose data independently, so
    /// the bucket of `lock` gets its own copy of the info, which renewals extend.
    pub(crate) fn for_cluster(&self, script: &Script, lock: &str) -> Option<Cmd> {
        (self.is_acquire(script) || self.renewals.contains(&script))
            .then(|| set(&Prefix::client_info_next_to(lock, &self.info.process), &self.info))
    }
}

fn set(key: &str, info: &ClientInfo) -> Cmd {
    let mut command = redis::cmd("SET");
    command.arg(key).arg(&info.text).arg("PX").arg(info.lifetime.as_millis().to_string());
    command
}
