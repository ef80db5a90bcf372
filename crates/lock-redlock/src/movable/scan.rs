//! The census of locks: the holds that may have a majority of the votes, and the copies that any server has.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use lock_core::{
    Error, ErrorKind, Key, Result,
    movable::{Epoch, Marker, SlotHold},
};

use super::{
    broadcast::{Answers, CENSUS, LEARN, Said},
    paxos::Proposal,
    proposer::learned,
};
use crate::protocol::value::Value;
use crate::{
    client::{Servers, fan_out::indexed, voter::Voter},
    protocol::scripts::{Reply, Request},
};

/// The values of the locks by their names, for each server that answered.
pub(super) type Heard = Vec<HashMap<String, String>>;

/// Asks all servers for their locks; see `scan.lua` for which are `wanted`. First tells each server the `agreed`
/// marker of the slot, if there is any: from then on the server refuses the votes that the marker forbids, and the
/// server's list has all votes from before. Servers that are much slower than a majority are left out, unless the
/// census `waits_for_all`.
///
/// # Errors
///
/// Fewer than a majority of the servers have a vote and answered.
pub(super) async fn take(
    servers: &Servers,
    wanted: [String; 2],
    agreed: Option<&(String, Proposal)>,
    waits_for_all: bool,
    mut answers: Answers,
) -> Result<Heard> {
    let learn = agreed.map(|agreed| Arc::new(servers.to_memory(&LEARN, learned(agreed).into())));
    let list = |(index, voter): (usize, &Arc<Voter>)| {
        let (voter, memory) = (Arc::clone(voter), servers.names.memory.clone());
        indexed(index, list(voter, learn.clone(), memory, wanted.clone()))
    };
    let asked = servers.enumerated().map(list).collect();
    for (index, reply) in servers.collect(asked, |said: &Said| said.is_yes() && !waits_for_all).await {
        answers.hear(index, reply);
    }
    let pairs =
        |said: Said| said.list.chunks_exact(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect();
    Ok(answers.of_majority(servers)?.into_iter().map(pairs).collect())
}

/// Tells a server the marker, and then asks for all `wanted` locks.
async fn list(
    voter: Arc<Voter>,
    learn: Option<Arc<Request>>,
    memory: String,
    wanted: [String; 2],
) -> Reply<Said> {
    if let Some(learn) = learn {
        let told = Arc::clone(&voter).ask::<Said>(learn).await?;
        if !told.value.is_yes() {
            return Ok(told);
        }
    }
    let (mut all, mut next) = (Vec::new(), "0".to_owned());
    loop {
        let arguments = wanted.iter().cloned().chain([next]).collect();
        let request = Arc::new(Request { script: &CENSUS, keys: vec![memory.clone()], arguments });
        let mut answer = Arc::clone(&voter).ask::<Said>(request).await?;
        all.append(&mut answer.value.list);
        if !answer.value.is_yes() || answer.value.text == "0" {
            answer.value.list = all;
            return Ok(answer);
        }
        next = answer.value.text;
    }
}

/// The votes for the holds of one key.
#[derive(Default)]
struct Votes {
    /// The holds, each with its number of votes. The copies are counted in the same way.
    holds: Vec<(Value, usize)>,
    copies: Vec<(Value, usize)>,
}

impl Votes {
    fn add(&mut self, value: Value) {
        let of = if value.copy.is_some() { &mut self.copies } else { &mut self.holds };
        match of.iter_mut().find(|(known, _)| known.owner == value.owner && known.copy == value.copy) {
            Some((known, votes)) => {
                // A claim may have proposed again, and then with a larger token.
                known.token = known.token.max(value.token);
                *votes += 1;
            }
            None => of.push((value, 1)),
        }
    }
}

/// Counts the votes for each key whose name begins with `prefix`. Copies for an epoch before `epoch` do not count,
/// since nobody can take them over any more.
fn count(prefix: &str, heard: &Heard, epoch: Option<Epoch>) -> Result<BTreeMap<String, (Key, Votes)>> {
    let mut keys = BTreeMap::<String, (Key, Votes)>::new();
    for (name, text) in heard.iter().flatten() {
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

/// Returns the holds that may have the votes of a majority of all `servers`, and all copies. Once the slot is sealed, a
/// copy counts only if it may be a hold: no slot is sealed before all its copies were taken over or deleted, and some
/// servers may have missed that.
///
/// # Errors
///
/// For some key two holds may have a majority, although only one can. The servers must be asked again.
pub(super) fn holds(
    servers: usize,
    prefix: &str,
    heard: &Heard,
    marker: Option<&Marker>,
) -> Result<Vec<SlotHold>> {
    let (unheard, majority) = (servers - heard.len(), servers / 2 + 1);
    let is_sealed = matches!(marker, Some(Marker::Sealed { .. }));
    let mut all = Vec::new();
    for (key, mut votes) in count(prefix, heard, marker.map(Marker::epoch))?.into_values() {
        let taken_over = |copy: &Value| {
            let of_owner = votes.holds.iter().filter(|(hold, _)| hold.owner == copy.owner);
            of_owner.map(|(_, votes)| votes).sum::<usize>()
        };
        votes.copies.retain(|(copy, votes)| !is_sealed || votes + taken_over(copy) + unheard >= majority);
        let mut may_be = votes.holds.into_iter().filter(|(_, votes)| votes + unheard >= majority);
        let hold = may_be.next();
        if may_be.next().is_some() {
            let message =
                "the votes for a key are split, and some servers are not responding; try again shortly";
            return Err(Error::new(ErrorKind::Unavailable, message).with_key(&key));
        }
        let found = hold.into_iter().chain(votes.copies);
        all.extend(found.map(|(value, _)| value.into_hold(key.clone())));
    }
    Ok(all)
}

/// Returns whether a majority of all `servers` may have the copy of a hold that can still be taken over.
pub(super) fn has_copies(servers: usize, prefix: &str, heard: &Heard, epoch: Option<Epoch>) -> Result<bool> {
    let (unheard, majority) = (servers - heard.len(), servers / 2 + 1);
    let counted = count(prefix, heard, epoch)?;
    let mut copies = counted.values().flat_map(|(_, votes)| &votes.copies);
    Ok(copies.any(|(_, votes)| votes + unheard >= majority))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIX: &str = "lock:{redslot:df}:";

    /// Makes the answers of servers from their votes for a key: the letter of the owner, then the rest of the value;
    /// "-" for no vote.
    fn heard(servers: &[&str]) -> Heard {
        let owner = |letter: &str| letter.repeat(32);
        let value = |vote: &str| format!("{}:{}", owner(&vote[..1]), &vote[1..]);
        let of = |vote: &&str| match *vote {
            "-" => HashMap::new(),
            vote => HashMap::from([(format!("{PREFIX}k"), value(vote))]),
        };
        servers.iter().map(of).collect()
    }

    fn open(epoch: u16) -> Marker {
        Marker::Open { epoch: Epoch::new(epoch).unwrap() }
    }

    /// Writes each hold as the letter of its owner and the number of its token, with a "c" after a copy.
    fn told(servers: usize, votes: &[&str], marker: &Marker) -> String {
        let told = holds(servers, PREFIX, &heard(votes), Some(marker));
        let Ok(told) = told else { return "split".to_owned() };
        let one = |hold: &SlotHold| {
            let copy = if hold.copy.is_some() { "c" } else { "" };
            format!("{}{}{copy}", &hold.owner.to_string()[..1], hold.token)
        };
        told.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_hold_is_what_may_have_a_majority() {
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
            assert_eq!(told(servers, votes, &open(0)), expected, "{servers} {votes:?}");
        }
    }

    #[test]
    fn copies_are_told_wherever_they_are_as_long_as_they_can_be_taken_over() {
        let copy = "a7@0=1:copy:x:00000000000000aa";
        assert_eq!(told(3, &["-", "-", copy], &open(1)), "a7c");
        assert_eq!(told(3, &["a7@0", "a7@0", copy], &open(1)), "a7 a7c");
        assert_eq!(told(3, &["a7@0", copy, copy], &open(1)), "a7c");
        assert_eq!(told(3, &["-", "-", copy], &open(2)), "", "its epoch is over");
        let sealed: Marker = "sealed 1 b 2 00000000000000bb".parse().unwrap();
        assert_eq!(told(3, &["-", "-", copy], &sealed), "", "it was deleted at a majority");
        assert_eq!(told(3, &["-", copy], &sealed), "a7c", "the third may have it too");
        assert_eq!(told(5, &["a7@0", copy, copy, "-", "-"], &sealed), "a7c", "it is being taken over");
        let may = |votes: &[&str], epoch| has_copies(3, PREFIX, &heard(votes), Epoch::new(epoch)).unwrap();
        assert!(may(&[copy, "-"], 1) && may(&[copy, copy, "-"], 1));
        assert!(!may(&[copy, "-", "-"], 1) && !may(&[copy, "-"], 2));
    }
}
