//! What takes a container engine: the units, the crontab and the manifest of docs/jobs.md as they stand there, and
//! processes of several users.
#![cfg(target_os = "linux")]

mod other_users;

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use test_cluster::{docker::Machine, eventually};

const PAGE: &str = include_str!("../../../../docs/jobs.md");

const SOON: Duration = Duration::from_secs(60);

/// What the jobs of the page call. Each notes its name and the name of its run.
const JOB: &str = r#"#!/bin/sh
echo "$(basename "$0") $* $LOCK_RUN" >>/var/log/jobs"#;

/// Returns the text between `start` and `end`, after the heading `chapter`. Only the address of Redis is another.
fn part(chapter: &str, start: &str, end: &str) -> Result<String> {
    let chapter = PAGE.split_once(&format!("\n## {chapter}\n")).context("there is such a chapter")?.1;
    let found = chapter.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found
        .map(|(part, _)| part.replace("//10.0.0.1", "//127.0.0.1"))
        .with_context(|| format!("the chapter has no {start:?}"))
}

/// What a machine calls to have a Redis.
const REDIS: &str = "systemd-run --unit redis --property Type=notify redis-server --supervised systemd";

/// A machine as the page expects it, with lockctl and the commands of the jobs.
pub(crate) fn machine() -> Result<Machine> {
    let machine = Machine::start()?;
    machine.copy(Path::new(env!("CARGO_BIN_EXE_lockctl")), "/usr/local/bin/lockctl")?;
    write(&machine, "/usr/local/bin/backup", JOB)?;
    machine.run("cd /usr/local/bin && chmod 755 backup && cp backup invoices && lockctl --version")?;
    Ok(machine)
}

fn write(machine: &Machine, path: &str, text: &str) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, text)?;
    machine.copy(file.path(), path)
}

/// What the jobs note, whatever day it is.
const BACKUP: &str = "backup --all 0000-00-00T00:00:00Z";
const INVOICES: &str = "invoices  0000-00";

fn await_jobs(machine: &Machine, expected: &[&str]) -> Result<()> {
    eventually("the jobs to run", SOON, || {
        let log = machine.run("cat /var/log/jobs")?.replace(|c: char| c.is_ascii_digit(), "0");
        let mut lines: Vec<_> = log.lines().collect();
        lines.sort_unstable();
        ensure!(lines == expected, "{lines:?} is not {expected:?}");
        Ok(())
    })
}

#[test]
fn units_run_at_boot_and_again() -> Result<()> {
    let machine = machine()?;
    let units = part("Scheduling with systemd", "```ini\n", "```")?;
    for unit in units.split("# /etc/systemd/system/").skip(1) {
        let (name, text) = unit.split_once('\n').context("a unit has lines")?;
        write(&machine, &format!("/etc/systemd/system/{name}"), text)?;
    }
    let monthly = part("Scheduling with systemd", "ExecStart=/bin/sh -c ", "\n")?;
    let monthly = format!(
        "[Service]\nType=oneshot\nEnvironment=LOCKCTL_AT=redis://127.0.0.1\nExecStart=/bin/sh -c {monthly}\n"
    );
    write(&machine, "/etc/systemd/system/invoices.service", &monthly)?;
    let said = machine.run("systemd-analyze verify backup.timer backup.service invoices.service 2>&1")?;
    assert_eq!(said, "");

    // The machine was off at three, and now it is on, without a Redis.
    machine.run(
        "systemctl daemon-reload; mkdir -p /var/lib/systemd/timers
        touch -d '2 days ago' /var/lib/systemd/timers/stamp-backup.timer; systemctl enable --now backup.timer",
    )?;
    eventually("the service to fail", SOON, || {
        let state =
            machine.run("systemctl show --value --property SubState,ExecMainStatus backup.service")?;
        ensure!(state.contains("auto-restart") && state.contains("69"), "it is {state}");
        Ok(())
    })?;
    machine.run(&format!("{REDIS} && systemctl restart backup && systemctl start invoices"))?;
    await_jobs(&machine, &[BACKUP, INVOICES])
}

#[test]
fn crontab_and_manifest_run() -> Result<()> {
    let machine = machine()?;
    write(&machine, "/root/crontab", &part("Scheduling with cron", "```text\n", "```")?)?;
    // It is nearly three o'clock on the first of a month, for cron alone.
    machine.run(&format!(
        "{REDIS} && crontab /root/crontab && systemctl stop cron && systemd-run \
         --setenv=LD_PRELOAD=$(echo /usr/lib/*/faketime/libfaketime.so.1) \
         --setenv=FAKETIME='@2027-01-01 02:59:57' cron -f"
    ))?;
    await_jobs(&machine, &[BACKUP, INVOICES])?;

    let command = part("Scheduling with Kubernetes", "command: [", "]\n")?.replace(", ", " ");
    machine
        .run(&format!("export LOCKCTL_AT=redis://127.0.0.1; lockctl runs --forget backup && {command}"))?;
    await_jobs(&machine, &[BACKUP, BACKUP, INVOICES])
}

#[test]
fn a_full_disk_delays_the_record() -> Result<()> {
    let machine = machine()?;
    let job = "dd if=/dev/zero of=/small/rest bs=1k 2>/dev/null; touch /run/ended";
    machine.run(&format!(
        "mkdir /small && mount -t tmpfs -o size=64k tmpfs /small && systemd-run --unit job \\
         lockctl once --at file:/small/locks --every 1d backup -c '{job}'"
    ))?;
    eventually("the job to end", SOON, || machine.run("ls /run/ended"))?;
    machine.run("rm /small/rest")?;
    let told = || machine.run("lockctl runs --at file:/small/locks backup");
    ensure!(eventually("the record", SOON, told)?.contains("exit code 0"), "the run is done");
    Ok(())
}
