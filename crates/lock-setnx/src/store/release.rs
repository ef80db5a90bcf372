//! Releases a held lock, and cleans up after an acquire that failed or was cancelled.

use std::time::Duration;

use lock_core::{
    Error, ErrorKind, Key, Result,
    backend::{Claim, Released},
};
use lock_redis_common::{EVICTED, Names, Response};

use crate::{
    protocol::{
        release::{Call, ReleaseKind},
        scripts::RELEASE,
    },
    store::SetnxStore,
};

/// The minimum time for which the server rejects the delayed requests of a claim after its cleanup.
const MIN_REJECTION_TIME: Duration = Duration::from_secs(600);

impl SetnxStore {
    pub(crate) async fn release_claim(&self, claim: &Claim) -> Result<Released> {
        let response = if claim.may_be_delayed() {
            // Boxed so that it doesn't enlarge the future of every release.
            Box::pin(self.clean_up(claim)).await?
        } else {
            claim.mark_ending();
            self.release_as(claim.key(), &claim.owner().hex(), claim.is_shared()).await?
        };
        self.parse_release(&response)
    }

    /// Frees the key, and prevents the claim's delayed acquires from taking effect. On an unresponsive connection, the
    /// cleanup is sent after the acquire, and the server runs them in that order. A delayed request that it can't
    /// follow is rejected; see `undo.lua`.
    pub(crate) async fn clean_up(&self, claim: &Claim) -> Result<Response<u8>> {
        let names = self.names(claim.key());
        let owner = claim.owner().hex();
        let reject_for = claim.ttl().max(MIN_REJECTION_TIME).as_millis().to_string();
        let since = claim.begun();
        let queue_suffix = &*self.waiters(claim).subscriber_suffix;
        let release_kind = self.release_kind(claim.key(), &names, claim.is_shared());
        let Call { script, keys, arguments } = release_kind.call(&names, &owner, queue_suffix, "");
        let is_retry = claim.mark_ending();
        let response = if claim.may_be_delayed() {
            let undo = release_kind.call(&names, &owner, queue_suffix, &reject_for);
            let release = (script, &*keys, &*arguments);
            let undo = (undo.script, &*undo.keys, &*undo.arguments);
            self.node.clean_up(since, release, undo).await?
        } else {
            self.node.run_everywhere(since, script, &keys, &arguments).await?
        };
        // An earlier attempt whose response was lost may also have reserved the key for a waiter.
        if response.may_have_reserved() || is_retry {
            self.reservations.watch(&names);
        }
        claim.mark_ended();
        Ok(response)
    }

    /// Releases the key if `owner` holds it.
    pub(crate) async fn release_as(&self, key: &Key, owner: &str, is_shared: bool) -> Result<Response<u8>> {
        let names = self.names(key);
        let response: Response<u8> = match self.release_kind(key, &names, is_shared) {
            // The common case doesn't allocate.
            ReleaseKind::Exclusive => {
                self.node.run(&RELEASE, &[names.lock(), names.queue()], &[owner]).await?
            }
            release_kind => {
                let Call { script, keys, arguments } = release_kind.call(&names, owner, "", "");
                Box::pin(self.node.run(script, &keys, &arguments)).await?
            }
        };
        if response.may_have_reserved() {
            self.reservations.watch(&names);
        }
        Ok(response)
    }

    /// Interprets the result of a release or cleanup script.
    pub(crate) fn parse_release(&self, response: &Response<u8>) -> Result<Released> {
        match *response {
            Response { value, .. } if value & EVICTED != 0 => Ok(Released::NotOwner),
            Response { value: 1.., .. } => Ok(Released::Freed),
            Response { repeated: false, .. } => Ok(Released::NotOwner),
            Response { repeated: true, .. } => {
                let message = "the connection was interrupted during the release; the lock is released, but \
                               it may have been lost before that";
                Err(Error::new(ErrorKind::Unavailable, message).with_server(self.node.server()))
            }
        }
    }

    fn release_kind(&self, key: &Key, names: &Names, is_shared: bool) -> ReleaseKind {
        ReleaseKind::new(key, names, is_shared, self.uses_permit_queue().then_some(&self.prefix))
    }
}
