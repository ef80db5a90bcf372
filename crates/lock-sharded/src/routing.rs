//! How an acquire finds the cluster on which the slot of its key is open.
//!
//! Routes are hints. A cluster refuses every key of a slot that is not open there, and its refusal carries the marker
//! of the slot, which says where to ask next:
//!
//! | marker | next cluster |
//! |---|---|
//! | `sealed`, `moved` | the new cluster, to which the slot moves or has moved |
//! | `preparing` | the old cluster, which still grants keys, or is sealed and sends the client back |
//! | any other, or none | the cluster in the map; if the map has no news, the first cluster that says `open` |
//!
//! Between seal and open, the slot of a move is open nowhere. An acquire then goes back and forth between both
//! clusters, with a short random pause after each `preparing`, until the new cluster opens the slot or `patience` is
//! over.

use std::time::Duration;

use lock_core::{
    Error, ErrorKind, Key, Result,
    backend::BootInstant,
    movable::{ClusterName, Marker, NotOpen, Slot},
};
use rand::RngExt;
use tokio::time;

use crate::state::Shared;

/// The pause after a refusal without news; each further pause is twice as long, up to `LONGEST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(25);

/// The refusals that one acquire has met. Some are normal: while a slot moves, it is open nowhere for a moment.
pub(crate) struct Refusals {
    first: Option<BootInstant>,
    last: Option<BootInstant>,
    pause: Duration,
    /// A refusal that comes later than this after the first one ends the acquire.
    patience: Duration,
}

impl Refusals {
    pub(crate) fn within(patience: Duration) -> Self {
        Self { first: None, last: None, pause: FIRST_PAUSE, patience }
    }

    pub(crate) fn are_any(&self) -> bool {
        self.first.is_some()
    }

    /// Returns whether a refusal sent the acquire on less than `patience` ago.
    pub(crate) fn are_recent(&self) -> bool {
        self.last.is_some_and(|last| BootInstant::now().since(last) < self.patience)
    }

    /// Learns from a refusal which cluster to ask next, and pauses unless the refusal brought news. Fails once
    /// `patience` is over.
    ///
    /// The cluster `took` this long to refuse.
    pub(crate) async fn follow(
        &mut self,
        shared: &Shared,
        key: &Key,
        refusal: &NotOpen,
        took: Duration,
    ) -> Result<()> {
        // A cluster on which the slot is not open refuses at once. A refusal that took longer than a request came to a
        // waiter with a place in the queue: the slot was open there, and has moved since.
        if took > shared.timing.request_timeout() {
            *self = Self::within(self.patience);
        }
        let now = *self.last.insert(BootInstant::now());
        if now.since(*self.first.get_or_insert(now)) > self.patience {
            let message = format!(
                "the key's shard slot has not been open on any cluster for {:?} ({refusal}); run \
                 `lock-shards status`, and `lock-shards resume` if a migration was interrupted",
                self.patience
            );
            return Err(Error::new(ErrorKind::Unavailable, message).with_key(key).without_effect());
        }
        let slot = refusal.slot;
        let is_new = match &refusal.marker {
            // A cluster that prepares the slot does not grant its keys yet. The old cluster grants them, or sends the
            // client here again.
            Some(
                Marker::Sealed { to, .. } | Marker::Moved { to, .. } | Marker::Preparing { from: to, .. },
            ) => {
                if !shared.members.names().contains(to) {
                    shared.ask_map(slot).await?;
                }
                shared.set_route(slot, to)
            }
            _ => match shared.ask_map(slot).await {
                Ok(true) => true,
                // The map names the same cluster as before, or cannot be read.
                Ok(false) | Err(_) => find_open(shared, slot).await,
            },
        };
        let is_certain = !matches!(refusal.marker, Some(Marker::Preparing { .. }));
        if !(is_new && is_certain) {
            let pause = self.pause.mul_f64(rand::rng().random_range(0.5..=1.0));
            time::sleep(pause).await;
            self.pause = (self.pause * 2).min(LONGEST_PAUSE);
        }
        Ok(())
    }
}

/// Leaves a `silent` cluster for the one that the map names, and returns whether there is such another.
///
/// Either may have been switched off after the slot moved away, since the map may be older than the route. A route to a
/// cluster that never answers again would stay for ever, so the other must answer first, and not lead back.
pub(crate) async fn leave(shared: &Shared, slot: Slot, silent: &ClusterName) -> bool {
    let Ok(map) = shared.members.map().await else { return false };
    let home = map.home(slot);
    let answers = async { shared.members.get(home).await?.marker(slot).await };
    let is_there = home != silent
        && answers.await.is_ok_and(|marker| {
            !matches!(&marker, Some(Marker::Sealed { to, .. } | Marker::Moved { to, .. }) if to == silent)
        });
    if is_there {
        shared.set_route(slot, home);
    }
    is_there
}

/// Asks one cluster after another for its marker until one says that the slot is open there. Returns whether one does.
async fn find_open(shared: &Shared, slot: Slot) -> bool {
    for name in shared.members.names() {
        let Ok(member) = shared.members.get(&name).await else { continue };
        match member.marker(slot).await {
            Ok(Some(Marker::Open { .. })) => {
                shared.set_route(slot, &name);
                return true;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(cluster = %name, %error, "cannot check whether a slot is open")
            }
        }
    }
    false
}
