//! Loads and stores the shard map.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    str::FromStr,
    sync::{Arc, Mutex, PoisonError},
};

use lock_core::{Error, ErrorKind, Result};

use crate::map::ShardMap;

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

impl MapSource {
    /// Stores the map as JSON in a file.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self(Storage::File(path.into()))
    }

    /// Stores the map as JSON in an etcd key. If an endpoint is invalid, every read and write of the map fails.
    #[cfg(feature = "etcd")]
    pub fn etcd(endpoints: impl IntoIterator<Item = impl Into<String>>, key: impl Into<String>) -> Self {
        let target = etcd_target(endpoints.into_iter().map(Into::into));
        Self(Storage::Etcd(target.map(|target| Arc::new(etcd::MapKey { target, key: key.into() }))))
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
        let text = match &self.0 {
            Storage::InProcess(map) => {
                return Ok(map.lock().unwrap_or_else(PoisonError::into_inner).clone());
            }
            Storage::File(path) => {
                fs::read(path).map(Some).map_err(|error| self.unavailable("read", error))?
            }
            #[cfg(feature = "etcd")]
            Storage::Etcd(key) => {
                let key = key.as_ref().map_err(Error::clone)?;
                key.get().await.map_err(|error| self.unavailable("read", error))?
            }
            #[cfg(feature = "zk")]
            Storage::Zk(node) => node.read().await.map_err(|error| self.unavailable("read", error))?,
        };
        let text = text.ok_or_else(|| {
            let message = format!("no shard map found in {self:?}; create one there, or rebuild it");
            Error::new(ErrorKind::InvalidInput, message)
        })?;
        let invalid_map = |reason: &dyn fmt::Display| {
            let message = format!("invalid shard map in {self:?}: {reason}");
            Error::new(ErrorKind::InvalidInput, message).without_effect()
        };
        let text =
            lock_any::text_of(&text).ok_or_else(|| invalid_map(&"it is not UTF-8 text; save it as UTF-8"))?;
        serde_json::from_str(&text).map_err(|error| invalid_map(&error))
    }

    /// Writes the map.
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
        let text = || serde_json::to_string_pretty(map).expect("a map can be written");
        match &self.0 {
            Storage::InProcess(stored) => {
                *stored.lock().unwrap_or_else(PoisonError::into_inner) = map.clone()
            }
            Storage::File(path) => {
                let mut new = path.clone().into_os_string();
                new.push(".new");
                let result = write_with_permissions_of(path, Path::new(&new), &text())
                    .and_then(|()| fs::rename(&new, path));
                result.map_err(|error| self.unavailable("write", error))?;
            }
            #[cfg(feature = "etcd")]
            Storage::Etcd(key) => {
                let key = key.as_ref().map_err(Error::clone)?;
                key.put(text()).await.map_err(|error| self.unavailable("write", error))?;
            }
            #[cfg(feature = "zk")]
            Storage::Zk(node) => {
                node.write(text().as_bytes()).await.map_err(|error| self.unavailable("write", error))?;
            }
        }
        Ok(())
    }

    fn unavailable(
        &self,
        operation: &str,
        cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Error {
        let mut message = format!("cannot {operation} the shard map in {self:?}");
        lock_core::backend::note_paused_time(&mut message);
        Error::new(ErrorKind::Unavailable, message).with_source(cause)
    }
}

/// Parses the endpoints of a map in etcd. Another crate may have enabled TLS only in `lock-etcd`.
#[cfg(feature = "etcd")]
fn etcd_target(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Result<lock_etcd::Target> {
    let target = lock_etcd::Target::new(endpoints)?;
    if !cfg!(feature = "tls") && !target.query().is_empty() {
        let message = "ca, cert and key require the `tls` feature of lock-sharded";
        return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
    }
    Ok(target)
}

/// Writes the file `new` with the owner and permissions of `old`, if that exists, because a map can contain passwords.
fn write_with_permissions_of(old: &Path, new: &Path, text: &str) -> io::Result<()> {
    let mut file = File::create(new)?;
    if let Ok(old) = fs::metadata(old) {
        #[cfg(unix)]
        {
            use std::os::unix::fs::{MetadataExt, fchown};
            // Only root can change the owner. Other users can still change the group to one that they belong to.
            let _ = fchown(&file, Some(old.uid()), Some(old.gid()))
                .or_else(|_| fchown(&file, None, Some(old.gid())));
        }
        file.set_permissions(old.permissions())?;
    }
    file.write_all(text.as_bytes())
}

impl From<ShardMap> for MapSource {
    fn from(map: ShardMap) -> Self {
        Self(Storage::InProcess(Arc::new(Mutex::new(map))))
    }
}

/// Parses a file path, an etcd key as `etcd:<endpoints>#<key>`, or a ZooKeeper node as `zk://<servers>#<path>`.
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
            etcd_target([endpoints])?;
            return Ok(Self::etcd([endpoints], key));
        }
        #[cfg(feature = "zk")]
        if let Some(rest) = text.strip_prefix("zk://") {
            let (servers, path) = rest.split_once('#').ok_or_else(|| {
                let message = "invalid shard map location: expected zk://<servers>#<path>";
                Error::new(ErrorKind::InvalidInput, message).without_effect()
            })?;
            return Self::zk(lock_zk::Target::new(servers)?, path);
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

#[cfg(feature = "etcd")]
mod etcd {
    use std::time::Duration;

    use lock_etcd::{
        Target,
        etcd_client::{Client, ConnectOptions},
    };

    type Error = Box<dyn std::error::Error + Send + Sync>;

    pub(super) struct MapKey {
        pub(super) target: Target,
        pub(super) key: String,
    }

    const TIMEOUT: Duration = Duration::from_secs(5);

    impl MapKey {
        async fn client(&self) -> Result<Client, Error> {
            let options = ConnectOptions::new().with_connect_timeout(TIMEOUT).with_timeout(TIMEOUT);
            #[cfg(feature = "tls")]
            let options = match self.target.query().strip_prefix('?') {
                Some(query) => options.with_tls(read_tls_files(query)?),
                None => options,
            };
            Ok(Client::connect(self.target.endpoints(), Some(options)).await?)
        }

        pub(super) async fn get(&self) -> Result<Option<Vec<u8>>, Error> {
            let response = self.client().await?.get(self.key.as_str(), None).await?;
            Ok(response.kvs().first().map(|pair| pair.value().to_vec()))
        }

        pub(super) async fn put(&self, text: String) -> Result<(), Error> {
            self.client().await?.put(self.key.as_str(), text, None).await?;
            Ok(())
        }
    }

    /// Reads the files in a query that [`Target`] has validated and normalized.
    #[cfg(feature = "tls")]
    fn read_tls_files(query: &str) -> Result<lock_etcd::etcd_client::TlsOptions, Error> {
        use lock_core::backend::read_pem;
        use lock_etcd::etcd_client::{Certificate, Identity, TlsOptions};

        let [ca, cert, key] = ["ca=", "cert=", "key="].map(|name| {
            let path = query.split('&').find_map(|parameter| parameter.strip_prefix(name))?;
            Some(read_pem(&*percent_encoding::percent_decode_str(path).decode_utf8_lossy()))
        });
        let tls = TlsOptions::new().ca_certificates(ca.transpose()?.map(Certificate::from_pem));
        Ok(match cert.zip(key) {
            Some((cert, key)) => tls.identity(Identity::from_pem(cert?, key?)),
            None => tls,
        })
    }
}
