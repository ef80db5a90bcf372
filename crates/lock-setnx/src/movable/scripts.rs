//! The scripts for markers and copies, and the handshake that finds out whether the markers of a server can be trusted.

use std::sync::LazyLock;

use futures_util::future::try_join_all;
use lock_core::{Result, backend::BoxFuture, movable::Slot};
use lock_redis_common::{
    Connection, HOLDERS, Handshake, Node, Prefix, READ, Script, ServerRun, connect_error, scripts,
};

use crate::protocol::scripts::{ACQUIRE, INCLUDES};

scripts! {
    includes: INCLUDES;
    pub(super) static CHANGE_MARKER = "change_marker.lua";
    pub(super) static VALIDATE_MARKERS = "validate_markers.lua";
    pub(super) static CLUSTER_ID = "cluster_id.lua";
    pub(super) static PUT_COPIES = "put_copies.lua";
    pub(crate) static ADOPT = "adopt.lua" as Renew;
    pub(super) static DROP_COPY = "drop_copy.lua";
    pub(super) static RELEASE_ORIGINAL = "release_original.lua";
}

/// The scripts that must not run if the server may have reverted to older data.
static GUARDED: [&LazyLock<Script>; 6] = [&ACQUIRE, &READ, &CHANGE_MARKER, &HOLDERS, &PUT_COPIES, &ADOPT];

/// Returns the version of a [`GUARDED`] script that requires a handshake. A server only knows that version if its
/// markers were validated in its current run. The handshake is therefore repeated if another server takes over behind
/// an open connection.
pub(super) fn guarded(script: &Script, prefix: &Prefix) -> Script {
    script.require_handshake(&["GET", &validated_run_key(prefix)])
}

/// Returns the key that stores the server run for which the markers are valid.
fn validated_run_key(prefix: &Prefix) -> String {
    prefix.slot_key(Slot::default(), "run")
}

/// Adds a handshake to `node` that validates each server's markers before they are used.
pub(super) fn prepare(node: Node, prefix: &Prefix) -> Node {
    let keys =
        [validated_run_key(prefix)].into_iter().chain(Slot::all().map(|slot| prefix.marker(slot))).collect();
    let scripts = GUARDED.iter().map(|script| guarded(script, prefix)).collect();
    let validation = MarkerValidation { keys, scripts, server: node.server().to_owned() };
    node.with_script(&DROP_COPY).with_handshake(validation)
}

struct MarkerValidation {
    keys: Vec<String>,
    scripts: Vec<Script>,
    server: String,
}

impl Handshake for MarkerValidation {
    fn run<'a>(&'a self, connection: &'a Connection, response: Option<&'a str>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let run = ServerRun::read(response)?;
            let keys: Vec<_> = self.keys.iter().map(String::as_str).collect();
            let has_aof = if run.logs { "1" } else { "0" };
            let replication_id = run.line.to_string();
            let validate = async {
                let lost = connection
                    .run::<bool>(&VALIDATE_MARKERS, &keys, &[run.id, has_aof, &replication_id])
                    .await?;
                try_join_all(self.scripts.iter().map(|script| connection.preload(script))).await?;
                Ok(lost)
            };
            if validate.await.map_err(|error| connect_error(error, &self.server))? {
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
