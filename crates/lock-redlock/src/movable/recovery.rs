//! What a server must learn about slots before it gets its vote back: the registers of the other servers.

use std::collections::HashMap;

use lock_core::{
    Error, ErrorKind, Result,
    movable::{Marker, Slot},
};
use lock_redis::prefix_pattern;

use super::{broadcast::Answers, paxos::Known, proposer::Look, scan};
use crate::{client::Servers, protocol::names::register_of};

/// Returns the fields of all registers with the values to restore: for each field, the newest value that any server of
/// a majority has. With these values the server is like a server that received all forgotten messages late. The server
/// may have promised larger ballots before, but no client relies on those promises any more, since no round lasts as
/// long as a lease.
///
/// # Errors
///
/// Fewer than a majority of the servers have a vote and answered, or a majority may have the copy of a hold that can
/// still be taken over. A copy has no lease that could have ended meanwhile, and the server may have had a vote for the
/// hold.
pub(super) async fn to_restore(servers: &Servers) -> Result<Vec<String>> {
    let look = Look::at(servers, None, Answers::default()).await?;
    let merged = |name: String| {
        let mut merged = Known::default();
        look.of(&name).iter().for_each(|known| merged.merge(known));
        (name, merged)
    };
    let known: HashMap<_, _> = look.names().into_iter().map(merged).collect();
    wait_for_copies(servers, &known).await?;
    let fields = known.into_iter().flat_map(|(name, known)| {
        let texts = [
            ("promised", Some(known.promised.to_string())),
            ("accepted", known.accepted.map(|accepted| accepted.to_string())),
            ("learned", known.learned.map(|learned| learned.to_string())),
        ];
        texts.into_iter().filter_map(move |(what, text)| Some([format!("{name} {what}"), text?])).flatten()
    });
    Ok(fields.collect())
}

async fn wait_for_copies(servers: &Servers, known: &HashMap<String, Known>) -> Result<()> {
    let wanted = [prefix_pattern(&servers.names.slots()), "copies".to_owned()];
    let heard = scan::take(servers, wanted, None, true, Answers::default()).await?;
    if heard.iter().all(HashMap::is_empty) {
        return Ok(());
    }
    for slot in Slot::all() {
        let prefix = servers.names.prefix.slot(slot);
        let of_slot = heard.iter().map(|names| {
            let of_slot = names.iter().filter(|(name, _)| name.starts_with(&prefix));
            of_slot.map(|(name, value)| (name.clone(), value.clone())).collect()
        });
        let marker = known.get(&register_of(slot)).and_then(|known| known.accepted.as_ref());
        let marker = marker.map(|accepted| accepted.value.parse::<Marker>()).transpose()?;
        let can_be_taken_over = !matches!(marker, Some(Marker::Cancelled { .. }));
        let (count, epoch) = (servers.voters.len(), marker.as_ref().map(Marker::epoch));
        if can_be_taken_over && scan::has_copies(count, &prefix, &of_slot.collect(), epoch)? {
            let message = "a slot migration has copied locks that their holders have not taken over yet, and \
                           a server that lost its data may have had some of them";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
    }
    Ok(())
}
