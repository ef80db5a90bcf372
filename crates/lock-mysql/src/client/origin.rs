//! Identifies the server that a connection leads to.

use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// A node of Galera or Group Replication. The other nodes have its commits, so it doesn't matter which one it is.
    Cluster { id: String },
    Single {
        server_id: u64,
        /// Empty on MariaDB.
        uuid: String,
        /// When its process started, in seconds since 1970. It is 0 if a proxy hides the uptime.
        started: i64,
    },
}

impl Origin {
    /// Reads the results of `CONFIGURE` and `STATUS`. Returns `None` if the uptime was read just as a new second began,
    /// so that the start can't be computed exactly.
    pub(super) fn parse(variables: &BTreeMap<String, String>) -> Option<Self> {
        let text = |name: &str| variables.get(name).cloned().unwrap_or_default();
        let number = |name: &str| text(name).parse::<u64>().unwrap_or(0);
        let group = text("group_replication_group_name");
        if text("wsrep_on") == "ON" {
            Some(Self::Cluster { id: text("wsrep_cluster_state_uuid") })
        } else if !group.is_empty() {
            Some(Self::Cluster { id: group })
        } else if number("time_before") == number("time_after") {
            // The uptime is negative if the clock has moved backward, but the server shows it as unsigned.
            let started = number("time_after").wrapping_sub(number("Uptime")).cast_signed();
            let started = if variables.contains_key("Uptime") { started } else { 0 };
            Some(Self::Single { server_id: number("server_id"), uuid: text("server_uuid"), started })
        } else {
            None
        }
    }

    /// Completes the source of a grant, because SQL can't cheaply tell whether the server has restarted.
    pub(super) fn source(&self, selected: Option<i64>) -> Option<i64> {
        match self {
            Self::Cluster { .. } => selected,
            Self::Single { started, .. } => Some(selected?.wrapping_add(*started)),
        }
    }
}
