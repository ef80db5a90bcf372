//! Controls the container engine through the `docker` command line.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs,
    process::{Command, Output},
};

use anyhow::{Context, Result, bail};

use super::{BUILD_VARIABLES, directory};

/// A running container engine and its Compose command.
#[derive(Clone, Debug)]
pub struct Engine {
    /// `docker compose`, or `docker-compose` if Compose is installed as a standalone program.
    compose: &'static [&'static str],
}

impl Engine {
    /// Checks that the engine responds, and finds the Compose command.
    pub fn find() -> Result<Engine> {
        run("docker", ["version", "--format", "{{.Server.Version}}"])
            .context("no container engine answers: install Docker, or start it")?;
        let is_installed = |args: &&&[&str]| run(args[0], args[1..].iter().chain(&["version"])).is_ok();
        const COMPOSE_COMMANDS: &[&[&str]] = &[&["docker", "compose"], &["docker-compose"]];
        let compose = COMPOSE_COMMANDS.iter().find(is_installed).context(
            "the engine responds, but neither `docker compose` nor `docker-compose` runs: install Docker Compose",
        )?;
        Ok(Self { compose })
    }

    /// Returns the Debian image that the servers are installed into.
    pub fn base() -> Result<String> {
        let file = directory().join("Dockerfile");
        let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let base = text.lines().find_map(|line| line.strip_prefix("FROM ")?.strip_suffix(" AS servers"));
        Ok(base.context("docker/Dockerfile has no stage `servers`")?.to_owned())
    }

    /// Returns whether the engine has `image`.
    #[must_use]
    pub fn has(&self, image: &str) -> bool {
        self.docker(["image", "inspect", image]).is_ok()
    }

    /// Builds one of the [`images`](super::images) from `docker/Dockerfile`. Unchanged layers come from the engine's
    /// cache.
    pub fn build(&self, image: &str) -> Result<()> {
        let name = format!("lock-test-{image}");
        let mut args = ["build", "--target", image, "--tag", &name].map(OsString::from).to_vec();
        let base = format!("{}_IMAGE", image.to_uppercase());
        let variables = BUILD_VARIABLES.into_iter().chain([base.as_str()]);
        for variable in variables.filter(|name| env::var_os(name).is_some_and(|value| !value.is_empty())) {
            // A build argument without a value is read from the environment.
            args.extend(["--build-arg".into(), variable.into()]);
        }
        args.push(directory().into());
        self.docker(args).map(drop).with_context(|| {
            format!(
                "cannot build the image of {image}; `cargo xtask docker images` creates a base image if there is none"
            )
        })
    }

    /// Runs `docker` and returns its stdout.
    pub fn docker<A: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = A>) -> Result<String> {
        run("docker", args)
    }

    /// Returns a Compose command that uses `docker/compose.yaml`.
    pub(super) fn compose(&self) -> Command {
        let mut command = Command::new(self.compose[0]);
        command.args(&self.compose[1..]).arg("--file").arg(directory().join("compose.yaml"));
        command
    }
}

fn run<A: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = A>) -> Result<String> {
    output(Command::new(program).args(args))
}

/// Runs `command` to completion and returns its stdout.
pub(super) fn output(command: &mut Command) -> Result<String> {
    const SHOWN_LINES: usize = 30;
    let program = command.get_program().display().to_string();
    let Output { status, stdout, stderr } =
        command.output().with_context(|| format!("cannot run {program}"))?;
    if !status.success() {
        let output = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
        let output = output.join("\n");
        let lines: Vec<_> = output.lines().collect();
        let last = lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n").trim().to_owned();
        bail!("{program} failed: {last}");
    }
    Ok(String::from_utf8_lossy(&stdout).trim().to_owned())
}
