//! The models of a moving slot, with their bounds.

use super::{Faults, Looks, Part, Slots};
use crate::catalogue::{Entry, entry};

const ONE: Slots = Slots {
    leaves_out: None,
    looks: Looks::AtBoth,
    moves: 1,
    movers: 1,
    faults: Faults { aborts: 0, losses: 0, wipes: 0, restores: 0 },
};
const TWO: Slots = Slots { movers: 2, ..ONE };

pub(crate) fn entries() -> Vec<Entry> {
    let none = ONE.faults;
    let with = |faults, model| Slots { faults, ..model };
    let [aborts, wipes] = [Faults { aborts: 1, ..none }, Faults { wipes: 1, ..none }];
    let again = Slots { moves: 2, ..with(aborts, ONE) };
    let mut entries = vec![
        entry("S1", "one move, a mover that may be killed anywhere").holds(ONE),
        entry("S2", "two movers, each of which may act on what it read long ago").holds(TWO),
        entry("S3", "a move that is given up while another mover opens").holds(with(aborts, TWO)).long(),
        entry("S4", "a move back, or a second one after one that was given up").holds(again),
        entry("S5", "lost replies, adoptions that land late or before the slot is open")
            .holds(with(Faults { losses: 2, ..none }, ONE)),
        entry("S6", "a cluster restarts without data, and is opened again when all leases are over")
            .holds(with(wipes, ONE)),
        entry("S7", "the same with two movers").holds(with(wipes, TWO)).long(),
        entry("S8", "a cluster restarts with older data")
            .refutes(&["no two holders", "tokens increase"], with(Faults { restores: 1, ..none }, ONE)),
        entry("S9", "ZooKeeper: a waiter looks at its queue, and then at the marker; two moves")
            .holds(Slots { looks: Looks::QueueThenMarker, ..again }),
        entry("S10", "the same, if it looks at the marker first")
            .refutes(&["no two holders"], Slots { looks: Looks::MarkerThenQueue, ..ONE }),
    ];
    entries.extend(refuted(with(aborts, ONE), with(wipes, ONE), again));
    entries
}

/// One rule is not followed in each.
fn refuted(aborts: Slots, wipes: Slots, again: Slots) -> Vec<Entry> {
    let without = |part, model| Slots { leaves_out: Some(part), ..model };
    let losses = Slots { faults: Faults { losses: 1, ..ONE.faults }, ..ONE };
    let (holders, tokens, stuck) = (&["no two holders"], &["tokens increase"], &["no key is stuck"]);
    vec![
        entry("S11", "servers check that the slot is open, not its epoch")
            .refutes(tokens, without(Part::Epochs, aborts)),
        entry("S12", "a waiter that becomes first does not look at the marker")
            .refutes(holders, without(Part::MarkerInLook, ONE)),
        entry("S13", "a copy can be adopted before the slot is open")
            .refutes(holders, without(Part::AdoptionWhenOpen, aborts)),
        entry("S14", "a holder whose adoption is unknown relies on the old lease alone")
            .refutes(holders, without(Part::BothLeases, losses)),
        entry("S15", "a copy is freed when its original is not there, sealed or not")
            .refutes(holders, without(Part::DrainWhenSealed, wipes)),
        entry("S16", "a drain reads the marker first, then the holds")
            .refutes(holders, without(Part::DrainReadsMarkerLast, wipes)),
        entry("S17", "a drain deletes what is there of the owner, adopted or not")
            .refutes(&["no adopted hold is freed", "no two holders"], without(Part::DrainSparesAdopted, ONE)),
        entry("S18", "holds are copied whatever the new cluster's marker says")
            .refutes(stuck, without(Part::CopyWhilePreparing, TWO)),
        entry("S19", "holds are listed before the seal")
            .refutes(holders, without(Part::CensusAfterSeal, ONE)),
        entry("S20", "the mover does not read the marker again after it listed the holds")
            .refutes(holders, without(Part::ConfirmedCensus, wipes)),
        entry("S21", "to give up, the old cluster is opened first")
            .refutes(holders, without(Part::CancelFirst, Slots { movers: 2, ..aborts })),
        entry("S22", "the copies of a cancelled move are left")
            .refutes(stuck, without(Part::CopiesCleared, again)),
        entry("S23", "a mover that goes on with a move may prepare it once more")
            .refutes(holders, without(Part::PreparedOnce, Slots { movers: 2, ..wipes })),
        entry("S24", "the old cluster is cleaned while copies are left")
            .refutes(stuck, without(Part::CleanAfterDrain, ONE)),
        entry("S25", "a slot is opened again in the epoch that it had")
            .refutes(tokens, without(Part::NewEpoch, wipes)),
        entry("S26", "a slot is opened again while another cluster still prepares it")
            .refutes(holders, without(Part::ReopenLast, wipes)),
        entry("S27", "a move that was overtaken by a reopening is left")
            .refutes(stuck, without(Part::OvertakenCancelled, wipes)),
    ]
}
