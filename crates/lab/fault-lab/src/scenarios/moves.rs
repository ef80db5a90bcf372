//! A slot of a lock space that moves between two clusters, while another mover stands still or the map is lost.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use lock_sharded::{Event, Key, MapSource, MoveObserver, Mover, Options, ShardMap, Slot, Step};
use rand::RngExt;
use tokio::runtime::Builder;

use super::{Etcd, Redlock, Row, S};
use crate::{
    agent::{Command, Halt},
    event::Invariant,
    lab::{Boot, LOCK, Lab, PACE, Servers, Special},
};

pub(super) const ROWS: &[Row] = &[
    Row::alone(62, "mover stopped while others move", S, |lab| with_space(lab, stopped))
        .boot(Boot::Own)
        .long_leases()
        .quick(S),
    Row::alone(65, "map lost while the slot moves", S, |lab| with_space(lab, map_lost))
        .boot(Boot::Own)
        .long_leases(),
];

const NAMES: [&str; 2] = ["a", "b"];

/// A lock in the slot of [`LOCK`].
const KEPT: &str = "{orders/42}/kept";

/// Two clusters. All slots are on the first at the beginning, and the map is a file.
struct Space {
    clusters: [Servers; 2],
    files: tempfile::TempDir,
    options: Options,
    /// That of [`LOCK`].
    slot: Slot,
}

impl Space {
    fn start(lab: &Lab<'_>) -> Result<Self> {
        let clusters = [Servers::start(Redlock, Boot::Durable)?, Servers::start(Etcd, Boot::Durable)?];
        let [a, b] = clusters.each_ref().map(|servers| servers.urls(servers.addresses()));
        let map = ShardMap::even([(NAMES[0], format!("redlock:{a}"))])?
            .with_cluster(NAMES[1], format!("etcd:{b}"))?;
        let options = Options::default().with_prefix(&lab.prefix).with_ttl(lab.ttl);
        let files = tempfile::Builder::new().prefix("fault-lab-").tempdir()?;
        let space = Self { clusters, files, options, slot: Slot::of(&Key::new(LOCK)?) };
        fs::write(space.map(), serde_json::to_string(&map)?)?;
        space.operate(async |mover| mover.init().await)?;
        Ok(space)
    }

    fn map(&self) -> PathBuf {
        self.files.path().join("map")
    }

    /// A client that reads the map.
    fn client(&self) -> Special {
        Special { urls: Some(self.map().display().to_string()), ..Special::default() }
    }

    /// Does what an operator does.
    fn operate<T>(&self, work: impl AsyncFnOnce(&Mover) -> lock_sharded::Result<T>) -> Result<T> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        runtime.block_on(async {
            let mover = Mover::connect(MapSource::file(self.map()), self.options.clone()).await?;
            Ok(work(&mover).await?)
        })
    }

    /// Moves the slot to a cluster, after whatever move of it was begun, which must succeed at once.
    fn move_to(&self, lab: &Lab<'_>, cluster: usize) -> Result<()> {
        let name = NAMES[cluster];
        let moved = self.operate(async |mover| {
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

    /// Looks for what moves left behind: each slot is open once, and in no move.
    fn check(&self, lab: &Lab<'_>) -> Result<()> {
        let (status, unfinished, problems) = self.operate(async |mover| {
            Ok((mover.status().await?, mover.unfinished().await?, mover.verify().await?))
        })?;
        for of in status {
            let open = of.open().count();
            let broken = if open > 1 { Invariant::Belief } else { Invariant::Progress };
            lab.expect(broken, open == 1, format!("slot {} is open once: {:?}", of.slot, of.markers));
        }
        lab.expect(Invariant::Leaks, unfinished.is_empty(), format!("no move is left: {unfinished:?}"));
        lab.expect(Invariant::Leaks, problems.is_empty(), format!("all markers fit: {problems:?}"));
        for (servers, name) in self.clusters.iter().zip(NAMES) {
            lab.expect_clean(&format!("nothing is left on cluster {name}"), || {
                let mut left = servers.leftovers(&lab.prefix)?;
                left.extend(servers.leftovers(&format!("{}.movers", lab.prefix))?);
                let sessions = servers.sessions()?;
                ensure!(left.is_empty() && sessions == 0, "there is {left:?}, and {sessions} sessions");
                Ok(())
            });
        }
        Ok(())
    }
}

/// Lets `play` break something while clients contend for a lock in the slot, and another client holds one.
fn with_space(lab: &Lab<'_>, play: fn(&Lab<'_>, &Space) -> Result<()>) -> Result<()> {
    let space = Space::start(lab)?;
    let agents = (0..3).map(|_| lab.special_agent(space.client())).collect::<Result<Vec<_>>>()?;
    // All have been connected to both clusters before the first fault.
    for cluster in [1, 0] {
        space.move_to(lab, cluster)?;
        for agent in &agents {
            agent.hold(LOCK)?;
            agent.release(LOCK)?.ok();
        }
    }
    let load = lab.start_load(agents, PACE)?;
    let holder = lab.special_agent(space.client())?;
    holder.hold(KEPT)?;
    play(lab, &space)?;
    let verified = holder.ask(Command::Verify { lock: KEPT.to_owned() })?;
    lab.expect(Invariant::Belief, verified.is_ok(), format!("a hold moves along: {verified:?}"));
    lab.release_kept(&holder, KEPT)?;
    lab.finish_with(Some(&load), || space.client())?;
    space.check(lab)
}

/// A mover stands still before any of its steps, finds when it goes on that the slot was moved there and back, and does
/// what it then does.
fn stopped(lab: &Lab<'_>, space: &Space) -> Result<()> {
    for _ in 0..3 {
        let number = lab.dice.lock().random_range(0..Step::ALL.len());
        let fault = lab.fault(format!("SIGSTOP of a mover before it does {}", Step::ALL[number]));
        let mover = lab.special_agent(space.client())?;
        let (lock, to, halt) = (LOCK.to_owned(), NAMES[1].to_owned(), Some((number, Halt::Stop)));
        let moving = mover.order(Command::Move { lock, to, halt })?;
        mover.wait_until_stopped()?;
        fault.fired(format!("process {} is in state T", mover.process.pid()));
        space.move_to(lab, 1)?;
        space.move_to(lab, 0)?;
        mover.go_on()?;
        // Whatever it found: others have moved the slot meanwhile.
        let moved = moving.wait_for(Duration::from_secs(60))?;
        let is_sane = moved.as_ref().err().is_none_or(|(kind, _)| kind != "Unexpected");
        lab.expect(Invariant::Errors, is_sane, format!("a mover that goes on says: {moved:?}"));
        space.move_to(lab, 0)?;
        fault.end();
        lab.cycles("rounds after the move", 3)?;
    }
    Ok(())
}

/// Deletes the map in the middle of a move.
struct DeletesMap(PathBuf);

impl MoveObserver for DeletesMap {
    fn tell(&self, event: &Event) {
        if matches!(event, Event::Begins { step: Step::Copy, .. }) {
            fs::remove_file(&self.0).expect("there is a map");
        }
    }
}

/// The map is deleted while the slot moves: clients follow the clusters, and the clusters tell what it must say.
fn map_lost(lab: &Lab<'_>, space: &Space) -> Result<()> {
    let old = fs::read(space.map())?;
    let fault = lab.fault("the map is deleted while the slot moves");
    let moved = space.operate(async |mover| {
        let to = mover.map().await?.named(NAMES[1])?;
        mover.move_slot(space.slot, &to, &DeletesMap(space.map())).await
    });
    lab.expect(Invariant::Progress, moved.is_ok(), format!("the move needs no map: {moved:?}"));
    fault.fired(format!("there is a map: {}", space.map().exists()));
    lab.cycles("rounds without a map", 10)?;
    let refused = lab.starting_agent(space.client())?.wait_until_connected()?;
    lab.expect_unavailable(&refused);
    fs::write(space.map(), old)?;
    let wrong = space.operate(async |mover| mover.rebuild_map().await)?;
    lab.expect(Invariant::Progress, wrong == 1, format!("{wrong} slots were wrong in the map of before"));
    fault.end();
    Ok(())
}
