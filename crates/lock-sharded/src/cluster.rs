//! A cluster of any backend, and the slot operations that sharding needs from it.

use std::{future::Future, ops::Deref, sync::Arc};

use lock_any::Address;
use lock_core::{
    __private::is_wrapping,
    AnyLocker, CredentialProvider, Error, ErrorKind, Key, Locker, Options, Result,
    backend::{BoxFuture, LockerContext, OwnerId, with_timeout},
    movable::{Adoption, Marker, MovableBackend, Slot, SlotHold, SlotStore},
};

/// The location and credentials of one cluster.
#[derive(Clone, Debug)]
pub struct Cluster(Address);

impl Cluster {
    /// Parses a cluster's URL. The scheme selects the backend:
    ///
    /// - etcd: `etcd:http://10.0.0.1:2379,http://10.0.0.2:2379`
    /// - ZooKeeper: `zk://10.0.0.1:2181,10.0.0.2:2181/chroot`
    /// - A single Redis server: `redis://10.0.0.1:6379`
    /// - Redlock: `redlock:redis://10.0.0.1,redis://10.0.0.2,redis://10.0.0.3`
    ///
    /// See [`lock_any::Address`] for the full syntax.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidInput`]: the URL is invalid.
    /// - [`ErrorKind::Unsupported`]: the backend does not support sharding, or this crate was built without its Cargo
    ///   feature.
    pub fn at(address: &str) -> Result<Self> {
        Self::parse(address, Address::new)
    }

    /// Like [`at`](Self::at), but gets the password from `provider` for each new connection. Pass the result to
    /// [`ShardedLocker::connect_with`](crate::ShardedLocker::connect_with).
    ///
    /// # Errors
    ///
    /// The same as for [`at`](Self::at).
    pub fn with_credential_provider(address: &str, provider: CredentialProvider) -> Result<Self> {
        Self::parse(address, |address| Address::with_credential_provider(address, provider))
    }

    fn parse(address: &str, parse: impl FnOnce(&str) -> Result<Address>) -> Result<Self> {
        // Checked first, because `lock-any` may recommend enabling a feature that wouldn't help here.
        let scheme: &str = address.trim_matches(is_wrapping).split(':').next().unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        if matches!(scheme.rsplit(['+', '-']).next(), Some("kube" | "s3" | "sentinel" | "cluster")) {
            let message = format!(
                "cannot use {scheme}: URLs for sharding, because locks can't be migrated on this backend; use \
                 etcd, ZooKeeper, a single Redis server or Redlock"
            );
            return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
        }
        let cluster = Self(parse(address)?);
        let options = Options::default();
        let context = LockerContext::new(&options);
        cluster.connect(options, context).map(|_not_sent| cluster)
    }

    /// Returns an etcd cluster.
    #[cfg(feature = "etcd")]
    #[must_use]
    pub fn etcd(target: lock_etcd::Target) -> Self {
        Self(Address::Etcd(target))
    }

    /// Returns a ZooKeeper ensemble.
    #[cfg(feature = "zk")]
    #[must_use]
    pub fn zk(target: lock_zk::Target) -> Self {
        Self(Address::Zk(target))
    }

    /// Returns a cluster that consists of a single Redis server.
    #[cfg(feature = "setnx")]
    #[must_use]
    pub fn setnx(target: lock_setnx::Target) -> Self {
        Self(Address::Redis(target))
    }

    /// Returns a Redlock cluster, which needs an odd number of independent Redis servers, and at least three.
    #[cfg(feature = "redlock")]
    #[must_use]
    pub fn redlock(targets: Vec<lock_redlock::Target>) -> Self {
        Self(Address::Redlock(targets))
    }

    /// Returns a future that connects when it is polled. Fails if the backend doesn't support slots.
    #[allow(
        unreachable_code,
        unused_variables,
        reason = "there is nothing to connect to if no backend feature is enabled"
    )]
    pub(crate) fn connect(
        &self,
        options: Options,
        context: LockerContext,
    ) -> Result<BoxFuture<'static, Result<Member>>> {
        Ok(match self.0.clone() {
            #[cfg(feature = "etcd")]
            Address::Etcd(target) => member(lock_etcd::EtcdLocker::connect_movable(target, options, context)),
            #[cfg(feature = "zk")]
            Address::Zk(target) => member(lock_zk::ZkLocker::connect_movable(target, options, context)),
            #[cfg(feature = "setnx")]
            Address::Redis(target) => {
                member(lock_setnx::SetnxLocker::connect_movable(target, options, context))
            }
            #[cfg(feature = "redlock")]
            Address::Redlock(targets) => {
                member(lock_redlock::RedlockLocker::connect_movable(targets, options, context))
            }
            // Another crate may have enabled backends in `lock-any` that are not enabled in this crate.
            other => {
                let message = format!(
                    "cannot use {other} for sharding: the backend does not support it, or lock-sharded \
                     was built without its Cargo feature"
                );
                return Err(Error::new(ErrorKind::Unsupported, message).without_effect());
            }
        })
    }

    /// Connects to the same servers for locks that belong to no slot.
    pub(crate) async fn connect_plain(&self, options: Options) -> Result<AnyLocker> {
        self.0.clone().connect(options).await
    }
}

/// A connected cluster. Dereferences to its [`SlotClient`].
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) locks: AnyLocker,
    slots: Arc<dyn SlotClient>,
}

#[allow(dead_code, reason = "there is nothing to connect to if no backend feature is enabled")]
fn member<L, B>(
    connect: impl Future<Output = Result<L>> + Send + 'static,
) -> BoxFuture<'static, Result<Member>>
where
    L: Deref<Target = Locker<B>>,
    B: MovableBackend,
{
    Box::pin(async {
        let locker = (*connect.await?).clone();
        Ok(Member { locks: AnyLocker::new(locker.clone()), slots: Arc::new(locker) })
    })
}

impl Deref for Member {
    type Target = dyn SlotClient;

    fn deref(&self) -> &Self::Target {
        &*self.slots
    }
}

/// The timeout for reading or writing many locks, as a multiple of the request timeout.
const BULK_TIMEOUT_FACTOR: u32 = 4;

/// Generates [`SlotClient`]. Each row has a timeout, as a multiple of the request timeout, and a [`SlotStore`] method.
macro_rules! slot_client {
    ($a:lifetime: $($timeout_factor:tt $name:ident($($argument:ident: $type:ty),*) -> $response:ty;)*) => {
        /// A type-erased [`MovableBackend`].
        pub(crate) trait SlotClient: Send + Sync {
            fn adoption(&self, key: Key, owner: OwnerId) -> Box<dyn Adoption>;
            fn may_have_copies(&self, slot: Slot) -> bool;
            $(fn $name<$a>(&$a self, $($argument: $type),*) -> BoxFuture<$a, Result<$response>>;)*
        }

        impl<B: MovableBackend> SlotClient for Locker<B> {
            fn adoption(&self, key: Key, owner: OwnerId) -> Box<dyn Adoption> {
                B::adoption(self, key, owner)
            }

            fn may_have_copies(&self, slot: Slot) -> bool {
                self.backend().may_have_copies(slot)
            }

            $(fn $name<$a>(&$a self, $($argument: $type),*) -> BoxFuture<$a, Result<$response>> {
                let timeout = self.backend().timing().request_timeout() * $timeout_factor;
                let request = self.backend().slots().$name($($argument),*);
                Box::pin(async move { with_timeout(timeout, request).await })
            })*
        }
    };
}

slot_client! { 'a:
    1 identity() -> String;
    1 markers() -> Vec<(Slot, Marker)>;
    1 marker(slot: Slot) -> Option<Marker>;
    1 change_marker(slot: Slot, from: Option<&'a Marker>, to: &'a Marker) -> bool;
    BULK_TIMEOUT_FACTOR holds(slot: Slot, key: Option<&'a Key>) -> Vec<SlotHold>;
    BULK_TIMEOUT_FACTOR put_copies(slot: Slot, preparing: &'a Marker, copies: &'a [SlotHold]) -> bool;
    1 drop_copy(slot: Slot, copy: &'a SlotHold) -> ();
}

#[cfg(test)]
mod tests {
    use super::{Cluster, ErrorKind};

    #[test]
    fn unsupported_backends_are_rejected_with_the_reason() {
        for url in [
            "kube:",
            " 'KUBE:jobs'",
            "s3://id:hush@bucket",
            "redis+sentinel://:hush@a/b",
            "redis-cluster://a",
        ] {
            let error = Cluster::at(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.to_string().contains("can't be migrated"), "{error}");
            assert!(!format!("{error:?}").contains("hush"), "{error:?}");
        }
    }
}
