//! Network faults: stalls, delays, lost responses and partitions.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use test_cluster::{Behaviour, Direction, eventually};

use super::{Etcd, FaultSpec, REDIS, REDLOCK, REMOTE, Redlock, Setnx};
use crate::{
    agent::Command,
    event::{AcquireMode, Invariant, Response},
    lab::{Agent, BOTH, HANG_TIMEOUT, LOCK, Lab, Load},
};

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::new(11, "client partitioned from the servers", REMOTE, |lab, _| {
        partition(lab, &BOTH, Behaviour::Stall)
    })
    .quick(&[Setnx, Redlock, Etcd]),
    FaultSpec::new(13, "one direction of the network stalls", REMOTE, |lab, _| {
        BOTH.iter().try_for_each(|direction| partition(lab, &[*direction], Behaviour::Stall))
    }),
    FaultSpec::new(14, "responses delayed past the TTL", REMOTE, late_replies).quick(&[Setnx]),
    FaultSpec::new(15, "requests delayed past the TTL", REDIS, late_requests).quick(&[Setnx]),
    FaultSpec::new(16, "reply lost after execution", REMOTE, lost_replies).quick(&[Redlock]),
    FaultSpec::new(17, "half-open connections", REMOTE, |lab, _| partition(lab, &BOTH, Behaviour::Swallow)),
    FaultSpec::new(27, "repeated connection resets", REMOTE, resets),
    FaultSpec::new(55, "slow replies, and then no renewal", REMOTE, slow_reply).allow_overlap(),
    FaultSpec::new(57, "each client reaches a different majority", REDLOCK, different_majorities),
];

/// Waits until the agent's proxies have held back or dropped some traffic, and returns the evidence.
pub(super) fn wait_for_blocked_traffic(
    agent: &Agent,
    before: u64,
    directions: &[Direction],
) -> Result<String> {
    eventually("traffic to hold back", HANG_TIMEOUT, || {
        let bytes = agent.bytes(directions);
        ensure!(bytes > before, "nothing was sent");
        Ok(format!("{} bytes were held back", bytes - before))
    })
}

/// A holder's traffic is stalled or dropped, without any TCP error.
fn partition(lab: &Lab<'_>, directions: &[Direction], behaviour: Behaviour) -> Result<()> {
    let victim = lab.start_agent()?;
    victim.hold(LOCK)?;
    let fault = lab.begin_fault(format!("the holder's network: {behaviour:?} {directions:?}"));
    let before = victim.bytes(directions);
    victim.set_network(directions, behaviour);
    let started = Instant::now();
    let outcome = victim.acquire("other", AcquireMode::Try)?;
    let elapsed = started.elapsed();
    lab.expect_unavailable(&outcome);
    lab.expect(
        Invariant::Errors,
        elapsed < lab.ttl,
        format!("the acquire fails within one TTL: {elapsed:?}"),
    );
    lab.expect_lost(&victim, LOCK);
    fault.fired(wait_for_blocked_traffic(&victim, before, directions)?);
    lab.wait_for_cycles("lock cycles of the other clients", 3)?;
    // Give `lost()` time to resolve before the release.
    lab.sleep(lab.ttl / 5);
    victim.set_network(directions, Behaviour::Pass);
    if behaviour == Behaviour::Swallow {
        victim.reset();
    }
    fault.end();
    // A delayed response to a renewal must not revive the lock.
    lab.sleep(lab.ttl / 10);
    lab.release_lost(&victim, LOCK)?;
    lab.expect_free("other")?;
    victim.hold(LOCK)?;
    victim.release(LOCK)?.ok();
    Ok(())
}

/// Starts a client, and makes it use each of its connections once.
fn connected_agent(lab: &Lab<'_>) -> Result<Agent> {
    let client = lab.start_agent()?;
    client.hold("before")?;
    lab.release_held(&client, "before")?;
    Ok(client)
}

/// Responses take longer than the TTL. No acquire may return a lock that has already expired.
fn late_replies(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = connected_agent(lab)?;
    let fault = lab.begin_fault("replies to one client take longer than a lease");
    let before = victim.bytes(&[Direction::ToClient]);
    victim.set_network(&[Direction::ToClient], Behaviour::Delay(lab.ttl + Duration::from_millis(100)));
    for mode in [AcquireMode::Try, AcquireMode::For((lab.ttl * 2).as_millis() as u64)] {
        let outcome = victim.acquire("other", mode)?;
        let is_granted = matches!(outcome, Ok(Response::Acquired { .. }));
        let text = format!("an acquire whose response is too late fails: {outcome:?}");
        lab.expect(Invariant::UseAfterLoss, !is_granted, text);
    }
    fault.fired(wait_for_blocked_traffic(&victim, before, &[Direction::ToClient])?);
    victim.set_network(&[Direction::ToClient], Behaviour::Pass);
    fault.end();
    lab.expect_free("other")?;
    victim.hold(LOCK)?;
    victim.release(LOCK)?.ok();
    Ok(())
}

/// An acquire and a release are delayed until their leases have expired.
fn late_requests(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.start_agent()?;
    let other = lab.start_agent()?;
    victim.hold("released late")?;
    let fault = lab.begin_fault("one client's requests are held for more than a lease");
    let before = victim.bytes(&[Direction::ToServer]);
    victim.set_network(&[Direction::ToServer], Behaviour::Stall);
    let acquire =
        victim.send(Command::Acquire { lock: "acquired late".to_owned(), mode: AcquireMode::Try })?;
    let release = victim.send(Command::Release { lock: "released late".to_owned() })?;
    for outcome in [acquire.wait()?, release.wait()?] {
        lab.expect(
            Invariant::Errors,
            outcome.is_err(),
            format!("a request without a response fails: {outcome:?}"),
        );
    }
    lab.sleep(lab.ttl);
    fault.fired(wait_for_blocked_traffic(&victim, before, &[Direction::ToServer])?);
    other.hold("acquired late")?;
    other.hold("released late")?;
    victim.set_network(&[Direction::ToServer], Behaviour::Pass);
    fault.end();
    // These requests use the same connections, so the delayed ones have been executed when they return.
    victim.hold("after")?;
    victim.release("after")?.ok();
    for lock in ["acquired late", "released late"] {
        let verified = other.call(Command::Verify { lock: lock.to_owned() })?;
        let text = format!("delayed requests don't affect a newer lock: {verified:?}");
        lab.expect(Invariant::Owner, verified.is_ok(), text);
        lab.release_held(&other, lock)?;
        lab.expect_free(lock)?;
    }
    Ok(())
}

/// For each kind of request, the server executes it, but the connection breaks before the response arrives.
fn lost_replies(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.start_agent()?;
    let lose_response = |request: &str, command: Option<Command>| {
        let fault = lab.begin_fault(format!("the reply to {request} is lost"));
        let before = victim.connections();
        victim.lose_next_reply();
        let outcome = command.map_or(Ok(Ok(Response::Done)), |command| victim.call(command))?;
        let reconnects = eventually("a new connection", HANG_TIMEOUT, || {
            ensure!(victim.connections() > before, "the client has not reconnected");
            Ok(victim.connections() - before)
        })?;
        fault.fired(format!("{reconnects} connections were reopened"));
        fault.end();
        let is_lost = matches!(&outcome, Err((kind, _)) if kind == "Lost");
        lab.expect(Invariant::Owner, !is_lost, format!("{request} does not report a lost lock: {outcome:?}"));
        anyhow::Ok(outcome)
    };
    let lock = || "other".to_owned();
    for mode in [AcquireMode::Try, AcquireMode::Wait] {
        let outcome = lose_response("an acquire", Some(Command::Acquire { lock: lock(), mode }))?;
        if outcome.is_ok() {
            let busy = lab.start_agent()?.acquire("other", AcquireMode::Try)?;
            let text = format!("the granted lock is held: {busy:?}");
            lab.expect(Invariant::Owner, busy == Ok(Response::Busy), text);
            lose_response("a release", Some(Command::Release { lock: lock() }))?.ok();
        } else {
            lab.expect_unavailable(&outcome);
        }
        lab.expect_free("other")?;
    }
    victim.hold("kept")?;
    lose_response("a renewal", None)?.ok();
    lab.sleep(lab.ttl);
    lose_response("a verification", Some(Command::Verify { lock: "kept".to_owned() }))?.ok();
    lab.release_held(&victim, "kept")
}

/// All connections of a holder are reset repeatedly for two TTLs.
fn resets(lab: &Lab<'_>, _: &Load) -> Result<()> {
    let victim = lab.start_agent()?;
    victim.hold("kept")?;
    let fault = lab.begin_fault("the holder's connections are reset repeatedly");
    let before = victim.connections();
    for _ in 0..10 {
        victim.reset();
        lab.sleep(lab.ttl / 5);
    }
    let reconnects = victim.connections() - before;
    ensure!(reconnects > 0, "no connection was reset");
    fault.fired(format!("{reconnects} connections were reopened"));
    fault.end();
    lab.expect(
        Invariant::Errors,
        reconnects < 1_000,
        format!("the client doesn't reconnect in a busy loop: {reconnects} connections"),
    );
    lab.release_held(&victim, "kept")
}

/// The response to an acquire is delayed, and then renewals stall. The validity must be measured from the request.
fn slow_reply(lab: &Lab<'_>, _: &Load) -> Result<()> {
    // A session has to be renewed in the meantime, and those requests time out after a sixth of the TTL.
    let delay = lab.ttl / if lab.backend.has_queue_entries() { 20 } else { 10 };
    for _ in 0..2 {
        let victim = connected_agent(lab)?;
        let fault = lab.begin_fault("responses take a fraction of the TTL, and then requests stall");
        victim.set_network(&[Direction::ToClient], Behaviour::Delay(delay));
        victim.hold(LOCK)?;
        let before = victim.bytes(&[Direction::ToServer]);
        victim.set_network(&[Direction::ToServer], Behaviour::Stall);
        lab.wait_for_cycles("lock cycles of the other clients", 3)?;
        fault.fired(wait_for_blocked_traffic(&victim, before, &[Direction::ToServer])?);
        victim.set_network(&BOTH, Behaviour::Pass);
        fault.end();
        victim.release(LOCK)?.ok();
    }
    Ok(())
}

/// Each contender can only reach three of the five servers, and each reaches a different three.
fn different_majorities(lab: &Lab<'_>, load: &Load) -> Result<()> {
    let fault = lab.begin_fault("each client is partitioned from a different pair of servers");
    let count = lab.servers.count();
    let unreachable_servers = |agent: usize| [(2 * agent) % count, (2 * agent + 1) % count];
    for (index, agent) in load.agents.iter().enumerate() {
        for server in unreachable_servers(index) {
            let proxy = &agent.process.proxies[server];
            proxy.reject_connections(true);
            proxy.reset_all();
        }
    }
    lab.wait_for_cycles("lock cycles over different majorities", 30)?;
    // The second client finds the first one's larger token on only some of its servers, and the third finds it on one
    // other server.
    for index in [2, 2, 2, 0, 1] {
        let agent = &load.agents[index];
        agent.hold("in turn")?;
        agent.release("in turn")?.ok();
    }
    fault.fired(format!(
        "the clients cannot reach {:?}",
        (0..load.agents.len()).map(unreachable_servers).collect::<Vec<_>>()
    ));
    for agent in &load.agents {
        agent.process.proxies.iter().for_each(|proxy| proxy.reject_connections(false));
    }
    fault.end();
    Ok(())
}
