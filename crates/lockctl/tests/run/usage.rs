//! What users and scripts see: exit codes, messages, pipes, and the command's environment.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use test_cluster::{Redis, process::is_running};

use crate::{
    files::{self, RUNS_FOREVER},
    fixture::{RedisFixture, run, send_signal, wait_for_exit},
    once::on_each_backend,
};

#[test]
fn exit_code_of_the_command_is_returned() -> Result<()> {
    on_each_backend("codes", |fixture| {
        for (script, expected) in
            [("exit 0", 0), ("exit 3", 3), ("exit 255", 255), ("kill -9 $$", 137), ("kill $$", 143)]
        {
            assert_eq!(fixture.assert_exit(expected, ["run", &fixture.key, "-c", script])?.1, "", "{script}");
        }
        Ok(())
    })
}

#[test]
fn documented_options_exist() -> Result<()> {
    let pages = [
        ("README.md", include_str!("../../../../README.md")),
        ("docs/jobs.md", include_str!("../../../../docs/jobs.md")),
        ("crates/lockctl/README.md", include_str!("../../README.md")),
    ];
    for (page, text) in pages {
        let commands = text.lines().flat_map(|line| line.split("lockctl ").skip(1));
        for command in commands.filter_map(|command| command.split(['`', '#']).next()) {
            let mut args = command.split_whitespace().take_while(|arg| *arg != "--");
            let Some(subcommand) =
                args.next().filter(|subcommand| ["run", "once", "hold", "runs"].contains(subcommand))
            else {
                continue;
            };
            let (_, help, _) = run(Command::new(env!("CARGO_BIN_EXE_lockctl")).args([subcommand, "--help"]))?;
            let unknown = args.find(|arg| arg.starts_with("--") && !help.contains(arg));
            ensure!(unknown.is_none(), "{page} has `lockctl {command}`, but {unknown:?} does not exist");
        }
    }
    Ok(())
}

#[test]
fn busy_lock_reports_its_holder() -> Result<()> {
    on_each_backend("busy", |fixture| {
        let holder = fixture.run("1m", RUNS_FOREVER)?;
        let holder_name = format!(", pid {}", holder.id());
        for (options, expected) in [(&["-n"][..], 75), (&["--wait", "0.2"], 75), (&["--nb", "-E", "3"], 3)] {
            let (_, stderr) =
                fixture.assert_exit(expected, [&["run"], options, &[&fixture.key, "false"]].concat())?;
            assert!(stderr.contains("is held by") && stderr.contains(&holder_name), "{stderr}");
        }
        for (options, expected) in [(&["-q"][..], 75), (&["-E", "0"], 0)] {
            let (_, stderr) = fixture
                .assert_exit(expected, [&["run", "-n"], options, &[&fixture.key, "false"]].concat())?;
            assert_eq!(stderr, "", "cron would email any output");
        }
        Ok(())
    })
}

#[test]
fn blocked_sigchld_is_rejected() -> Result<()> {
    let (_locks, fixture) = files::fixture("blocked")?;
    let mut command = Command::new("timeout");
    command.args(["-s", "KILL", "30", "env", "--block-signal=CHLD", env!("CARGO_BIN_EXE_lockctl"), "run"]);
    let (code, _, stderr) = run(command.args([&fixture.key, "true"]).env("LOCKCTL_AT", &fixture.url))?;
    assert!(code == 70 && stderr.contains("blocks SIGCHLD"), "{code}: {stderr}");
    Ok(())
}

#[test]
fn configuration_errors_do_not_reveal_passwords() -> Result<()> {
    let (_locks, fixture) = files::fixture("mistake")?;
    fs::write(fixture.dir.path().join("lockctl.toml"), "[at]\nprod = \"redis://:s3cr\\\"et@127.0.0.1\"\n")?;
    let (code, _, stderr) = run(&mut fixture.lockctl(["run", &fixture.key, "true"]))?;
    assert!(
        code == 78 && stderr.contains("line 2") && !stderr.contains("s3cr") && !stderr.contains("et@"),
        "{stderr}"
    );
    fs::remove_file(fixture.dir.path().join("lockctl.toml"))?;
    let (code, _, stderr) =
        run(fixture.lockctl(["run", &fixture.key, "true"]).env("LOCKCTL_AT", "s3cret@127.0.0.1"))?;
    assert!(code == 64 && stderr.contains("redis://127.0.0.1") && !stderr.contains("s3cret"), "{stderr}");
    let url = "postgres://ann:s3cret@127.0.0.1:1/shop";
    for args in [
        &["sql", url][..],
        &["run", "-w", url, "k", "true"],
        &["ls", "--config", url],
        &["ls", "k", "password=s3cret"],
    ] {
        let (code, _, stderr) = run(&mut fixture.lockctl(args))?;
        assert!(code != 0 && stderr.contains("hidden") && !stderr.contains("s3cret"), "{stderr}");
    }
    for at in [
        "host=127.0.0.1 options= password=s3cret",
        "postgres://127.0.0.1/shop;pwd=s3cret",
        "host=127.0.0.1 password=s3cret port=x",
        "Host=127.0.0.1;Password=s3cret",
        "password s3cret",
    ] {
        let (code, _, stderr) = run(fixture.lockctl(["run", &fixture.key, "true"]).env("LOCKCTL_AT", at))?;
        assert!(code == 64 && !stderr.contains("s3cret"), "{stderr}");
    }
    Ok(())
}

#[test]
fn unknown_command_does_not_acquire_the_lock() -> Result<()> {
    let fixture = RedisFixture::new("typing-error")?;
    let file = fixture.dir.path().join("no-program");
    fs::write(&file, "")?;
    let before = fixture.redis.calls("evalsha")? + fixture.redis.calls("eval")?;
    for (program, expected) in
        [("bakcup", 127), ("/no/such", 127), (file.to_str().context("the path is not UTF-8")?, 126)]
    {
        let (_, stderr) = fixture.assert_exit(expected, ["run", &fixture.key, "--", program])?;
        assert!(stderr.contains(program) && stderr.contains("no lock was acquired"), "{stderr}");
    }
    assert_eq!(
        fixture.redis.calls("evalsha")? + fixture.redis.calls("eval")?,
        before,
        "no request must be sent"
    );
    Ok(())
}

#[test]
fn script_without_a_shebang_runs_in_the_shell() -> Result<()> {
    let (_locks, fixture) = files::fixture("no-first-line")?;
    let job = r#"yes | head -n 1; echo "$0 $1"; exit 3"#;
    // why: a child that another test starts could still have the file open for writing
    run(Command::new("sh")
        .args(["-c", r#"echo "$1" >"$0/job"; chmod +x "$0/job""#])
        .arg(fixture.dir.path())
        .arg(job))?;
    let path = format!("{}:{}", fixture.dir.path().display(), std::env::var("PATH")?);
    let (code, stdout, stderr) =
        run(fixture.lockctl(["run", &fixture.key, "job", "word"]).env("PATH", path))?;
    // If `yes` ignored SIGPIPE, as lockctl does, it would print an error about the broken pipe.
    assert_eq!((code, &*stderr), (3, ""));
    assert_eq!(stdout, format!("y\n{}/job word\n", fixture.dir.path().display()));
    Ok(())
}

#[test]
fn failures_have_the_documented_exit_codes() -> Result<()> {
    let fixture = RedisFixture::new("failures")?;
    let protected = Redis::builder().password("s3cret").start()?;
    let protected_url = format!("redis://127.0.0.1:{}", protected.port());
    let stopped = Redis::start()?;
    let unreachable_url = stopped.url();
    drop(stopped);
    for (at, expected, cause) in [
        (&*unreachable_url, 69, "127.0.0.1"),
        (&protected_url, 77, "password"),
        ("gopher://127.0.0.1", 64, "redis://"),
        ("file:locks", 64, "file:/run/lock"),
        ("redis://127.0.0.1:port", 64, "the port must be"),
        ("prod", 64, "use a URL such as redis://prod"),
        ("/run/lock/jobs", 64, "use a URL such as file:/run/lock/jobs"),
        ("", 64, "file:/run/lock"),
    ] {
        let (code, _, stderr) =
            run(fixture.lockctl(["run", "--ttl", "5s", &fixture.key, "true"]).env("LOCKCTL_AT", at))?;
        assert_eq!(code, expected, "{at}: {stderr}");
        assert!(stderr.contains(cause), "{at}: {stderr}");
    }
    for args in [
        &["run", "key"][..],
        &["run", "", "true"],
        &["run", "--ttl", "1ms", "k", "true"],
        &["run", "-s", "--slots", "2", "k", "true"],
        &["once", "-s", "--every", "1d", "k", "true"],
        &["hold", "--drain", "k"],
        &[],
    ] {
        let (_, stderr) = fixture.assert_exit(64, args)?;
        assert!(!stderr.is_empty());
    }
    Ok(())
}

#[test]
fn command_inherits_stdin_and_stdout() -> Result<()> {
    let fixture = RedisFixture::new("pipes")?;
    let mut command = fixture.lockctl(["run", &fixture.key, "sha256sum"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("the stream is not piped")?;
    let chunk = vec![b'x'; 1 << 20];
    (0..64).try_for_each(|_| input.write_all(&chunk))?;
    drop(input);
    let output = child.wait_with_output()?;
    let mut expected = Command::new("sh");
    let expected = expected.args(["-c", "head -c 67108864 /dev/zero | tr '\\0' x | sha256sum"]).output()?;
    assert_eq!(String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&expected.stdout));
    Ok(())
}

#[test]
fn the_environment_has_key_and_token() -> Result<()> {
    let fixture = RedisFixture::new("nested")?;
    let lockctl = env!("CARGO_BIN_EXE_lockctl");
    let inner = format!(
        r#"echo $LOCK_KEY; {lockctl} run inner -- sh -c 'echo $LOCK_KEY; env | grep -c ^LOCK_HELD_'"#
    );
    let (code, stdout, stderr) = run(&mut fixture.lockctl(["run", &fixture.key, "sh", "-c", &inner]))?;
    assert_eq!((code, &*stderr), (0, ""));
    assert_eq!(stdout, format!("{}\ninner\n2\n", fixture.key));
    let token = |key| -> Result<u64> {
        let (_, stdout, _) = run(&mut fixture.lockctl(["run", key, "sh", "-c", "echo $LOCK_FENCING_TOKEN"]))?;
        Ok(stdout.trim().parse()?)
    };
    assert!(token("a")? < token("a")?);
    Ok(())
}

#[test]
fn losing_the_outer_lock_frees_both() -> Result<()> {
    let fixture = RedisFixture::new("outer")?;
    let lockctl = env!("CARGO_BIN_EXE_lockctl");
    let inner = format!("{}/inner", fixture.key);
    let script = format!(
        r#"echo $$ >"$DIR/pids"
        {lockctl} run --ttl 2m {inner} -- sh -c 'echo $$ >>"$DIR/pids"; touch "$DIR/ready"; sleep 1000'"#
    );
    let outer = fixture.run("2m", &script)?;
    outer.signal(Signal::KILL)?;
    for key in [&fixture.key, &inner] {
        // why: both leases would last for two minutes
        fixture.assert_exit(0, ["run", "--wait", "20", key, "true"])?;
    }
    Ok(())
}

#[test]
fn a_deleted_lock_is_a_failure() -> Result<()> {
    let fixture = RedisFixture::new("taken-away")?;
    let run = fixture.run("2m", r#"touch "$DIR/ready"; until [ -e "$DIR/go" ]; do sleep 0.01; done"#)?;
    let names = fixture.redis.command(&["KEYS", &format!("*:{}", fixture.key)])?.texts();
    ensure!(names.len() == 1, "{names:?}");
    fixture.redis.command(&["DEL", &names[0]])?;
    fs::write(fixture.dir.path().join("go"), "")?;
    let stderr = run.assert_exit(79)?;
    assert!(
        stderr.contains("exited with code 0") && stderr.contains("another process may have run"),
        "{stderr}"
    );
    Ok(())
}

#[test]
fn password_is_not_visible_in_the_process_list() -> Result<()> {
    let mut fixture = RedisFixture::new("secret")?;
    fixture.redis = Redis::builder().password("s3cr/et@").start()?;
    fixture.url = format!("redis://127.0.0.1:{}", fixture.redis.port());
    let file = fixture.dir.path().join("password");
    fs::write(&file, "s3cr/et@\n")?;
    fs::set_permissions(&file, PermissionsExt::from_mode(0o600))?;
    let script = r#"{ cat -v /proc/[0-9]*/cmdline /proc/[0-9]*/environ; env; } >"$DIR/processes" 2>&1"#;
    let args = [
        "run",
        "-v",
        "--password-file",
        file.to_str().context("the path is not UTF-8")?,
        &fixture.key,
        "-c",
        script,
    ];
    let (_, stderr) = fixture.assert_exit(0, args)?;
    let processes = fixture.read("processes");
    ensure!(processes.contains("__keep"), "the keeper must be listed: {processes}");
    assert!(!processes.contains("s3cr") && !stderr.contains("s3cr"), "{stderr}");

    // Windows editors save files in these encodings.
    let utf16: Vec<u8> = "\u{feff}s3cr/et@\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for contents in ["\u{feff}s3cr/et@\r\n".as_bytes(), &utf16] {
        fs::write(&file, contents)?;
        fixture.assert_exit(0, args)?;
    }
    for (contents, problem) in [(&b"s3cr/et@\n \n"[..], "several lines"), (&utf16[2..], "save it as UTF-8")] {
        fs::write(&file, contents)?;
        let (code, _, stderr) = run(&mut fixture.lockctl(args))?;
        assert!(code == 78 && stderr.contains(problem), "{stderr}");
    }

    fs::set_permissions(&file, PermissionsExt::from_mode(0o644))?;
    let (_, stderr) = fixture.assert_exit(78, args)?;
    assert!(stderr.contains("chmod") && stderr.contains("defaultMode: 0440"), "{stderr}");
    Ok(())
}

#[test]
fn only_the_command_inherits_file_descriptors() -> Result<()> {
    let (_locks, fixture) = files::fixture("open")?;
    // `flock` leaves a descriptor open like this, and so does a pipe whose reader waits for end of file.
    let script = r#"exec 9>"$DIR/outer"; exec "$0" run "$1" -- sh -c '
        for id in $(cat /proc/$PPID/task/$PPID/children); do ls -l /proc/$id/fd; done'"#;
    let mut command = Command::new("sh");
    command.args(["-c", script, env!("CARGO_BIN_EXE_lockctl"), &fixture.key]);
    let (code, stdout, stderr) = run(command.env("LOCKCTL_AT", &fixture.url).env("DIR", fixture.dir.path()))?;
    assert_eq!((code, stdout.matches("/outer").count()), (0, 1), "{stderr}{stdout}");
    Ok(())
}

#[test]
fn inherited_children_are_not_killed() -> Result<()> {
    for policy in ["kill", "wait"] {
        let fixture = RedisFixture::new(&format!("before-{policy}"))?;
        // The shell replaces itself with lockctl, which thereby inherits a child that is unrelated to the lock.
        let script = r#"sleep 1000 & echo $! >"$DIR/pids"; exec "$0" run --leftovers "$1" "$2" true"#;
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", script, env!("CARGO_BIN_EXE_lockctl"), policy, &fixture.key]);
        let lockctl = command.env("LOCKCTL_AT", &fixture.url).env("DIR", fixture.dir.path()).spawn()?;
        let code = wait_for_exit(lockctl);
        let inherited = fixture.read("pids").trim().parse()?;
        let is_alive = is_running(inherited);
        send_signal(inherited, Signal::KILL)?;
        assert_eq!((code?, is_alive), (Some(0), true), "{policy}");
    }
    Ok(())
}

#[test]
fn hold_releases_after_a_signal_or_its_time_limit() -> Result<()> {
    let fixture = RedisFixture::new("hold")?;
    fixture.assert_exit(0, ["hold", &fixture.key, "--for", "0.1s", "--reason", "lunch"])?;
    let mut holder = fixture.lockctl(["hold", &fixture.key]).stderr(Stdio::piped()).spawn()?;
    let mut stderr = String::new();
    BufReader::new(holder.stderr.take().context("the stream is not piped")?).read_line(&mut stderr)?;
    assert!(stderr.contains("holding"), "{stderr}");
    fixture.assert_exit(75, ["run", "-n", &fixture.key, "true"])?;
    send_signal(holder.id(), Signal::INT)?;
    assert_eq!(wait_for_exit(holder)?, Some(0));
    fixture.assert_exit(0, ["run", "-n", &fixture.key, "true"])?;
    Ok(())
}

#[test]
fn hold_only_exits_with_its_caller_if_it_has_no_time() -> Result<()> {
    let (_locks, fixture) = files::fixture("deserted")?;
    let desert = |args: &[&str]| {
        let mut holder = fixture.lockctl(args);
        // `sshd` connects all three streams to pipes, and only sends a signal if there is a terminal.
        let mut holder =
            holder.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut stderr = String::new();
        let mut messages = BufReader::new(holder.stderr.take().context("the stream is not piped")?);
        messages.read_line(&mut stderr)?;
        ensure!(stderr.contains("holding"), "{stderr}");
        drop((messages, holder.stdin.take(), holder.stdout.take()));
        Ok(holder)
    };
    let timed = desert(&["hold", "timed", "--for", "2h"])?;
    send_signal(timed.id(), Signal::HUP)?;
    // This one starts later, so the first has had at least as much time to react.
    assert_eq!(wait_for_exit(desert(&["hold", "untimed"])?)?, Some(0));
    fixture.assert_exit(75, ["run", "--wait", "1", "timed", "true"])?;
    send_signal(timed.id(), Signal::TERM)?;
    assert_eq!(wait_for_exit(timed)?, Some(0));
    Ok(())
}

#[test]
fn reads_the_configuration_file_and_writes_the_report() -> Result<()> {
    let fixture = RedisFixture::new("files")?;
    let config = format!(
        "default = \"here\"\n[at.here]\naddress = {:?}\nttl = \"30s\"\nprefix = \"jobs\"\n",
        fixture.url
    );
    fs::write(fixture.dir.path().join("lockctl.toml"), config)?;
    let report = fixture.dir.path().join("report");
    let args =
        ["run", "--report", report.to_str().context("the path is not UTF-8")?, &fixture.key, "-c", "exit 4"];
    let (code, _, stderr) = run(fixture.lockctl(args).env_remove("LOCKCTL_AT"))?;
    assert_eq!(code, 4, "{stderr}");
    let report = fixture.read("report");
    assert!(report.contains(r#""code":4,"by":"command""#), "{report}");
    let names: Vec<_> = fixture.redis.dump()?.into_iter().map(|(name, _)| name).collect();
    assert!(names.iter().all(|name| name.starts_with("jobs")), "{names:?}");
    Ok(())
}

#[test]
fn manual_and_completions_list_options() -> Result<()> {
    for args in [&["man"][..], &["completions", "bash"], &["completions", "zsh"]] {
        let (code, stdout, stderr) = run(Command::new(env!("CARGO_BIN_EXE_lockctl")).args(args))?;
        assert_eq!((code, &*stderr), (0, ""), "{args:?}");
        let stdout = stdout.replace("\\-", "-");
        assert!(stdout.contains("--leftovers") && stdout.contains("--for"), "{args:?}: {stdout}");
    }
    Ok(())
}

#[test]
fn verbose_prints_the_server_and_the_prefix() -> Result<()> {
    let fixture = RedisFixture::new("verbose")?;
    let (_, stderr) = fixture.assert_exit(0, ["run", "-v", "--prefix", "jobs", &fixture.key, "true"])?;
    let expected = format!("connected to redis://{} with prefix \"jobs\"", fixture.redis.address());
    assert!(stderr.contains(&expected), "{stderr}");
    Ok(())
}

#[test]
fn unknown_url_parameter_is_reported_once() -> Result<()> {
    let fixture = RedisFixture::new("parameter")?;
    let url = format!("--at=redis://{}?colour=hush", fixture.redis.address());
    for args in [&["run", &url, "k", "true"][..], &["ls", &url]] {
        let (_, stderr) = fixture.assert_exit(0, args)?;
        ensure!(stderr.matches("colour").count() == 1 && !stderr.contains("hush"), "{args:?}: {stderr}");
    }
    Ok(())
}
