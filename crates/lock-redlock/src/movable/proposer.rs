//! The requests by which a majority of servers agrees on registers; `register.rs` has the rules. The marker of each
//! slot is the value of a register, and so is the identity of the servers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use lock_core::{
    Error, ErrorKind, Result,
    backend::BootInstant,
    movable::{Marker, Slot},
};
use rand::RngExt;
use tokio::time;

use super::{
    broadcast::{ACCEPT, Answers, LEARN, PREPARE, REGISTERS, Said},
    paxos::{Ballot, Known, Proposal, Wish, agreed, lagging, largest},
};
use crate::{
    client::{Servers, recovery::AmnesiaRecovery},
    protocol::{names::register_of, scripts::Request},
};

/// The register for the identity of the servers.
const IDENTITY: &str = "identity";

/// How often uncertain registers are looked at before a round decides, since a change may be under way.
const LOOKS: u32 = 3;

/// The pause before the second look or round. Later pauses are longer.
const PAUSE: Duration = Duration::from_millis(2);

/// Waits for a random part of `time`, at least half, so that clients do not outbid each other again and again.
async fn pause_about(time: Duration) {
    let part = rand::rng().random_range(0.5..=1.0);
    time::sleep(time.mul_f64(part)).await;
}

/// What the servers that answered know of registers, by their names.
pub(super) struct Look(Vec<BTreeMap<String, Known>>);

impl Look {
    /// Asks all servers for the register `only`, or for all registers.
    ///
    /// # Errors
    ///
    /// Fewer than a majority of the servers have a vote and answered.
    pub(super) async fn at(servers: &Servers, only: Option<&str>, mut answers: Answers) -> Result<Self> {
        let asked = servers.ask_all(servers.to_memory(&REGISTERS, vec![only.unwrap_or_default().to_owned()]));
        for (index, reply) in servers.collect(asked, Said::is_yes).await {
            answers.hear(index, reply);
        }
        let known = answers.of_majority(servers)?;
        Ok(Self(known.iter().map(|said| read(&said.list).ok_or_else(foreign)).collect::<Result<_>>()?))
    }

    /// Returns the names of all registers that any of the servers has.
    pub(super) fn names(&self) -> BTreeSet<String> {
        self.0.iter().flat_map(|known| known.keys().cloned()).collect()
    }

    /// Returns what each of the servers knows of a register.
    pub(super) fn of(&self, name: &str) -> Vec<Known> {
        self.0.iter().map(|known| known.get(name).cloned().unwrap_or_default()).collect()
    }
}

/// Reads the answer of `registers.lua`.
fn read(told: &[String]) -> Option<BTreeMap<String, Known>> {
    let proposal = |text: &str| match text {
        "" => Some(None),
        text => Proposal::parse(text).map(Some),
    };
    let (all, rest) = told.as_chunks::<4>();
    let known = all.iter().map(|[name, promised, accepted, learned]| {
        let accepted = proposal(accepted)?;
        let learned = if learned == "=" { accepted.clone() } else { proposal(learned)? };
        Some((name.clone(), Known { promised: Ballot::parse(promised)?, accepted, learned }))
    });
    known.collect::<Option<_>>().filter(|_| rest.is_empty())
}

/// Returns the error for a register that another program seems to have written.
fn foreign() -> Error {
    let message = "cannot parse the slot state on a server; check whether another application uses the same \
                   prefix";
    Error::new(ErrorKind::UnsafeConfig, message)
}

/// The markers of all slots, on which the servers agree.
pub(crate) struct Markers {
    servers: Arc<Servers>,
    recovery: Arc<AmnesiaRecovery>,
}

impl Markers {
    pub(crate) fn new(servers: &Arc<Servers>, recovery: &Arc<AmnesiaRecovery>) -> Self {
        Self { servers: Arc::clone(servers), recovery: Arc::clone(recovery) }
    }

    /// Returns the agreed proposal whose value is the marker of `slot`.
    pub(super) async fn agreed(&self, slot: Slot) -> Result<Option<Proposal>> {
        let name = register_of(slot);
        Ok(self.registers(Some(&name)).await?.remove(&name))
    }

    pub(crate) async fn read(&self, slot: Slot) -> Result<Option<Marker>> {
        self.agreed(slot).await?.map(|agreed| agreed.value.parse()).transpose()
    }

    pub(super) async fn read_all(&self) -> Result<Vec<(Slot, Marker)>> {
        let agreed = self.registers(None).await?;
        let read = |slot| Some(agreed.get(&register_of(slot))?.value.parse().map(|marker| (slot, marker)));
        Slot::all().filter_map(read).collect()
    }

    pub(super) async fn change(&self, slot: Slot, from: Option<&Marker>, to: &Marker) -> Result<bool> {
        let wish = Wish::change(from.map(Marker::to_string), to.to_string());
        Ok(self.agree(&register_of(slot), wish).await?.1)
    }

    /// Returns the identity of these servers, which no other cluster has. The servers agree on an identity at the first
    /// call.
    pub(super) async fn identity(&self) -> Result<String> {
        if let Some(known) = self.registers(Some(IDENTITY)).await?.remove(IDENTITY) {
            return Ok(known.value);
        }
        let own = format!("{:032x}", rand::random::<u128>());
        let (agreed, _) = self.agree(IDENTITY, Wish::change(None, own.clone())).await?;
        Ok(agreed.map_or(own, |agreed| agreed.value))
    }

    /// Returns no answers yet. They tell the recovery which servers have lost their data.
    pub(super) fn answers(&self) -> Answers {
        Answers { recovery: Some(Arc::clone(&self.recovery)), ..Answers::default() }
    }

    /// Returns the agreed proposal of each register that has a value, or only of the register `only`. Also teaches the
    /// servers that lag behind.
    ///
    /// # Errors
    ///
    /// No majority answered in time, or other clients keep changing a register.
    async fn registers(&self, only: Option<&str>) -> Result<BTreeMap<String, Proposal>> {
        let (mut pause, mut looks) = (PAUSE, 0);
        loop {
            let seen = Look::at(&self.servers, only, self.answers()).await?;
            let (mut certain, mut uncertain, mut news) = (BTreeMap::new(), Vec::new(), Vec::new());
            for name in seen.names() {
                let known = seen.of(&name);
                let agreed = agreed(&known, self.servers.majority());
                // A server that lags behind and has promised a larger ballot cannot accept the agreed proposal any
                // more. That ballot belongs to a change that is under way or was left unfinished.
                let ballot = agreed.flatten().map(|agreed| agreed.ballot).unwrap_or_default();
                match agreed {
                    Some(agreed) if lagging(&known, agreed).all(|known| known.promised <= ballot) => {
                        let lags = lagging(&known, agreed).next().is_some();
                        news.extend(agreed.filter(|_| lags).map(|agreed| (name.clone(), agreed.clone())));
                        certain.extend(agreed.map(|agreed| (name, agreed.clone())));
                    }
                    _ => uncertain.push(name),
                }
            }
            looks += 1;
            if uncertain.is_empty() || looks == LOOKS {
                self.teach(&news).await;
                for name in uncertain {
                    if let (Some(agreed), _) = self.agree(&name, Wish::Read).await? {
                        certain.insert(name, agreed);
                    }
                }
                return Ok(certain);
            }
            pause_about(pause).await;
            pause *= 2;
        }
    }

    /// Makes a majority agree on the wished value, or again on the value that may have been agreed on before. Returns
    /// the agreed proposal, and whether the wish is fulfilled.
    ///
    /// # Errors
    ///
    /// No majority answered in time, or other clients were faster each time. The change may have been made or not.
    async fn agree(&self, register: &str, mut wish: Wish) -> Result<(Option<Proposal>, bool)> {
        let begun = BootInstant::now();
        // The ballot of the last change usually outbids the first ballot, so the second round follows at once.
        let (mut ballot, mut pause) = (Ballot::random(), Duration::ZERO);
        loop {
            match self.round(register, ballot, &mut wish).await? {
                Ok(agreed) => return Ok(agreed),
                Err(other) => ballot = ballot.above(other),
            }
            if BootInstant::now().since(begun) > self.servers.limit {
                let message =
                    "cannot update the slot's state, because other clients keep changing it; try again";
                return Err(Error::new(ErrorKind::Unavailable, message));
            }
            pause_about(pause).await;
            pause = (2 * pause).max(PAUSE).min(self.servers.limit / 8);
        }
    }

    /// Returns what was agreed on and whether the wish is fulfilled, or a larger ballot that servers have promised.
    async fn round(
        &self,
        register: &str,
        ballot: Ballot,
        wish: &mut Wish,
    ) -> Result<Result<(Option<Proposal>, bool), Ballot>> {
        let begun = BootInstant::now();
        let mut arguments = vec![register.to_owned(), ballot.to_string()];
        let promises = match self.phase(begun, self.servers.to_memory(&PREPARE, arguments.clone())).await? {
            Ok(promises) => promises,
            Err(other) => return Ok(Err(other)),
        };
        let accepted = promises.iter().filter(|accepted| !accepted.is_empty());
        let accepted = accepted.map(|accepted| Proposal::parse(accepted).ok_or_else(foreign));
        let present = largest(accepted.collect::<Result<Vec<_>>>()?);
        let (value, is_done) = wish.proposal(present.as_ref().map(|present| present.value.as_str()));
        let Some(value) = value else { return Ok(Ok((None, is_done))) };
        arguments.push(value.clone());
        if let Err(other) = self.phase(begun, self.servers.to_memory(&ACCEPT, arguments)).await? {
            return Ok(Err(other));
        }
        let agreed = Proposal { ballot, value };
        self.teach(&[(register.to_owned(), agreed.clone())]).await;
        Ok(Ok((Some(agreed), is_done)))
    }

    /// Sends a request that needs the yes of a majority within one request timeout after the round has `begun`. No
    /// client relies on a promise for longer than that, and a server that forgot its promises gets its vote back much
    /// later. Returns the texts of the majority, or the largest ballot that was promised to others.
    async fn phase(&self, begun: BootInstant, request: Request) -> Result<Result<Vec<String>, Ballot>> {
        let (all, majority) = (self.servers.voters.len(), self.servers.majority());
        let mut answers = self.answers();
        let hear = |index, reply| {
            answers.hear(index, reply);
            let no = answers.said.len() - answers.count("yes") + answers.failures.len();
            answers.count("yes") >= majority || all - no < majority
        };
        self.servers.until(request, hear).await;
        if BootInstant::now().since(begun) > self.servers.limit {
            return Err(Error::no_response(self.servers.limit));
        }
        let outbid = answers.said.iter().filter(|said| said.word == "outbid");
        let outbid = outbid.map(|said| Ballot::parse(&said.text).unwrap_or_default()).max();
        match outbid.filter(|_| answers.count("yes") < majority) {
            Some(other) => Ok(Err(other)),
            None => Ok(Ok(answers.of_majority(&self.servers)?.into_iter().map(|said| said.text).collect())),
        }
    }

    /// Tells all servers what was agreed on, and waits for a majority of them. A server that misses the message is told
    /// by the next client that reads the register.
    async fn teach(&self, agreed: &[(String, Proposal)]) {
        if !agreed.is_empty() {
            let learn = self.servers.to_memory(&LEARN, agreed.iter().flat_map(learned).collect());
            self.servers.collect(self.servers.ask_all(learn), Said::is_yes).await;
        }
    }
}

/// Returns the arguments of `learn.lua` for a proposal that was agreed on.
pub(super) fn learned((register, agreed): &(String, Proposal)) -> [String; 3] {
    [register.clone(), agreed.ballot.to_string(), agreed.value.clone()]
}
