//! Removes containers when their handle is dropped, or when the process that owns the handle exits.

use std::{
    os::unix::process::CommandExt,
    process::{Child, ChildStdin, Command, Stdio},
};

use anyhow::{Context, Result};

/// The label that identifies the containers of a project.
pub(super) const PROJECT_LABEL: &str = "com.docker.compose.project";

/// Waits until its stdin is closed, and then removes all containers and networks that have the project's label.
const SCRIPT: &str = r#"
trap '' HUP INT QUIT TERM PIPE
read -r _
filter="label=$1"
# One at a time, because removing dozens of containers concurrently has deadlocked the Docker daemon.
docker ps --all --quiet --filter "$filter" | xargs -r -n 1 docker rm --force --volumes
docker network ls --quiet --filter "$filter" | xargs -r docker network rm
"#;

/// Removes the containers and networks of a project when it is dropped, or when this process is killed.
#[derive(Debug)]
pub(super) struct Watchdog {
    process: Child,
    stdin: Option<ChildStdin>,
}

impl Watchdog {
    pub(super) fn start(project: &str) -> Result<Self> {
        let mut process = Command::new("/bin/sh")
            .args(["-c", SCRIPT, "test-cluster-watchdog", &format!("{PROJECT_LABEL}={project}")])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("cannot run /bin/sh")?;
        let stdin = process.stdin.take();
        Ok(Self { process, stdin })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stdin = None;
        if let Err(error) = self.process.wait() {
            eprintln!("cannot wait for the container watchdog: {error}");
        }
    }
}
