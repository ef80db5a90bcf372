//! Who has a majority of the votes for a key, and how a hold is ended from outside.

pub(crate) mod status;

use std::{collections::HashMap, sync::Arc};

use lock_core::{Evict, Eviction, HolderPage, Key, LockHolder, Result, backend::InspectAsync};
use lock_redis::{
    EVICT, EVICTION_RETENTION, HOLDERS, PUT_INFO, READ, Response, Walk, client_info_keys_of, identify,
    read_holders,
};
use redis::FromRedisValue;

use crate::{
    protocol::{
        names::of_queue,
        scripts::{EVICTED, FREED, RELEASE, Request},
    },
    store::RedlockStore,
};

impl RedlockStore {
    /// Returns what the servers say, if a majority says anything.
    async fn ask_all<T: FromRedisValue + Send + 'static>(&self, request: Request) -> Result<Vec<(usize, T)>> {
        let replies = self.servers.collect(self.servers.ask::<T>(request), |_| true).await;
        let (mut told, mut failures) = (Vec::new(), Vec::new());
        for (index, reply) in replies {
            match reply {
                Ok(answer) => told.push((index, answer.value)),
                Err(error) => failures.push(error),
            }
        }
        if told.len() < self.servers.majority() {
            Err(self.servers.unavailable(0, failures))
        } else {
            Ok(told)
        }
    }

    async fn elected(&self, locks: Vec<String>) -> Result<Vec<(LockHolder, Vec<usize>)>> {
        if locks.is_empty() {
            return Ok(Vec::new());
        }
        let request = Request { script: &HOLDERS, keys: locks, arguments: Vec::new() };
        let mut votes = HashMap::<_, Vec<_>>::new();
        for (index, told) in self.ask_all::<Vec<String>>(request).await? {
            for holder in read_holders(&told) {
                votes.entry((holder.key.clone(), holder.id.clone())).or_default().push((index, holder));
            }
        }
        let majority = self.servers.majority();
        let (mut holders, voters): (Vec<_>, Vec<_>) = votes
            .into_values()
            .filter(|votes| votes.len() >= majority)
            .map(|mut votes| {
                // The hold ends with the vote that makes the majority.
                votes.sort_by_key(|(_, holder)| std::cmp::Reverse(holder.free_in));
                let voters = votes.iter().map(|(index, _)| *index).collect::<Vec<_>>();
                let waiting = votes.iter().filter_map(|(_, holder)| holder.waiting).max();
                // A vote for an earlier proposal of the claim may have stayed.
                let token = votes.iter().map(|(_, holder)| holder.fencing_token).max();
                let mut holder = votes.swap_remove(majority - 1).1;
                holder.waiting = waiting;
                holder.fencing_token = token.unwrap_or(holder.fencing_token);
                (holder, voters)
            })
            .unzip();
        if !holders.is_empty() {
            let keys = client_info_keys_of(&self.servers.names.prefix, &holders);
            // A user without the right to read many names at once sees holders without names.
            if let Ok(cards) = self.read_texts(keys).await {
                identify(&mut holders, cards);
            }
        }
        Ok(holders.into_iter().zip(voters).collect())
    }

    /// Returns what is kept under these names, at whichever server has it.
    async fn read_texts(&self, keys: Vec<String>) -> Result<Vec<Option<String>>> {
        let mut found = vec![None; keys.len()];
        let request = Request { script: &READ, keys, arguments: Vec::new() };
        for (_, texts) in self.ask_all::<Vec<Option<String>>>(request).await? {
            for (found, text) in found.iter_mut().zip(texts) {
                *found = found.take().or(text);
            }
        }
        Ok(found)
    }

    pub(crate) async fn keep(&self, name: String, text: &str, lifetime: std::time::Duration) -> Result<()> {
        let arguments = vec![text.to_owned(), lifetime.as_millis().to_string()];
        self.ask_all::<u8>(Request { script: &PUT_INFO, keys: vec![name], arguments }).await.map(drop)
    }
}

impl InspectAsync for RedlockStore {
    async fn holder(&self, key: &Key) -> Result<Option<LockHolder>> {
        let elected = self.elected(vec![self.names(key).lock().to_owned()]).await?;
        Ok(elected.into_iter().next().map(|(holder, _)| holder))
    }

    async fn holders(&self, after: Option<&str>) -> Result<HolderPage> {
        InspectAsync::holders_with_prefix(self, "", after).await
    }

    /// Walks through the locks of a majority of the servers, one server after the other: each lock that is held is at
    /// one of these.
    async fn holders_with_prefix(&self, prefix: &str, after: Option<&str>) -> Result<HolderPage> {
        let mut walk = Walk::read(after);
        let (voters, majority) = (&self.servers.voters, self.servers.majority());
        let Some(voter) = voters.get(walk.server) else { return Ok(HolderPage::default()) };
        let arguments = vec![self.servers.names.prefix.locks_starting_with(prefix), walk.cursor.clone()];
        let request = Request { script: &HOLDERS, keys: vec![self.servers.names.memory.clone()], arguments };
        let told = match Arc::clone(voter).ask::<Vec<String>>(Arc::new(request)).await {
            Ok(answer) => answer.value,
            Err(_) if voters.len() - walk.server - 1 + walk.done.len() >= majority => {
                (walk.server, walk.cursor) = (walk.server + 1, "0".to_owned());
                return Ok(HolderPage::new(Vec::new(), Some(walk.to_text())));
            }
            Err(error) => return Err(error),
        };
        let locks = told.get(2..).unwrap_or_default().chunks_exact(4).map(|lock| lock[0].clone()).collect();
        let mut elected = self.elected(locks).await?;
        // Others were on the page of a server before.
        elected.retain(|(_, voters)| !voters.iter().any(|index| walk.done.contains(&index.to_string())));
        let next = told.first().map_or("0", String::as_str);
        if next == "0" {
            walk.done.push(walk.server.to_string());
            walk.server += 1;
        }
        next.clone_into(&mut walk.cursor);
        let is_over = walk.done.len() == majority;
        let holders = elected.into_iter().map(|(holder, _)| holder).collect();
        Ok(HolderPage::new(holders, (!is_over).then(|| walk.to_text())))
    }

    async fn evict(&self, holder: &LockHolder, how: Evict, eviction: &Eviction) -> Result<bool> {
        let names = self.names(&holder.key);
        let request = match how {
            Evict::ToldFirst => {
                let arguments = vec![holder.id.clone(), holder.placeholder_owner()];
                Request { script: &EVICT, keys: vec![names.lock().to_owned()], arguments }
            }
            Evict::AtOnce => {
                Request { script: &RELEASE, keys: of_queue(&names), arguments: vec![holder.id.clone()] }
            }
        };
        let asked = self.servers.ask::<u8>(request);
        let ended = |answer: &Response<u8>| {
            // After a lost answer, nobody knows whether the first copy or somebody else has ended the vote.
            let has_ended: bool = answer.value & (FREED | EVICTED) != 0;
            (has_ended || !answer.repeated).then_some(has_ended)
        };
        let outcome = self.servers.majority_of(asked, ended, |pending| self.unfinished.hear(pending));
        let has_ended = match how {
            Evict::ToldFirst => outcome.await?,
            Evict::AtOnce => self.reservations.watch_after(&names, outcome).await?,
        };
        if has_ended {
            let kept: String = EVICTION_RETENTION.as_millis().to_string();
            let arguments: Vec<String> = vec![eviction.to_text(), kept, "even if full".to_owned()];
            let record: Request = Request { script: &PUT_INFO, keys: vec![names.eviction()], arguments };
            if let Err(error) = self.ask_all::<u8>(record).await {
                tracing::warn!(key = ?holder.key, %error, "the lock was broken, but the eviction was not recorded");
            }
        }
        Ok(has_ended)
    }

    async fn eviction(&self, key: &Key) -> Result<Option<Eviction>> {
        let found = self.read_texts(vec![self.names(key).eviction()]).await?;
        Ok(found.into_iter().flatten().next().and_then(|text| Eviction::parse(&text)))
    }
}
