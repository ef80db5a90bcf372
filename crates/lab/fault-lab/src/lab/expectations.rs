//! What cells expect beyond what the checker finds by itself, and what all expect at their end.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use test_cluster::{Behaviour, eventually};

use super::{Agent, BOTH, Census, LOCK, Lab, Load, Pending, Special, agents::Outcome};
use crate::{
    agent::{Command, Gap},
    event::{Answer, ENOUGH, How, Invariant, What},
};

pub(super) fn is_acquired(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(Answer::Acquired { .. }))
}

fn is(outcome: &Outcome, kind: &str) -> bool {
    matches!(outcome, Err((told, _)) if told == kind)
}

impl Lab<'_> {
    /// States a promise of the scenario's own, and whether it was kept.
    pub(crate) fn expect(&self, invariant: Invariant, holds: bool, text: impl Into<String>) {
        self.history.note(What::Expected { invariant, holds, text: text.into() });
    }

    /// What cannot be done is told at once, by the right kind of error.
    pub(crate) fn expect_unavailable(&self, outcome: &Outcome) {
        let text = format!("an acquire without an answer is Unavailable: {outcome:?}");
        self.expect(Invariant::Errors, is(outcome, "Unavailable"), text);
    }

    /// A holder that cannot reach its servers, or whose hold they forgot, tells its loss within a lease.
    pub(crate) fn expect_lost(&self, holder: &Agent, lock: &str) {
        let lost = eventually("the loss", self.ttl + Duration::from_millis(200), || {
            ensure!(!holder.is_held(lock)?, "it is held");
            Ok(())
        });
        self.expect(
            Invariant::Loss,
            lost.is_ok(),
            format!("a holder tells its loss within its lease: {lost:?}"),
        );
    }

    /// A release after the loss says so.
    pub(crate) fn release_lost(&self, holder: &Agent, lock: &str) -> Result<()> {
        let released = holder.release(lock)?;
        let text = format!("a release after the loss says so: {released:?}");
        self.expect(Invariant::Owner, is(&released, "Lost"), text);
        Ok(())
    }

    /// A holder has outlived the fault, and releases its lock.
    pub(crate) fn release_kept(&self, holder: &Agent, lock: &str) -> Result<()> {
        self.expect(Invariant::Progress, holder.is_held(lock)?, "a holder outlives the fault");
        let released = holder.release(lock)?;
        self.expect(Invariant::Owner, released.is_ok(), format!("and releases what it held: {released:?}"));
        Ok(())
    }

    /// Another client acquires `lock` within the time that a lease takes at most, and lets go of it.
    pub(crate) fn expect_free(&self, lock: &str) -> Result<()> {
        let other = self.agent()?;
        let outcome = other.acquire(lock, How::For(self.recovery().as_millis() as u64))?;
        self.expect(Invariant::Leaks, is_acquired(&outcome), format!("{lock:?} is free soon: {outcome:?}"));
        if is_acquired(&outcome) {
            other.release(lock)?.ok();
        }
        Ok(())
    }

    /// A client that waits for `lock` is served within `bound`, or told that it could not wait on, and lets go of it.
    pub(crate) fn expect_served(
        &self,
        waiter: &Agent,
        waiting: &Pending,
        lock: &str,
        bound: Duration,
    ) -> Result<()> {
        let outcome = waiting.wait_for(bound)?;
        let text = format!("who waits is served, or told: {outcome:?}");
        self.expect(Invariant::Progress, is_acquired(&outcome) || is(&outcome, "Unavailable"), text);
        if is_acquired(&outcome) {
            waiter.release(lock)?.ok();
        }
        Ok(())
    }

    /// Expects that `probe` soon finds nothing that was leaked. Killed agents leave what only the end of their leases
    /// clears.
    pub(crate) fn expect_clean(&self, text: &str, probe: impl FnMut() -> Result<()>) {
        let clean = eventually("nothing to be left", self.ttl * 2 + Duration::from_secs(2), probe);
        self.expect(Invariant::Leaks, clean.is_ok(), format!("{text}: {clean:?}"));
    }

    /// Ends what is under way: heals the network, sees that the locks serve, stops the load, and looks for leftovers.
    pub(crate) fn finish(&self, load: &Load) -> Result<()> {
        self.finish_with(Some(load), Special::default)
    }

    /// The end of a cell with servers of its own, or without a load.
    pub(crate) fn finish_with(&self, load: Option<&Load>, special: impl Fn() -> Special) -> Result<()> {
        let agents = self.agents.lock().clone();
        for agent in agents.iter().filter(|agent| !agent.process.has_ended()) {
            agent.network(&BOTH, Behaviour::Pass);
            agent.process.proxies.iter().for_each(|proxy| proxy.reject_connections(false));
        }
        if load.is_some() {
            let (from, bound) = (self.history.len(), (self.recovery() + Duration::from_secs(1)) * 2);
            let served = self.history.wait_for_cycles("rounds after the fault", from, ENOUGH, bound);
            self.expect(Invariant::Progress, served.is_ok(), "the contenders go on when all is whole");
        }
        self.history.note(What::Ceased);
        let loaded = load.map_or(&[][..], |load| &load.agents);
        let lives = |agent: &&Agent| !agent.process.has_ended();
        let ceasing = loaded.iter().filter(lives).map(|agent| agent.order(Command::Cease));
        for pending in ceasing.collect::<Result<Vec<_>>>()? {
            let ended = pending.wait()?;
            ensure!(ended.is_ok(), "a contender ended badly: {ended:?}");
        }
        load.iter().for_each(|load| self.expect_no_growth(load));
        self.last_word(&agents, special())?;
        self.expect_clean("nothing is left on the servers", || {
            let left = self.servers.leftovers(&self.prefix)?;
            ensure!(left.is_empty(), "there is {}", left.join(", "));
            Ok(())
        });
        self.agents.lock().iter().for_each(|agent| agent.process.close_input());
        self.expect_clean("no session outlives the clients", || {
            let left = self.servers.sessions()?;
            ensure!(left == 0, "there are {left}");
            Ok(())
        });
        Ok(())
    }

    /// Expects that those who contended have no more connections and tasks than before the fault, but for what a client
    /// may keep for a while.
    fn expect_no_growth(&self, load: &Load) {
        let spare = 2 * self.servers.count().max(1) + 4;
        let lives = |(agent, _): &(&Agent, &Census)| !agent.process.has_ended();
        for (agent, before) in load.agents.iter().zip(&load.baseline).filter(lives) {
            self.expect_clean(&format!("client {} leaks nothing", agent.number), || {
                let after = Census::of(agent)?;
                let is_calm =
                    after.files <= before.files + spare && after.tasks <= before.tasks + spare as u64;
                ensure!(is_calm, "it has {after:?}, and {before:?} before");
                Ok(())
            });
        }
    }

    /// The last operation of a run must succeed.
    fn last_word(&self, agents: &[Agent], special: Special) -> Result<()> {
        let lives = |agent: &&Agent| !agent.process.has_ended();
        let last = match agents.iter().find(lives).filter(|_| self.backend.is_local()) {
            Some(agent) => Agent { number: agent.number, process: Arc::clone(&agent.process) },
            None => self.special_agent(special)?,
        };
        let outcome = last.acquire(LOCK, How::For(self.recovery().as_millis() as u64))?;
        let text = format!("a new client acquires the lock at the end: {outcome:?}");
        self.expect(Invariant::Progress, is_acquired(&outcome), text);
        if is_acquired(&outcome) {
            last.work(LOCK, Gap::None)?;
            let released = last.release(LOCK)?;
            self.expect(Invariant::Progress, released.is_ok(), format!("and releases it: {released:?}"));
        }
        for agent in agents.iter().filter(lives) {
            agent.order(Command::Close)?.wait().context("a locker that closes")?.ok();
        }
        Ok(())
    }
}
