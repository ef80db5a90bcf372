//! What the servers were told of each claim. A claim that a server noted must be ended, even where others have cleared
//! away what it left.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    keys::is_hold,
    redis::{reply::Bytes, scripts},
};

/// The scripts that end claims.
const ENDING: [&str; 3] = [
    include_str!("../../../lock-setnx/scripts/release.lua"),
    include_str!("../../../lock-setnx/scripts/undo.lua"),
    include_str!("../../../lock-redlock/scripts/release.lua"),
];

/// The scripts with the number of acquires as their first argument, and the owner ids of those before the releases.
const BATCHES: [&str; 2] = [
    include_str!("../../../lock-setnx/scripts/batch.lua"),
    include_str!("../../../lock-redlock/scripts/batch.lua"),
];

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
    /// The servers that have heard of its end, each with the connection.
    ends: Vec<(usize, usize)>,
    /// The servers that have noted it again since, though its client could have prevented that.
    revived: BTreeSet<usize>,
}

/// How a server came to execute a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heard {
    pub(crate) connection: usize,
    pub(crate) process: usize,
    pub(crate) server: usize,
    pub(crate) now: u64,
    pub(crate) is_redlock: bool,
}

/// Returns the owner id that a word begins with.
fn owner(word: &[u8]) -> Option<&[u8]> {
    (word.iter().take_while(|byte| byte.is_ascii_hexdigit()).count() == 32).then(|| &word[..32])
}

impl Claims {
    /// Hears of a command, and of the holds, votes and places that the server has `noted` for it.
    pub(crate) fn hear(&mut self, words: &[Bytes], heard: Heard, noted: &[Bytes]) {
        let Some(title) = scripts::title(words).filter(|_| words.len() > 3) else { return };
        let is_one_of =
            |all: &[&str]| all.iter().any(|one| one.trim_start_matches("-- ").starts_with(&*title));
        let number = |word: &Bytes| String::from_utf8_lossy(word).parse().expect("a count");
        let arguments = &words[3 + number(&words[2])..];
        let not_ended = match (is_one_of(&BATCHES), is_one_of(&ENDING)) {
            (true, _) => number(&arguments[0]),
            (false, true) => 0,
            (false, false) => usize::MAX,
        };
        for (place, id) in arguments.iter().filter_map(|word| owner(word)).enumerate() {
            let new = || Told { process: heard.process, since: heard.now, ..Told::default() };
            let told = self.0.entry(id.to_vec()).or_insert_with(new);
            if place >= not_ended {
                told.ends.push((heard.server, heard.connection));
                told.revived.remove(&heard.server);
            } else if let Some(noted) = noted.iter().rfind(|noted| noted.starts_with(id)) {
                told.is_noted = true;
                // Redlock refuses late votes. Only the order of a connection keeps a late request from getting a place.
                let is_refused = !heard.is_redlock || is_hold(noted);
                let prevents = |&(server, connection): &(usize, usize)| {
                    server == heard.server && (is_refused || connection == heard.connection)
                };
                if told.ends.iter().any(prevents) {
                    told.revived.insert(heard.server);
                }
            }
        }
    }

    /// Returns whether servers first heard of a claim after `time`.
    pub(crate) fn is_after(&self, id: &[u8], time: u64) -> bool {
        self.0.get(id).is_some_and(|told| told.since > time)
    }

    /// Forgets all claims, and returns what is wrong with one whose process is not `dead`. If undos `may_give_up`, no
    /// server need hear of the end of a claim.
    pub(crate) fn settle(&mut self, dead: &[usize], may_give_up: bool) -> Option<String> {
        let mut of_the_living =
            std::mem::take(&mut self.0).into_iter().filter(|(_, told)| !dead.contains(&told.process));
        of_the_living.find_map(|(id, told)| {
            let claim = format!("the claim {} of p{}", String::from_utf8_lossy(&id), told.process);
            if let Some(server) = told.revived.first() {
                return Some(format!("late copy: s{server} has noted {claim} after its end"));
            }
            let is_open = told.is_noted && told.ends.is_empty() && !may_give_up;
            is_open.then(|| format!("undo: servers have noted {claim}, and none was told of its end"))
        })
    }
}
