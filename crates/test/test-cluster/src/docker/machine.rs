//! A container that simulates a machine with systemd and cron.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};

use super::{
    Engine, MACHINE,
    watchdog::{PROJECT_LABEL, Watchdog},
};
use crate::eventually;

const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// systemd creates cgroups, but a container mounts the cgroup file system read-only.
const BOOT: &str = "mount -o remount,rw /sys/fs/cgroup && exec /lib/systemd/systemd";

/// A container that runs systemd as its init process. Its only network interface is loopback.
///
/// Dropping it removes the container. The same happens when this process is killed.
#[derive(Debug)]
pub struct Machine {
    engine: Engine,
    id: String,
    _watchdog: Watchdog,
}

impl Machine {
    /// Builds the image, starts the container, and waits until systemd has finished booting.
    pub fn start() -> Result<Self> {
        let engine = Engine::find()?;
        engine.build(MACHINE)?;
        let project = format!("lock-test-{:08x}", rand::random::<u32>());
        let watchdog = Watchdog::start(&project)?;
        let label = format!("{PROJECT_LABEL}={project}");
        let image = format!("lock-test-{MACHINE}");
        let permissions =
            ["--cap-add", "SYS_ADMIN", "--security-opt", "apparmor=unconfined", "--cgroupns", "private"];
        let isolation = ["--network", "none", "--tmpfs", "/run", "--tmpfs", "/run/lock"];
        let args = [
            &["run", "--detach", "--label", &label],
            &permissions[..],
            &isolation,
            &[&image, "sh", "-c", BOOT],
        ];
        let id = engine.docker(args.concat()).context("cannot start the systemd container")?;
        let machine = Self { engine, id, _watchdog: watchdog };
        eventually("systemd to start", READY_TIMEOUT, || {
            let state = machine.run("systemctl is-system-running || true")?;
            ensure!(["running", "degraded"].contains(&&*state), "it is {state}");
            Ok(())
        })?;
        Ok(machine)
    }

    /// Copies a file from the host to `path` in the container.
    pub fn copy(&self, file: &Path, path: &str) -> Result<()> {
        let file = file.to_str().context("the path is not valid UTF-8")?;
        let to = format!("{}:{path}", self.id);
        self.engine.docker(["cp", file, &to]).map(|_| ())
    }

    /// Runs `script` in a root shell, and returns its stdout.
    pub fn run(&self, script: &str) -> Result<String> {
        self.engine.docker(["exec", &self.id, "sh", "-c", script])
    }
}
