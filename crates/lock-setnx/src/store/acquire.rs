//! The requests that acquire a key: alone, or together with the release of the previous holder.

use std::time::Duration;

use lock_core::{
    Error, ErrorKind, FencingToken, Result,
    backend::{AcquireReply, Claim, Effect, OwnerHex, Released},
};
use lock_redis::{Names, RESERVATION, Response, Script, no_ttl_error, redis::Value};

use crate::{
    protocol::scripts::{ACQUIRE_SHARED, HAND_OVER},
    store::{
        SetnxStore, milliseconds, read_marker,
        wait::{UNTOLD, Waiters},
    },
};

/// The outcome of `acquire.lua` if the slot of the key is not open as the claim expects.
const NOT_OPEN: u8 = 4;

/// The outcome of `acquire.lua` if another program uses the name of the lock.
const FOREIGN: u8 = 5;

/// How often a waiting reader checks its key, because it isn't notified when a writer ahead of it gives up.
const READER_POLL: Duration = Duration::from_secs(1);

impl SetnxStore {
    pub(crate) async fn acquire_alone(&self, claim: &Claim) -> Result<AcquireReply> {
        let (names, owner, place) = (self.names(claim.key()), claim.owner().hex(), self.place(claim));
        let condition = claim.slot().map(|slot| (self.prefix.marker(slot.slot()), slot.marker().to_string()));
        let (marker, open) = condition.as_ref().map_or(("", ""), |(marker, open)| (marker, open));
        let with_slot = usize::from(condition.is_some());
        let group: Option<[String; 2]> = claim.is_shared().then(|| [names.readers(), names.probe()]);
        let (script, [fourth, fifth], count): (&Script, [&str; 2], usize) = match &group {
            Some([readers, probe]) => (&ACQUIRE_SHARED, [readers, probe], 5),
            None => (&self.acquire, [marker, ""], 3 + with_slot),
        };
        let keys = [names.lock(), names.fence(), names.queue(), fourth, fifth];
        let arguments = [&*owner, &self.ttl, place, &self.waiters(claim).told_by, open];
        let finish_acquire = claim.begin_acquire();
        // If the request is sent twice, the script recognises the claim.
        let answer = self.node.run(script, &keys[..count], &arguments[..4 + with_slot]).await;
        finish_acquire(effect_of(&answer));
        self.reply(claim, &names, place, answer?)
    }

    /// Releases `holder` and acquires for `next` in one request. No delayed request of `holder` may be in flight.
    pub(crate) async fn acquire_after(
        &self,
        holder: &Claim,
        next: &Claim,
        report: impl FnOnce(Result<Released>),
    ) -> Result<AcquireReply> {
        let (names, place): (Names, &str) = (self.names(next.key()), self.place(next));
        let (owner, previous): (OwnerHex, OwnerHex) = (next.owner().hex(), holder.owner().hex());
        let keys: [&str; 3] = [names.lock(), names.fence(), names.queue()];
        let arguments: [&str; 5] = [&owner, &self.ttl, place, &self.writers.told_by, &previous];
        holder.mark_ending();
        let finish_acquire = next.begin_acquire();
        let answer: Result<Response<(u8, Value)>> = self.node.run(&HAND_OVER, &keys, &arguments).await;
        finish_acquire(effect_of(&answer));
        let Response { value: (released, acquired), repeated } = answer?;
        let released: Response<u8> = Response { value: released, repeated };
        if released.may_have_reserved() {
            self.reservations.watch(&names);
        }
        report(self.released(&released));
        self.reply(next, &names, place, Response { value: acquired, repeated })
    }

    /// Returns what follows the claim's owner ID in the queue, or nothing if the claim is not to be queued.
    fn place(&self, claim: &Claim) -> &str {
        // A claim that is sent again has a place, which it keeps while the next connection for notices is opened.
        let has_place: bool = claim.begun() != claim.started();
        let Waiters { notices, told_by } = self.waiters(claim);
        match notices.is_connected().or(has_place.then_some(false)).filter(|_| claim.waits()) {
            None => "",
            Some(true) if self.node.may_publish() => told_by,
            Some(_) => UNTOLD,
        }
    }

    /// Interprets the result of `acquire.lua`.
    fn reply(
        &self,
        claim: &Claim,
        names: &Names,
        place: &str,
        answer: Response<Value>,
    ) -> Result<AcquireReply> {
        let effect: Effect = if answer.repeated { Effect::Possible } else { Effect::None };
        let (outcome, value, newest_token): (u8, Value, Option<u64>) = match answer.value {
            token @ Value::BulkString(_) => {
                let token = FencingToken::new(self.read(&token)?);
                return Ok(AcquireReply::Granted { token, ttl: claim.ttl() });
            }
            Value::Array(mut fields) => {
                fields.resize(3, Value::Nil);
                self.read(&Value::Array(fields))?
            }
            unexpected => self.read(&unexpected)?,
        };
        if outcome == NOT_OPEN {
            return Ok(AcquireReply::NotOpen { marker: read_marker(&self.read::<String>(&value)?)?, effect });
        }
        let number = self.read(&value)?;
        if number < 0
            && let Some(error) = no_ttl_error(claim, names.lock())
        {
            return Err(error.with_server(self.node.server()));
        }
        let free_in = milliseconds(number).unwrap_or(claim.ttl());
        match outcome {
            // Nobody tells a waiter without a place of its turn. It may have a place at the next look.
            0 if claim.waits() => Ok(AcquireReply::Busy { free_in: free_in.min(RESERVATION), effect }),
            0 => Ok(AcquireReply::Busy { free_in, effect }),
            // A waiter that hears no notices has to look before a reservation for it runs out.
            3 if place == UNTOLD => Ok(AcquireReply::Queued { free_in: free_in.min(RESERVATION / 3) }),
            3 if claim.is_shared() => Ok(AcquireReply::Queued { free_in: free_in.min(READER_POLL) }),
            3 => Ok(match newest_token.map(FencingToken::new) {
                Some(newest_token) => AcquireReply::AwaitingGrant { free_in, newest_token },
                None => AcquireReply::Queued { free_in },
            }),
            FOREIGN => Err(self.foreign(names).with_effect(effect)),
            _ => Err(self.no_larger_token(names.fence()).with_effect(effect)),
        }
    }

    fn no_larger_token(&self, fence: &str) -> Error {
        let message = format!(
            "cannot issue a fencing token: the counter {fence} has reached 2^53, or the server's clock is \
             past the year 2255"
        );
        Error::new(ErrorKind::UnsafeConfig, message).with_server(self.node.server()).without_effect()
    }
}

/// Returns whether a copy of the request may have run, or may still run, without its result being known.
fn effect_of<T>(answer: &Result<Response<T>>) -> Effect {
    match answer {
        Ok(Response { repeated: false, .. }) => Effect::None,
        Ok(Response { repeated: true, .. }) => Effect::Possible,
        Err(error) => error.effect(),
    }
}
