//! Networks that stall, delay, lose and cut.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use test_cluster::{Behaviour, Direction, eventually};

use super::{Etcd, Q, REMOTE, RQ, Redlock, Row, Setnx};
use crate::{
    agent::Command,
    event::{Answer, How, Invariant},
    lab::{Agent, BOTH, LOCK, Lab, Load, PATIENCE},
};

pub(super) const ROWS: &[Row] = &[
    Row::new(11, "client cut off from the servers", REMOTE, |lab, _| cut(lab, &BOTH, Behaviour::Stall))
        .quick(&[Setnx, Redlock, Etcd]),
    Row::new(13, "one direction of the network stalls", REMOTE, |lab, _| {
        BOTH.iter().try_for_each(|direction| cut(lab, &[*direction], Behaviour::Stall))
    }),
    Row::new(14, "replies later than the lease", REMOTE, late_replies).quick(&[Setnx]),
    Row::new(15, "requests later than the lease", RQ, late_requests).quick(&[Setnx]),
    Row::new(16, "reply lost after execution", REMOTE, lost_replies).quick(&[Redlock]),
    Row::new(17, "half-open connections", REMOTE, |lab, _| cut(lab, &BOTH, Behaviour::Swallow)),
    Row::new(27, "storm of resets", REMOTE, resets),
    Row::new(55, "slow replies, and then no renewal", REMOTE, slow_reply).overlapping(),
    Row::new(57, "each client reaches another majority", Q, majorities),
];

/// Waits until bytes of a client arrive that are held or lost, and says how many.
pub(super) fn held_back(agent: &Agent, before: u64, directions: &[Direction]) -> Result<String> {
    eventually("bytes that do not arrive", PATIENCE, || {
        let bytes = agent.bytes(directions);
        ensure!(bytes > before, "nothing was sent");
        Ok(format!("{} bytes were held back", bytes - before))
    })
}

/// A holder's bytes stall or vanish; TCP tells it nothing.
fn cut(lab: &Lab<'_>, directions: &[Direction], behaviour: Behaviour) -> Result<()> {
    let victim = lab.agent()?;
    victim.hold(LOCK)?;
    let fault = lab.fault(format!("the holder's network: {behaviour:?} {directions:?}"));
    let before = victim.bytes(directions);
    victim.network(directions, behaviour);
    let asked = Instant::now();
    let outcome = victim.acquire("other", How::Try)?;
    let took = asked.elapsed();
    lab.expect_unavailable(&outcome);
    lab.expect(Invariant::Errors, took < lab.ttl, format!("it is noticed within a lease: {took:?}"));
    lab.expect_lost(&victim, LOCK);
    fault.fired(held_back(&victim, before, directions)?);
    lab.cycles("rounds of the others", 3)?;
    // The loss has time to be told before the release.
    lab.let_pass(lab.ttl / 5);
    victim.network(directions, Behaviour::Pass);
    if behaviour == Behaviour::Swallow {
        victim.reset();
    }
    fault.end();
    // A late answer to a renewal must not make it held again.
    lab.let_pass(lab.ttl / 10);
    lab.release_lost(&victim, LOCK)?;
    lab.expect_free("other")?;
    victim.hold(LOCK)?;
    victim.release(LOCK)?.ok();
    Ok(())
}

/// A client that has used all its connections once.
fn connected(lab: &Lab<'_>) -> Result<Agent> {
    let client = lab.agent()?;
    client.hold("before")?;
    lab.release_kept(&client, "before")?;
    Ok(client)
}

/// Replies take longer than a lease: no acquire may return a lock that is over.
fn late_replies(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = connected(lab)?;
    let fault = lab.fault("replies to one client take longer than a lease");
    let before = victim.bytes(&[Direction::ToClient]);
    victim.network(&[Direction::ToClient], Behaviour::Delay(lab.ttl + Duration::from_millis(100)));
    for how in [How::Try, How::For((lab.ttl * 2).as_millis() as u64)] {
        let outcome = victim.acquire("other", how)?;
        let is_granted = matches!(outcome, Ok(Answer::Acquired { .. }));
        let text = format!("an acquire whose reply is too late gives no lock: {outcome:?}");
        lab.expect(Invariant::ActsLate, !is_granted, text);
    }
    fault.fired(held_back(&victim, before, &[Direction::ToClient])?);
    victim.network(&[Direction::ToClient], Behaviour::Pass);
    fault.end();
    lab.expect_free("other")?;
    victim.hold(LOCK)?;
    victim.release(LOCK)?.ok();
    Ok(())
}

/// Requests arrive when the lease that they are about is over: an acquire, and a release.
fn late_requests(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let (victim, other) = (lab.agent()?, lab.agent()?);
    victim.hold("released late")?;
    let fault = lab.fault("one client's requests are held for more than a lease");
    let before = victim.bytes(&[Direction::ToServer]);
    victim.network(&[Direction::ToServer], Behaviour::Stall);
    let acquiring = victim.order(Command::Acquire { lock: "acquired late".to_owned(), how: How::Try })?;
    let releasing = victim.order(Command::Release { lock: "released late".to_owned() })?;
    for unanswered in [acquiring.wait()?, releasing.wait()?] {
        lab.expect(Invariant::Errors, unanswered.is_err(), format!("no answer is an error: {unanswered:?}"));
    }
    lab.let_pass(lab.ttl);
    fault.fired(held_back(&victim, before, &[Direction::ToServer])?);
    other.hold("acquired late")?;
    other.hold("released late")?;
    victim.network(&[Direction::ToServer], Behaviour::Pass);
    fault.end();
    // Round trips of the victim over the same connections come after what was late.
    victim.hold("after")?;
    victim.release("after")?.ok();
    for lock in ["acquired late", "released late"] {
        let verified = other.ask(Command::Verify { lock: lock.to_owned() })?;
        let text = format!("late requests touch no newer hold: {verified:?}");
        lab.expect(Invariant::Owner, verified.is_ok(), text);
        lab.release_kept(&other, lock)?;
        lab.expect_free(lock)?;
    }
    Ok(())
}

/// Each command of the protocol is executed, and its reply is lost with the connection.
fn lost_replies(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.agent()?;
    let lose = |what: &str, command: Option<Command>| {
        let fault = lab.fault(format!("the reply to {what} is lost"));
        let before = victim.connections();
        victim.lose_next_reply();
        let outcome = command.map_or(Ok(Ok(Answer::Done)), |command| victim.ask(command))?;
        let again = eventually("a new connection", PATIENCE, || {
            ensure!(victim.connections() > before, "none was made");
            Ok(victim.connections() - before)
        })?;
        fault.fired(format!("{again} connections broke and were made anew"));
        fault.end();
        let is_lost = matches!(&outcome, Err((kind, _)) if kind == "Lost");
        lab.expect(Invariant::Owner, !is_lost, format!("{what} is not taken for a loss: {outcome:?}"));
        anyhow::Ok(outcome)
    };
    let lock = || "other".to_owned();
    for how in [How::Try, How::Wait] {
        let outcome = lose("an acquire", Some(Command::Acquire { lock: lock(), how }))?;
        if outcome.is_ok() {
            let busy = lab.agent()?.acquire("other", How::Try)?;
            let text = format!("what was granted is held: {busy:?}");
            lab.expect(Invariant::Owner, busy == Ok(Answer::Busy), text);
            lose("a release", Some(Command::Release { lock: lock() }))?.ok();
        } else {
            lab.expect_unavailable(&outcome);
        }
        lab.expect_free("other")?;
    }
    victim.hold("kept")?;
    lose("a renewal", None)?.ok();
    lab.let_pass(lab.ttl);
    lose("a look at the server", Some(Command::Verify { lock: "kept".to_owned() }))?.ok();
    lab.release_kept(&victim, "kept")
}

/// All connections of a holder are reset again and again, for two leases.
fn resets(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.agent()?;
    victim.hold("kept")?;
    let fault = lab.fault("the holder's connections are reset again and again");
    let before = victim.connections();
    for _ in 0..10 {
        victim.reset();
        lab.let_pass(lab.ttl / 5);
    }
    let made = victim.connections() - before;
    ensure!(made > 0, "no connection was reset");
    fault.fired(format!("{made} connections were made anew"));
    fault.end();
    lab.expect(Invariant::Errors, made < 1_000, format!("nobody dials in a loop: {made} connections"));
    lab.release_kept(&victim, "kept")
}

/// The reply to an acquire takes some time, and then nothing can be renewed: belief counts from the request.
fn slow_reply(lab: &Lab<'_>, _: &Load) -> Result<()> {
    // A session has to be renewed meanwhile, in requests that may take a sixth.
    let late = lab.ttl / if lab.backend.has_entries() { 20 } else { 10 };
    for _ in 0..2 {
        let victim = connected(lab)?;
        let fault = lab.fault("replies take a part of a lease, and then requests stall");
        victim.network(&[Direction::ToClient], Behaviour::Delay(late));
        victim.hold(LOCK)?;
        let before = victim.bytes(&[Direction::ToServer]);
        victim.network(&[Direction::ToServer], Behaviour::Stall);
        lab.cycles("rounds of the others", 3)?;
        fault.fired(held_back(&victim, before, &[Direction::ToServer])?);
        victim.network(&BOTH, Behaviour::Pass);
        fault.end();
        victim.release(LOCK)?.ok();
    }
    Ok(())
}

/// Each contender can talk to three of five servers only, and each to three others.
fn majorities(lab: &Lab<'_>, load: &Load) -> Result<()> {
    let fault = lab.fault("each client is cut off from two servers, each from others");
    let count = lab.servers.count();
    let cut = |agent: usize| [(2 * agent) % count, (2 * agent + 1) % count];
    for (index, agent) in load.agents.iter().enumerate() {
        for server in cut(index) {
            let proxy = &agent.process.proxies[server];
            proxy.reject_connections(true);
            proxy.reset_all();
        }
    }
    lab.cycles("rounds over different majorities", 30)?;
    // The second meets the larger token of the first on some of its servers only, and the third on one other.
    for index in [2, 2, 2, 0, 1] {
        let agent = &load.agents[index];
        agent.hold("in turn")?;
        agent.release("in turn")?.ok();
    }
    fault.fired(format!("they are cut off from {:?}", (0..load.agents.len()).map(cut).collect::<Vec<_>>()));
    for agent in &load.agents {
        agent.process.proxies.iter().for_each(|proxy| proxy.reject_connections(false));
    }
    fault.end();
    Ok(())
}
