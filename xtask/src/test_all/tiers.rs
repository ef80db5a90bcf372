//! Decides in which tier a test binary runs, and with which features.

use crate::util::{
    artifacts::Features,
    workspace::{Package, Target, Tier},
};

/// The libraries that have more unit tests or doctests with [`Features::All`].
pub(super) const TESTED_TWICE: [&str; 3] = ["lock-any", "lock-object", "lock-zk"];

/// Returns the first tier that tests `target` with `features`, or `None` if `test-all` never does.
pub(super) fn of(package: &Package, target: &Target, features: Features) -> Option<Tier> {
    let name = package.name.as_str();
    if target.kind == ["lib"] {
        return match features {
            Features::Common => target.test.then_some(Tier::Fast),
            Features::All => TESTED_TWICE.contains(&name).then_some(Tier::Full),
        };
    }
    let (tier, needed): (Tier, Features) = match (name, target.name.as_str()) {
        // `check-all` has separate steps for these.
        (_, "loom" | "docker") => return None,
        // `check-all --weekly` runs the lab's ordinary tests. The others inject faults, which only works on Linux.
        _ if package.is_in_lab() && (target.test || !cfg!(target_os = "linux")) => return None,
        ("lockctl", "s3") => (Tier::Full, Features::All),
        // These run in both builds, because the additional features change how their clients connect.
        ("lock-zk", "integration") | ("lock-object", "integration_s3") => (Tier::Full, features),
        ("lock-redlock" | "lock-setnx", "integration") => (Tier::Fast, Features::Common),
        // These don't set `test = false`, so that `cargo test --package` runs them.
        (_, "integration" | "observed" | "shop") => (Tier::Full, Features::Common),
        _ => (if target.test { Tier::Fast } else { Tier::Full }, Features::Common),
    };
    (needed == features).then_some(tier)
}
