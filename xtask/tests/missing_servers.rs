//! Tests how xtask finds, installs and skips servers. Scripts replace cargo, the examples and the package managers.

use std::{fs, path::Path};

use duct::{Expression, cmd};
use serde_json::json;
use tempfile::TempDir;
use test_cluster::{KINDS, redis::REPLICATED, tools};

/// An empty workspace, whose `bin` is the only directory on `PATH`.
struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        fs::create_dir_all(machine.0.path().join("crates/test/test-cluster")).unwrap();
        let examples = fs::read_dir(tools::workspace_root().join("examples")).unwrap();
        let artifacts = examples.map(|file| {
            let path = file.unwrap().path();
            let target = json!({"name": path.file_stem().unwrap().to_str(), "kind": [], "test": false});
            format!("echo '{}'\n", json!({"manifest_path": "", "target": target, "executable": "/bin/echo"}))
        });
        machine.script("bin/cargo", &artifacts.collect::<String>());
        // This is how macOS behaves without Java.
        machine.script("bin/java", "exit 1");
        machine
    }

    /// Another process writes the file, because it couldn't be executed while a child of ours had inherited it.
    fn script(&self, path: &str, body: &str) {
        let write = cmd!("sh", "-c", "mkdir -p ${0%/*} && cat >$0 && chmod +x $0", path);
        write.dir(self.0.path()).stdin_bytes(format!("#!/bin/sh\n{body}\n")).run().unwrap();
    }

    /// Returns the command, for which all servers except `local` are given by their variables.
    fn xtask(&self, arguments: &str, local: &[&str]) -> Expression {
        let root: &Path = self.0.path();
        let given = KINDS.iter().copied().chain([&REPLICATED]).filter(|server| !local.contains(&server.name));
        cmd(env!("CARGO_BIN_EXE_xtask"), arguments.split(' '))
            .env("PATH", root.join("bin"))
            .env("CARGO_MANIFEST_DIR", root)
            .full_env(given.map(|server| (server.variable, "unused")))
            .dir(root)
    }
}

#[track_caller]
fn assert_exits(command: &Expression, code: i32, expected: &[&str]) {
    let output = command.stdin_null().stderr_to_stdout().stdout_capture().unchecked().run().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(code), "{text}");
    for part in expected {
        assert!(text.contains(part), "`{part}` is not in:\n{text}");
    }
}

#[test]
fn missing_server_skips_only_its_own_examples() {
    let machine = Machine::new();
    let java = ["- 04_zk (skipped)", "install Java or set JAVA_HOME", "13 of 14 examples ran"];
    assert_exits(&machine.xtask("tutorial", &["zk"]), 0, &java);
    let redis = ["- 03_setnx (skipped)", "- 06_redlock (skipped)", "install Redis", "10 of 14 examples ran"];
    assert_exits(&machine.xtask("tutorial", &["redis", "redlock"]), 0, &redis);
}

#[test]
fn failed_download_does_not_prevent_the_next() {
    let machine = Machine::new();
    machine.script("bin/brew", r#"[ $1 = --version ] || { echo "cannot $*."; exit 1; }"#);
    let expected = ["cannot install redis.", "cannot install etcd.", "set ETCD_BIN", "9 of 14 examples ran"];
    assert_exits(&machine.xtask("tutorial", &["redis", "etcd"]), 0, &expected);
}

#[test]
fn failed_background_build_stops_the_tutorial() {
    let machine = Machine::new();
    let cargo = fs::read_to_string(machine.0.path().join("bin/cargo")).unwrap();
    machine.script("bin/cargo", &format!("case $* in *05_etcd*) echo no protoc >&2; exit 1; esac\n{cargo}"));
    assert_exits(&machine.xtask("tutorial", &[]), 1, &["cannot build 05_etcd", "no protoc"]);
}

#[test]
fn example_that_is_selected_by_name_is_never_skipped() {
    assert_exits(&Machine::new().xtask("tutorial 01 03", &["redis"]), 1, &["install Redis"]);
}

#[test]
fn ci_fails_if_any_server_is_missing() {
    let machine = Machine::new();
    let ci: String = fs::read_to_string(tools::workspace_root().join(".ci/run")).unwrap();
    let command = |name: &str| {
        let mut commands = ci.lines().filter_map(|line| line.strip_prefix("cargo xtask "));
        commands.find(|command| command.starts_with(name)).unwrap()
    };
    assert_exits(&machine.xtask(command("check-all"), &[]), 1, &["install Redis", "install Java"]);
    machine.script("bin/etcd", "");
    assert_exits(&machine.xtask(command("setup"), &[]), 1, &["micromamba is not on PATH"]);
    assert!(KINDS.iter().all(|server| !server.is_optional() || command("setup").contains(server.name)));
}

#[test]
fn homebrew_servers_are_found_outside_path() {
    let machine = Machine::new();
    machine.script("bin/brew", "echo \"$CARGO_MANIFEST_DIR\"");
    for file in [
        "bin/pgbouncer",
        "opt/mysql@8.4/bin/mysqld",
        "opt/openjdk/bin/java",
        "opt/openjdk@11/bin/java",
        "opt/postgresql@14/bin/postgres",
        "opt/postgresql@17/bin/postgres",
        "opt/zookeeper/libexec/lib/zookeeper-3.9.2.jar",
        "target/tools/root/usr/lib/libgalera_smm.so",
    ] {
        machine.script(file, "");
    }
    let found = ["opt/openjdk/bin/java", "opt/postgresql@17/bin/postgres", "opt/zookeeper/libexec/lib/*"];
    assert_exits(&machine.xtask("setup zk postgres", &[]), 0, &found);
    assert_exits(&machine.xtask("setup mysql", &[]), 0, &["opt/mysql@8.4/bin/mysqld"]);
}
