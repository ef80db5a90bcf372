//! The clusters of a lock space, each connected at the first use.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use lock_core::{
    Error, ErrorKind, Options, Result,
    backend::{SharedAttempt, background_runtime, for_callers_in, with_background},
    movable::ClusterName,
};
use tokio::runtime::Handle;

use crate::{
    cluster::{Cluster, Member},
    map::ShardMap,
    map_source::MapSource,
};

pub(crate) struct Members {
    pub(crate) source: MapSource,
    pub(crate) options: Options,
    pub(crate) runtime: Handle,
    /// The runtime in which the locker was made.
    caller: Handle,
    /// The clusters that the program gave, with their logins.
    given: BTreeMap<ClusterName, Cluster>,
    known: Mutex<BTreeMap<ClusterName, Arc<KnownMember>>>,
}

struct KnownMember {
    cluster: Cluster,
    member: OnceLock<Member>,
    connecting: SharedAttempt<Member>,
}

impl Members {
    /// Reads the map of `source` and learns its clusters. The map need not have the logins of the clusters in `given`.
    pub(crate) async fn of<'a>(
        source: MapSource,
        given: impl IntoIterator<Item = (&'a str, Cluster)>,
        options: Options,
    ) -> Result<(Self, ShardMap)> {
        let given = given.into_iter().map(|(name, cluster)| Ok((name.parse()?, cluster)));
        let given = given.collect::<Result<_>>()?;
        let (runtime, caller) = (background_runtime()?, Handle::current());
        let members = Self { source, options, runtime, caller, given, known: Mutex::default() };
        let map = members.map().await?;
        Ok((members, map))
    }

    /// Reads the map, and learns its clusters. A cluster that is known already keeps its address and its connection.
    pub(crate) async fn map(&self) -> Result<ShardMap> {
        let map = self.source.load().await?;
        let mut known = locked(&self.known);
        for name in map.clusters() {
            if known.contains_key(name) {
                continue;
            }
            let cluster = match self.given.get(name) {
                Some(given) => given.clone(),
                None => Cluster::at(map.address(name).unwrap_or_default())?,
            };
            let (member, connecting) = (OnceLock::new(), SharedAttempt::new(self.runtime.clone()));
            known.insert(name.clone(), Arc::new(KnownMember { cluster, member, connecting }));
        }
        Ok(map)
    }

    pub(crate) fn names(&self) -> Vec<ClusterName> {
        locked(&self.known).keys().cloned().collect()
    }

    fn known(&self, name: &ClusterName) -> Result<Arc<KnownMember>> {
        locked(&self.known).get(name).cloned().ok_or_else(|| {
            let message = format!(
                "some slots are on cluster {name}, which is missing from the shard map; add its URL to \
                 the map"
            );
            Error::new(ErrorKind::Unavailable, message).without_effect()
        })
    }

    /// Returns a cluster, connected.
    pub(crate) async fn get(&self, name: &ClusterName) -> Result<Member> {
        let known = self.known(name)?;
        let (options, runtime, caller) = (self.options.clone(), self.runtime.clone(), self.caller.clone());
        let to_connect = Arc::clone(&known);
        let connected = known.connecting.run(
            || known.member.get().cloned(),
            || async move {
                let connecting = for_callers_in(caller, to_connect.cluster.connecting(options)?);
                let member = with_background(runtime, connecting).await?;
                Ok(to_connect.member.get_or_init(|| member).clone())
            },
        );
        connected.await.map_err(|error| named(error.without_effect(), name))
    }

    pub(crate) async fn close(&self) {
        let known: Vec<_> = locked(&self.known).values().cloned().collect();
        for member in known.iter().filter_map(|known| known.member.get()) {
            member.locks.close().await;
        }
    }

    pub(crate) fn cluster(&self, name: &ClusterName) -> Result<Cluster> {
        self.known(name).map(|known| known.cluster.clone())
    }
}

/// Adds the name of the failed cluster to an error.
pub(crate) fn named(error: Error, cluster: &ClusterName) -> Error {
    error.with_server(cluster.as_str())
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
