//! Transactions of many claims in a single request.
//!
//! A batch is a transaction without conditions, whose operations are the transactions of the claims. etcd checks the
//! conditions of all of them before it executes the first, and gives all changes the same revision. So each must
//! concern another queue; see [`Batches`].
//!
//! In many versions, etcd checks neither the rights of a user nor the room in the database for a transaction that is
//! part of another. It does check the operations for the case that the conditions fail, which never happens without
//! conditions. So a batch names there what its parts read and write.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use etcd_client::{DeleteOptions, Txn, TxnOp, TxnOpResponse};
use lock_core::{
    Key,
    backend::{Batches, Effect},
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time};

use crate::{
    client::endpoints::{Reply, Servers},
    protocol::{names::queue_of, txn::Answered},
};

/// A transaction that concerns a single queue, and may go out with others.
pub(crate) struct Part {
    pub(crate) entry: String,
    /// Makes the transaction for the name of the entry. The client library consumes what it sends, and to copy a
    /// transaction costs as much as to make it, so it is made only then.
    pub(crate) make: Box<dyn Fn(&str) -> Txn + Send + Sync>,
    pub(crate) writes: bool,
    /// Set before the transaction is sent.
    pub(crate) is_sent: Option<Arc<AtomicBool>>,
}

impl Part {
    pub(crate) fn transaction(&self) -> Txn {
        (self.make)(&self.entry)
    }

    pub(crate) fn set_sent(&self) {
        self.is_sent.iter().for_each(|sent| sent.store(true, Ordering::Release));
    }
}

/// How many transactions go out alone.
const MOST_ALONE: usize = 4;

/// For how long a key that was denied to the user stays out of batches, since etcd refuses a batch as a whole.
const DENIED_FOR: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct DeniedKeys(Mutex<HashMap<Key, Instant>>);

impl DeniedKeys {
    pub(crate) fn has(&self, key: &Key) -> bool {
        self.0.lock().get(key).is_some_and(is_recent)
    }

    pub(crate) fn note(&self, key: &Key) {
        let mut keys = self.0.lock();
        keys.retain(|_, denied| is_recent(denied));
        keys.insert(key.clone(), Instant::now());
    }
}

fn is_recent(denied: &Instant) -> bool {
    denied.elapsed() < DENIED_FOR
}

/// Makes batches that `servers` are asked for. `unused` is a name that no key has, and that each user of locks may
/// write.
pub(crate) fn batches(
    servers: &Arc<Servers>,
    runtime: &Handle,
    limit: Duration,
    unused: String,
) -> Arc<Batches<Arc<Part>, Reply<Answered>>> {
    let (servers, unused) = (Arc::clone(servers), Arc::<str>::from(unused));
    Batches::new(runtime.clone(), MOST_ALONE, move |parts: Vec<Arc<Part>>| {
        let (servers, unused) = (Arc::clone(&servers), Arc::clone(&unused));
        parts.iter().for_each(|part| part.set_sent());
        Box::pin(async move {
            match &*parts {
                [part] => Some(vec![send_one(&servers, || part.transaction()).await]),
                parts => send(&servers, parts, &unused, limit).await,
            }
        })
    })
}

fn together(parts: &[Arc<Part>], unused: &str) -> Txn {
    let mut never = Vec::with_capacity(parts.len() + 1);
    if parts.iter().any(|part| part.writes) {
        never.push(TxnOp::put(unused, "", None));
    }
    // To delete keys and be told what they were takes the right to read and to write.
    let told = || DeleteOptions::new().with_prefix().with_prev_key();
    never.extend(parts.iter().map(|part| TxnOp::delete(queue_of(&part.entry), Some(told()))));
    let parts: Vec<_> = parts.iter().map(|part| TxnOp::txn(part.transaction())).collect();
    Txn::new().and_then(parts).or_else(never)
}

pub(crate) async fn send_one(servers: &Arc<Servers>, transaction: impl Fn() -> Txn) -> Reply<Answered> {
    servers.transact(transaction).await.map(Answered::from)
}

/// Sends a batch. If etcd refuses it, a single part may be the cause, so each is to go out alone.
async fn send(
    servers: &Arc<Servers>,
    parts: &[Arc<Part>],
    unused: &str,
    limit: Duration,
) -> Option<Vec<Reply<Answered>>> {
    // The callers wait no longer than this, and the next batch should not wait for servers that do not answer.
    let sending = time::timeout(limit, send_one(servers, || together(parts, unused)));
    let reply = sending.await.unwrap_or_else(|_| Reply::no_response(limit, servers.present_name()));
    match &reply.result {
        Ok(Answered { answer, revision }) => {
            let answers = answer.op_responses().into_iter().filter_map(|response| match response {
                TxnOpResponse::Txn(answer) => Some(reply.with(Ok(Answered { answer, revision: *revision }))),
                _ => None,
            });
            Some(answers.collect())
        }
        // To send each part again would be no help, and would double the load of a server that has too much.
        Err(failure) if !failure.is_of_some_parts() => {
            Some(parts.iter().map(|_| reply.with(Err(failure.clone()))).collect())
        }
        Err(_) if reply.effect == Effect::None => None,
        // The refusal is of a single part, and an earlier copy of the others may be executed.
        Err(_) => Some(parts.iter().map(|_| Reply::no_response(limit, servers.present_name())).collect()),
    }
}
