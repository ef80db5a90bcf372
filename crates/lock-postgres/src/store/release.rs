//! Releases locks, and cleans up after cancelled acquires.

use lock_core::{
    Error, ErrorKind, Result,
    backend::{Claim, Released},
};

use crate::{
    client::batch::{ClaimArgs, ClaimResponse},
    store::PostgresStore,
};

impl PostgresStore {
    /// Releases the lock of `claim`, and ensures that a delayed acquire cannot lock the key again.
    pub(super) async fn release_claim(&self, claim: &Claim) -> Result<Released> {
        let released = self.mode(claim).releases.submit(self.claim_args(claim)).await?;
        if claim.may_be_delayed() {
            self.undo_claim(claim).await?;
        }
        match released {
            ClaimResponse { row: Some(()), .. } => Ok(Released::Freed),
            ClaimResponse { resent: false, .. } => Ok(Released::NotOwner),
            ClaimResponse { resent: true, .. } => {
                let message = "the connection was interrupted during the release; the lock is released, but \
                               it may have been lost before that";
                Err(Error::new(ErrorKind::Unavailable, message).with_server(self.server.name()))
            }
        }
    }

    /// Removes the lock, share or queue entry of `claim`, and makes the server reject its delayed requests.
    pub(super) async fn undo_claim(&self, claim: &Claim) -> Result<()> {
        let args = self.claim_args(claim);
        let mode = self.mode(claim);
        mode.queue.inbox.forget(&args.name, claim.owner());
        if claim.may_be_delayed() {
            // Only a release offers a permit to the queue of its semaphore.
            if claim.key().permit().is_some() {
                mode.releases.submit(args.clone()).await?;
            }
            let permit = self.undo_permits.acquire().await.expect("it is never closed");
            self.query_claim(&self.statements.undo, &args, None).await?;
            drop(permit);
            // `undo.sql` has stopped delayed requests from joining a group, but doesn't remove a share.
            if !claim.is_shared() {
                return Ok(());
            }
        } else if claim.is_shared() && claim.waits() {
            // Only the release of an exclusive lock removes a claim from the queue. Its batches need distinct keys.
            self.exclusive.releases.submit(ClaimArgs { is_shared: false, ..args.clone() }).await?;
        }
        mode.releases.submit(args).await.map(drop)
    }
}
