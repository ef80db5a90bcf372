//! Slots on ZooKeeper: a marker as the name of a node, and copies of holds as nodes that no session owns.

pub(crate) mod markers;
mod text_node;

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use lock_core::{
    Error, FencingToken, Key, Locker, Options, Result,
    backend::{Claim, Effect, Queued},
    movable::{Epoch, Marker, MovableQueue, OpenEpochs, Slot, SlotHold, SlotStore},
};
use zookeeper_client::{Client, CreateMode, Error as ZkError};

use crate::{
    Target, ZkLocker, ZkStore,
    client::{
        connection::{ANY_VERSION, Connection},
        session::Session,
    },
    protocol::{names::EntryName, slot::foreign},
    store::QueueEntry,
};

pub use self::text_node::TextNode;

/// How many requests of a census, or for copies, are under way at once.
const AT_ONCE: usize = 128;

impl ZkLocker {
    /// Connects like [`connect`](Self::connect), but to one shard of a sharded lock space. A key is granted only while
    /// its shard slot is open here. Applications use `lock-sharded` instead of calling this.
    ///
    /// # Errors
    ///
    /// As [`connect`](Self::connect).
    ///
    /// # Cancel safety
    ///
    /// As [`connect`](Self::connect).
    pub async fn connect_movable<T>(target: T, options: Options) -> Result<Self>
    where
        T: TryInto<Target>,
        Error: From<T::Error>,
    {
        let mut store = ZkStore::new(target.try_into()?, &options)?;
        store.prefix = store.prefix.by_slot();
        let queued = Queued::connect_movable(store, &options).await?;
        queued.store().check_servers().await?;
        Ok(Self(Locker::new(queued)))
    }
}

impl ZkStore {
    /// Returns whether a key in `slot` may just have been denied because a migration has copied a held lock here.
    #[doc(hidden)]
    #[deprecated = "use `MovableBackend::may_have_copies`, which takes the slot's last known state into \
                    account"]
    #[must_use]
    pub fn may_have_copies(&self, slot: Slot) -> bool {
        let _ = slot;
        true
    }

    /// Returns the transaction that sealed `slot`; `None` if the slot is not sealed.
    async fn sealed_by(&self, connection: &Connection, client: &Client, slot: Slot) -> Result<Option<i64>> {
        let is_seal = |(of, marker): &(Slot, Marker)| *of == slot && matches!(marker, Marker::Sealed { .. });
        let Some((_, seal)) = self.read_markers(connection).await?.into_iter().find(is_seal) else {
            return Ok(None);
        };
        let node = connection.answer(client.check_stat(&self.prefix.marker(slot, &seal))).await;
        Ok(node.map_err(|error| self.failed(error))?.map(|node| node.czxid))
    }

    /// Returns the possible holds of a queue. An entry that was made after the slot was `sealed` is no hold, since its
    /// claim finds the slot sealed.
    async fn holds_in(
        &self,
        connection: &Connection,
        client: &Client,
        queue: &str,
        sealed: Option<i64>,
    ) -> Result<Vec<SlotHold>> {
        let name = queue.rsplit('/').next().unwrap_or_default();
        let key = Key::from_percent_encoded(name).ok_or_else(|| foreign(queue))?;
        loop {
            let mut entries = Vec::new();
            for child in self.list(connection, client, queue).await? {
                entries.extend(EntryName::parse(&child)?);
            }
            let (numbered, others): (Vec<_>, Vec<_>) =
                entries.into_iter().partition(EntryName::keeps_its_name);
            let hold = |other: &EntryName| {
                let (owner, token, copy) = other.told().ok_or_else(|| foreign(other.as_str()))?;
                Ok(SlotHold { key: key.clone(), owner, token, copy })
            };
            let first =
                numbered.into_iter().reduce(|one, other| if one.lead_over(&other) > 0 { one } else { other });
            let Some(first) = first.filter(|_| others.is_empty()) else {
                return others.iter().map(hold).collect();
            };
            let path = format!("{queue}/{}", first.as_str());
            match connection.answer(client.get_data(&path)).await {
                Ok((_, node)) if sealed.is_some_and(|sealed| node.czxid > sealed) => return Ok(Vec::new()),
                Ok((data, node)) => {
                    let token = token_of(&first, &String::from_utf8_lossy(&data), node.czxid);
                    let (owner, token) = first.owner().zip(token).ok_or_else(|| foreign(&path))?;
                    return Ok(vec![SlotHold { key, owner, token, copy: None }]);
                }
                Err(ZkError::NoNode) => {}
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    /// Makes a copy, unless the copy exists. Returns `false` if the slot does not prepare.
    async fn put_copy(
        &self,
        connection: &Connection,
        client: &Client,
        preparing: &str,
        copy: &SlotHold,
    ) -> Result<bool> {
        let Some(name) = crate::protocol::copy_names::copy(copy) else { return Ok(true) };
        let (queue, persistent) =
            (self.prefix.queue(&copy.key), CreateMode::Persistent.with_acls(self.ensemble.acls()));
        loop {
            if !self.make_queue(connection, client, &queue).await? {
                return Ok(false);
            }
            let put = connection.multi(|changes| {
                changes.add_check_version(preparing, ANY_VERSION)?;
                changes.add_create(&format!("{queue}/{name}"), &[], &persistent)
            });
            match put.await.map_err(|error| self.failed(error))? {
                None | Some((1, ZkError::NodeExists)) => return Ok(true),
                Some((0, ZkError::NoNode)) => return Ok(false),
                // The servers may remove an empty queue at any time.
                Some((_, ZkError::NoNode)) => {}
                Some((_, error)) => return Err(self.failed(error)),
            }
        }
    }
}

/// Returns the token of a hold, which the transaction `made` brought into its queue; `None` if the node is not ours.
pub(crate) fn token_of(name: &EntryName, data: &str, made: i64) -> Option<FencingToken> {
    if !name.keeps_its_name() {
        return Some(name.told()?.1);
    }
    let epoch = data.strip_prefix("epoch:")?.parse().ok()?;
    Epoch::new(epoch)?.token(FencingToken::new(u64::try_from(made).ok()?)).ok()
}

impl SlotStore for ZkStore {
    async fn identity(&self) -> Result<String> {
        let (connection, client) = self.asked().await?;
        let path = self.prefix.identity();
        loop {
            match connection.answer(client.get_data(&path)).await {
                Ok((id, _)) => {
                    let id = String::from_utf8_lossy(&id).into_owned();
                    return Ok(format!("ZooKeeper ensemble {id}, prefix {}", self.prefix.slots()));
                }
                Err(ZkError::NoNode) => {}
                Err(error) => return Err(self.failed(error)),
            }
            let persistent = CreateMode::Persistent.with_acls(self.ensemble.acls());
            let id = format!("{:032x}", rand::random::<u128>());
            match connection.answer(client.create(&path, id.as_bytes(), &persistent)).await {
                Ok(_) | Err(ZkError::NodeExists) => {}
                Err(ZkError::NoNode) => self.make_directories(&connection, &client).await?,
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    async fn markers(&self) -> Result<Vec<(Slot, Marker)>> {
        let (connection, _) = self.asked().await?;
        self.read_markers(&connection).await
    }

    async fn marker(&self, slot: Slot) -> Result<Option<Marker>> {
        let markers = self.markers().await?;
        Ok(markers.into_iter().find(|(of, _)| *of == slot).map(|(_, marker)| marker))
    }

    async fn change_marker(&self, slot: Slot, from: Option<&Marker>, to: &Marker) -> Result<bool> {
        let (connection, client) = self.asked().await?;
        let persistent = CreateMode::Persistent.with_acls(self.ensemble.acls());
        loop {
            let changed = connection.multi(|changes| {
                match from {
                    Some(from) => changes.add_delete(&self.prefix.marker(slot, from), None)?,
                    // The node of the slot is made with the first marker, and never deleted.
                    None => changes.add_create(&self.prefix.slot(slot), &[], &persistent)?,
                }
                changes.add_create(&self.prefix.marker(slot, to), &[], &persistent)
            });
            match changed.await.map_err(|error| self.failed(error))? {
                None => return Ok(true),
                Some((_, ZkError::NoNode)) if from.is_none() => {
                    self.make_directories(&connection, &client).await?
                }
                Some((_, ZkError::NoNode | ZkError::NodeExists)) => return Ok(false),
                Some((_, error)) => return Err(self.failed(error)),
            }
        }
    }

    async fn holds(&self, slot: Slot, key: Option<&Key>) -> Result<Vec<SlotHold>> {
        let (connection, client) = self.asked().await?;
        let sealed = self.sealed_by(&connection, &client, slot).await?;
        if let Some(key) = key {
            return self.holds_in(&connection, &client, &self.prefix.queue(key), sealed).await;
        }
        let slot = self.prefix.slot(slot);
        let queues = self.list(&connection, &client, &slot).await?;
        let (connection, client, slot) = (&connection, &client, &slot);
        let holds = stream::iter(queues)
            .map(|queue| async move {
                self.holds_in(connection, client, &format!("{slot}/{queue}"), sealed).await
            })
            .buffer_unordered(AT_ONCE);
        holds.try_concat().await
    }

    async fn put_copies(&self, slot: Slot, preparing: &Marker, copies: &[SlotHold]) -> Result<bool> {
        let (connection, client) = self.asked().await?;
        let preparing = &self.prefix.marker(slot, preparing);
        let is_preparing = connection.answer(client.check_stat(preparing)).await;
        if is_preparing.map_err(|error| self.failed(error))?.is_none() {
            return Ok(false);
        }
        let (connection, client) = (&connection, &client);
        let put = stream::iter(copies.to_vec())
            .map(|copy| async move { self.put_copy(connection, client, preparing, &copy).await })
            .buffer_unordered(AT_ONCE);
        put.try_fold(true, async |all, one| Ok(all && one)).await
    }

    async fn drop_copy(&self, _: Slot, copy: &SlotHold) -> Result<()> {
        let Some(name) = crate::protocol::copy_names::copy(copy) else { return Ok(()) };
        let (connection, client) = self.asked().await?;
        let path = format!("{}/{name}", self.prefix.queue(&copy.key));
        match connection.answer(client.delete(&path, None)).await {
            Ok(()) | Err(ZkError::NoNode) => Ok(()),
            Err(error) => Err(self.failed(error)),
        }
    }
}

impl ZkStore {
    /// Makes the nodes under which all slots and markers are.
    async fn make_directories(&self, connection: &Connection, client: &Client) -> Result<()> {
        let persistent = CreateMode::Persistent.with_acls(self.ensemble.acls());
        for directory in [self.prefix.slots(), self.prefix.markers()] {
            self.make(connection, client, &directory, &persistent).await?;
        }
        Ok(())
    }
}

impl MovableQueue for ZkStore {
    fn epochs(&self) -> Arc<OpenEpochs> {
        Arc::clone(&self.epochs)
    }

    async fn adopt(
        &self,
        session: &Session,
        claim: &Claim,
        epoch: Epoch,
        token: FencingToken,
    ) -> Result<Option<QueueEntry>> {
        let (slot, owner) = (Slot::of(claim.key()), claim.owner());
        let (queue, open) =
            (self.prefix.queue(claim.key()), self.prefix.marker(slot, &Marker::Open { epoch }));
        let connection = session.connection().await?;
        let client = connection.client().map_err(|error| self.failed(error))?;
        let ephemeral = CreateMode::Ephemeral.with_acls(self.ensemble.acls());
        // The name contains the session, so that a late copy of this request cannot take the hold back into an older
        // session.
        let name = EntryName::held(owner, connection.session().id().0, token);
        let entry = QueueEntry::new(queue, name, None);
        loop {
            connection.vote().await.map_err(|error| self.failed(error))?;
            let nodes = self.list(&connection, &client, &entry.queue).await?;
            let Some(found) =
                nodes.iter().find(|node| crate::protocol::copy_names::is_from_elsewhere(node, owner))
            else {
                let is_open = connection.answer(client.check_stat(&open)).await;
                return match is_open.map_err(|error| self.failed(error))? {
                    Some(_) => Ok(None),
                    None => Err(self.not_open(&connection, slot, Effect::None).await),
                };
            };
            if found == entry.name.as_str() {
                return Ok(Some(entry));
            }
            let adopted = connection.multi(|changes| {
                changes.add_check_version(&open, ANY_VERSION)?;
                changes.add_delete(&format!("{}/{found}", entry.queue), None)?;
                changes.add_create(&entry.path(), &[], &ephemeral)
            });
            match adopted.await.map_err(|error| self.failed(error))? {
                None => return Ok(Some(entry)),
                Some((0, ZkError::NoNode)) => {
                    return Err(self.not_open(&connection, slot, Effect::None).await);
                }
                // The hold was released, or taken over into another session.
                Some((1, ZkError::NoNode)) => {}
                Some((_, error)) => return Err(self.failed(error)),
            }
        }
    }
}
