//! Reads the registers that must be restored on a server before it can vote for sharded locks again.

use std::collections::HashMap;

use lock_core::{
    Error, ErrorKind, Result,
    movable::{Marker, Slot},
};
use lock_redis_common::prefix_pattern;

use super::{broadcast::SlotResponses, paxos::RegisterState, proposer::RegisterSnapshot, scan};
use crate::{client::Servers, protocol::names::register_of};

/// Returns the register fields to restore, each followed by its newest value among a majority of the servers.
///
/// The restored server then behaves as if it had received all the lost messages late. It may have promised larger
/// ballots before, but no client still relies on those promises, because a round is shorter than a lease.
///
/// # Errors
///
/// Fails unless a majority of the servers responds and can vote. Also fails if a majority may have a copied lock that
/// can still be adopted: the server may have had that copy too, and copies have no lease that expires during the wait.
pub(super) async fn fields_to_restore(servers: &Servers) -> Result<Vec<String>> {
    let snapshot = RegisterSnapshot::read(servers, None, SlotResponses::default()).await?;
    let merged = |name: String| {
        let mut merged = RegisterState::default();
        snapshot.of(&name).iter().for_each(|state| merged.merge(state));
        (name, merged)
    };
    let registers: HashMap<_, _> = snapshot.names().into_iter().map(merged).collect();
    ensure_no_copies(servers, &registers).await?;
    let fields = registers.into_iter().flat_map(|(name, state)| {
        let texts = [
            ("promised", Some(state.promised.to_string())),
            ("accepted", state.accepted.map(|accepted| accepted.to_string())),
            ("learned", state.learned.map(|learned| learned.to_string())),
        ];
        texts.into_iter().filter_map(move |(field, text)| Some([format!("{name} {field}"), text?])).flatten()
    });
    Ok(fields.collect())
}

async fn ensure_no_copies(servers: &Servers, registers: &HashMap<String, RegisterState>) -> Result<()> {
    let filter = [prefix_pattern(&servers.names.slots_prefix()), "copies".to_owned()];
    let listings = scan::list_locks(servers, filter, None, true, SlotResponses::default()).await?;
    if listings.iter().all(HashMap::is_empty) {
        return Ok(());
    }
    for slot in Slot::all() {
        let prefix = servers.names.prefix.slot(slot);
        let in_slot = listings.iter().map(|names| {
            let in_slot = names.iter().filter(|(name, _)| name.starts_with(&prefix));
            in_slot.map(|(name, value)| (name.clone(), value.clone())).collect()
        });
        let marker = registers.get(&register_of(slot)).and_then(|state| state.accepted.as_ref());
        let marker = marker.map(|accepted| accepted.value.parse::<Marker>()).transpose()?;
        let can_be_adopted = !matches!(marker, Some(Marker::Cancelled { .. }));
        let count = servers.voters.len();
        let epoch = marker.as_ref().map(Marker::epoch);
        if can_be_adopted && scan::has_copies(count, &prefix, &in_slot.collect(), epoch)? {
            let message = "a slot migration has copied locks that their holders have not taken over yet, and \
                           a server that lost its data may have had some of them";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
    }
    Ok(())
}
