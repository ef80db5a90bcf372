//! The scripts for markers and copies, and the handshake that finds out whether the markers of a server can be trusted.

use std::sync::LazyLock;

use futures_util::future::{join, try_join_all};
use lock_core::{Result, backend::BoxFuture, movable::Slot};
use lock_redis::{Connection, HOLDERS, Handshake, Node, Prefix, READ, Script, ServerRun, connect_error};

use crate::protocol::scripts::{ACQUIRE, script};

macro_rules! scripts {
    ($($name:ident = $file:literal;)*) => {
        $(pub(super) static $name: LazyLock<Script> =
            LazyLock::new(|| script(include_str!(concat!("../../scripts/", $file))));)*
    };
}

scripts! {
    CHANGE_MARKER = "change_marker.lua";
    RECOGNISE = "validate_markers.lua";
    IDENTIFY = "cluster_id.lua";
    PUT_COPIES = "put_copies.lua";
    ADOPT = "adopt.lua";
    DROP_COPY = "drop_copy.lua";
}

/// The scripts that rely on the server's data. The caller must know that the data are not older than the server's
/// earlier answers.
static TRUSTING: [&LazyLock<Script>; 6] = [&ACQUIRE, &READ, &CHANGE_MARKER, &HOLDERS, &PUT_COPIES, &ADOPT];

/// Returns the script to run in place of `script`, which is in [`TRUSTING`]. A server knows the returned script only if
/// the markers were judged in this run of the server. So the handshake is repeated if another server has taken over
/// behind an open connection.
pub(super) fn trusting(script: &Script, prefix: &Prefix) -> Script {
    script.require_handshake(&["GET", &run(prefix)])
}

/// Returns the name under which the server keeps the run for which its markers are true.
fn run(prefix: &Prefix) -> String {
    prefix.slot_key(Slot::default(), "run")
}

/// Adds a handshake to `node` that judges each server before its markers are trusted.
pub(super) fn prepare(node: Node, prefix: &Prefix) -> Node {
    let keys = [run(prefix)].into_iter().chain(Slot::all().map(|slot| prefix.marker(slot))).collect();
    let scripts = TRUSTING.iter().map(|script| trusting(script, prefix)).collect();
    let recognition = Recognition { keys, scripts, server: node.server().to_owned() };
    node.with_script(&DROP_COPY).with_handshake(recognition)
}

struct Recognition {
    keys: Vec<String>,
    scripts: Vec<Script>,
    server: String,
}

impl Handshake for Recognition {
    fn run<'a>(&'a self, connection: &'a Connection, told: Option<&'a str>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let run = ServerRun::read(told)?;
            let keys: Vec<_> = self.keys.iter().map(String::as_str).collect();
            let (logs, line) = (if run.logs { "1" } else { "0" }, run.line.to_string());
            let settled = async {
                let lost = connection.clone().run::<bool>(&RECOGNISE, &keys, &[run.id, logs, &line]).await?;
                try_join_all(self.scripts.iter().map(|script| connection.preload(script))).await?;
                Ok(lost)
            };
            let (lost, ()) = join(settled, run.warn_unless_synced(connection, &self.server)).await;
            if lost.map_err(|error| connect_error(error, &self.server))? {
                tracing::warn!(
                    server = self.server,
                    "a server was replaced or restarted without an append-only file, so no slot is open \
                     there any more; see `lock-shards force`"
                );
            }
            Ok(())
        })
    }
}
