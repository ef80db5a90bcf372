//! The failover mode of `lock-setnx`, on three servers whose roles change under the mixed workload.

use std::time::Duration;

use anyhow::{Context, Result};
use rand::{RngExt, seq::SliceRandom};
use test_cluster::{Behaviour, Proxy, Redis, Sentinel, eventually, scaled};

use super::{FaultSpec, SETNX};
use crate::{
    agent::KEYS,
    event::{AcquireMode, Invariant},
    lab::{
        Agent, AgentOptions, BOTH, Lab, ServerSetup,
        workload::{TIMEOUT, Workload},
    },
};

const KEY: &str = "kept";

pub(super) const FAULTS: &[FaultSpec] = &[
    spec(78, "failover mode: 6 random changes of roles", |lab| random_roles(lab, 6)).quick(SETNX),
    spec(79, "failover mode: 50 random changes of roles", |lab| random_roles(lab, 50)),
    spec(80, "failover mode: fault 33, a replica that lags", lagging_replica).quick(SETNX),
    spec(81, "failover mode: fault 72, two primaries", two_primaries).quick(SETNX),
    spec(82, "failover mode: SENTINEL FAILOVER", sentinel_failover).quick(SETNX),
];

const fn spec(number: u32, name: &'static str, inject: fn(&Lab<'_>) -> Result<()>) -> FaultSpec {
    FaultSpec { ttl_factor: 2, ..FaultSpec::custom(number, name, SETNX, inject) }
        .server_setup(ServerSetup::Custom)
        .mixed()
}

fn in_failover_mode(options: AgentOptions, max_ttl: Duration) -> AgentOptions {
    AgentOptions { parameters: format!("?replicas=2&max_ttl={max_ttl:?}"), ..options }
}

/// Three servers, of which the first is the primary at the start and at the end.
struct Group {
    servers: Vec<Redis>,
    /// The proxy for each replication link, by primary and then by replica.
    links: Vec<Vec<Proxy>>,
    max_ttl: Duration,
}

impl Group {
    fn start(lab: &Lab<'_>) -> Result<Self> {
        let servers = (0..3).map(|_| Redis::start()).collect::<Result<Vec<_>>>()?;
        let links_to = |primary: &Redis| servers.iter().map(|_| Proxy::start(primary.address())).collect();
        let links = servers.iter().map(links_to).collect::<Result<_>>()?;
        let group = Self { servers, links, max_ttl: lab.ttl * 3 / 2 };
        group.restore([])?;
        Ok(group)
    }

    fn options(&self, server: usize) -> AgentOptions {
        in_failover_mode(AgentOptions::at(self.servers[server].address()), self.max_ttl)
    }

    /// Changes only the roles of these servers, so an old primary can keep running.
    fn assign(&self, primary: usize, replicas: &[usize]) -> Result<()> {
        self.servers[primary].promote()?;
        replicas
            .iter()
            .try_for_each(|&replica| self.servers[replica].follow(self.links[primary][replica].port()))
    }

    /// Stops replication, without either server noticing.
    fn cut(&self, primary: usize, replica: usize) {
        BOTH.into_iter().for_each(|direction| self.links[primary][replica].set(direction, Behaviour::Stall));
    }

    fn heal(&self) {
        for link in self.links.iter().flatten() {
            BOTH.into_iter().for_each(|direction| link.set(direction, Behaviour::Pass));
        }
    }

    /// Points a client's address at `server`. Its open connections stay where they are.
    fn point(&self, agent: &Agent, server: usize) {
        agent.process.proxies[0].retarget(self.servers[server].address());
    }

    fn restore<'a>(&self, agents: impl IntoIterator<Item = &'a Agent>) -> Result<()> {
        self.heal();
        self.assign(0, &[1, 2])?;
        agents.into_iter().for_each(|agent| self.point(agent, 0));
        self.servers[0].wait_for_old_replicas(2, self.max_ttl)
    }
}

fn random_roles(lab: &Lab<'_>, changes: usize) -> Result<()> {
    let group = Group::start(lab)?;
    let workload = Workload::start(lab, group.options(0))?;
    let chance = |probability| lab.rng.lock().random_bool(probability);
    let fault = lab.begin_fault("random changes of roles");
    // The primary comes first.
    let mut order = [0, 1, 2];
    for _ in 0..changes {
        group.heal();
        order[1..].iter().filter(|_| chance(0.4)).for_each(|&replica| group.cut(order[0], replica));
        // Otherwise, few locks would be held for long enough to overlap with a grant of the next primary.
        workload.keep(&KEYS.into_iter().filter(|_| chance(0.3)).collect::<Vec<_>>())?;
        lab.sleep(lab.jittered(lab.ttl / 8));
        if chance(0.2) {
            group.servers[lab.rng.lock().random_range(0..3)].restart_without_data()?;
        }
        order.shuffle(&mut lab.rng.lock());
        let replicas = &order[1..if chance(0.33) { 3 } else { 2 }];
        group.assign(order[0], replicas)?;
        fault.fired(format!("server {} is a primary, with the replicas {replicas:?}", order[0]));
        for agent in workload.agents().filter(|_| chance(0.6)) {
            group.point(agent, order[0]);
            if chance(0.5) {
                agent.reset();
            }
        }
        // Most primaries last until they grant locks.
        lab.sleep(if chance(0.25) { lab.ttl / 8 } else { group.max_ttl + Duration::from_millis(2500) });
        workload.keep(&[])?;
        lab.sleep(lab.ttl / 2);
    }
    group.restore(workload.agents())?;
    fault.end();
    workload.finish()
}

fn lagging_replica(lab: &Lab<'_>) -> Result<()> {
    replace_holder(lab, |group, holder| {
        group.cut(0, 1);
        holder.hold(KEY)?;
        group.servers[0].kill()
    })
}

fn two_primaries(lab: &Lab<'_>) -> Result<()> {
    replace_holder(lab, |_, holder| holder.hold(KEY).map(drop))
}

/// Fails over after `prepare` has acquired the key. The holder stays with the old primary.
fn replace_holder(lab: &Lab<'_>, prepare: fn(&Group, &Agent) -> Result<()>) -> Result<()> {
    let group = Group::start(lab)?;
    let holder = lab.start_agent_with(group.options(0))?;
    let workload = Workload::start(lab, group.options(0))?;
    let fault = lab.begin_fault("a replica is promoted, and the holder doesn't follow");
    prepare(&group, &holder)?;
    group.assign(1, &[2])?;
    workload.agents().step_by(2).for_each(|agent| group.point(agent, 1));
    let successor = lab.start_agent_with(group.options(1))?;
    let acquired = successor.acquire(KEY, AcquireMode::Wait)?;
    lab.expect(Invariant::Progress, acquired.is_ok(), format!("a waiter outlasts the pause: {acquired:?}"));
    lab.expect(Invariant::Exclusion, !holder.is_held(KEY)?, "the old holder loses its lock first");
    fault.fired("a client has acquired the key on the new primary");
    lab.release_held(&successor, KEY)?;
    group.servers[0].restart()?;
    group.restore(workload.agents().chain([&holder, &successor]))?;
    fault.end();
    lab.release_lost(&holder, KEY)?;
    workload.finish()
}

/// Unlike fault 75, this doesn't pause writes first.
fn sentinel_failover(lab: &Lab<'_>) -> Result<()> {
    let max_ttl = scaled(Duration::from_secs(10));
    let servers = Redis::builder().start_with_replicas(2)?;
    let sentinel = Sentinel::start(&servers[0], "locks")?;
    servers[0].wait_for_old_replicas(2, max_ttl)?;
    let urls = Some(format!("redis+sentinel://127.0.0.1:{}/locks", sentinel.port()));
    let options = in_failover_mode(AgentOptions { urls, ..AgentOptions::default() }, max_ttl);
    let holder = lab.start_agent_with(AgentOptions { ttl: Some(max_ttl), ..options.clone() })?;
    holder.hold(KEY)?;
    let workload = Workload::start(lab, options)?;
    let fault = lab.begin_fault("SENTINEL FAILOVER");
    sentinel.command(&["SENTINEL", "FAILOVER", "locks"])?;
    let promoted = eventually("the promotion", TIMEOUT.get(), || {
        let port = sentinel.master_port("locks")?;
        servers[1..].iter().find(|server| server.port() == port).context("the primary is the same")
    })?;
    fault.fired(format!("Sentinel reports the primary {}", promoted.address()));
    promoted.wait_for_old_replicas(1, max_ttl)?;
    fault.end();
    lab.release_held(&holder, KEY)?;
    workload.finish()
}
