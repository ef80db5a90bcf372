//! What people and scripts see: exit codes, messages, pipes, and what the command finds in its environment.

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
    files::{self, ENDLESS},
    fixture::{Scene, end, run, send},
    once::each,
};

#[test]
fn the_exit_code_is_passed_on() -> Result<()> {
    each("codes", |place| {
        for (script, expected) in
            [("exit 0", 0), ("exit 3", 3), ("exit 255", 255), ("kill -9 $$", 137), ("kill $$", 143)]
        {
            assert_eq!(place.ends(expected, ["run", &place.key, "-c", script])?.1, "", "{script}");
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
            let mut words = command.split_whitespace().take_while(|word| *word != "--");
            let Some(job) = words.next().filter(|job| ["run", "once", "hold", "runs"].contains(job)) else {
                continue;
            };
            let (_, help, _) = run(Command::new(env!("CARGO_BIN_EXE_lockctl")).args([job, "--help"]))?;
            let unknown = words.find(|word| word.starts_with("--") && !help.contains(word));
            ensure!(unknown.is_none(), "{page} has `lockctl {command}`, and there is no {unknown:?}");
        }
    }
    Ok(())
}

#[test]
fn a_busy_lock_names_its_holder() -> Result<()> {
    each("busy", |place| {
        let holder = place.run("1m", ENDLESS)?;
        let who = format!(", pid {}", holder.id());
        place.wait_for_name(&who)?;
        for (options, expected) in [(&["-n"][..], 75), (&["--wait", "0.2"], 75), (&["--nb", "-E", "3"], 3)] {
            let (_, said) = place.ends(expected, [&["run"], options, &[&place.key, "false"]].concat())?;
            assert!(said.contains("is held by") && said.contains(&who), "{said}");
        }
        for (options, expected) in [(&["-q"][..], 75), (&["-E", "0"], 0)] {
            let (_, said) =
                place.ends(expected, [&["run", "-n"], options, &[&place.key, "false"]].concat())?;
            assert_eq!(said, "", "cron sends a mail for each line");
        }
        Ok(())
    })
}

#[test]
fn blocked_signals_are_refused() -> Result<()> {
    let (_locks, place) = files::place("blocked")?;
    let mut command = Command::new("timeout");
    command.args(["-s", "KILL", "30", "env", "--block-signal=CHLD", env!("CARGO_BIN_EXE_lockctl"), "run"]);
    let (code, _, said) = run(command.args([&place.key, "true"]).env("LOCKCTL_AT", &place.url))?;
    assert!(code == 70 && said.contains("blocks SIGCHLD"), "{code}: {said}");
    Ok(())
}

#[test]
fn a_broken_configuration_shows_no_password() -> Result<()> {
    let (_locks, place) = files::place("mistake")?;
    fs::write(place.dir.path().join("lockctl.toml"), "[at]\nprod = \"redis://:s3cr\\\"et@127.0.0.1\"\n")?;
    let (code, _, said) = run(&mut place.lockctl(["run", &place.key, "true"]))?;
    assert!(
        code == 78 && said.contains("line 2") && !said.contains("s3cr") && !said.contains("et@"),
        "{said}"
    );
    fs::remove_file(place.dir.path().join("lockctl.toml"))?;
    let (code, _, said) =
        run(place.lockctl(["run", &place.key, "true"]).env("LOCKCTL_AT", "s3cret@127.0.0.1"))?;
    assert!(code == 64 && said.contains("redis://127.0.0.1") && !said.contains("s3cret"), "{said}");
    let url: &str = "postgres://ann:s3cret@127.0.0.1:1/shop";
    for words in [
        &["sql", url][..],
        &["run", "-w", url, "k", "true"],
        &["ls", "--config", url],
        &["ls", "k", "password=s3cret"],
    ] {
        let (code, _, said) = run(&mut place.lockctl(words))?;
        assert!(code != 0 && said.contains("hidden") && !said.contains("s3cret"), "{said}");
    }
    for at in [
        "host=127.0.0.1 options= password=s3cret",
        "postgres://127.0.0.1/shop;pwd=s3cret",
        "host=127.0.0.1 password=s3cret port=x",
        "Host=127.0.0.1;Password=s3cret",
        "password s3cret",
    ] {
        let (code, _, said) = run(place.lockctl(["run", &place.key, "true"]).env("LOCKCTL_AT", at))?;
        assert!(code == 64 && !said.contains("s3cret"), "{said}");
    }
    Ok(())
}

#[test]
fn an_unknown_command_takes_no_lock() -> Result<()> {
    let scene = Scene::new("typing-error")?;
    let file = scene.dir.path().join("no-program");
    fs::write(&file, "")?;
    let before = scene.redis.calls("evalsha")? + scene.redis.calls("eval")?;
    for (program, expected) in [("bakcup", 127), ("/no/such", 127), (file.to_str().context("a name")?, 126)] {
        let (_, said) = scene.ends(expected, ["run", &scene.key, "--", program])?;
        assert!(said.contains(program) && said.contains("no lock was acquired"), "{said}");
    }
    assert_eq!(scene.redis.calls("evalsha")? + scene.redis.calls("eval")?, before, "no server was asked");
    Ok(())
}

#[test]
fn the_shell_runs_bare_scripts() -> Result<()> {
    let (_locks, place) = files::place("no-first-line")?;
    let job = r#"yes | head -n 1; echo "$0 $1"; exit 3"#;
    // why: a child that another test starts could still have the file open for writing
    run(Command::new("sh")
        .args(["-c", r#"echo "$1" >"$0/job"; chmod +x "$0/job""#])
        .arg(place.dir.path())
        .arg(job))?;
    let path = format!("{}:{}", place.dir.path().display(), std::env::var("PATH")?);
    let (code, out, said) = run(place.lockctl(["run", &place.key, "job", "word"]).env("PATH", path))?;
    // Who ignores SIGPIPE, as lockctl does, complains of the broken pipe.
    assert_eq!((code, &*said), (3, ""));
    assert_eq!(out, format!("y\n{}/job word\n", place.dir.path().display()));
    Ok(())
}

#[test]
fn each_failure_has_its_code() -> Result<()> {
    let scene = Scene::new("failures")?;
    let protected = Redis::builder().password("s3cret").start()?;
    let protected_url = format!("redis://127.0.0.1:{}", protected.port());
    let gone = Redis::start()?;
    let silent = gone.url();
    drop(gone);
    for (at, expected, cause) in [
        (&*silent, 69, "127.0.0.1"),
        (&protected_url, 77, "password"),
        ("mysql://127.0.0.1", 64, "redis://"),
        ("file:locks", 64, "file:/run/lock"),
        ("redis://127.0.0.1:port", 64, "the port must be"),
        ("prod", 64, "use a URL such as redis://prod"),
        ("/run/lock/jobs", 64, "use a URL such as file:/run/lock/jobs"),
        ("", 64, "file:/run/lock"),
    ] {
        let (code, _, said) =
            run(scene.lockctl(["run", "--ttl", "5s", &scene.key, "true"]).env("LOCKCTL_AT", at))?;
        assert_eq!(code, expected, "{at}: {said}");
        assert!(said.contains(cause), "{at}: {said}");
    }
    for words in [
        &["run", "key"][..],
        &["run", "", "true"],
        &["run", "--ttl", "1ms", "k", "true"],
        &["run", "-s", "--slots", "2", "k", "true"],
        &["once", "-s", "--every", "1d", "k", "true"],
        &["hold", "--drain", "k"],
        &[],
    ] {
        let (_, said) = scene.ends(64, words)?;
        assert!(!said.is_empty());
    }
    Ok(())
}

#[test]
fn the_command_has_both_pipes() -> Result<()> {
    let scene = Scene::new("pipes")?;
    let mut command = scene.lockctl(["run", &scene.key, "sha256sum"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("a pipe")?;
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
    let scene = Scene::new("nested")?;
    let lockctl = env!("CARGO_BIN_EXE_lockctl");
    let inner = format!(
        r#"echo $LOCK_KEY; {lockctl} run inner -- sh -c 'echo $LOCK_KEY; env | grep -c ^LOCK_HELD_'"#
    );
    let (code, out, said) = run(&mut scene.lockctl(["run", &scene.key, "sh", "-c", &inner]))?;
    assert_eq!((code, &*said), (0, ""));
    assert_eq!(out, format!("{}\ninner\n2\n", scene.key));
    let token = |key| -> Result<u64> {
        let (_, out, _) = run(&mut scene.lockctl(["run", key, "sh", "-c", "echo $LOCK_FENCING_TOKEN"]))?;
        Ok(out.trim().parse()?)
    };
    assert!(token("a")? < token("a")?);
    Ok(())
}

#[test]
fn losing_the_outer_lock_frees_both() -> Result<()> {
    let scene = Scene::new("outer")?;
    let lockctl = env!("CARGO_BIN_EXE_lockctl");
    let inner = format!("{}/inner", scene.key);
    let script = format!(
        r#"echo $$ >"$DIR/pids"
        {lockctl} run --ttl 2m {inner} -- sh -c 'echo $$ >>"$DIR/pids"; touch "$DIR/ready"; sleep 1000'"#
    );
    let outer = scene.run("2m", &script)?;
    outer.signal(Signal::KILL)?;
    for key in [&scene.key, &inner] {
        // why: both leases would last for two minutes
        scene.ends(0, ["run", "--wait", "20", key, "true"])?;
    }
    Ok(())
}

#[test]
fn a_deleted_lock_is_a_failure() -> Result<()> {
    let scene = Scene::new("taken-away")?;
    let run = scene.run("2m", r#"touch "$DIR/ready"; until [ -e "$DIR/go" ]; do sleep 0.01; done"#)?;
    let names = scene.redis.command(&["KEYS", &format!("*:{}", scene.key)])?.texts();
    ensure!(names.len() == 1, "{names:?}");
    scene.redis.command(&["DEL", &names[0]])?;
    fs::write(scene.dir.path().join("go"), "")?;
    let said = run.ends(79)?;
    assert!(said.contains("exited with code 0") && said.contains("another process may have run"), "{said}");
    Ok(())
}

#[test]
fn no_process_shows_the_password() -> Result<()> {
    let mut scene = Scene::new("secret")?;
    scene.redis = Redis::builder().password("s3cr/et@").start()?;
    scene.url = format!("redis://127.0.0.1:{}", scene.redis.port());
    let file = scene.dir.path().join("password");
    fs::write(&file, "s3cr/et@\n")?;
    fs::set_permissions(&file, PermissionsExt::from_mode(0o600))?;
    let script = r#"ps axwwe >"$DIR/processes"; env >>"$DIR/processes""#;
    let words = ["run", "-v", "--password-file", file.to_str().context("a name")?, &scene.key, "-c", script];
    let (_, said) = scene.ends(0, words)?;
    let processes = scene.read("processes");
    ensure!(processes.contains("__keep"), "the list shows the keeper: {processes}");
    assert!(!processes.contains("s3cr") && !said.contains("s3cr"), "{said}");

    // As editors of Windows save it.
    let units: Vec<u8> = "\u{feff}s3cr/et@\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in ["\u{feff}s3cr/et@\r\n".as_bytes(), &units] {
        fs::write(&file, saved)?;
        scene.ends(0, words)?;
    }
    fs::write(&file, "s3cr/et@\n \n")?;
    let (code, _, said) = run(&mut scene.lockctl(words))?;
    assert!(code == 78 && said.contains("several lines"), "{said}");

    fs::set_permissions(&file, PermissionsExt::from_mode(0o644))?;
    let (_, said) = scene.ends(78, words)?;
    assert!(said.contains("chmod") && said.contains("defaultMode: 0440"), "{said}");
    Ok(())
}

#[test]
fn only_the_command_inherits_files() -> Result<()> {
    let (_locks, place) = files::place("open")?;
    // As `flock` has it, and a pipe whose reader waits for its end.
    let script = r#"exec 9>"$DIR/outer"; exec "$0" run "$1" -- sh -c '
        for id in $(cat /proc/$PPID/task/$PPID/children); do ls -l /proc/$id/fd; done'"#;
    let mut command = Command::new("sh");
    command.args(["-c", script, env!("CARGO_BIN_EXE_lockctl"), &place.key]);
    let (code, out, said) = run(command.env("LOCKCTL_AT", &place.url).env("DIR", place.dir.path()))?;
    assert_eq!((code, out.matches("/outer").count()), (0, 1), "{said}{out}");
    Ok(())
}

#[test]
fn earlier_children_are_spared() -> Result<()> {
    for how in ["kill", "wait"] {
        let scene = Scene::new(&format!("before-{how}"))?;
        // The shell becomes lockctl, which so has a child that knows nothing of the lock.
        let script = r#"sleep 1000 & echo $! >"$DIR/pids"; exec "$0" run --leftovers "$1" "$2" true"#;
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", script, env!("CARGO_BIN_EXE_lockctl"), how, &scene.key]);
        let lockctl = command.env("LOCKCTL_AT", &scene.url).env("DIR", scene.dir.path()).spawn()?;
        let code = end(lockctl);
        let earlier = scene.read("pids").trim().parse()?;
        let is_alive = is_running(earlier);
        send(earlier, Signal::KILL)?;
        assert_eq!((code?, is_alive), (Some(0), true), "{how}");
    }
    Ok(())
}

#[test]
fn holds_end_by_signal_or_time() -> Result<()> {
    let scene = Scene::new("hold")?;
    scene.ends(0, ["hold", &scene.key, "--for", "0.1", "--reason", "lunch"])?;
    let mut holding = scene.lockctl(["hold", &scene.key]).stderr(Stdio::piped()).spawn()?;
    let mut said = String::new();
    BufReader::new(holding.stderr.take().context("a pipe")?).read_line(&mut said)?;
    assert!(said.contains("holding"), "{said}");
    scene.ends(75, ["run", "-n", &scene.key, "true"])?;
    send(holding.id(), Signal::INT)?;
    assert_eq!(end(holding)?, Some(0));
    scene.ends(0, ["run", "-n", &scene.key, "true"])?;
    Ok(())
}

#[test]
fn a_hold_ends_with_its_terminal() -> Result<()> {
    let (_locks, place) = files::place("deserted")?;
    let mut holding = place.lockctl(["hold", &place.key]);
    // As `sshd` has it. Once the connection is gone, no signal tells of that.
    let mut holding = holding.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut said = String::new();
    let mut messages = BufReader::new(holding.stderr.take().context("a pipe")?);
    messages.read_line(&mut said)?;
    assert!(said.contains("holding"), "{said}");
    drop((messages, holding.stdin.take(), holding.stdout.take()));
    assert_eq!(end(holding)?, Some(0));
    Ok(())
}

#[test]
fn configuration_and_report_are_files() -> Result<()> {
    let scene = Scene::new("files")?;
    let config = format!(
        "default = \"here\"\n[at.here]\naddress = {:?}\nttl = \"30s\"\nprefix = \"jobs\"\n",
        scene.url
    );
    fs::write(scene.dir.path().join("lockctl.toml"), config)?;
    let report = scene.dir.path().join("report");
    let words = ["run", "--report", report.to_str().context("a name")?, &scene.key, "-c", "exit 4"];
    let (code, _, said) = run(scene.lockctl(words).env_remove("LOCKCTL_AT"))?;
    assert_eq!(code, 4, "{said}");
    let report = scene.read("report");
    assert!(report.contains(r#""code":4,"by":"command""#), "{report}");
    let names: Vec<_> = scene.redis.dump()?.into_iter().map(|(name, _)| name).collect();
    assert!(names.iter().all(|name| name.starts_with("jobs")), "{names:?}");
    Ok(())
}

#[test]
fn manual_and_completions_list_options() -> Result<()> {
    for words in [&["man"][..], &["completions", "bash"], &["completions", "zsh"]] {
        let (code, out, said) = run(Command::new(env!("CARGO_BIN_EXE_lockctl")).args(words))?;
        assert_eq!((code, &*said), (0, ""), "{words:?}");
        let out = out.replace("\\-", "-");
        assert!(out.contains("--leftovers") && out.contains("--for"), "{words:?}: {out}");
    }
    Ok(())
}

#[test]
fn verbose_prints_the_server_and_the_prefix() -> Result<()> {
    let scene = Scene::new("verbose")?;
    let (_, said) = scene.ends(0, ["run", "-v", "--prefix", "jobs", &scene.key, "true"])?;
    let expected = format!("connected to redis://{} with prefix \"jobs\"", scene.redis.address());
    assert!(said.contains(&expected) && said.contains("has no append-only file"), "{said}");
    Ok(())
}
