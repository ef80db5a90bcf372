//! What the servers were told of each claim. A claim that a server noted must be ended, even where others have cleared
//! away what it left.

use std::collections::BTreeMap;

use crate::{
    keys::{handing_over, is_hold},
    network::connection::Connection,
    redis::{reply::Bytes, scripts},
};

/// The scripts that end claims.
pub(crate) const ENDING: [&str; 5] = [
    include_str!("../../../lock-setnx/scripts/release.lua"),
    include_str!("../../../lock-setnx/scripts/undo.lua"),
    include_str!("../../../lock-setnx/scripts/release_shared.lua"),
    include_str!("../../../lock-setnx/scripts/release_permit.lua"),
    include_str!("../../../lock-redlock/scripts/release.lua"),
];

/// The scripts with the number of acquires as their first argument, and the owner ids of those before the releases.
const BATCHES: [&str; 2] = [
    include_str!("../../../lock-setnx/scripts/batch.lua"),
    include_str!("../../../lock-redlock/scripts/batch.lua"),
];

/// The script whose arguments include ticket IDs, which look like owner IDs.
const TICKETS: &str = include_str!("../../../lock-setnx/scripts/update_tickets.lua");

/// The claims of a run, by their owner ids.
#[derive(Debug, Default)]
pub(crate) struct Claims(BTreeMap<Bytes, Told>);

#[derive(Debug, Default)]
struct Told {
    process: usize,
    /// When a server first heard of the claim, in microseconds.
    since: u64,
    /// Whether a server has had a hold, a vote or a place for it.
    is_noted: bool,
    /// How servers have heard of its end.
    ends: Vec<Heard>,
    /// The servers that have given it a place since, for a request that came another way.
    placed_late: Vec<usize>,
    /// The servers that have noted it again since, though its client could have prevented that. With a connection, it
    /// could by an end that follows over that one.
    revived: BTreeMap<usize, Option<usize>>,
}

/// How a server came to execute a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heard {
    pub(crate) connection: usize,
    pub(crate) process: usize,
    pub(crate) server: usize,
    pub(crate) now: u64,
    pub(crate) is_redlock: bool,
    /// Since when no thread of the process has held up an undo.
    pub(crate) unhindered_since: u64,
}

/// Returns the owner id that a word begins with.
fn owner(word: &[u8]) -> Option<&[u8]> {
    (word.iter().take_while(|byte| byte.is_ascii_hexdigit()).count() == 32).then(|| &word[..32])
}

impl Claims {
    /// Hears of a command, and of the holds, votes and places that the server has `noted` for it.
    pub(crate) fn hear(&mut self, words: &[Bytes], heard: Heard, noted: &[Bytes]) {
        if words.len() <= 3 || scripts::title(words).is_none() {
            return;
        }
        // A ticket isn't ended like a claim, so only its arrival is recorded.
        let noted: &[Bytes] = if scripts::is_one_of(words, &[TICKETS]) { &[] } else { noted };
        let arguments = scripts::arguments(words);
        let not_ended = match (scripts::is_one_of(words, &BATCHES), scripts::is_one_of(words, &ENDING)) {
            (true, _) => String::from_utf8_lossy(&arguments[0]).parse().expect("a count"),
            (false, true) => 0,
            (false, false) if handing_over(words).is_some() => 1,
            (false, false) => usize::MAX,
        };
        for (place, id) in arguments.iter().filter_map(|word| owner(word)).enumerate() {
            let new = || Told { process: heard.process, since: heard.now, ..Told::default() };
            let told = self.0.entry(id.to_vec()).or_insert_with(new);
            if place >= not_ended {
                told.ends.push(heard);
                told.revived.remove(&heard.server);
            } else if let Some(noted) = noted.iter().rfind(|noted| noted.starts_with(id)) {
                told.is_noted = true;
                for end in told.ends.iter().filter(|end| end.server == heard.server) {
                    if !heard.is_redlock || end.connection == heard.connection {
                        told.revived.insert(heard.server, None);
                    } else if is_hold(noted) {
                        // An end that was sent again has late votes refused by a second request.
                        told.revived.entry(heard.server).or_insert(Some(end.connection));
                    } else {
                        // Only the order of a connection keeps a late request from getting a place on Redlock.
                        told.placed_late.push(heard.server);
                        if end.now > heard.unhindered_since {
                            told.revived.entry(heard.server).or_insert(Some(heard.connection));
                        }
                    }
                }
            }
        }
    }

    /// Returns the process of the claim that a hold or a place begins with.
    pub(crate) fn process_of(&self, noted: &[u8]) -> Option<usize> {
        Some(self.0.get(owner(noted)?)?.process)
    }

    /// Returns whether a place came after the end of its claim. Then [`settle`](Self::settle) judges it.
    pub(crate) fn is_late(&self, place: &[u8], server: usize) -> bool {
        let told = owner(place.strip_prefix(b"~").unwrap_or(place)).and_then(|id| self.0.get(id));
        told.is_some_and(|told| told.placed_late.contains(&server))
    }

    /// Returns whether a server has heard of the end of the claim that a place begins with, or its round is over.
    pub(crate) fn has_ended(&self, place: &[u8]) -> bool {
        owner(place).and_then(|id| self.0.get(id)).is_none_or(|told| !told.ends.is_empty())
    }

    /// Returns whether servers first heard of a claim after `time`.
    pub(crate) fn is_after(&self, id: &[u8], time: u64) -> bool {
        self.0.get(id).is_some_and(|told| told.since > time)
    }

    /// Forgets all claims, and returns what is wrong with one whose process is not `dead`. The cleanups of the
    /// processes in `may_give_up` don't have to reach a server.
    pub(crate) fn settle(
        &mut self,
        dead: &[usize],
        may_give_up: &[usize],
        connections: &[Connection],
    ) -> Option<String> {
        let mut of_the_living =
            std::mem::take(&mut self.0).into_iter().filter(|(_, told)| !dead.contains(&told.process));
        of_the_living.find_map(|(id, told)| {
            let claim = format!("the claim {} of p{}", String::from_utf8_lossy(&id), told.process);
            let is_whole = |over: &usize| !connections[*over].is_cut_short;
            if let Some((server, _)) =
                told.revived.iter().find(|(_, over)| over.as_ref().is_none_or(is_whole))
            {
                return Some(format!("late copy: s{server} has noted {claim} after its end"));
            }
            let is_open = told.is_noted && told.ends.is_empty() && !may_give_up.contains(&told.process);
            is_open.then(|| format!("undo: servers have noted {claim}, and none was told of its end"))
        })
    }
}
