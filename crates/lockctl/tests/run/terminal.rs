//! On a terminal, Ctrl-C, Ctrl-Z and `fg` work as they do for any other program.

use std::{
    fs::{self, File, OpenOptions},
    io::{Read, Write},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use rustix::{
    process::Signal,
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
};
use test_cluster::{eventually, process::is_running};

use crate::fixture::{RedisFixture, TIMEOUT, send_signal, wait_until};

/// A shell on its own pseudo-terminal, and its output so far.
struct Terminal {
    input: File,
    screen: Arc<Mutex<String>>,
}

impl Terminal {
    fn open(fixture: &RedisFixture) -> Result<Self> {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        grantpt(&master)?;
        unlockpt(&master)?;
        let name = ptsname(&master, Vec::new())?.into_string()?;
        let open_tty =
            || -> Result<Stdio> { Ok(OpenOptions::new().read(true).write(true).open(&name)?.into()) };
        let mut shell = Command::new("setsid");
        shell
            .args(["--ctty", "env", "--default-signal", "bash", "--norc", "--noprofile", "-i"])
            .current_dir(fixture.dir.path());
        shell
            .env("LOCKCTL_AT", &fixture.url)
            .env("DIR", fixture.dir.path())
            .env("PS1", "> ")
            .env_remove("PROMPT_COMMAND");
        let mut child = shell.stdin(open_tty()?).stdout(open_tty()?).stderr(open_tty()?).spawn()?;
        let input = File::from(master);
        let mut output = input.try_clone()?;
        let screen = Arc::new(Mutex::new(String::new()));
        let shared_screen = Arc::clone(&screen);
        thread::spawn(move || {
            let mut chunk = [0; 1024];
            // Reading fails once no process has the terminal open.
            while let Ok(length @ 1..) = output.read(&mut chunk) {
                shared_screen
                    .lock()
                    .expect("the mutex is poisoned")
                    .push_str(&String::from_utf8_lossy(&chunk[..length]));
            }
            child.wait()
        });
        Ok(Self { input, screen })
    }

    fn press(&mut self, keys: &str) -> Result<()> {
        Ok(self.input.write_all(keys.as_bytes())?)
    }

    /// Types a lockctl command that runs `script`, and waits for the file `ready`. Returns the pid of lockctl.
    fn run(&mut self, fixture: &RedisFixture, script: &str) -> Result<u32> {
        let lockctl = env!("CARGO_BIN_EXE_lockctl");
        self.press(&format!("{lockctl} run {} -- sh -c 'echo $PPID >parent; {script}'\n", fixture.key))?;
        fixture.wait_for("ready")?;
        Ok(fixture.read("parent").trim().parse()?)
    }

    /// Waits until the shell accepts commands again, by typing one that creates `file`.
    fn wait_for_prompt(&mut self, fixture: &RedisFixture, file: &str) -> Result<()> {
        wait_until("the shell to have the terminal back", || {
            // Input that is typed at the same time as Ctrl-Z is lost.
            self.press(&format!("touch {file}\n"))?;
            Ok(fixture.dir.path().join(file).exists())
        })
    }

    fn wait_for(&self, text: &str) -> Result<()> {
        eventually(&format!("the terminal to show {text:?}"), TIMEOUT.get(), || {
            let screen = self.screen.lock().expect("the mutex is poisoned");
            ensure!(screen.contains(text), "it shows {screen:?}");
            Ok(())
        })
    }
}

#[test]
fn job_can_be_suspended_resumed_and_interrupted() -> Result<()> {
    let fixture = RedisFixture::new("terminal")?;
    let lockctl = env!("CARGO_BIN_EXE_lockctl");
    let is_free = || -> Result<bool> {
        let code = fixture.lockctl(["run", "-q", "-n", &fixture.key, "true"]).status()?.code();
        ensure!(matches!(code, Some(0 | 75)), "{code:?}");
        Ok(code == Some(0))
    };
    // The command reads from the terminal, which only a foreground job can do. The enclosing shell survives Ctrl-C.
    let script = format!(
        r#"trap : INT
        {lockctl} run {} -- sh -c 'echo $PPID >parent; touch ready; read line; touch has-read; sleep 1000'
        echo $? >code"#,
        fixture.key
    );
    fs::write(fixture.dir.path().join("job"), script)?;
    let mut terminal = Terminal::open(&fixture)?;
    terminal.press("bash job\n")?;
    fixture.wait_for("ready")?;

    terminal.press("\x1a")?;
    terminal.wait_for("Stopped")?;
    assert!(!is_free()?, "a stopped job keeps its lock");

    terminal.press("fg\n")?;
    // Input may be lost until the shell has moved the job to the foreground.
    wait_until("the job to read a line", || {
        terminal.press("a word\n")?;
        Ok(fixture.dir.path().join("has-read").exists())
    })?;
    let lockctl = fixture.read("parent").trim().parse()?;
    wait_until("Ctrl-C to terminate the job", || {
        // A shell that is about to start a command may miss a Ctrl-C.
        terminal.press("\x03")?;
        Ok(!is_running(lockctl))
    })?;
    eventually("the exit code", TIMEOUT.get(), || {
        let code = fixture.read("code");
        ensure!(code == "130\n", "the exit code is {code:?}");
        Ok(())
    })?;
    assert!(is_free()?);
    terminal.press("exit\n")
}

#[test]
fn killed_job_leaves_no_processes() -> Result<()> {
    let fixture = RedisFixture::new("killed-job")?;
    let mut terminal = Terminal::open(&fixture)?;
    let lockctl = terminal.run(&fixture, "sleep 1000 & (setsid sleep 1001 &); touch ready; sleep 1002")?;
    send_signal(lockctl, Signal::KILL)?;
    fixture.assert_next_can_acquire()?;
    terminal.press("exit\n")
}

#[test]
fn sigint_from_another_process_is_forwarded() -> Result<()> {
    let fixture = RedisFixture::new("stop-signal")?;
    let mut terminal = Terminal::open(&fixture)?;
    // This is how a container engine stops a container whose image has SIGINT as its stop signal.
    let script = r#"trap "touch sigint; exit" INT; touch ready; while :; do sleep 0.05; done"#;
    send_signal(terminal.run(&fixture, script)?, Signal::INT)?;
    fixture.wait_for("sigint")?;
    terminal.press("exit\n")
}

#[test]
fn job_can_be_suspended_at_any_time() -> Result<()> {
    let fixture = RedisFixture::new("stopped-moment")?;
    let mut terminal = Terminal::open(&fixture)?;
    for step in 0..60 {
        terminal.press(&format!("{} run {} true\n", env!("CARGO_BIN_EXE_lockctl"), fixture.key))?;
        // why: the test varies this delay, and no assertion depends on it
        thread::sleep(Duration::from_micros(step * 700));
        terminal.press("\x1a")?;
        terminal.wait_for_prompt(&fixture, &format!("stopped-{step}"))?;
        terminal.press("fg\n")?;
        terminal.wait_for_prompt(&fixture, &format!("ended-{step}"))?;
    }
    fixture.assert_next_can_acquire()?;
    terminal.press("exit\n")
}
