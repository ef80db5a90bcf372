//! The transactions of the lock, and what their answers say.

use etcd_client::{
    Compare, CompareOp, DeleteOptions, GetOptions, GetResponse, KeyValue, PutOptions, SortOrder, SortTarget,
    Txn, TxnOp, TxnOpResponse, TxnResponse,
};

use lock_core::{
    Result,
    backend::{Position, Predecessor},
};

use crate::protocol::{
    names::{end_of_conflicts, is_reader, queue_of},
    slot::{Found, OpenSlot},
};

/// A create revision that no key has.
const NEVER_CREATED: i64 = -1;

#[derive(Debug)]
pub(crate) struct Answered {
    pub(crate) answer: TxnResponse,
    pub(crate) revision: i64,
}

impl From<TxnResponse> for Answered {
    fn from(answer: TxnResponse) -> Self {
        Self { revision: revision(&answer), answer }
    }
}

#[derive(Debug)]
pub(crate) enum EnterReply {
    /// The claim has a new entry since the revision `created`, with `before` conflicting entries before its own.
    New { created: i64, position: Position, before: i64 },
    /// The claim had its entry already: an earlier copy of the request was executed.
    Before { created: i64 },
    /// Requests of the session must name this fence now.
    Fenced(i64),
    /// The claim does not wait, and the queue has a conflicting entry.
    Busy,
    /// The slot of the key is not open as the claim expects.
    NotOpen(Found),
}

/// Puts an entry with this value at the end of its queue. Without `wait`, this only happens if no entry
/// conflicts with it. The same step deletes the ticket whose name starts with `ticket`.
///
/// The fence stops copies of the request that arrive after an undo; see [`leave_and_fence`].
pub(crate) fn enter(
    (entry, value): (&str, &str),
    fence: (&str, i64),
    lease: i64,
    wait: bool,
    slot: Option<&OpenSlot>,
    ticket: Option<&str>,
) -> Txn {
    let queue = queue_of(entry);
    let mut conditions = vec![Compare::mod_revision(fence.0, CompareOp::Equal, fence.1)];
    let put = TxnOp::put(entry, value, Some(PutOptions::new().with_lease(lease)));
    let mut then = vec![put];
    // A duplicate request must not write the entry again. A writer that doesn't wait conflicts with its own entry.
    if wait || is_reader(entry) {
        conditions.push(Compare::create_revision(entry, CompareOp::Equal, 0));
    }
    if wait {
        // This finds the predecessor, after the new entry if that is a writer. The count shows whether there are more.
        then.push(TxnOp::get(queue, Some(youngest_conflicts(entry))));
    } else {
        // Every existing key has a create revision above 0, so only an empty range fulfils this.
        conditions
            .push(Compare::create_revision(queue, CompareOp::Equal, 0).with_range(end_of_conflicts(entry)));
    }
    then.extend(ticket.map(|ticket| TxnOp::delete(ticket, Some(DeleteOptions::new().with_prefix()))));
    conditions.extend(slot.map(OpenSlot::condition));
    let keys_only = || Some(GetOptions::new().with_keys_only());
    let mut otherwise = vec![TxnOp::get(entry, keys_only()), TxnOp::get(fence.0, keys_only())];
    otherwise.extend(slot.map(|slot| slot.look(false)));
    Txn::new().when(conditions).and_then(then).or_else(otherwise)
}

/// Asks for the two youngest entries that conflict with `entry`. A writer's own entry counts as one of them.
fn youngest_conflicts(entry: &str) -> GetOptions {
    GetOptions::new()
        .with_range(end_of_conflicts(entry))
        .with_sort(SortTarget::Create, SortOrder::Descend)
        .with_limit(2)
        .with_keys_only()
}

pub(crate) fn entered(answered: &Answered, entry: &str, fence: i64, slot: Option<&OpenSlot>) -> EnterReply {
    let Answered { answer, revision } = answered;
    let gets = gets(answer);
    if answer.succeeded() {
        let is_listed: bool = !is_reader(entry);
        let before = gets.first().map_or(0, |queue| queue.count() - i64::from(is_listed));
        let predecessor = gets.first().and_then(|queue| {
            let predecessor: &KeyValue = queue.kvs().get(usize::from(is_listed))?;
            Some(Predecessor { name: text(predecessor), is_first: before == 1 })
        });
        let position = predecessor.map_or(Position::First, Position::Behind);
        return EnterReply::New { created: *revision, position, before };
    }
    let found = |index: usize| gets.get(index).and_then(|get: &GetResponse| get.kvs().first());
    match (found(0), found(1).map_or(0, KeyValue::mod_revision)) {
        (Some(entry), _) => EnterReply::Before { created: entry.create_revision() },
        (None, present) if present != fence => EnterReply::Fenced(present),
        (None, _) => {
            let checked = slot.map_or(Ok(()), |slot| slot.check(gets.get(2)));
            checked.map_or_else(EnterReply::NotOpen, |()| EnterReply::Busy)
        }
    }
}

/// Deletes an entry that was certainly made, and whose request has no late copies.
pub(crate) fn leave(entry: &str, created: i64) -> Txn {
    Txn::new()
        .when([Compare::create_revision(entry, CompareOp::Equal, created)])
        .and_then([TxnOp::delete(entry, None)])
}

/// Deletes an entry whose request may have late copies. None of them is executed after this: all have an older fence,
/// and a lease that is over takes no keys. With `spares_copies`, an entry without a lease stays, because it is the copy
/// of a hold that has come back.
pub(crate) fn leave_and_fence(entry: &str, fence: &str, lease: i64, spares_copies: bool) -> Txn {
    let fence = TxnOp::put(fence, "", Some(PutOptions::new().with_lease(lease)));
    let leave = [TxnOp::delete(entry, None), fence.clone()];
    if !spares_copies {
        return Txn::new().and_then(leave);
    }
    Txn::new().when([Compare::lease(entry, CompareOp::Greater, 0)]).and_then(leave).or_else([fence])
}

/// Deletes an entry if it is there. A full database takes this request too, from etcd 3.4.20 and 3.5.7 on.
pub(crate) fn delete(entry: &str) -> Txn {
    Txn::new().and_then([TxnOp::delete(entry, None)])
}

pub(crate) fn left(answer: &TxnResponse) -> bool {
    let deleted = answer.op_responses().into_iter().find_map(|response| match response {
        TxnOpResponse::Delete(delete) => Some(delete.deleted() > 0),
        _ => None,
    });
    answer.succeeded() && deleted == Some(true)
}

/// The conditions of a hold: the entry is there as it was made at `created`, and still bound to the lease of its
/// session. Who ends a hold binds its entry to another lease first.
pub(crate) fn is_held(entry: &str, created: i64, lease: i64) -> [Compare; 2] {
    [
        Compare::create_revision(entry, CompareOp::Equal, created),
        Compare::lease(entry, CompareOp::Equal, lease),
    ]
}

/// Succeeds if the entry is still held. The deletion makes the transaction a write, in which a majority takes part. It
/// is of a name that nothing has: a late copy of this question may arrive when another claim uses the entry's name
/// again.
pub(crate) fn verify(entry: &str, created: i64, lease: i64) -> Txn {
    Txn::new().when(is_held(entry, created, lease)).or_else([TxnOp::delete(format!("{entry}?"), None)])
}

/// Keeps `text` as the `record` of the last run if this [is held](is_held). So a late copy of this request does
/// nothing. An empty text leaves no record.
pub(crate) fn write_record(record: &str, held: [Compare; 2], text: &str) -> Txn {
    let write = if text.is_empty() { TxnOp::delete(record, None) } else { TxnOp::put(record, text, None) };
    Txn::new().when(held).and_then([write])
}

/// Replaces the value of an entry if it [is held](is_held). So a delayed copy of this request does nothing.
pub(crate) fn rewrite(entry: &str, created: i64, lease: i64, value: &str) -> Txn {
    let put: TxnOp = TxnOp::put(entry, value, Some(PutOptions::new().with_lease(lease)));
    Txn::new().when(is_held(entry, created, lease)).and_then([put])
}

/// Looks at `key`. The server refuses a user without the right to write at `never_made`, a name that no key has.
pub(crate) fn look_as_writer(key: &str, never_made: &str) -> Txn {
    let otherwise = [TxnOp::get(key, None)];
    leave(never_made, NEVER_CREATED).or_else(otherwise)
}

pub(crate) fn write_once(key: &str, value: &str) -> Txn {
    Txn::new()
        .when([Compare::create_revision(key, CompareOp::Equal, 0)])
        .and_then([TxnOp::put(key, value, None)])
        .or_else([TxnOp::get(key, None)])
}

pub(crate) fn look(entry: &str, slot: Option<&OpenSlot>, local: bool) -> Txn {
    Txn::new().and_then(
        slot.map(|slot| slot.look(local)).into_iter().chain([get(entry, local)]).collect::<Vec<_>>(),
    )
}

/// Looks whether the entry exists, and which conflicting entries are directly before it.
pub(crate) fn look_ahead(entry: &str, created: i64, slot: Option<&OpenSlot>, local: bool) -> Txn {
    let mut before = youngest_conflicts(entry).with_max_create_revision(created - 1);
    if local {
        before = before.with_serializable();
    }
    let looks = [get(entry, local), TxnOp::get(queue_of(entry), Some(before))];
    Txn::new().and_then(slot.map(|slot| slot.look(local)).into_iter().chain(looks).collect::<Vec<_>>())
}

/// Returns the position of the entry that was made at `created`, as such a look found it. If the slot is not open any
/// more, the entry is void.
pub(crate) fn position(answer: &TxnResponse, created: i64, slot: Option<&OpenSlot>) -> Result<Position> {
    let mut found = gets(answer);
    if let Some(slot) = slot {
        slot.check(Some(&found.remove(0))).map_err(|found| slot.void(&found))?;
    }
    let is_there = found.first().is_some_and(|own| is_older(own, created + 1));
    Ok(match (is_there, found.get(1).map(GetResponse::kvs)) {
        (false, _) => Position::Gone,
        (true, None | Some([])) => Position::First,
        (true, Some(before @ [predecessor, ..])) => {
            Position::Behind(Predecessor { name: text(predecessor), is_first: before.len() == 1 })
        }
    })
}

/// Looks at all `keys`. A server that is cut off from the others cannot answer.
pub(crate) fn look_at_all<'a>(keys: impl Iterator<Item = &'a str>) -> Txn {
    Txn::new().and_then(keys.map(|key| TxnOp::get(key, None)).collect::<Vec<_>>())
}

/// Asks for all entries of a queue, the eldest first.
pub(crate) fn eldest_first() -> GetOptions {
    GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend)
}

fn get(key: &str, local: bool) -> TxnOp {
    let options = GetOptions::new().with_keys_only();
    TxnOp::get(key, Some(if local { options.with_serializable() } else { options }))
}

pub(crate) fn gets(answer: &TxnResponse) -> Vec<GetResponse> {
    let gets = answer.op_responses().into_iter().filter_map(|response| match response {
        TxnOpResponse::Get(get) => Some(get),
        _ => None,
    });
    gets.collect()
}

/// Returns whether the found key was made before the revision `before`. A younger key is another entry with the same
/// name.
pub(crate) fn is_older(found: &GetResponse, before: i64) -> bool {
    found.kvs().first().is_some_and(|found| found.create_revision() < before)
}

/// Returns whether the found entry has no lease, so that nothing will end it. The copy of a hold that moves does not
/// count: it has no lease for a while, and its value says so.
pub(crate) fn is_endless(found: &GetResponse) -> bool {
    found.kvs().first().is_some_and(|found| found.lease() == 0 && !found.value().starts_with(b"copy:"))
}

pub(crate) fn is_bound_to(found: &GetResponse, lease: i64) -> bool {
    found.kvs().first().is_some_and(|found| found.lease() == lease)
}

pub(crate) fn revision(answer: &TxnResponse) -> i64 {
    answer.header().map_or(0, |header| header.revision())
}

pub(crate) fn text(entry: &KeyValue) -> String {
    String::from_utf8_lossy(entry.key()).into_owned()
}

#[cfg(test)]
mod tests {
    use anyhow::{Result, ensure};
    use etcd_client::Client;
    use test_cluster::Etcd;

    use super::*;

    #[tokio::test]
    async fn a_late_question_about_a_hold_deletes_no_entry_that_has_its_name_again() -> Result<()> {
        let etcd = Etcd::start()?;
        let mut client = Client::connect([etcd.url()], None).await?;
        let name = format!("lock/orders:{:032x}", 7);
        let first = client.put(name.as_str(), "", None).await?;
        let created = first.header().map_or(0, |header| header.revision());
        ensure!(client.txn(verify(&name, created, 0)).await?.succeeded(), "the entry is there");
        client.delete(name.as_str(), None).await?;
        client.put(name.as_str(), "", None).await?;
        ensure!(!client.txn(verify(&name, created, 0)).await?.succeeded(), "this entry is another claim's");
        ensure!(client.get(name, None).await?.count() == 1, "and stays");
        Ok(())
    }

    #[tokio::test]
    async fn a_duplicate_request_does_not_write_an_entry_again() -> Result<()> {
        let etcd = Etcd::start()?;
        let mut client = Client::connect([etcd.url()], None).await?;
        for (key, mark, wait) in [("a", "", true), ("b", "", false), ("c", "~", true), ("d", "~", false)] {
            let name: String = format!("lock/{key}:{mark}{:032x}", 7);
            let request: Txn = enter((&name, ""), ("lock//fence", 0), 0, wait, None, None);
            ensure!(client.txn(request.clone()).await?.succeeded(), "{name} was not created");
            ensure!(!client.txn(request).await?.succeeded(), "{name} was written twice");
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_late_record_changes_nothing_though_another_entry_has_the_name_of_its_holder() -> Result<()> {
        let etcd = Etcd::start()?;
        let mut client = Client::connect([etcd.url()], None).await?;
        let (record, name) = ("lock//run/orders", format!("lock/orders:{:032x}", 7));
        let mut holds = Vec::new();
        for run in ["1", "2"] {
            client.delete(name.as_str(), None).await?;
            let made = client.put(name.as_str(), "", None).await?;
            holds.push(made.header().map_or(0, |header| header.revision()));
            let held = is_held(&name, *holds.last().unwrap(), 0);
            ensure!(client.txn(write_record(record, held, run)).await?.succeeded());
        }
        let late = write_record(record, is_held(&name, holds[0], 0), "1");
        ensure!(!client.txn(late).await?.succeeded(), "it is late");
        ensure!(client.get(record, None).await?.kvs()[0].value() == b"2", "the record is the last");
        Ok(())
    }
}
