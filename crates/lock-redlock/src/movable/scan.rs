//! Lists a slot's locks for a migration: those that may have a majority of the votes, and the copies on any server.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use lock_core::{
    Error, ErrorKind, Key, Result,
    movable::{Epoch, Marker, SlotHold},
};

use super::{
    broadcast::{LEARN, SCAN, SlotReply, SlotResponses},
    paxos::Proposal,
    proposer::learn_args,
};
use crate::{
    client::{Servers, fan_out::indexed, voter::Voter},
    protocol::{
        scripts::{Reply, Request},
        value::Value,
    },
};

/// The lock values by name, for each server that responded.
pub(super) type Listings = Vec<HashMap<String, String>>;

/// Lists the locks that match `filter` on all servers; see `scan.lua`.
///
/// Each server first learns the slot's `agreed` marker, if there is one. From then on it rejects the votes that the
/// marker forbids, and its listing includes all earlier votes. Servers that are much slower than the majority are
/// skipped, unless `waits_for_all` is set.
///
/// # Errors
///
/// Fails unless a majority of the servers responds and can vote.
pub(super) async fn list_locks(
    servers: &Servers,
    filter: [String; 2],
    agreed: Option<&(String, Proposal)>,
    waits_for_all: bool,
    mut responses: SlotResponses,
) -> Result<Listings> {
    let learn = agreed.map(|agreed| Arc::new(servers.metadata_request(&LEARN, learn_args(agreed).into())));
    let list = |(index, voter): (usize, &Arc<Voter>)| {
        indexed(
            index,
            list_server(Arc::clone(voter), learn.clone(), servers.names.metadata.clone(), filter.clone()),
        )
    };
    let pending = servers.enumerated().map(list).collect();
    for (index, reply) in servers.collect(pending, |reply: &SlotReply| reply.is_yes() && !waits_for_all).await
    {
        responses.record(index, reply);
    }
    let pairs = |reply: SlotReply| {
        reply.list.chunks_exact(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
    };
    Ok(responses.require_majority(servers)?.into_iter().map(pairs).collect())
}

/// Sends the marker to one server, and then lists its locks that match `filter`.
async fn list_server(
    voter: Arc<Voter>,
    learn: Option<Arc<Request>>,
    metadata: String,
    filter: [String; 2],
) -> Reply<SlotReply> {
    if let Some(learn) = learn {
        let response = Arc::clone(&voter).send::<SlotReply>(learn).await?;
        if !response.value.is_yes() {
            return Ok(response);
        }
    }
    let mut locks = Vec::new();
    let mut cursor = "0".to_owned();
    loop {
        let arguments = filter.iter().cloned().chain([cursor]).collect();
        let request = Arc::new(Request { script: &SCAN, keys: vec![metadata.clone()], arguments });
        let mut response = Arc::clone(&voter).send::<SlotReply>(request).await?;
        locks.append(&mut response.value.list);
        if !response.value.is_yes() || response.value.text == "0" {
            response.value.list = locks;
            return Ok(response);
        }
        cursor = response.value.text;
    }
}

/// The votes for one key.
#[derive(Default)]
struct Votes {
    /// Each claim with its number of votes. The copies are counted in the same way.
    holds: Vec<(Value, usize)>,
    copies: Vec<(Value, usize)>,
}

impl Votes {
    fn add(&mut self, value: Value) {
        let counts = if value.copy.is_some() { &mut self.copies } else { &mut self.holds };
        match counts.iter_mut().find(|(known, _)| known.owner == value.owner && known.copy == value.copy) {
            Some((known, votes)) => {
                // The claim may have retried with a larger token.
                known.token = known.token.max(value.token);
                *votes += 1;
            }
            None => counts.push((value, 1)),
        }
    }
}

/// Counts the votes for each key whose name begins with `prefix`. Copies for an epoch before `epoch` do not count,
/// because they can no longer be adopted.
fn count(prefix: &str, listings: &Listings, epoch: Option<Epoch>) -> Result<BTreeMap<String, (Key, Votes)>> {
    let mut keys = BTreeMap::<String, (Key, Votes)>::new();
    for (name, text) in listings.iter().flatten() {
        let read = || {
            let key = Key::from_percent_encoded(name.strip_prefix(prefix)?)?;
            Some((key, Value::parse(text)?))
        };
        let (key, value) = read().ok_or_else(|| {
            let message = format!(
                "the value of {name:?} is not a lock; check whether another application uses the same prefix"
            );
            Error::new(ErrorKind::UnsafeConfig, message)
        })?;
        if value.copy.as_ref().is_none_or(|copy| Some(copy.epoch) >= epoch) {
            keys.entry(name.clone()).or_insert_with(|| (key, Votes::default())).1.add(value);
        }
    }
    Ok(keys)
}

/// Returns the locks that may have the votes of a majority of all `servers`, and all copies.
///
/// In a sealed slot, a copy only counts if it may have a majority. A slot is only sealed after all of its copies were
/// adopted or deleted, but some servers may have missed that.
///
/// # Errors
///
/// Fails if either of two claims may have the majority for a key. The caller must then scan again.
pub(super) fn holds(
    servers: usize,
    prefix: &str,
    listings: &Listings,
    marker: Option<&Marker>,
) -> Result<Vec<SlotHold>> {
    let unknown = servers - listings.len();
    let majority = servers / 2 + 1;
    let is_sealed = matches!(marker, Some(Marker::Sealed { .. }));
    let mut all = Vec::new();
    for (key, mut votes) in count(prefix, listings, marker.map(Marker::epoch))?.into_values() {
        let adopted = |copy: &Value| {
            let of_owner = votes.holds.iter().filter(|(hold, _)| hold.owner == copy.owner);
            of_owner.map(|(_, votes)| votes).sum::<usize>()
        };
        votes.copies.retain(|(copy, votes)| !is_sealed || votes + adopted(copy) + unknown >= majority);
        let mut candidates = votes.holds.into_iter().filter(|(_, votes)| votes + unknown >= majority);
        let hold = candidates.next();
        if candidates.next().is_some() {
            let message =
                "the votes for a key are split, and some servers are not responding; try again shortly";
            return Err(Error::new(ErrorKind::Unavailable, message).with_key(&key));
        }
        let found = hold.into_iter().chain(votes.copies);
        all.extend(found.map(|(value, _)| value.into_hold(key.clone())));
    }
    Ok(all)
}

/// Returns whether a majority of all `servers` may have a copied lock that can still be adopted.
pub(super) fn has_copies(
    servers: usize,
    prefix: &str,
    listings: &Listings,
    epoch: Option<Epoch>,
) -> Result<bool> {
    let unknown = servers - listings.len();
    let majority = servers / 2 + 1;
    let counted = count(prefix, listings, epoch)?;
    let mut copies = counted.values().flat_map(|(_, votes)| &votes.copies);
    Ok(copies.any(|(_, votes)| votes + unknown >= majority))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIX: &str = "lock:{redslot:df}:";

    /// Builds listings from each server's vote for one key. A vote is a letter for the owner followed by the rest of
    /// the value, or "-" for none.
    fn listings(servers: &[&str]) -> Listings {
        let owner = |letter: &str| letter.repeat(32);
        let value = |vote: &str| format!("{}:{}", owner(&vote[..1]), &vote[1..]);
        let listing = |vote: &&str| match *vote {
            "-" => HashMap::new(),
            vote => HashMap::from([(format!("{PREFIX}k"), value(vote))]),
        };
        servers.iter().map(listing).collect()
    }

    fn open(epoch: u16) -> Marker {
        Marker::Open { epoch: Epoch::new(epoch).unwrap() }
    }

    /// Formats each listed lock as its owner's letter and its token, followed by "c" if it is a copy.
    fn summary(servers: usize, votes: &[&str], marker: &Marker) -> String {
        let found = holds(servers, PREFIX, &listings(votes), Some(marker));
        let Ok(found) = found else { return "split".to_owned() };
        let describe = |hold: &SlotHold| {
            let copy = if hold.copy.is_some() { "c" } else { "" };
            format!("{}{}{copy}", &hold.owner.to_string()[..1], hold.token)
        };
        found.iter().map(describe).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn claims_that_may_have_a_majority_are_listed() {
        for (servers, votes, expected) in [
            (3, &["a7@0", "a7@0", "-"][..], "a7"),
            (3, &["a7@0", "-", "-"], ""),
            (3, &["a7@0", "-"], "a7"),
            (3, &["a7@0", "a9@0+"], "a9"),
            (3, &["a7@0", "b8@0", "b8@0"], "b8"),
            (3, &["a7@0", "b8@0"], "split"),
            (3, &["a7@0", "b8@0", "c9@0"], ""),
            (5, &["a7@0", "b8@0", "-", "-"], ""),
            (5, &["a7@0", "b8@0", "-"], "split"),
            (5, &["a7@0", "a7@0", "b8@0", "-"], "a7"),
        ] {
            assert_eq!(summary(servers, votes, &open(0)), expected, "{servers} {votes:?}");
        }
    }

    #[test]
    fn copies_on_any_server_are_listed_while_they_can_be_adopted() {
        let copy = "a7@0=1:copy:x:00000000000000aa";
        assert_eq!(summary(3, &["-", "-", copy], &open(1)), "a7c");
        assert_eq!(summary(3, &["a7@0", "a7@0", copy], &open(1)), "a7 a7c");
        assert_eq!(summary(3, &["a7@0", copy, copy], &open(1)), "a7c");
        assert_eq!(summary(3, &["-", "-", copy], &open(2)), "", "its epoch is over");
        let sealed: Marker = "sealed 1 b 2 00000000000000bb".parse().unwrap();
        assert_eq!(summary(3, &["-", "-", copy], &sealed), "", "it was deleted at a majority");
        assert_eq!(summary(3, &["-", copy], &sealed), "a7c", "the third server may have it too");
        assert_eq!(summary(5, &["a7@0", copy, copy, "-", "-"], &sealed), "a7c", "it is being adopted");
        let may_have_copies =
            |votes: &[&str], epoch| has_copies(3, PREFIX, &listings(votes), Epoch::new(epoch)).unwrap();
        assert!(may_have_copies(&[copy, "-"], 1) && may_have_copies(&[copy, copy, "-"], 1));
        assert!(!may_have_copies(&[copy, "-", "-"], 1) && !may_have_copies(&[copy, "-"], 2));
    }
}
