//! A real client-go leader election, as built into `kube-scheduler`.

use std::{ffi::OsString, time::Duration};

use anyhow::{Result, ensure};

use super::{Kube, SCHEDULER, isolated};
use crate::process::{self, ServerProcess};

/// A Go program that competes for a Lease. Dropping it kills the program, which therefore doesn't release the Lease.
#[derive(Debug)]
pub struct Elector {
    process: ServerProcess,
}

impl Elector {
    /// Starts a candidate for the Lease `name`, and waits until it has joined the election. It checks or renews the
    /// Lease about ten times per second.
    pub fn start(kube: &Kube, namespace: &str, name: &str, lease_duration: Duration) -> Result<Elector> {
        let directory = process::directory("elector")?;
        let flags = [
            format!("--kubeconfig={}", kube.kubeconfig().display()),
            "--secure-port=0".to_owned(),
            format!("--leader-elect-resource-namespace={namespace}"),
            format!("--leader-elect-resource-name={name}"),
            format!("--leader-elect-lease-duration={}ms", lease_duration.as_millis()),
            format!("--leader-elect-renew-deadline={}ms", lease_duration.as_millis() * 4 / 5),
            "--leader-elect-retry-period=100ms".to_owned(),
        ];
        let command_line: Vec<OsString> = isolated(&SCHEDULER, directory.path(), &flags)?;
        let elector = Elector { process: ServerProcess::new(directory, &command_line)? };
        elector.process.serve(SCHEDULER.name, 0, |_| {
            ensure!(elector.has_logged("attempting to acquire"), "it has not joined the election");
            Ok(())
        })?;
        Ok(elector)
    }

    /// Returns whether the program has become the leader at any time.
    pub fn has_led(&self) -> bool {
        self.has_logged("successfully acquired")
    }

    fn has_logged(&self, text: &str) -> bool {
        self.process.log().to_lowercase().contains(text)
    }
}
