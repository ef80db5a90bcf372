//! `lockctl` on a real Kubernetes API server.
#![cfg(target_os = "linux")]

#[allow(dead_code, reason = "these tests only use part of the fixture")]
#[path = "run/fixture.rs"]
mod fixture;
mod registers;

use std::fs;

use anyhow::{Result, ensure};
use test_cluster::kube::KIND;

use fixture::{Fixture, run};

#[test]
fn verbose_prints_the_server_and_the_namespace() -> Result<()> {
    let (server, fixture) = registers::fixture("verbose")?;
    let (_, stderr) = fixture.assert_exit(0, ["run", "-v", "verbose", "true"])?;
    let expected =
        format!("connected to kube:https://{}/default with prefix \"lock\"", server.at(0).address());
    ensure!(stderr.contains(&expected), "{stderr}");
    Ok(())
}

#[test]
fn a_kubeconfig_that_is_ignored_in_a_pod_causes_a_warning() -> Result<()> {
    let fixture = Fixture::new("pod", "kube:".to_owned())?;
    let home = fixture.dir.path();
    // The invalid port stops lockctl before it reads a real service account.
    let pod = [("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("KUBERNETES_SERVICE_PORT", "invalid")];
    for warnings in [0, 1] {
        let (_, _, stderr) = run(fixture.lockctl(["run", "pod", "true"]).envs(pod).env("HOME", home))?;
        assert_eq!(stderr.matches("~/.kube/config is ignored").count(), warnings, "{stderr}");
        fs::create_dir_all(home.join(".kube"))?;
        fs::write(home.join(".kube/config"), "")?;
    }
    Ok(())
}
