//! The identities that a connection authenticates with.
//!
//! ZooKeeper accepts any digest password, and uses its hash as the identity. With only a new password, a session could
//! keep its locks but never release them. A connection can have several identities, so the earlier ones are sent too.

use std::{
    future,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use lock_core::{Credential, Error, ErrorKind, Result};
use tokio::{sync::Notify, time};
use zookeeper_client::Connector;

use crate::config::Target;

const DIGEST: &str = "digest";

/// Each identity adds an entry to the ACL of every new node.
const MAX_IDENTITIES: usize = 8;

#[derive(Default)]
pub(crate) struct Identities {
    /// The `user:password` pairs from the credential provider, oldest first.
    digests: Mutex<Vec<Vec<u8>>>,
    /// How many pairs have been added so far.
    generation: AtomicU64,
    /// The provider's credential that was added last.
    latest: Mutex<Option<Credential>>,
    denied: Notify,
}

impl Identities {
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    pub(crate) fn record_denial(&self) {
        self.denied.notify_waiters();
    }

    /// Waits until a permission is denied, and the provider has an identity that is newer than `generation`.
    pub(super) async fn outdated(&self, generation: u64, target: &Target) {
        loop {
            self.denied.notified().await;
            let latest = self.latest.lock().expect("no panic").clone();
            if let Some((provider, latest)) = target.provider.as_ref().zip(latest)
                && let Some(next) = provider.after_denial(&latest, Duration::MAX).await
                && let Err(error) = self.add(&next, target)
            {
                tracing::warn!(server = target.addresses, %error, "keeping the previous credentials");
            }
            if self.generation() != generation {
                return;
            }
        }
    }

    /// Calls the provider. Once that has succeeded, this never fails, and waits for at most twice `wait`.
    pub(super) async fn refresh(&self, target: &Target, wait: Duration) -> Result<()> {
        let Some(provider) = &target.provider else { return Ok(()) };
        let add = |credential| future::ready(self.add(&credential, target));
        if self.digests.lock().expect("no panic").is_empty() {
            // A locker that is just starting has no reason to settle for an outdated password.
            let first = provider.log_in(Duration::MAX, add).await;
            return first.map_err(|error| error.with_server(&target.addresses));
        }
        if let Ok(Err(error)) = time::timeout(2 * wait, provider.log_in(2 * wait, add)).await {
            tracing::warn!(server = target.addresses, %error, "connecting with the previous credentials");
        }
        Ok(())
    }

    fn add(&self, credential: &Credential, target: &Target) -> Result<()> {
        let digest = digest(credential, target)?;
        *self.latest.lock().expect("no panic") = Some(credential.clone());
        let mut identities = self.digests.lock().expect("no panic");
        if identities.contains(&digest) {
            return Ok(());
        }
        if identities.len() == MAX_IDENTITIES {
            // The first one stays, because it has access to every node that this locker has created.
            identities.remove(1);
        }
        identities.push(digest);
        self.generation.fetch_add(1, Ordering::Relaxed);
        if identities.len() > 1 {
            tracing::warn!(
                server = target.addresses,
                "the credentials have changed, which ZooKeeper treats as a different identity; this client keeps \
                 using the earlier ones too, but new clients are denied access until the ACLs include the new ones"
            );
        }
        Ok(())
    }

    pub(super) fn add_to(&self, mut connector: Connector, target: &Target) -> Connector {
        for (scheme, credentials) in &target.auth {
            if scheme != DIGEST || target.provider.is_none() {
                connector = connector.with_auth(scheme, credentials);
            }
        }
        for digest in self.digests.lock().expect("no panic").iter() {
            connector = connector.with_auth(DIGEST, digest);
        }
        connector
    }
}

fn digest(credential: &Credential, target: &Target) -> Result<Vec<u8>> {
    let user = credential.username().map(str::as_bytes).or_else(|| {
        let (_, digest) = target.auth.iter().rfind(|(scheme, _)| scheme == DIGEST)?;
        digest.split(|byte| *byte == b':').next()
    });
    let (kind, message) = match (user, credential.secret()) {
        (None, _) => {
            (ErrorKind::InvalidInput, "a password was provided, but ZooKeeper also requires a username")
        }
        // A file may have been read while it was being replaced. Anyone could use this identity to access new nodes.
        (_, "") => (ErrorKind::Unavailable, "the provided password is empty"),
        (Some(user), password) => return Ok([user, b":", password.as_bytes()].concat()),
    };
    Err(Error::new(kind, message).without_effect())
}
