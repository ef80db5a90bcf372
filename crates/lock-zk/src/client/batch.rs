//! Nodes of many queues that a single request makes and deletes.
//!
//! The servers vote once for all changes of a batch, and make all or none of them. If a change is impossible, each
//! goes out alone.
//!
//! A batch also sets the empty data of each queue that gets a node. The answer to that tells the number of the
//! transaction, which some versions do not tell for a new node, such as 3.8.0, and how many nodes the queue has. So
//! only a claim that is not alone in its queue needs a read, which would wait behind all later batches. A user who may
//! not write to the queues reads for each claim.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use lock_core::backend::{Batches, send_eagerly};
use tokio::runtime::Handle;
use zookeeper_client::{Acls, CreateMode, Error as ZkError, MultiWriteError, MultiWriteResult, MultiWriter};

use crate::client::{Ensemble, connection::Connection};

pub(crate) struct Change {
    pub(crate) connection: Arc<Connection>,
    pub(crate) node: NodeChange,
}

pub(crate) enum NodeChange {
    /// Make a node with this data at the end of `queue`, whose path begins with `stem`.
    Make {
        stem: String,
        data: Vec<u8>,
        queue: String,
    },
    Delete(String),
}

/// A node that was made, and what the servers showed right after.
pub(crate) struct Made {
    pub(crate) path: String,
    pub(crate) seen: Result<Seen, ZkError>,
}

pub(crate) struct Seen {
    pub(crate) transaction: i64,
    pub(crate) children: Vec<String>,
    /// Whether the slot of the key was open then.
    pub(crate) is_open: bool,
}

pub(crate) type Changed = Result<Option<Made>, ZkError>;

/// How many changes go out alone.
const MOST_ALONE: usize = 4;

pub(crate) fn batches(ensemble: &Arc<Ensemble>) -> Arc<Batches<Change, Changed>> {
    let (runtime, ensemble) = (ensemble.runtime(), Arc::clone(ensemble));
    let may_write = Arc::new(AtomicBool::new(true));
    Batches::new(runtime, MOST_ALONE, move |changes| {
        send_eagerly(send(Arc::clone(&ensemble), Arc::clone(&may_write), changes))
    })
}

/// Makes votes that many undos share. A vote begins after all undos that share it.
pub(crate) fn votes(runtime: Handle) -> Arc<Batches<Arc<Connection>, Result<(), ZkError>>> {
    Batches::new(runtime, 1, |connections: Vec<Arc<Connection>>| {
        Box::pin(async move {
            let connection = &connections[0];
            let is_one = connections.iter().all(|other| Arc::ptr_eq(other, connection));
            let voted = if is_one { Some(connection.vote().await) } else { None };
            voted.map(|voted| vec![voted; connections.len()])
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
    let mut is_write = Vec::with_capacity(2 * changes.len());
    for change in changes {
        is_write.push(false);
        match &change.node {
            NodeChange::Delete(path) => writer.add_delete(path, None)?,
            NodeChange::Make { stem, data, queue } => {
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

/// Something about a new node: the answer to its batch has told it, or a read is under way.
enum Fact<T, F> {
    Told(T),
    Asked(F),
}

async fn send(
    ensemble: Arc<Ensemble>,
    may_write: Arc<AtomicBool>,
    changes: Vec<Change>,
) -> Option<Vec<Changed>> {
    let connection = Arc::clone(&changes[0].connection);
    // The session has moved to another connection meanwhile.
    if changes.iter().any(|change| !Arc::ptr_eq(&change.connection, &connection)) {
        return None;
    }
    let count = changes.len();
    let failed = |error: ZkError| Some((0..count).map(|_| Err(error.clone())).collect());
    let client = match connection.client() {
        Ok(client) => client,
        Err(error) => return failed(error),
    };
    let (mut writer, writes) = (client.new_multi_writer(), may_write.load(Ordering::Relaxed));
    let is_write = add_all(&mut writer, &changes, ensemble.acls(), writes).ok()?;
    // Without the writes, the queues are listed at once: the server executes the requests of a connection in order.
    let list = |change: &Change| match &change.node {
        NodeChange::Make { queue, .. } if !writes => Some(client.list_children(queue)),
        _ => None,
    };
    let (written, listed) =
        connection.send(|| (writer.commit(), changes.iter().map(list).collect::<Vec<_>>()));
    let mut results = match connection.answer(async { Ok(written.await) }).await {
        Ok(Ok(results)) => results.into_iter(),
        Ok(Err(MultiWriteError::OperationFailed { index, source })) => {
            let is_denied = source == ZkError::NoAuth && is_write.get(index) == Some(&true);
            may_write.fetch_and(!is_denied, Ordering::Relaxed);
            return None;
        }
        Ok(Err(MultiWriteError::RequestFailed { source })) | Err(source) => return failed(source),
    };
    let look = |(change, listed): (&Change, Option<_>)| {
        let (MultiWriteResult::Create { path, stat }, NodeChange::Make { queue, .. }) =
            (results.next()?, &change.node)
        else {
            return None;
        };
        let (transaction, is_alone) = match writes.then(|| results.next()).flatten() {
            Some(MultiWriteResult::SetData { stat }) => (Some(stat.mzxid), stat.num_children == 1),
            _ => ((!stat.is_invalid()).then_some(stat.czxid), false),
        };
        let transaction = transaction.map_or_else(|| Fact::Asked(client.check_stat(&path)), Fact::Told);
        let children = if is_alone {
            Fact::Told(vec![path[queue.len() + 1..].to_owned()])
        } else {
            Fact::Asked(listed.unwrap_or_else(|| client.list_children(queue)))
        };
        Some((path, transaction, children))
    };
    let looked: Vec<_> = connection.send(|| changes.iter().zip(listed).map(look).collect());
    let mut answers = Vec::with_capacity(count);
    for made in looked {
        let Some((path, transaction, children)) = made else {
            answers.push(Ok(None));
            continue;
        };
        let seen = async {
            let transaction = match transaction {
                Fact::Told(told) => told,
                Fact::Asked(asked) => connection.answer(asked).await?.ok_or(ZkError::NoNode)?.czxid,
            };
            let children = match children {
                Fact::Told(told) => told,
                Fact::Asked(asked) => connection.answer(asked).await?,
            };
            Ok(Seen { transaction, children, is_open: true })
        };
        answers.push(Ok(Some(Made { path, seen: seen.await })));
    }
    Some(answers)
}
