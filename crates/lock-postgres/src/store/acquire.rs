//! Acquires a key, and queues the claim if it has to wait.

use std::time::{Duration, Instant};

use lock_core::{
    Error, ErrorKind, FencingToken, Result,
    backend::{AcquireReply, BootInstant, Claim, Effect},
};
use tokio::time;

use crate::{
    client::{
        batch::{Asked, Named, Requests, Told},
        listen::POLL_INTERVAL,
    },
    store::{Mode, PostgresStore, queue::Queue, wait::Registration},
};

/// After how long a waiter checks again in case a notification was lost, or the waiter ahead of it is unresponsive.
const LOST_NOTICE: Duration = Duration::from_secs(1);

/// A row whose lease ended so many ms ago may be about to be deleted, as `sweep.sql` says.
const OLD: i64 = 600_000;

impl PostgresStore {
    /// Acquires the key for a claim that waits, or else queues the claim.
    pub(crate) async fn acquire_or_queue(&self, claim: &Claim, named: &Named) -> Result<AcquireReply> {
        let Mode { acquires, queue, .. } = self.mode(claim);
        let is_first_request: bool = claim.begun() == claim.started();
        let mut rejection: Option<Duration> = None;
        if claim.is_shared() || is_first_request && !self.contended.contains(&named.name) {
            let ((token, free_in), _) = self.acquire_in_known_table(acquires, claim, named).await?;
            if let Some(token) = token {
                if !is_first_request {
                    queue.inbox.forget(&named.name, claim.owner());
                }
                return self.granted(claim, named, token).await;
            }
            // Both requests share one timeout. If the server is this slow, the next attempt joins the queue instead.
            if BootInstant::now().since(claim.started()) > self.server.request_timeout() / 3 {
                return Ok(AcquireReply::Queued { free_in: duration_of(free_in).min(POLL_INTERVAL) });
            }
            rejection = Some(duration_of(free_in));
        }
        // Boxed so that it doesn't enlarge the future of every acquire.
        let joined: Result<(Asked, Effect)> =
            Box::pin(self.acquire_in_known_table(queue.prepare(claim, &named.name), claim, named)).await;
        match joined {
            Ok(((Some(token), _), _)) => {
                queue.inbox.forget(&named.name, claim.owner());
                self.contended.set(&named.name, !is_first_request);
                self.granted(claim, named, token).await
            }
            Ok(((None, free_in), _)) => {
                self.contended.set(&named.name, true);
                // Only the rejection of a reader says for how long a waiting writer keeps it out.
                let longest: Duration = rejection.filter(|_| claim.is_shared()).unwrap_or(LOST_NOTICE);
                Ok(AcquireReply::Queued { free_in: duration_of(free_in).min(longest).min(LOST_NOTICE) })
            }
            // The server has just responded, so the wait goes on. The claim may be in the queue.
            Err(_) if rejection.is_some() => Ok(AcquireReply::Queued { free_in: POLL_INTERVAL }),
            Err(error) => {
                queue.inbox.forget(&named.name, claim.owner());
                Err(error)
            }
        }
    }

    /// Acquires the key for a claim that doesn't wait, or whose locker can't use the queue.
    pub(crate) async fn acquire_without_queue(&self, claim: &Claim, named: &Named) -> Result<AcquireReply> {
        let Mode { acquires, queue: Queue { inbox, .. }, .. } = self.mode(claim);
        let acquires: &Requests<Asked> =
            if claim.waits() || claim.is_shared() { acquires } else { &self.attempts };
        let (began, mut attempts): (Instant, usize) = (Instant::now(), 0);
        loop {
            attempts += 1;
            let ((token, free_in), effect) = self.acquire_in_known_table(acquires, claim, named).await?;
            if let Some(token) = token {
                return self.granted(claim, named, token).await;
            }
            // A waiter looks again anyway.
            let is_old = !claim.waits() && free_in.is_some_and(|left| left < -OLD);
            if is_old && effect == Effect::None && began.elapsed() < self.server.request_timeout() / 2 {
                time::sleep(POLL_INTERVAL.min(self.server.request_timeout() / 20)).await;
                continue;
            }
            let free_in: Duration = duration_of(free_in);
            let free_in: Duration = match (claim.waits(), effect) {
                (false, _) => free_in,
                (true, Effect::None) => match inbox.register(&named.name).await {
                    Ok(Registration::Listed) => free_in.min(LOST_NOTICE),
                    // The key may have been released just now.
                    Ok(Registration::NotHeld) if attempts == 1 => continue,
                    // Nothing announces the end of a fenced transaction that has outlived its lease.
                    Ok(Registration::NotHeld | Registration::NotListening) | Err(_) => {
                        free_in.min(POLL_INTERVAL)
                    }
                },
                (true, _) => free_in.min(POLL_INTERVAL),
            };
            return Ok(AcquireReply::Busy { free_in, effect });
        }
    }

    /// Sends one acquire, and returns the response and whether a copy of the request may have had an effect.
    async fn send_acquire(
        acquires: &Requests<Asked>,
        claim: &Claim,
        named: &Named,
    ) -> Result<(Asked, Effect)> {
        let finish_acquire = claim.begin_acquire();
        let response: Result<Told<Asked>> = acquires.ask(named.clone()).await;
        let effect: Effect = match &response {
            Ok(Told { repeated: false, .. }) => Effect::None,
            Ok(Told { repeated: true, .. }) => Effect::Possible,
            Err(error) => error.effect(),
        };
        finish_acquire(effect);
        Ok((response?.row.unwrap_or_default(), effect))
    }

    /// As [`send_acquire`](Self::send_acquire), but only accepts a grant from the table that this locker has checked.
    ///
    /// Another client may have replaced the table without knowing that the old one was in use. The check then pauses
    /// grants, and the acquire is sent again to learn whether the pause is over.
    async fn acquire_in_known_table(
        &self,
        acquires: &Requests<Asked>,
        claim: &Claim,
        named: &Named,
    ) -> Result<(Asked, Effect)> {
        let mut earlier: Effect = Effect::None;
        let uncertain = |error: Error, earlier: Effect| match earlier {
            Effect::None => error,
            _ => error.with_effect(earlier),
        };
        for _ in 0..3 {
            let is_known_table = self.server.table().begin_acquire();
            match Self::send_acquire(acquires, claim, named)
                .await
                .map_err(|error| uncertain(error, earlier))?
            {
                ((Some(_), id), _) if !is_known_table(id) => {
                    earlier = Effect::Possible;
                    self.server
                        .connections
                        .recheck_table()
                        .await
                        .map_err(|error| uncertain(error, earlier))?;
                }
                (response, effect) => return Ok((response, effect.and(earlier))),
            }
        }
        let message: &str =
            "the lock table was replaced repeatedly during the acquire, which is being cancelled";
        Err(Error::new(ErrorKind::Unavailable, message).with_server(self.server.name()))
    }

    /// Returns the reply for a claim that was granted `token`. A shared grant must first reach the disk, and doesn't
    /// count if a server crash or an eviction came before that.
    async fn granted(&self, claim: &Claim, named: &Named, token: i64) -> Result<AcquireReply> {
        if claim.is_shared() {
            let told: Result<Told<i64>> = Box::pin(self.confirmations.ask(named.clone())).await;
            if told.map_err(|error| error.with_effect(Effect::Possible))?.row != Some(token) {
                return Ok(AcquireReply::Busy { free_in: POLL_INTERVAL, effect: Effect::Possible });
            }
        }
        Ok(AcquireReply::Granted { token: FencingToken::new(token.cast_unsigned()), ttl: claim.ttl() })
    }
}

/// Returns the `free_in` of a rejection. If the lease is over or unknown, the key is worth another attempt soon.
fn duration_of(free_in: Option<i64>) -> Duration {
    free_in.and_then(|left| u64::try_from(left).ok()).map_or(POLL_INTERVAL, Duration::from_millis)
}
