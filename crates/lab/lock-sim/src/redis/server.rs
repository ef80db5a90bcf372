//! A server: its data, the scripts that it knows, its role, and who listens to it.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    data::{Data, GROWING, WRITING},
    reply::{Bytes, Reply, text, write},
};

/// A connection, by its number.
pub(crate) type Client = usize;

/// One Redis.
#[derive(Clone, Debug, Default)]
pub(crate) struct Server {
    pub(crate) data: Data,
    /// The digests of the scripts that it knows.
    pub(super) scripts: BTreeSet<String>,
    /// A number for each start of the server.
    run: u64,
    /// A number that changes when the server replicates another, and 0 if it never did.
    pub(crate) line: u32,
    /// Whether the server logs its writes.
    pub(crate) logs: bool,
    pub(crate) is_replica: bool,
    pub(crate) is_full: bool,
    /// Whether the present script may still be refused for lack of memory: it has changed nothing.
    pub(super) may_refuse: bool,
    pub(super) listeners: BTreeMap<Bytes, Vec<Client>>,
    /// The values and members that the present command has written: holds, votes and places are among them.
    pub(crate) noted: Vec<Bytes>,
    /// Messages for listeners.
    pub(crate) outbox: Vec<(Client, Bytes)>,
}

impl Server {
    pub(crate) fn new(run: u64, logs: bool) -> Self {
        Self { run, logs, ..Self::default() }
    }

    /// Ends the server and starts it again, with the data that are left to it.
    pub(crate) fn restart(&mut self, run: u64, data: Data) {
        *self = Self { data, is_full: self.is_full, ..Self::new(run, self.logs) };
    }

    /// Makes the server a primary again, with the data of another one that it replicated.
    pub(crate) fn take_over(&mut self, line: u32, data: Data) {
        let now = self.data.now;
        (self.data, self.line, self.is_replica) = (data, line, false);
        self.data.now = now;
    }

    pub(crate) fn forget_client(&mut self, client: Client) {
        self.listeners.values_mut().for_each(|listeners| listeners.retain(|listener| *listener != client));
    }

    /// Returns whether somebody listens to the channel that `place` ends with.
    pub(crate) fn has_listener(&self, place: &[u8]) -> bool {
        self.listeners.iter().any(|(channel, listeners)| place.ends_with(channel) && !listeners.is_empty())
    }

    /// Runs a command that scripts may use.
    pub(super) fn run(&mut self, words: &[Bytes]) -> Reply {
        let name = String::from_utf8_lossy(&words[0]).to_ascii_uppercase();
        if WRITING.contains(&&*name) {
            if self.is_replica {
                return Reply::Error("READONLY You can't write against a read only replica.".to_owned());
            }
            if self.is_full && self.may_refuse && GROWING.contains(&&*name) {
                return Reply::Error("OOM command not allowed when used memory > 'maxmemory'.".to_owned());
            }
            self.may_refuse = false;
        }
        let reply = match &*name {
            "INFO" => text(self.info()),
            "PUBLISH" => self.publish(&words[1], &words[2]),
            _ => self.data.run(&name, &words[1..]),
        };
        if matches!(&*name, "SET" | "ZADD") && !matches!(reply, Reply::Nil) {
            self.noted.extend_from_slice(&words[2..]);
        }
        reply
    }

    pub(crate) fn run_id(&self) -> String {
        format!("{:040x}", self.run)
    }

    fn info(&self) -> String {
        let Self { run, line, .. } = self;
        let (role, logs) = (if self.is_replica { "slave" } else { "master" }, u8::from(self.logs));
        let id = self.run_id();
        let second = if *line == 0 { -1 } else { 1 };
        format!(
            "redis_mode:standalone\r\nrun_id:{id}\r\nloading:0\r\naof_enabled:{logs}\r\n\
             maxmemory_policy:noeviction\r\nrole:{role}\r\nmaster_replid:{line:08x}{run:032x}\r\n\
             second_repl_offset:{second}\r\ncluster_enabled:0\r\n"
        )
    }

    fn publish(&mut self, channel: &Bytes, message: &Bytes) -> Reply {
        let listeners = self.listeners.get(channel).cloned().unwrap_or_default();
        let mut bytes = Vec::new();
        let parts = [b"message".to_vec(), channel.clone(), message.clone()];
        write(&Reply::Array(parts.map(Reply::Bulk).into()), &mut bytes);
        self.outbox.extend(listeners.iter().map(|listener| (*listener, bytes.clone())));
        Reply::Int(listeners.len() as i64)
    }
}
