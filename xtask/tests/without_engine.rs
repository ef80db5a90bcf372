//! Tests the error for `--docker` when no container engine is reachable.

use std::process::Command;

#[test]
fn missing_engine_is_reported_before_anything_is_built() {
    for command in ["tutorial", "conformance"] {
        let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
        let output = xtask.args([command, "--docker"]).env("DOCKER_HOST", "tcp://127.0.0.1:1").output();
        let output = output.expect("the command runs");
        assert!(!output.status.success(), "{command}");
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert!(
            stderr.contains("no container engine answers: install Docker, or start it"),
            "{command}: {stderr}"
        );
        assert_eq!(stdout, "", "{command}");
    }
}
