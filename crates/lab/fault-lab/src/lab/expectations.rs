//! Assertions that scenarios make in addition to the checker's, and the final checks that all scenarios share.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use test_cluster::{Behaviour, eventually};

use super::{
    Agent, AgentOptions, BOTH, HANG_TIMEOUT, LOCK, Lab, Load, Pending, ResourceUsage,
    agents::{Outcome, is_acquired},
};
use crate::{
    agent::{Command, WritePause},
    event::{AcquireMode, EventKind, Invariant, MIN_CYCLES},
};

fn is_error(outcome: &Outcome, kind: &str) -> bool {
    matches!(outcome, Err((actual, _)) if actual == kind)
}

impl Lab<'_> {
    /// Records a scenario-specific expectation, and whether it was met.
    pub(crate) fn expect(&self, invariant: Invariant, holds: bool, text: impl Into<String>) {
        self.history.record(EventKind::Expected { invariant, holds, text: text.into() });
    }

    /// Expects that an operation failed with `Unavailable`.
    pub(crate) fn expect_unavailable(&self, outcome: &Outcome) {
        let text = format!("an acquire without a response fails with Unavailable: {outcome:?}");
        self.expect(Invariant::Errors, is_error(outcome, "Unavailable"), text);
    }

    /// Expects that a holder detects its loss within one TTL, after its servers became unreachable or lost its lock.
    pub(crate) fn expect_lost(&self, holder: &Agent, lock: &str) {
        let lost = eventually("the loss", self.ttl + Duration::from_millis(200), || {
            ensure!(!holder.is_held(lock)?, "it is held");
            Ok(())
        });
        self.expect(
            Invariant::Loss,
            lost.is_ok(),
            format!("a holder detects its loss within one TTL: {lost:?}"),
        );
    }

    /// Releases a lost lock, and expects the error `Lost`.
    pub(crate) fn release_lost(&self, holder: &Agent, lock: &str) -> Result<()> {
        let released = holder.release(lock)?;
        let text = format!("releasing a lost lock fails with Lost: {released:?}");
        self.expect(Invariant::Owner, is_error(&released, "Lost"), text);
        Ok(())
    }

    /// Expects that the lock has survived the fault, and that releasing it succeeds.
    pub(crate) fn release_held(&self, holder: &Agent, lock: &str) -> Result<()> {
        self.expect(Invariant::Progress, holder.is_held(lock)?, "the lock survives the fault");
        let released = holder.release(lock)?;
        self.expect(Invariant::Owner, released.is_ok(), format!("the release succeeds: {released:?}"));
        Ok(())
    }

    /// Expects that a new client can acquire `lock` within the recovery timeout, and then releases it.
    pub(crate) fn expect_free(&self, lock: &str) -> Result<()> {
        let other = self.start_agent()?;
        let outcome = other.acquire(lock, AcquireMode::For(self.recovery_timeout().as_millis() as u64))?;
        self.expect(Invariant::Leaks, is_acquired(&outcome), format!("{lock:?} is free soon: {outcome:?}"));
        if is_acquired(&outcome) {
            other.release(lock)?.ok();
        }
        Ok(())
    }

    /// Expects that `agent` acquires `lock` when the recovery pause is over, and then releases it. The pause lasts for
    /// one TTL plus at most `extra`.
    pub(crate) fn expect_grant_after_pause(&self, agent: &Agent, lock: &str, extra: Duration) -> Result<()> {
        let timeout = self.recovery_timeout() + extra;
        let mode = AcquireMode::For(timeout.as_millis() as u64);
        let pending = agent.send(Command::Acquire { lock: lock.to_owned(), mode })?;
        let outcome = pending.wait_for(timeout + HANG_TIMEOUT)?;
        let text = format!("the recovery pause is over within {timeout:?}: {outcome:?}");
        self.expect(Invariant::Progress, is_acquired(&outcome), text);
        if is_acquired(&outcome) {
            agent.release(lock)?.ok();
        }
        Ok(())
    }

    /// Expects that a pending acquire succeeds or fails with `Unavailable` within `timeout`, and then releases the
    /// lock.
    pub(crate) fn expect_served(
        &self,
        waiter: &Agent,
        pending: &Pending,
        lock: &str,
        timeout: Duration,
    ) -> Result<()> {
        let outcome = pending.wait_for(timeout)?;
        let text = format!("the waiter acquires the lock or gets Unavailable: {outcome:?}");
        self.expect(Invariant::Progress, is_acquired(&outcome) || is_error(&outcome, "Unavailable"), text);
        if is_acquired(&outcome) {
            waiter.release(lock)?.ok();
        }
        Ok(())
    }

    /// Expects that `probe`, which checks for leaks, soon succeeds. It is retried because the locks of killed agents
    /// remain until their leases expire.
    pub(crate) fn expect_clean(&self, text: &str, probe: impl FnMut() -> Result<()>) {
        let clean = eventually("nothing to be left", self.ttl * 2 + Duration::from_secs(2), probe);
        self.expect(Invariant::Leaks, clean.is_ok(), format!("{text}: {clean:?}"));
    }

    /// Finishes a scenario: repairs the network, checks that the locks work, stops the load, and checks for leaks.
    pub(crate) fn finish(&self, load: &Load) -> Result<()> {
        self.finish_with(Some(load), AgentOptions::default)
    }

    /// Like [`finish`](Self::finish), for a scenario that has its own servers or no load.
    pub(crate) fn finish_with(&self, load: Option<&Load>, options: impl Fn() -> AgentOptions) -> Result<()> {
        let agents = self.agents.lock().clone();
        for agent in agents.iter().filter(|agent| !agent.process.has_exited()) {
            agent.set_network(&BOTH, Behaviour::Pass);
            agent.process.proxies.iter().for_each(|proxy| proxy.reject_connections(false));
        }
        if load.is_some() {
            let from = self.history.len();
            let timeout = (self.recovery_timeout() + Duration::from_secs(1)) * 2;
            let served =
                self.history.wait_for_cycles("lock cycles after the fault", from, MIN_CYCLES, timeout);
            self.expect(Invariant::Progress, served.is_ok(), "the contenders continue after the repair");
        }
        self.history.record(EventKind::WorkloadStopped);
        let contenders = load.map_or(&[][..], |load| &load.agents);
        let is_running = |agent: &&Agent| !agent.process.has_exited();
        let stops = contenders.iter().filter(is_running).map(|agent| agent.send(Command::StopWorkload));
        for pending in stops.collect::<Result<Vec<_>>>()? {
            let outcome = pending.wait()?;
            ensure!(outcome.is_ok(), "a contender failed: {outcome:?}");
        }
        load.iter().for_each(|load| self.expect_no_growth(load));
        self.expect_final_cycle(&agents, options())?;
        self.expect_clean("nothing is left on the servers", || {
            let remaining = self.servers.leftovers(&self.prefix)?;
            ensure!(remaining.is_empty(), "found {}", remaining.join(", "));
            Ok(())
        });
        self.agents.lock().iter().for_each(|agent| agent.process.close_input());
        self.expect_clean("no session outlives the clients", || {
            let remaining = self.servers.sessions()?;
            ensure!(remaining == 0, "there are {remaining}");
            Ok(())
        });
        Ok(())
    }

    /// Expects that the contenders have no more open files and tasks than before the fault, apart from an allowance for
    /// what a client may keep for a while.
    fn expect_no_growth(&self, load: &Load) {
        let allowance = 2 * self.servers.count().max(1) + 4;
        let is_running = |(agent, _): &(&Agent, &ResourceUsage)| !agent.process.has_exited();
        for (agent, before) in load.agents.iter().zip(&load.baseline).filter(is_running) {
            self.expect_clean(&format!("client {} leaks nothing", agent.number), || {
                let after = ResourceUsage::measure(agent)?;
                let is_bounded =
                    after.files <= before.files + allowance && after.tasks <= before.tasks + allowance as u64;
                ensure!(is_bounded, "it uses {after:?}, up from {before:?}");
                Ok(())
            });
        }
    }

    /// Expects that a final lock cycle succeeds, and then closes the agents' lockers.
    fn expect_final_cycle(&self, agents: &[Agent], options: AgentOptions) -> Result<()> {
        let is_running = |agent: &&Agent| !agent.process.has_exited();
        let last = match agents.iter().find(is_running).filter(|_| self.backend.is_local()) {
            Some(agent) => Agent { number: agent.number, process: Arc::clone(&agent.process) },
            None => self.start_agent_with(options)?,
        };
        let outcome = last.acquire(LOCK, AcquireMode::For(self.recovery_timeout().as_millis() as u64))?;
        let text = format!("a new client acquires the lock at the end: {outcome:?}");
        self.expect(Invariant::Progress, is_acquired(&outcome), text);
        if is_acquired(&outcome) {
            last.work(LOCK, WritePause::None)?;
            let released = last.release(LOCK)?;
            self.expect(Invariant::Progress, released.is_ok(), format!("its release succeeds: {released:?}"));
        }
        for agent in agents.iter().filter(is_running) {
            agent.send(Command::Close)?.wait().context("cannot close a locker")?.ok();
        }
        Ok(())
    }
}
