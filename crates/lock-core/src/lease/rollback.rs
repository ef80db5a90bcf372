//! Returns a lock to its ticket after a resume has failed or was cancelled.
//!
//! # How it works
//!
//! The transfer of such a resume may have run, or may run later. The rollback first completes it, which makes every
//! delayed copy harmless, and then transfers the lock back. To the servers, that is an ordinary resume and an ordinary
//! detach, so the rules in `transfer.rs` hold. No guard existed in between, so no work has run under the claim.
//!
//! The claim is undone afterward like any other. That only frees the key if the rollback has given up.

use std::{sync::Arc, time::Duration};

use crate::{
    backend::lease_store::{AcquireReply, LeaseStore},
    claim::{Claim, OwnerId},
    engine::{Engine, hold::PendingClaim},
    error::Result,
    lease::transfer::{detached_claim, retry_delays},
    runtime::priority::low_priority,
    token::FencingToken,
    util::clock::BootInstant,
};

/// A resume whose claim may hold the key. Dropping this value starts the rollback.
pub(super) struct PendingResume<S: LeaseStore>(Option<Rollback<S>>);

struct Rollback<S: LeaseStore> {
    engine: Arc<Engine<S>>,
    pending: PendingClaim<S>,
    /// The owner ID, the token and the expiry of the detached lock.
    ticket: OwnerId,
    token: Option<FencingToken>,
    expires_at: BootInstant,
}

impl<S: LeaseStore> PendingResume<S> {
    pub(super) fn new(
        engine: &Arc<Engine<S>>,
        pending: PendingClaim<S>,
        detached: &Claim,
        expires_at: BootInstant,
    ) -> Self {
        let (ticket, token) = (detached.owner(), detached.token());
        // `close` must wait for the rollback.
        let pending = pending.queued();
        Self(Some(Rollback { engine: Arc::clone(engine), pending, ticket, token, expires_at }))
    }

    /// Returns the claim without a rollback.
    pub(super) fn finish(mut self) -> PendingClaim<S> {
        self.0.take().expect("only `finish` and `drop` take the value").pending
    }
}

impl<S: LeaseStore> Drop for PendingResume<S> {
    fn drop(&mut self) {
        let Some(rollback) = self.0.take() else { return };
        let engine = Arc::clone(&rollback.engine);
        engine.stop_renewing(rollback.pending.held());
        let cleanup = engine.cleanups.begin(rollback.pending.held().subject().key());
        engine.runtime.spawn(low_priority(async move {
            rollback.run().await;
            drop(cleanup);
        }));
    }
}

impl<S: LeaseStore> Rollback<S> {
    /// Retries for one TTL. A transfer that ran before the failure has expired by then.
    async fn run(self) {
        let ttl = self.engine.timing.ttl();
        let deadline = BootInstant::now().after(ttl);
        let (mut delays, _) = retry_delays(ttl);
        while !self.attempt().await.unwrap_or(false) && BootInstant::now() < deadline {
            delays.wait().await;
        }
    }

    /// Returns `true` if the lock is detached again, or no longer belongs to this resume.
    async fn attempt(&self) -> Result<bool> {
        let (engine, claim) = (&self.engine, self.pending.held().subject());
        let servers = engine.store.inspect().expect("a resume requires it");
        let holder = engine.with_timeout(servers.holder(claim.key())).await?;
        let Some(holder) = holder.filter(|holder| !holder.is_evicted) else { return Ok(true) };
        let (owner, mut token) = (OwnerId::parse(&holder.id), holder.fencing_token);
        let holding = |owner, token, ttl| detached_claim(claim.key(), owner, token, ttl);
        // A claim that has a token was granted, so the ticket can only hold the lock again after a loss of data.
        if owner == Some(self.ticket) && Some(token) == self.token && claim.token().is_none() {
            let from = holding(self.ticket, token, Duration::ZERO);
            match engine.with_timeout(engine.store.transfer(&from, claim)).await? {
                AcquireReply::Granted { token: granted, .. } => token = granted,
                _ => return Ok(false),
            }
        } else if owner != Some(claim.owner()) {
            return Ok(true);
        }
        let remaining = self.expires_at.since(BootInstant::now()).max(Duration::from_millis(1));
        let (from, to) =
            (holding(claim.owner(), token, Duration::ZERO), holding(self.ticket, token, remaining));
        let reply = engine.with_timeout(engine.store.transfer(&from, &to)).await?;
        Ok(matches!(reply, AcquireReply::Granted { .. }))
    }
}
