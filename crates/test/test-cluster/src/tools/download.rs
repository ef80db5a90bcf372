//! Downloads missing servers, so that a plain `cargo test` works on a clean clone.

use std::{env, process::Command};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::{Executable, Tool, find, workspace_root};
use crate::{KINDS, Kind};

/// Calls `lookup`. If it fails, downloads all servers that aren't optional, and calls it again.
pub(crate) fn find_or_download<T>(lookup: impl Fn() -> Result<T>) -> Result<T> {
    lookup().or_else(|_| {
        set_up(KINDS.iter().filter(|kind| !kind.is_optional()).map(|kind| kind.name).collect());
        lookup()
    })
}

/// Finds `tool`. If it is missing, downloads the software for `kind` first.
pub fn find_or_install(tool: &Tool, kind: &Kind) -> Result<Executable> {
    find(tool).or_else(|_| {
        set_up(vec![kind.name]);
        find(tool)
            .with_context(|| format!("`cargo xtask setup {kind}` did not provide {}; see above", tool.name))
    })
}

/// Runs `cargo xtask setup` for `servers`, once per process. Its output bypasses the test harness, since it takes a
/// while.
fn set_up(servers: Vec<&'static str>) {
    static TRIED: Mutex<Vec<Vec<&str>>> = Mutex::new(Vec::new());
    // Other threads wait here until the download is complete.
    let mut tried = TRIED.lock();
    if !tried.contains(&servers) {
        let mut setup = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        setup.args(["xtask", "setup", "--yes"]).args(&servers).current_dir(workspace_root());
        // If this fails, so does the caller's next lookup, whose error explains what to do.
        let _ = setup.status();
        tried.push(servers);
    }
}
