//! Runs test servers in containers, as defined in `docker/compose.yaml`.

mod containers;
mod engine;
mod machine;
mod watchdog;

use std::{collections::BTreeSet, path::PathBuf};

use crate::{KINDS, tools::workspace_root};

pub use containers::{Containers, ports};
pub use engine::Engine;
pub use machine::Machine;

/// The image that has systemd and cron.
const MACHINE: &str = "machine";

/// The environment variables that are passed to an image build, so that it can reach a registry and Debian's packages.
const BUILD_VARIABLES: [&str; 4] = ["DEBIAN_MIRROR", "http_proxy", "https_proxy", "no_proxy"];

/// Returns the images of the containers, which are stages of `docker/Dockerfile`.
#[must_use]
pub fn images() -> BTreeSet<&'static str> {
    KINDS.iter().filter_map(|kind| Some(kind.container?.image)).chain([MACHINE]).collect()
}

/// Returns the directory of `compose.yaml` and of `Dockerfile`.
#[must_use]
pub fn directory() -> PathBuf {
    workspace_root().join("docker")
}
