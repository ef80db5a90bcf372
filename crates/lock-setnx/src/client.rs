//! Warns about a server that can lose locks when it restarts.
//!
//! The rest of the client, including reconnection, batching and pub/sub, is in `lock-redis`.

use std::sync::atomic::{AtomicBool, Ordering};

use lock_core::{Result, backend::BoxFuture};
use lock_redis::{Connection, Handshake, Node, ServerRun};

/// Makes `node` check the server's persistence settings on its first connection. Failover mode is safe without them.
pub(crate) fn with_persistence_check(node: Node) -> Node {
    if node.has_failover_mode() {
        return node;
    }
    let check = PersistenceCheck { server: node.server().to_owned(), is_done: AtomicBool::new(false) };
    node.with_handshake(check)
}

struct PersistenceCheck {
    server: String,
    is_done: AtomicBool,
}

impl Handshake for PersistenceCheck {
    fn run<'a>(&'a self, connection: &'a Connection, info: Option<&'a str>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if let Ok(run) = ServerRun::read(info)
                && !self.is_done.swap(true, Ordering::Relaxed)
            {
                if !run.logs {
                    tracing::warn!(
                        server = self.server,
                        "a server has no append-only file, so after a restart a key could have two holders and a job \
                         could run again; set appendonly to yes and appendfsync to always, or for a managed service, \
                         see docs/managed-services.md"
                    );
                }
                run.warn_unless_synced(connection, &self.server).await;
            }
            Ok(())
        })
    }
}
