//! Batches the creation and deletion of nodes in many queues into one request.
//!
//! A batch is one transaction, so the servers apply either all of its changes or none. If one change fails, each is
//! retried individually.
//!
//! A batch also writes empty data to each queue that gets a new node. The response to that write contains the queue's
//! number of children and the zxid, which some versions, such as 3.8.0, don't return for a new node. A claim therefore
//! only needs a read, which would wait behind all later batches, if its queue has other nodes. A user without write
//! permission on the queues needs a read for every claim.
//!
//! A queue that doesn't exist yet is created by the same batch, and needs no write.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use futures_util::FutureExt;
use lock_core::backend::{Batches, BoxFuture, send_eagerly};
use tokio::runtime::Handle;
use zookeeper_client::{
    Acls, CreateMode, Error as ZkError, MultiWriteError, MultiWriteResult, MultiWriter, Stat,
};

use crate::client::{Ensemble, connection::Connection, listings::Children};

pub(crate) struct Change {
    pub(crate) connection: Arc<Connection>,
    pub(crate) node: NodeChange,
}

pub(crate) enum NodeChange {
    /// Appends a node to `queue`. Its path starts with `stem`.
    Create {
        stem: String,
        data: Vec<u8>,
        queue: String,
        /// Whether the queue is created too.
        is_new: bool,
    },
    Delete(String),
}

/// A new node, and the state of its queue immediately afterward.
pub(crate) struct CreatedNode {
    pub(crate) path: String,
    pub(crate) snapshot: Result<Snapshot, ZkError>,
}

pub(crate) struct Snapshot {
    pub(crate) zxid: i64,
    pub(crate) children: Children,
    /// Whether the key's shard slot was open.
    pub(crate) is_open: bool,
}

/// A new node may need a read. Its caller waits for that, so that it doesn't delay the rest of the batch.
pub(crate) type ChangeResult = Result<Option<BoxFuture<'static, CreatedNode>>, ZkError>;

/// The maximum number of unbatched changes in flight.
const MAX_UNBATCHED: usize = 4;

pub(crate) fn batches(ensemble: &Arc<Ensemble>) -> Arc<Batches<Change, ChangeResult>> {
    let runtime = ensemble.runtime();
    let ensemble = Arc::clone(ensemble);
    let may_write = Arc::new(AtomicBool::new(true));
    Batches::new(runtime, MAX_UNBATCHED, move |changes| {
        send_eagerly(send(Arc::clone(&ensemble), Arc::clone(&may_write), changes))
    })
}

/// Creates the batcher that lets many cleanups share one quorum check. The check starts after all of them have
/// requested it.
pub(crate) fn quorum_checks(runtime: Handle) -> Arc<Batches<Arc<Connection>, Result<(), ZkError>>> {
    Batches::new(runtime, 1, |connections: Vec<Arc<Connection>>| {
        Box::pin(async move {
            let connection = &connections[0];
            let is_same_connection = connections.iter().all(|other| Arc::ptr_eq(other, connection));
            let result = if is_same_connection { Some(connection.check_quorum().await) } else { None };
            result.map(|result| vec![result; connections.len()])
        })
    })
}

/// Adds the operations of `changes`, and returns for each whether it writes to a queue.
fn add_all(
    writer: &mut MultiWriter<'_>,
    changes: &[Change],
    acls: Acls<'_>,
    writes: bool,
) -> Result<Vec<bool>, ZkError> {
    let ephemeral = CreateMode::EphemeralSequential.with_acls(acls);
    let container = CreateMode::Container.with_acls(acls);
    let mut is_write = Vec::with_capacity(2 * changes.len());
    for change in changes {
        is_write.push(false);
        match &change.node {
            NodeChange::Delete(path) => writer.add_delete(path, None)?,
            NodeChange::Create { stem, data, queue, is_new: true } => {
                is_write.push(false);
                writer.add_create(queue, &[], &container)?;
                writer.add_create(stem, data, &ephemeral)?;
            }
            NodeChange::Create { stem, data, queue, is_new: false } => {
                writer.add_create(stem, data, &ephemeral)?;
                if writes {
                    is_write.push(true);
                    writer.add_set_data(queue, &[], None)?;
                }
            }
        }
    }
    Ok(is_write)
}

/// A property of a new node, which is either known from the batch's response or still being read.
enum Lookup<T, F> {
    Known(T),
    Pending(F),
}

async fn send(
    ensemble: Arc<Ensemble>,
    may_write: Arc<AtomicBool>,
    changes: Vec<Change>,
) -> Option<Vec<ChangeResult>> {
    let connection = Arc::clone(&changes[0].connection);
    // The session has moved to another connection in the meantime.
    if changes.iter().any(|change| !Arc::ptr_eq(&change.connection, &connection)) {
        return None;
    }
    let count = changes.len();
    let fail_all = |error: ZkError| Some((0..count).map(|_| Err(error.clone())).collect());
    let client = match connection.client() {
        Ok(client) => client,
        Err(error) => return fail_all(error),
    };
    let mut writer = client.new_multi_writer();
    let writes = may_write.load(Ordering::Relaxed);
    let is_write = add_all(&mut writer, &changes, ensemble.acls(), writes).ok()?;
    // Without the writes, the listings are pipelined. The server executes the requests of a connection in order.
    let list = |change: &Change| match &change.node {
        NodeChange::Create { queue, is_new: false, .. } if !writes => {
            Some(connection.start_listing(&client, queue))
        }
        _ => None,
    };
    let (written, listed) =
        connection.send(|| (writer.commit(), changes.iter().map(list).collect::<Vec<_>>()));
    let mut results = match connection.response(async { Ok(written.await) }).await {
        Ok(Ok(results)) => results.into_iter(),
        Ok(Err(MultiWriteError::OperationFailed { index, source })) => {
            let is_denied = source == ZkError::NoAuth && is_write.get(index) == Some(&true);
            may_write.fetch_and(!is_denied, Ordering::Relaxed);
            return None;
        }
        Ok(Err(MultiWriteError::RequestFailed { source })) | Err(source) => return fail_all(source),
    };
    let start_reads = |(change, listed): (&Change, Option<_>)| {
        let first = results.next()?;
        let NodeChange::Create { queue, is_new, .. } = &change.node else { return None };
        let second = (*is_new || writes).then(|| results.next()).flatten();
        let created_at = |stat: Stat| (!stat.is_invalid()).then_some(stat.czxid);
        let (path, zxid, is_only_node) = match (first, second) {
            // All changes of a transaction have the same zxid.
            (MultiWriteResult::Create { stat, .. }, Some(MultiWriteResult::Create { path, .. })) => {
                (path, created_at(stat), true)
            }
            (MultiWriteResult::Create { path, .. }, Some(MultiWriteResult::SetData { stat })) => {
                (path, Some(stat.mzxid), stat.num_children == 1)
            }
            (MultiWriteResult::Create { path, stat }, _) => (path, created_at(stat), false),
            _ => return None,
        };
        let zxid = zxid.map_or_else(|| Lookup::Pending(client.check_stat(&path)), Lookup::Known);
        let children = if is_only_node {
            Lookup::Known(Children::from([path[queue.len() + 1..].to_owned()]))
        } else {
            Lookup::Pending((
                queue.clone(),
                listed.unwrap_or_else(|| connection.start_listing(&client, queue)),
            ))
        };
        Some((path, zxid, children))
    };
    let reads: Vec<_> = connection.send(|| changes.iter().zip(listed).map(start_reads).collect());
    let mut responses = Vec::with_capacity(count);
    for created in reads {
        let Some((path, zxid, children)) = created else {
            responses.push(Ok(None));
            continue;
        };
        let connection = Arc::clone(&connection);
        let snapshot = async move {
            let zxid = match zxid {
                Lookup::Known(value) => value,
                Lookup::Pending(read) => connection.response(read).await?.ok_or(ZkError::NoNode)?.czxid,
            };
            let children = match children {
                Lookup::Known(value) => value,
                Lookup::Pending((queue, listing)) => connection.children(&queue, listing).await?,
            };
            Ok(Snapshot { zxid, children, is_open: true })
        };
        responses.push(Ok(Some(snapshot.map(|snapshot| CreatedNode { path, snapshot }).boxed())));
    }
    Some(responses)
}
