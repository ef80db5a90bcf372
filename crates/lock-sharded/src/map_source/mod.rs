//! Loads and stores the shard map.

#[cfg(feature = "etcd")]
mod etcd;
mod file;

use std::{
    fmt,
    path::PathBuf,
    str::FromStr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use lock_core::{__private::read_small_file, Backoff, Error, ErrorKind, Result};
use tokio::time;

use crate::map::ShardMap;

/// How often a write is attempted while other writers get ahead of it. The pauses add up to about 20 seconds.
const MAX_ATTEMPTS: u32 = 300;

/// Where a shard map is stored. Clients read the map from here, and migrations update it.
///
/// This storage does not have to be consistent or always available. See [`ShardMap`] for why.
#[derive(Clone)]
pub struct MapSource(Storage);

#[derive(Clone)]
enum Storage {
    InProcess(Arc<Mutex<ShardMap>>),
    File(PathBuf),
    #[cfg(feature = "etcd")]
    Etcd(Result<Arc<etcd::MapKey>>),
    #[cfg(feature = "zk")]
    Zk(Arc<lock_zk::TextNode>),
}

/// A map as it was read, with what its storage needs to detect a later change.
struct Snapshot {
    map: ShardMap,
    /// The content of a file.
    bytes: Vec<u8>,
    /// The revision of an etcd key, or the version of a ZooKeeper node.
    #[cfg_attr(not(any(feature = "etcd", feature = "zk")), expect(dead_code))]
    version: i64,
}

impl MapSource {
    /// Stores the map as JSON in a file.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self(Storage::File(path.into()))
    }

    /// Stores the map as JSON in an etcd key. The first endpoint can have credentials, as in
    /// `http://user:password@10.0.0.1:2379`. If an endpoint is invalid, every read and write of the map fails.
    #[cfg(feature = "etcd")]
    pub fn etcd(endpoints: impl IntoIterator<Item = impl Into<String>>, key: impl Into<String>) -> Self {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        Self(Storage::Etcd(etcd_key(&endpoints.join(","), key.into())))
    }

    /// Stores the map as JSON in a ZooKeeper node. Any client with the credentials of `target` can read and write it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`]: the target or the path is not valid.
    #[cfg(feature = "zk")]
    pub fn zk(target: lock_zk::Target, path: impl Into<String>) -> Result<Self> {
        Ok(Self(Storage::Zk(Arc::new(lock_zk::TextNode::new(target, path)?))))
    }

    /// Reads the map.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Unavailable`]: the map cannot be read, or its file does not exist.
    /// - [`ErrorKind::InvalidInput`]: the content is not a valid map, or the etcd key or ZooKeeper node does not exist.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn load(&self) -> Result<ShardMap> {
        Ok(self.read().await?.map)
    }

    #[cfg_attr(not(any(feature = "etcd", feature = "zk")), expect(clippy::unused_async))]
    async fn read(&self) -> Result<Snapshot> {
        let stored: Option<(Vec<u8>, i64)> = match &self.0 {
            Storage::InProcess(map) => {
                let map = map.lock().unwrap_or_else(PoisonError::into_inner).clone();
                return Ok(Snapshot { map, bytes: Vec::new(), version: 0 });
            }
            Storage::File(path) => {
                Some((read_small_file(path).map_err(|error| self.unavailable("read", error))?, 0))
            }
            #[cfg(feature = "etcd")]
            Storage::Etcd(key) => {
                let key = key.as_ref().map_err(Error::clone)?;
                key.get().await.map_err(|error| self.unavailable("read", error))?
            }
            #[cfg(feature = "zk")]
            Storage::Zk(node) => {
                let stored = node.read_versioned().await.map_err(|error| self.unavailable("read", error))?;
                stored.map(|(bytes, version)| (bytes, version.into()))
            }
        };
        let (bytes, version) = stored.ok_or_else(|| {
            let message = format!("no shard map found in {self:?}; create one there, or rebuild it");
            Error::new(ErrorKind::InvalidInput, message)
        })?;
        let invalid_map = |reason: &dyn fmt::Display| {
            let message = format!("invalid shard map in {self:?}: {reason}");
            Error::new(ErrorKind::InvalidInput, message).without_effect()
        };
        let (text, _, false) = encoding_rs::UTF_8.decode(&bytes) else {
            return Err(invalid_map(&"it is not UTF-8 text; save it as UTF-8"));
        };
        let map = serde_json::from_str(&text).map_err(|error| invalid_map(&error))?;
        Ok(Snapshot { map, bytes, version })
    }

    /// Creates or overwrites the map. To change a map that is in use, call [`update`](Self::update) instead.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`]: the map cannot be written. Clients still find their slots through the clusters, at
    /// the cost of an extra round trip.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe. If the future is dropped, the map may or may not be written.
    pub async fn store(&self, map: &ShardMap) -> Result<()> {
        let mut conflicts = 0;
        while !self.write(map, None).await? {
            self.back_off(&mut conflicts).await?;
        }
        Ok(())
    }

    /// Changes the map without overwriting the changes of other writers, such as a running migration.
    ///
    /// If another writer gets ahead of this one, `change` is called again with the new map. A file is only protected on
    /// Unix, and not from a text editor.
    ///
    /// # Errors
    ///
    /// The errors of `change`, [`load`](Self::load) and [`store`](Self::store).
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe. If the future is dropped, the map may or may not be written.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(source: lock_sharded::MapSource) -> lock_sharded::Result<()> {
    /// source.update(|map| map.with_cluster("c", "redis://10.0.0.3")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn update(&self, mut change: impl FnMut(ShardMap) -> Result<ShardMap>) -> Result<()> {
        let mut conflicts = 0;
        loop {
            let current = self.read().await?;
            let changed = change(current.map.clone())?;
            if changed == current.map || self.write(&changed, Some(&current)).await? {
                return Ok(());
            }
            self.back_off(&mut conflicts).await?;
        }
    }

    /// Returns `false` if another writer is active, or has changed the map since `expected` was read.
    #[cfg_attr(not(any(feature = "etcd", feature = "zk")), expect(clippy::unused_async))]
    async fn write(&self, map: &ShardMap, expected: Option<&Snapshot>) -> Result<bool> {
        let text = || serde_json::to_string_pretty(map).expect("a map can be written");
        match &self.0 {
            Storage::InProcess(stored) => {
                let mut stored = stored.lock().unwrap_or_else(PoisonError::into_inner);
                let is_unchanged = expected.is_none_or(|expected| expected.map == *stored);
                if is_unchanged {
                    stored.clone_from(map);
                }
                Ok(is_unchanged)
            }
            Storage::File(path) => file::replace(path, &text(), expected.map(|expected| &*expected.bytes))
                .map_err(|error| self.unavailable("write", error)),
            #[cfg(feature = "etcd")]
            Storage::Etcd(key) => {
                let key = key.as_ref().map_err(Error::clone)?;
                let written = key.put(text(), expected.map(|expected| expected.version)).await;
                written.map_err(|error| self.unavailable("write", error))
            }
            #[cfg(feature = "zk")]
            Storage::Zk(node) => {
                let version =
                    expected.map(|expected| expected.version.try_into().expect("it was read as an i32"));
                let written = match version {
                    Some(version) => node.replace(text().as_bytes(), version).await,
                    None => node.write(text().as_bytes()).await.map(|()| true),
                };
                written.map_err(|error| self.unavailable("write", error))
            }
        }
    }

    async fn back_off(&self, conflicts: &mut u32) -> Result<()> {
        *conflicts += 1;
        if *conflicts == MAX_ATTEMPTS {
            let cause = "another process keeps changing or locking it; try again when that has finished";
            return Err(self.unavailable("write", cause).without_effect());
        }
        time::sleep(Backoff::new(Duration::from_millis(2), Duration::from_millis(100))?.pause(*conflicts))
            .await;
        Ok(())
    }

    fn unavailable(
        &self,
        operation: &str,
        cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Error {
        let mut message = format!("cannot {operation} the shard map in {self:?}");
        lock_core::__private::note_paused_time(&mut message);
        Error::new(ErrorKind::Unavailable, message).with_source(cause)
    }
}

/// Parses the endpoints of a map in etcd. Another crate may have enabled TLS only in `lock-etcd`.
#[cfg(feature = "etcd")]
fn etcd_key(endpoints: &str, key: String) -> Result<Arc<etcd::MapKey>> {
    let (credentials, endpoints) = lock_any::split_credentials(endpoints, None)?;
    let target = lock_etcd::Target::new([endpoints])?;
    if !cfg!(any(feature = "tls", feature = "tls-no-provider")) && !target.query().is_empty() {
        let message = "ca, cert and key require the `tls` feature of lock-sharded";
        return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
    }
    Ok(Arc::new(etcd::MapKey { target, credentials, key }))
}

impl From<ShardMap> for MapSource {
    fn from(map: ShardMap) -> Self {
        Self(Storage::InProcess(Arc::new(Mutex::new(map))))
    }
}

/// Parses a file path, an etcd key as `etcd:<endpoints>#<key>`, or a ZooKeeper node as `zk://<servers>#<path>`. The
/// first server can be preceded by `user:password@`.
impl FromStr for MapSource {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        #[cfg(feature = "etcd")]
        if let Some(rest) = text.strip_prefix("etcd:") {
            let (endpoints, key) = rest.split_once('#').ok_or_else(|| {
                let message = "invalid shard map location: expected etcd:<endpoints>#<key>";
                Error::new(ErrorKind::InvalidInput, message).without_effect()
            })?;
            // Reject invalid endpoints now, rather than when the map is first read.
            return Ok(Self(Storage::Etcd(Ok(etcd_key(endpoints, key.to_owned())?))));
        }
        #[cfg(feature = "zk")]
        if let Some(rest) = text.strip_prefix("zk://") {
            let (servers, path) = rest.split_once('#').ok_or_else(|| {
                let message = "invalid shard map location: expected zk://<servers>#<path>";
                Error::new(ErrorKind::InvalidInput, message).without_effect()
            })?;
            let (credentials, servers) = lock_any::split_credentials(servers, None)?;
            let mut target = lock_zk::Target::new(&servers)?;
            if let Some(credentials) = credentials {
                target = target.with_digest(&credentials.user, &credentials.password);
            }
            return Self::zk(target, path);
        }
        Ok(Self::file(text))
    }
}

impl fmt::Debug for MapSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Storage::InProcess(_) => f.write_str("memory"),
            Storage::File(path) => path.fmt(f),
            #[cfg(feature = "etcd")]
            Storage::Etcd(Ok(key)) => write!(f, "etcd key {:?}", key.key),
            #[cfg(feature = "etcd")]
            Storage::Etcd(Err(error)) => write!(f, "an invalid etcd target: {error}"),
            #[cfg(feature = "zk")]
            Storage::Zk(node) => write!(f, "ZooKeeper node {:?}", node.path()),
        }
    }
}
