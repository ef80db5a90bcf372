//! Runs a shard migration in an agent, which can pause itself at a step that the scenario chooses.

use lock_core::Result;
use lock_sharded::{Event, Key, MapSource, MoveObserver, Mover, Slot, Step};
use rustix::process::{Signal, getpid, kill_process};

use super::{Halt, Setup, connect};

/// Pauses this process before the given step.
struct HaltBefore(Option<Step>);

impl MoveObserver for HaltBefore {
    fn tell(&self, event: &Event) {
        if matches!(event, Event::Begins { step, .. } if Some(*step) == self.0) {
            kill_process(getpid(), Signal::STOP).expect("a process may signal itself");
        }
    }
}

/// Migrates the slot of `lock` to the cluster `to`. `halt` contains the index of the step before which to pause.
pub(super) async fn move_slot(
    setup: &Setup,
    lock: &str,
    to: &str,
    halt: Option<(usize, Halt)>,
) -> Result<()> {
    let mover = Mover::connect(MapSource::file(&setup.urls), connect::options(setup)).await?;
    let to = mover.map().await?.named(to)?;
    let observer = HaltBefore(halt.map(|(step, Halt::Stop)| Step::ALL[step]));
    mover.move_slot(Slot::of(&Key::new(lock)?), &to, &observer).await.map(drop)
}
