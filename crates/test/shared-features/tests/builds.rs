//! Checks which crates the tutorial and the fast tests compile, and with which features.

use std::{collections::BTreeSet, process::Command};

const TESTS: &str = "--workspace --exclude lock-sim";

/// Returns each crate that `selection` depends on, with its features.
fn crates(selection: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--prefix", "none", "--color", "never", "--format", "{p} [{f}]"])
        .args(selection.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    assert!(tree.contains("serde v"), "{tree}");
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_fast_tests_need_neither_aws_lc_nor_the_aws_sdk() {
    assert_eq!(crates(TESTS).iter().find(|line| line.starts_with("aws-")), None);
}

#[test]
#[cfg(target_os = "linux")]
fn xtask_and_the_examples_share_their_dependencies_with_the_tests() {
    // The packages whose features select backends. An example only enables the backend that it uses.
    const SELECTING_BACKENDS: [&str; 4] = ["examples", "lock-any", "lock-sharded", "shared-features"];
    let tests = crates(TESTS);
    let examples = "-p examples -p shared-features -p xtask --no-default-features";
    for (package, selection) in [
        ("xtask", "-p xtask"),
        ("shared-features", examples),
        ("shared-features", &format!("{examples} --features shared-features/etcd,examples/lock-sharded")),
    ] {
        for line in crates(selection).difference(&tests) {
            let name = line.split('[').next().unwrap();
            let expected: Vec<_> = tests.iter().filter(|line| line.starts_with(name)).collect();
            assert!(
                SELECTING_BACKENDS.contains(&name.split(' ').next().unwrap()),
                "{line} is compiled again as {expected:?}; add the missing features to the manifest of {package}"
            );
        }
    }
}
