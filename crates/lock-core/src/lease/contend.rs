//! The task that acquires a key for the waiters of one locker, once for each of them.

use std::{mem, sync::Arc, time::Duration};

use tokio::time;

use crate::{
    claim::Mode,
    engine::Engine,
    error::Result,
    guard::LockGuard,
    lease::{
        acquire::{Blocked, LeaseHandoff, Outcome},
        relay::Relay,
        split::split,
        wait::{Acquirer, WaitingStore},
    },
    wait::list::Contender,
};

/// How long the next waiter waits for the release of a new holder in the same locker before it joins the servers'
/// queue. If locks are held for less than this, each handoff is a single request.
const BRIEF_HOLD: Duration = Duration::from_millis(1);

/// A handoff that takes less than this opens a relay. On a slower server, thread wakeups cost too little to matter.
const FAST_HANDOFF: Duration = Duration::from_millis(2);

/// How the acquire for the next waiter starts.
enum Next<S: WaitingStore> {
    /// With a new claim.
    Attempt,
    /// From an attempt that found the key held.
    Blocked(Blocked<S>),
    /// In the same request as the holder's release.
    Handoff(LeaseHandoff),
}

/// Acquires the key for one waiter after another, until the wait list is empty.
pub(super) async fn contend<S: WaitingStore>(
    engine: Arc<Engine<S>>,
    contender: Contender,
    mode: Mode,
    blocked: Option<Blocked<S>>,
) {
    // `close` waits for this task, which can have a claim or a guard that no waiter has taken yet.
    let _expected_undo = engine.expect_undo();
    // The key may be free, so don't subscribe to notifications before the servers have responded to an attempt.
    let mut has_response = blocked.is_some();
    let mut next = blocked.map_or(Next::Attempt, Next::Blocked);
    while !contender.finish() {
        let (blocked, handoff) = match mem::replace(&mut next, Next::Attempt) {
            Next::Attempt => (None, None),
            Next::Blocked(blocked) => (Some(blocked), None),
            Next::Handoff(handoff) => (None, Some(handoff)),
        };
        let acquirer = Acquirer::new(&engine, &contender, mode, blocked);
        let acquire = async {
            if let Some(handoff) = handoff {
                // After a failure, the wait below starts with a new attempt.
                if let Ok(Outcome::Acquired(guard)) = acquirer.once_after(handoff).await {
                    return Ok(guard);
                }
            } else if !has_response
                && let Outcome::Acquired(guard) =
                    engine.retry_policy.retries().run(|| acquirer.once()).await?
            {
                return Ok(guard);
            }
            engine.store.lock(&acquirer).await
        };
        let interrupted = async {
            let error = tokio::select! {
                biased;
                error = engine.closed() => Some(error),
                () = contender.deserted() => None,
            };
            acquirer.cancellable().await;
            error
        };
        let acquired: Result<LockGuard> = tokio::select! {
            biased;
            acquired = acquire => acquired,
            error = interrupted => match error {
                Some(error) => Err(error),
                None => continue,
            },
        };
        let deliver = async {
            let is_fast = acquirer.handoff_time().is_some_and(|time| time < FAST_HANDOFF);
            match mode {
                Mode::Exclusive if is_fast && engine.store.hands_over_in_one_request() => {
                    next = relay(&engine, &contender, &acquirer, acquired?).await;
                }
                Mode::Exclusive => {
                    next = after_offer(&contender, &acquirer, contender.offer(acquired?)).await
                }
                Mode::Shared => {
                    for guard in split(acquired?, contender.waiting()) {
                        contender.offer(guard).await;
                    }
                }
            }
            Ok(())
        };
        let delivered: Result<()> = tokio::select! {
            biased;
            error = engine.closed() => Err(error),
            delivered = deliver => delivered,
        };
        if let Err(error) = delivered {
            let error = error.with_key(contender.key());
            // This also drops a guard that is still on offer.
            return contender.fail(&error);
        }
        has_response = true;
    }
    if let Next::Handoff(handoff) = next {
        handoff.decline();
    }
}

/// Runs `offer`. If more waiters are left and the new holder is done right away, returns its release.
async fn after_offer<S: WaitingStore>(
    contender: &Contender,
    acquirer: &Acquirer<'_, S>,
    offer: impl Future<Output = ()>,
) -> Next<S> {
    let successor = (contender.waiting() > 1).then(|| acquirer.successor()).flatten();
    offer.await;
    let Some(mut successor) = successor else { return Next::Attempt };
    time::timeout(BRIEF_HOLD, successor.released()).await.map_or(Next::Attempt, Next::Handoff)
}

/// Offers `guard` to the waiters, and lets them pass the key on themselves for as long as their holds are brief.
async fn relay<S: WaitingStore>(
    engine: &Arc<Engine<S>>,
    contender: &Contender,
    acquirer: &Acquirer<'_, S>,
    guard: LockGuard,
) -> Next<S> {
    let (mut relay, mut successor) = Relay::open(engine, contender);
    let Ok(wake_waiter) = contender.waiters().start_offer(contender.key(), guard) else {
        return Next::Attempt;
    };
    wake_waiter();
    let handoff = tokio::select! {
        biased;
        handoff = successor.released() => Some(handoff),
        () = relay.stalled(BRIEF_HOLD) => None,
    };
    drop(successor);
    let is_idle = relay.close() && !contender.has_offer();
    match handoff {
        Some(handoff) if is_idle => return Next::Handoff(handoff),
        // This holder has lost its lock without noticing. Its release must not wait for another caller.
        Some(handoff) => handoff.decline(),
        None => {}
    }
    match relay.into_result().await {
        Some(result) => {
            contender.finish_offer().await;
            match result {
                Ok(guard) => after_offer(contender, acquirer, contender.offer(guard)).await,
                Err(blocked) => Next::Blocked(blocked),
            }
        }
        None if contender.has_offer() => after_offer(contender, acquirer, contender.finish_offer()).await,
        None => Next::Attempt,
    }
}
