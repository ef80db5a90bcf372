//! The nodes that a Redis Cluster has reported, which take over when the nodes in the URL are gone.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use lock_core::{Error, ErrorKind, Result, backend::BootInstant};
use rand::seq::IteratorRandom;
use redis::{FromRedisValue, Value};

/// The primaries that own hash slots, and their replicas.
#[derive(Clone, Default)]
pub(crate) struct Members {
    ids: BTreeSet<String>,
    pub(crate) addresses: BTreeSet<(String, u16)>,
    /// How many hash slots they own.
    slots: i64,
    /// When a seed was first found in another cluster while none of these members responded.
    replaced_at: Option<BootInstant>,
}

impl Members {
    /// Parses the response to `CLUSTER SLOTS`. Returns `None` if the node has left its cluster, or not joined one yet.
    pub(crate) fn parse(ranges: &[Vec<Value>]) -> Option<Self> {
        ranges.first()?;
        let mut members = Self::default();
        // A range consists of its first and last slot, followed by the host, port and ID of each node.
        for range in ranges {
            if let [Value::Int(first), Value::Int(last), ..] = range[..] {
                members.slots += last - first + 1;
            }
        }
        for node in ranges.iter().flat_map(|range| range.iter().skip(2)).filter_map(Value::as_sequence) {
            let [host, port, id] = [0, 1, 2].map(|index: usize| {
                let field = String::from_redis_value_ref(node.get(index)?).ok();
                field.filter(|field| !matches!(field.as_str(), "" | "?"))
            });
            members.ids.extend(id);
            members.addresses.extend(host.zip(port.and_then(|port| port.parse().ok())));
        }
        Some(members)
    }

    /// Returns `false` for a proxy that imitates a cluster without them.
    pub(crate) fn has_ids(&self) -> bool {
        !self.ids.is_empty()
    }

    /// Returns `false` while the cluster is being created, because its nodes get their slots before they meet.
    pub(crate) fn has_all_slots(&self) -> bool {
        self.slots >= 16_384
    }

    pub(crate) fn random_address(&self) -> Option<(String, u16)> {
        self.addresses.iter().choose(&mut rand::rng()).cloned()
    }

    pub(crate) fn may_have_become(&self, later: &Self) -> bool {
        !self.has_ids() || self.is_same_cluster(later)
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        self.ids.is_superset(&other.ids)
    }

    pub(crate) fn is_same_cluster(&self, other: &Self) -> bool {
        !self.ids.is_disjoint(&other.ids)
    }
}

/// The latest members, which all clones of a target share.
#[derive(Default)]
pub(crate) struct KnownMembers {
    members: Mutex<Members>,
    /// The address of a node in the URL that belongs to another cluster.
    foreign_seed: Mutex<Option<String>>,
}

impl KnownMembers {
    pub(crate) fn get(&self) -> Members {
        self.members.lock().expect("no panic").clone()
    }

    pub(crate) fn set(&self, members: Members) {
        *self.members.lock().expect("no panic") = members;
    }

    pub(crate) fn set_foreign_seed(&self, seed: Option<String>) {
        *self.foreign_seed.lock().expect("no panic") = seed;
    }

    /// Fails if the URL leads new lockers to another cluster, which grants the same locks.
    pub(crate) fn check_seeds(&self) -> Result<()> {
        let Some(seed) = &*self.foreign_seed.lock().expect("no panic") else { return Ok(()) };
        let message = format!(
            "{seed} is in the URL but now belongs to another Redis Cluster, which could grant the same locks; shut \
             that node down, or restart all clients with the nodes of only one cluster"
        );
        Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
    }

    /// Records that only another cluster responds. Returns for how long that has been known, unless it is news.
    pub(crate) fn record_replacement(&self) -> Option<Duration> {
        let (now, replaced_at) =
            (BootInstant::now(), &mut self.members.lock().expect("no panic").replaced_at);
        let since = replaced_at.map(|at| now.since(at));
        replaced_at.get_or_insert(now);
        since
    }
}
