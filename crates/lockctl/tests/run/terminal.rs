//! In a terminal ^C, ^Z and `fg` do what they do with any program.

use std::{
    fs::{self, File, OpenOptions},
    io::{Read, Write},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use test_cluster::{eventually, process::is_running};

use crate::fixture::{SOON, Scene, send, until};

/// A shell in a terminal of its own, and what it has shown so far.
struct Terminal {
    keys: File,
    shown: Arc<Mutex<String>>,
}

impl Terminal {
    fn open(scene: &Scene) -> Result<Self> {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        grantpt(&master)?;
        unlockpt(&master)?;
        let name = ptsname(&master, Vec::new())?.into_string()?;
        let screen =
            || -> Result<Stdio> { Ok(OpenOptions::new().read(true).write(true).open(&name)?.into()) };
        let mut shell = Command::new("setsid");
        shell
            .args(["--ctty", "env", "--default-signal", "bash", "--norc", "--noprofile", "-i"])
            .current_dir(scene.dir.path());
        shell
            .env("LOCKCTL_AT", &scene.url)
            .env("DIR", scene.dir.path())
            .env("PS1", "> ")
            .env_remove("PROMPT_COMMAND");
        let mut child = shell.stdin(screen()?).stdout(screen()?).stderr(screen()?).spawn()?;
        let keys = File::from(master);
        let (mut output, shown) = (keys.try_clone()?, Arc::new(Mutex::new(String::new())));
        let written = Arc::clone(&shown);
        thread::spawn(move || {
            let mut chunk = [0; 1024];
            // The terminal reports an error once nobody has it open any more.
            while let Ok(length @ 1..) = output.read(&mut chunk) {
                written.lock().expect("nobody panics").push_str(&String::from_utf8_lossy(&chunk[..length]));
            }
            child.wait()
        });
        Ok(Self { keys, shown })
    }

    fn press(&mut self, keys: &str) -> Result<()> {
        Ok(self.keys.write_all(keys.as_bytes())?)
    }

    /// Types a call of lockctl that runs `script`, and waits until that has made the file `ready`.
    fn run(&mut self, scene: &Scene, script: &str) -> Result<u32> {
        let lockctl = env!("CARGO_BIN_EXE_lockctl");
        self.press(&format!("{lockctl} run {} -- sh -c 'echo $PPID >parent; {script}'\n", scene.key))?;
        scene.wait_for("ready")?;
        Ok(scene.read("parent").trim().parse()?)
    }

    /// Waits until the shell executes what is typed, which is to make `file`.
    fn returns(&mut self, scene: &Scene, file: &str) -> Result<()> {
        until("the shell to have the terminal back", || {
            // What is typed at the moment of ^Z is lost.
            self.press(&format!("touch {file}\n"))?;
            Ok(scene.dir.path().join(file).exists())
        })
    }

    fn wait_for(&self, text: &str) -> Result<()> {
        eventually(&format!("the terminal to show {text:?}"), SOON.get(), || {
            let shown = self.shown.lock().expect("nobody panics");
            ensure!(shown.contains(text), "it shows {shown:?}");
            Ok(())
        })
    }
}

#[test]
fn a_job_heeds_the_keys() -> Result<()> {
    let scene = Scene::new("terminal")?;
    let lockctl = env!("CARGO_BIN_EXE_lockctl");
    let is_free = || -> Result<bool> {
        let code = scene.lockctl(["run", "-q", "-n", &scene.key, "true"]).status()?.code();
        ensure!(matches!(code, Some(0 | 75)), "{code:?}");
        Ok(code == Some(0))
    };
    // It reads the terminal, which only a job in the foreground may do. The shell around it lives on after ^C.
    let script = format!(
        r#"trap : INT
        {lockctl} run {} -- sh -c 'echo $PPID >parent; touch ready; read line; touch has-read; sleep 1000'
        echo $? >code"#,
        scene.key
    );
    fs::write(scene.dir.path().join("job"), script)?;
    let mut terminal = Terminal::open(&scene)?;
    terminal.press("bash job\n")?;
    scene.wait_for("ready")?;

    terminal.press("\x1a")?;
    terminal.wait_for("Stopped")?;
    assert!(!is_free()?, "a stopped job keeps its lock");

    terminal.press("fg\n")?;
    // What is typed before the shell has handed the terminal over may be lost.
    until("the job to read a line", || {
        terminal.press("a word\n")?;
        Ok(scene.dir.path().join("has-read").exists())
    })?;
    let lockctl = scene.read("parent").trim().parse()?;
    until("^C to end the job", || {
        // A shell that is about to start a command may miss one.
        terminal.press("\x03")?;
        Ok(!is_running(lockctl))
    })?;
    eventually("the exit code", SOON.get(), || {
        let code = scene.read("code");
        ensure!(code == "130\n", "it is {code:?}");
        Ok(())
    })?;
    assert!(is_free()?);
    terminal.press("exit\n")
}

#[test]
fn a_killed_job_leaves_nothing() -> Result<()> {
    let scene = Scene::new("killed-job")?;
    let mut terminal = Terminal::open(&scene)?;
    let lockctl = terminal.run(&scene, "sleep 1000 & (setsid sleep 1001 &); touch ready; sleep 1002")?;
    send(lockctl, Signal::KILL)?;
    scene.next_has_it()?;
    terminal.press("exit\n")
}

#[test]
fn signals_without_keys_are_passed_on() -> Result<()> {
    let scene = Scene::new("stop-signal")?;
    let mut terminal = Terminal::open(&scene)?;
    // As an engine ends a container whose image names SIGINT for that.
    let script = r#"trap "touch heard; exit" INT; touch ready; while :; do sleep 0.05; done"#;
    send(terminal.run(&scene, script)?, Signal::INT)?;
    scene.wait_for("heard")?;
    terminal.press("exit\n")
}

#[test]
fn a_job_may_be_stopped_anytime() -> Result<()> {
    let scene = Scene::new("stopped-moment")?;
    let mut terminal = Terminal::open(&scene)?;
    for moment in 0..60 {
        terminal.press(&format!("{} run {} true\n", env!("CARGO_BIN_EXE_lockctl"), scene.key))?;
        // why: the moment is the subject of the test; no assertion depends on it
        thread::sleep(Duration::from_micros(moment * 700));
        terminal.press("\x1a")?;
        terminal.returns(&scene, &format!("stopped-{moment}"))?;
        terminal.press("fg\n")?;
        terminal.returns(&scene, &format!("ended-{moment}"))?;
    }
    scene.next_has_it()?;
    terminal.press("exit\n")
}
