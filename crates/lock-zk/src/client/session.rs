//! A session, which outlives the connections that carry it.

use std::{
    fmt,
    future::{Future, pending, poll_fn},
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use lock_core::{
    Key, LossReason, Result,
    backend::{Batches, BootInstant, BoxFuture, LeaseTiming, Renewal, Unbatched, Validity, runtime_ended},
};
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
};
use zookeeper_client::Error as ZkError;

use crate::{
    client::{
        Ensemble,
        batch::{self, Change, Changed, NodeChange},
        connection::Connection,
        tickets::SessionTickets,
    },
    error,
};

/// A ZooKeeper session. If it is dropped, it expires on the servers after its timeout.
pub struct Session {
    ensemble: Arc<Ensemble>,
    granted: Duration,
    /// Until when the servers certainly keep the session, by the last vote.
    validity: Arc<Validity>,
    carrier: watch::Receiver<Carrier>,
    /// Nodes that claims make, and nodes that are deleted when locks are released. A request is of one session, and so
    /// is a batch.
    batches: Arc<Batches<Change, Changed>>,
    votes: Arc<Batches<Arc<Connection>, Result<(), ZkError>>>,
    pub(crate) tickets: SessionTickets,
    /// The task that drives connections. The task ends when this value is dropped.
    task: Mutex<JoinSet<()>>,
}

#[derive(Clone)]
enum Carrier {
    Connection(Arc<Connection>),
    Awaited,
    /// No connection, ever again. The last connection, if there is one, can still end the session at the servers.
    None(Option<Arc<Connection>>),
}

impl Session {
    pub(crate) async fn open(ensemble: &Arc<Ensemble>) -> Result<Self> {
        let sent = BootInstant::now();
        let connection = Arc::new(ensemble.open().await?);
        let granted = connection.granted();
        let validity = Arc::new(Validity::until(sent.after(LeaseTiming::relayed(granted))));
        let (sender, carrier) = watch::channel(Carrier::Connection(Arc::clone(&connection)));
        let mut task = JoinSet::new();
        task.spawn_on(
            carry(Arc::clone(ensemble), connection, Arc::clone(&validity), sender),
            &ensemble.runtime(),
        );
        Ok(Self {
            ensemble: Arc::clone(ensemble),
            granted,
            validity,
            carrier,
            batches: batch::batches(ensemble),
            votes: batch::votes(ensemble.runtime()),
            tickets: SessionTickets::default(),
            task: Mutex::new(task),
        })
    }

    pub(crate) fn certain(&self) -> Duration {
        LeaseTiming::relayed(self.granted)
    }

    /// Returns for how long the servers keep the session without hearing from the client.
    pub(crate) fn granted(&self) -> Duration {
        self.granted
    }

    pub(crate) fn is_certain(&self) -> bool {
        self.validity.is_valid()
    }

    /// Returns the connection that carries the session. Waits while another connection is being opened.
    pub(crate) async fn connection(&self) -> Result<Arc<Connection>> {
        let mut carrier = self.carrier.clone();
        let carried = carrier.wait_for(|carrier| !matches!(carrier, Carrier::Awaited)).await;
        let carried = carried.map(|carrier| carrier.clone());
        match carried {
            Ok(Carrier::None(_)) => Err(error::session_over(self.ensemble.addresses())),
            // If the runtime has ended, the task ended with it, and could not report that.
            Ok(Carrier::Connection(connection)) if self.carrier.has_changed().is_ok() => Ok(connection),
            _ => Err(runtime_ended()),
        }
    }

    /// Changes a queue in one request with changes of other queues, unless little else is under way.
    pub(crate) async fn change_with_others(
        &self,
        connection: &Arc<Connection>,
        key: &Key,
        node: impl FnOnce() -> NodeChange,
    ) -> Result<Changed, Unbatched<'_, Change, Changed>> {
        self.batches
            .submit(Some(key.as_str()), || Change { connection: Arc::clone(connection), node: node() })
            .await
    }

    /// Waits for a vote that begins now or later, which others may share.
    pub(crate) async fn vote_with_others(&self, connection: &Arc<Connection>) -> Result<(), ZkError> {
        match self.votes.submit(None, || Arc::clone(connection)).await {
            Ok(voted) => voted,
            Err(_alone) => connection.vote().await,
        }
    }

    /// Asks for a vote.
    ///
    /// Gives the connection up if votes have had no answer for too long. The server may have lost its leader, though it
    /// still answers the client library.
    pub(crate) async fn keep_alive(&self) -> Result<Renewal> {
        let connection = match self.connection().await {
            Err(_) if matches!(&*self.carrier.borrow(), Carrier::None(_)) => return Ok(Renewal::NotOwner),
            connection => connection?,
        };
        let sent = BootInstant::now();
        let patience = self.ensemble.patience(self.granted);
        if connection.unanswered().is_some_and(|since| sent.since(since) > patience) {
            connection.give_up();
        }
        let voted = connection.vote().await;
        voted.map_err(|error| error::of_request(error, self.ensemble.target()))?;
        self.validity.extend(sent.after(self.certain()));
        Ok(Renewal::Extended(self.certain()))
    }

    pub(crate) fn over(&self) -> BoxFuture<'static, ()> {
        let mut carrier = self.carrier.clone();
        Box::pin(async move {
            if carrier.wait_for(|carrier| matches!(carrier, Carrier::None(_))).await.is_err() {
                pending().await
            }
        })
    }

    pub(crate) async fn close(&self) {
        // Two tasks must not drive a connection at once.
        self.task.lock().await.shutdown().await;
        let carrier = self.carrier.borrow().clone();
        if let Carrier::Connection(connection) | Carrier::None(Some(connection)) = carrier {
            connection.close().await;
        }
    }
}

/// Drives a session over one connection after another, until the session is over.
///
/// A session that is no longer certain is not driven any more: the servers hear nothing from the client, and end the
/// session.
async fn carry(
    ensemble: Arc<Ensemble>,
    mut connection: Arc<Connection>,
    validity: Arc<Validity>,
    carrier: watch::Sender<Carrier>,
) {
    let granted = connection.granted();
    let left = loop {
        while_valid(&validity, connection.drive()).await;
        if !validity.is_valid() {
            // Nobody drives the connection any more, and requests would wait for their answers for ever.
            connection.give_up();
            break Some(connection);
        }
        tracing::debug!(?connection, "the connection was interrupted; moving its session to a new one");
        carrier.send_replace(Carrier::Awaited);
        let moved = while_valid(&validity, ensemble.move_session(connection.session(), granted)).await;
        let Some(moved) = moved.flatten() else { break None };
        connection = Arc::new(moved);
        carrier.send_replace(Carrier::Connection(Arc::clone(&connection)));
    };
    validity.end(LossReason::SessionEnded);
    carrier.send_replace(Carrier::None(left));
}

/// Polls `work` as long as `validity` lasts. Reads the clock before each poll, since timers may fire late after the
/// process was stopped.
async fn while_valid<T>(validity: &Validity, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let work = poll_fn(|context| match validity.is_valid() {
        true => work.as_mut().poll(context).map(Some),
        false => Poll::Ready(None),
    });
    tokio::select! {
        biased;
        () = validity.ended() => None,
        done = work => done,
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("granted", &self.granted).finish_non_exhaustive()
    }
}
