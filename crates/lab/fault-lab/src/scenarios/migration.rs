//! Migrates a shard slot between two clusters, while another mover is paused or the shard map is lost.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use lock_sharded::{Event, Key, MapSource, MoveObserver, Mover, Options, ShardMap, Slot, Step};
use rand::RngExt;
use tokio::runtime::Builder;

use super::{Etcd, FaultSpec, Redlock, SHARDED};
use crate::{
    agent::{Command, Halt},
    event::Invariant,
    lab::{AgentOptions, LOCK, Lab, PACE, ServerSetup, Servers},
};

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::custom(62, "mover paused while others migrate the slot", SHARDED, |lab| {
        with_deployment(lab, mover_paused)
    })
    .server_setup(ServerSetup::Custom)
    .long_ttl()
    .quick(SHARDED),
    FaultSpec::custom(65, "shard map lost during a migration", SHARDED, |lab| with_deployment(lab, map_lost))
        .server_setup(ServerSetup::Custom)
        .long_ttl(),
];

const NAMES: [&str; 2] = ["a", "b"];

/// A lock in the slot of [`LOCK`].
const HELD_LOCK: &str = "{orders/42}/kept";

/// Two clusters and a shard map in a file. Initially, all slots are on the first cluster.
struct Deployment {
    clusters: [Servers; 2],
    files: tempfile::TempDir,
    options: Options,
    /// The slot of [`LOCK`].
    slot: Slot,
}

impl Deployment {
    fn start(lab: &Lab<'_>) -> Result<Self> {
        let clusters =
            [Servers::start(Redlock, ServerSetup::Durable)?, Servers::start(Etcd, ServerSetup::Durable)?];
        let [a, b] = clusters.each_ref().map(|servers| servers.urls(servers.addresses()));
        let map = ShardMap::even([(NAMES[0], format!("redlock:{a}"))])?
            .with_cluster(NAMES[1], format!("etcd:{b}"))?;
        let options = Options::default().with_prefix(&lab.prefix).with_ttl(lab.ttl);
        let files = tempfile::Builder::new().prefix("fault-lab-").tempdir()?;
        let deployment = Self { clusters, files, options, slot: Slot::of(&Key::new(LOCK)?) };
        fs::write(deployment.map(), serde_json::to_string(&map)?)?;
        deployment.with_mover(async |mover| mover.init().await)?;
        Ok(deployment)
    }

    fn map(&self) -> PathBuf {
        self.files.path().join("map")
    }

    /// Returns the options for a client that uses the shard map.
    fn client(&self) -> AgentOptions {
        AgentOptions { urls: Some(self.map().display().to_string()), ..AgentOptions::default() }
    }

    /// Connects a mover, as an operator would, and runs `work` with it.
    fn with_mover<T>(&self, work: impl AsyncFnOnce(&Mover) -> lock_sharded::Result<T>) -> Result<T> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        runtime.block_on(async {
            let mover = Mover::connect(MapSource::file(self.map()), self.options.clone()).await?;
            Ok(work(&mover).await?)
        })
    }

    /// Completes any unfinished migration of the slot, and then migrates it to `cluster`. This must succeed without a
    /// retry.
    fn move_to(&self, lab: &Lab<'_>, cluster: usize) -> Result<()> {
        let name = NAMES[cluster];
        let moved = self.with_mover(async |mover| {
            let to = mover.map().await?.named(name)?;
            mover.resume(self.slot, &()).await?;
            mover.move_slot(self.slot, &to, &()).await.map(drop)
        });
        lab.expect(
            Invariant::Progress,
            moved.is_ok(),
            format!("a mover moves the slot to {name}: {moved:?}"),
        );
        moved
    }

    /// Checks that each slot is open on exactly one cluster, and that the migrations left nothing behind.
    fn check(&self, lab: &Lab<'_>) -> Result<()> {
        let (status, unfinished, problems) = self.with_mover(async |mover| {
            Ok((mover.status().await?, mover.unfinished().await?, mover.verify().await?))
        })?;
        for slot_status in status {
            let open = slot_status.open().count();
            let invariant = if open > 1 { Invariant::Exclusion } else { Invariant::Progress };
            lab.expect(
                invariant,
                open == 1,
                format!("slot {} is open once: {:?}", slot_status.slot, slot_status.markers),
            );
        }
        lab.expect(Invariant::Leaks, unfinished.is_empty(), format!("all migrations finish: {unfinished:?}"));
        lab.expect(
            Invariant::Leaks,
            problems.is_empty(),
            format!("the markers are consistent: {problems:?}"),
        );
        for (servers, name) in self.clusters.iter().zip(NAMES) {
            lab.expect_clean(&format!("nothing is left on cluster {name}"), || {
                let mut leftovers = servers.leftovers(&lab.prefix)?;
                leftovers.extend(servers.leftovers(&format!("{}.movers", lab.prefix))?);
                let sessions = servers.sessions()?;
                ensure!(leftovers.is_empty() && sessions == 0, "found {leftovers:?} and {sessions} sessions");
                Ok(())
            });
        }
        Ok(())
    }
}

/// Calls `inject` while clients contend for one lock in the slot, and another client holds a second one.
fn with_deployment(lab: &Lab<'_>, inject: fn(&Lab<'_>, &Deployment) -> Result<()>) -> Result<()> {
    let deployment = Deployment::start(lab)?;
    let agents = (0..3).map(|_| lab.start_agent_with(deployment.client())).collect::<Result<Vec<_>>>()?;
    // Make all agents connect to both clusters before the first fault.
    for cluster in [1, 0] {
        deployment.move_to(lab, cluster)?;
        for agent in &agents {
            agent.hold(LOCK)?;
            agent.release(LOCK)?.ok();
        }
    }
    let load = lab.start_load(agents, PACE)?;
    let holder = lab.start_agent_with(deployment.client())?;
    holder.hold(HELD_LOCK)?;
    inject(lab, &deployment)?;
    let verified = holder.call(Command::Verify { lock: HELD_LOCK.to_owned() })?;
    lab.expect(
        Invariant::Exclusion,
        verified.is_ok(),
        format!("a held lock survives migration: {verified:?}"),
    );
    lab.release_held(&holder, HELD_LOCK)?;
    lab.finish_with(Some(&load), || deployment.client())?;
    deployment.check(lab)
}

/// A mover is paused before a random step. It is resumed after another mover has migrated the slot there and back.
fn mover_paused(lab: &Lab<'_>, deployment: &Deployment) -> Result<()> {
    for _ in 0..3 {
        let number = lab.rng.lock().random_range(0..Step::ALL.len());
        let fault = lab.begin_fault(format!("SIGSTOP of a mover before the step {}", Step::ALL[number]));
        let mover = lab.start_agent_with(deployment.client())?;
        let lock = LOCK.to_owned();
        let to = NAMES[1].to_owned();
        let halt = Some((number, Halt::Stop));
        let pending = mover.send(Command::Move { lock, to, halt })?;
        mover.wait_until_paused()?;
        fault.fired(format!("process {} is in state T", mover.process.pid()));
        deployment.move_to(lab, 1)?;
        deployment.move_to(lab, 0)?;
        mover.resume()?;
        // The mover may succeed or fail, because the slot has been migrated in the meantime.
        let moved = pending.wait_for(Duration::from_secs(60))?;
        let is_sane = moved.as_ref().err().is_none_or(|(kind, _)| kind != "Unexpected");
        lab.expect(
            Invariant::Errors,
            is_sane,
            format!("a resumed mover gets no unexpected error: {moved:?}"),
        );
        deployment.move_to(lab, 0)?;
        fault.end();
        lab.wait_for_cycles("lock cycles after the move", 3)?;
    }
    Ok(())
}

/// Deletes the shard map in the middle of a migration.
struct DeletesMap(PathBuf);

impl MoveObserver for DeletesMap {
    fn tell(&self, event: &Event) {
        if matches!(event, Event::Begins { step: Step::Copy, .. }) {
            fs::remove_file(&self.0).expect("there is a map");
        }
    }
}

/// The shard map is deleted during a migration. Clients follow the markers on the clusters, from which the map can also
/// be rebuilt.
fn map_lost(lab: &Lab<'_>, deployment: &Deployment) -> Result<()> {
    let old = fs::read(deployment.map())?;
    let fault = lab.begin_fault("the map is deleted while the slot moves");
    let moved = deployment.with_mover(async |mover| {
        let to = mover.map().await?.named(NAMES[1])?;
        mover.move_slot(deployment.slot, &to, &DeletesMap(deployment.map())).await
    });
    lab.expect(Invariant::Progress, moved.is_ok(), format!("the migration needs no map: {moved:?}"));
    fault.fired(format!("there is a map: {}", deployment.map().exists()));
    lab.wait_for_cycles("lock cycles without a map", 10)?;
    let outcome = lab.spawn_agent(deployment.client())?.wait_until_connected()?;
    lab.expect_unavailable(&outcome);
    fs::write(deployment.map(), old)?;
    let corrected = deployment.with_mover(async |mover| mover.rebuild_map().await)?;
    lab.expect(
        Invariant::Progress,
        corrected == 1,
        format!("one slot of the old map is corrected: {corrected}"),
    );
    fault.end();
    Ok(())
}
