//! Releases locks, and cleans up after cancelled acquires.

use lock_core::{
    Error, ErrorKind, Result,
    backend::{Claim, Effect, OwnerId, Released, restart_timeout},
};

use crate::{
    client::batch::{ClaimArgs, ClaimResponse},
    store::PostgresStore,
};

impl PostgresStore {
    /// Releases the lock of `claim`, and ensures that a delayed acquire cannot lock the key again.
    pub(super) async fn release_claim(&self, claim: &Claim) -> Result<Released> {
        let released = self.send_release(claim, self.claim_args(claim)).await?;
        if claim.may_be_delayed() {
            // Boxed so that it doesn't enlarge the future of every release.
            Box::pin(self.undo_claim(claim)).await?;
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
            self.undos.submit_cleanup(ClaimArgs { may_repeat_key: true, ..args.clone() }).await?;
            // `undo.sql` has stopped delayed requests from joining a group, but doesn't remove a share.
            if !claim.is_shared() {
                return Ok(());
            }
        } else if claim.is_shared() && claim.waits() {
            // Only the release of an exclusive lock removes a claim from the queue. Its batches need distinct keys.
            self.exclusive.releases.submit(ClaimArgs { may_repeat_key: false, ..args.clone() }).await?;
        }
        self.send_release(claim, args).await.map(drop)
    }

    /// Removes the lock or share of `claim`. If a reader's share is missing, it may have been evicted.
    async fn send_release(&self, claim: &Claim, args: ClaimArgs) -> Result<ClaimResponse<()>> {
        let released = self.mode(claim).releases.submit(args).await?;
        if released.row.is_none() && claim.is_shared() && claim.token().is_some() {
            let ClaimArgs { name, owner, .. } = self.claim_args(claim);
            Box::pin(self.release_evicted_share(name, &owner[12..])).await?;
        }
        Ok(released)
    }

    /// Removes the placeholder that `evict_reader.sql` has left for a reader, if there is one.
    pub(crate) async fn release_evicted_share(&self, name: String, reader_id: &str) -> Result<()> {
        restart_timeout();
        let Some(owner) = OwnerId::parse(&format!("{reader_id:0>32}")) else { return Ok(()) };
        let response =
            self.shared.releases.submit(ClaimArgs { name, owner: owner.hex(), may_repeat_key: true }).await;
        response.map(drop).map_err(|error| error.with_effect(Effect::Possible))
    }
}
