//! Reads and watches the nodes of a semaphore.
//!
//! A waiting locker uses a persistent watch, because a one-shot watch would make every waiter list all nodes after
//! every change. The client library doesn't restore such a watch, so it is set again on each connection.

use std::{collections::HashSet, convert::Infallible, pin::pin, sync::Arc};

use futures_util::{FutureExt, StreamExt, future::try_join_all, stream::FuturesUnordered};
use lock_core::{
    Error, ErrorKind, Result,
    backend::{OwnerId, PermitChange, PermitMirror, PermitRecord, PermitRecordKind},
};
use zookeeper_client::{
    AddWatchMode, Client, Error as ZkError, EventType, PersistentWatcher, Stat, WatchedEvent,
};

use crate::{client::connection::Connection, protocol::permit_names::Child, store::ZkStore};

impl ZkStore {
    /// Returns the records of the semaphore whose node is `parent`, including every change from before the call.
    pub(super) async fn read_permits(
        &self,
        connection: &Connection,
        parent: &str,
    ) -> Result<Vec<PermitRecord>, ZkError> {
        let client = connection.client()?;
        let (synced, listed) = connection.send(|| (client.sync(parent), client.list_children(parent)));
        connection.response(synced).await?;
        let children: Vec<(String, Child)> = parse_children(connection.response(listed).await)?;
        let mut offered: HashSet<OwnerId> = HashSet::new();
        let mut blockers: Vec<(usize, String)> = self.blockers.of(parent);
        for (_, child) in &children {
            let Child::Marker { index, owner, ticket } = *child else { continue };
            offered.extend(ticket);
            let is_marked =
                |(blocked, path): &(usize, String)| *blocked == index && path.contains(&owner.to_string());
            if let Some(position) = blockers.iter().position(is_marked) {
                self.blockers.remove(parent, index, &blockers.swap_remove(position).1);
            }
        }
        // A caller must not occupy one permit with its marker and another with its ticket.
        let mut records: Vec<PermitRecord> = children
            .into_iter()
            .filter(|(_, child)| !matches!(child, Child::Ticket { id, .. } if offered.contains(id)))
            .map(|(name, child)| child.record(name))
            .collect();
        let nodes: Vec<Option<Stat>> =
            try_join_all(blockers.iter().map(|(_, path)| connection.response(client.check_stat(path))))
                .await?;
        for ((index, path), node) in blockers.into_iter().zip(nodes) {
            match node {
                Some(_) => records.push(held(index, path)),
                None => self.blockers.remove(parent, index, &path),
            }
        }
        Ok(records)
    }

    /// Keeps `mirror` up to date until the connection breaks.
    pub(super) async fn watch_permits(
        &self,
        connection: &Connection,
        parent: &str,
        mirror: &PermitMirror,
    ) -> Result<Infallible, ZkError> {
        let client = connection.client()?;
        let (watched, listed) = connection
            .send(|| (client.watch(parent, AddWatchMode::PersistentRecursive), client.list_children(parent)));
        let mut watcher: PersistentWatcher = connection.response(watched).await?;
        let children: Vec<(String, Child)> = parse_children(connection.response(listed).await)?;
        mirror.replace(children.into_iter().map(|(name, child)| child.record(name)).collect());
        let mut additions = self.blockers.additions();
        let mut deletions = FuturesUnordered::new();
        let mut blockers: HashSet<String> = HashSet::new();
        loop {
            tokio::select! {
                biased;
                Ok(()) = additions.changed() => {
                    for (index, path) in self.blockers.of(parent) {
                        if blockers.insert(path.clone()) {
                            mirror.apply(vec![PermitChange::Added(held(index, path.clone()))]);
                            deletions.push(async move { connection.deleted(&path).await.map(|()| (index, path)) });
                        }
                    }
                }
                Some(deleted) = deletions.next() => {
                    let (index, path): (usize, String) = deleted?;
                    blockers.remove(&path);
                    self.blockers.remove(parent, index, &path);
                    mirror.apply(vec![PermitChange::Removed(path)]);
                }
                event = connection.response(watcher.changed().map(Ok)) => {
                    mirror.apply(change(parent, &event?)?.into_iter().collect());
                }
            }
        }
    }

    /// Fails if the servers are too old for persistent watches.
    ///
    /// Such a server closes the connection after a request that it doesn't know, so the first call checks on a separate
    /// connection. If that check fails, the watch itself will show whether it is supported.
    pub(super) async fn check_persistent_watches(&self) -> Result<()> {
        match self.has_persistent_watches.get_or_try_init(|| self.probe_version()).await {
            Ok(true) => {}
            Ok(false) => {
                let message = "waiting for a semaphore with more than 64 permits requires ZooKeeper 3.6 or \
                                     newer; upgrade the servers, or use fewer permits";
                return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
            }
            Err(error) => tracing::debug!(%error, "cannot check whether the servers have persistent watches"),
        }
        Ok(())
    }

    /// Returns whether the servers know a request that was added in 3.6, like persistent watches.
    async fn probe_version(&self) -> Result<bool> {
        let probe: Connection = self.ensemble.open().await?;
        let response: Result<Vec<String>, ZkError> = async {
            let client: Arc<Client> = probe.client()?;
            let mut response = pin!(client.list_ephemerals("/"));
            let driven = probe.drive_until(response.as_mut().map(Ok)).await;
            // The response can arrive together with the end of the connection.
            driven.unwrap_or_else(|error| response.now_or_never().unwrap_or(Err(error)))
        }
        .await;
        self.ensemble.close(probe);
        match response {
            Ok(_) => Ok(true),
            Err(ZkError::Unimplemented) => Ok(false),
            Err(error) => Err(self.classify(error)),
        }
    }
}

fn parse_children(listed: Result<Vec<String>, ZkError>) -> Result<Vec<(String, Child)>, ZkError> {
    match listed {
        Err(ZkError::NoNode) => Ok(Vec::new()),
        names => names.map(Child::parse_all),
    }
}

fn held(index: usize, path: String) -> PermitRecord {
    PermitRecord { name: path, kind: PermitRecordKind::Held(index) }
}

/// Returns the change that `event` reports, if it concerns a child of `parent`.
fn change(parent: &str, event: &WatchedEvent) -> Result<Option<PermitChange>, ZkError> {
    let name: Option<&str> = event.path.strip_prefix(parent).and_then(|rest| rest.strip_prefix('/'));
    Ok(match (event.event_type, name) {
        // The watcher must not be polled again, because it panics once the session is closed.
        (EventType::Session, _) => return Err(ZkError::ConnectionLoss),
        (EventType::NodeCreated, Some(name)) => {
            Child::parse(name).map(|child| PermitChange::Added(child.record(name.to_owned())))
        }
        (EventType::NodeDeleted, Some(name)) => Some(PermitChange::Removed(name.to_owned())),
        _ => None,
    })
}
