//! Shows the progress of long tasks, as a spinner in a terminal and as plain lines elsewhere.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    path::Path,
    sync::LazyLock,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use duct::{Expression, Handle};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use rustix::process::Signal;
use test_cluster::process;

const TICK: Duration = Duration::from_millis(100);

/// A command that prints nothing for this long is considered hung. No working step is quiet for even half as long.
const HANG_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The spinners of all running tasks, one per terminal line.
static SPINNERS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// The progress display of one running task.
pub(crate) struct Progress {
    bar: ProgressBar,
    label: String,
    started: Instant,
}

impl Progress {
    pub(crate) fn start(label: impl Into<String>) -> Self {
        let label = label.into();
        let style = ProgressStyle::with_template("{spinner} {prefix} {elapsed} {wide_msg:.dim}")
            .expect("the template is a constant");
        let bar = SPINNERS.add(ProgressBar::new_spinner().with_style(style).with_prefix(label.clone()));
        if bar.is_hidden() {
            println!("  {label} ...");
        }
        bar.enable_steady_tick(TICK);
        Self { bar, label, started: Instant::now() }
    }

    /// Replaces the spinner with the task's result, and returns the elapsed time.
    pub(crate) fn finish(self, succeeded: bool) -> Duration {
        self.bar.finish_and_clear();
        let elapsed = self.started.elapsed();
        let mark = if succeeded { "✓" } else { "✗" };
        SPINNERS.suspend(|| println!("{mark} {} ({})", self.label, format_duration(elapsed)));
        elapsed
    }

    /// Runs `command` and returns whether it succeeded. Its output goes to `log`, and the last line is shown next to
    /// the spinner. If the command hangs, this kills it and its descendants, and returns an error.
    pub(crate) fn run(&self, command: &Expression, log: &Path) -> Result<bool> {
        self.wait(&start(command, log)?, log)
    }

    /// Like [`run`](Self::run), but for a command that was already [started](start).
    pub(crate) fn wait(&self, running: &Running, log: &Path) -> Result<bool> {
        self.wait_with_hang_timeout(HANG_TIMEOUT, running, log)
    }

    fn wait_with_hang_timeout(&self, timeout: Duration, running: &Running, log: &Path) -> Result<bool> {
        let mut written = 0;
        let mut last_output_at = Instant::now();
        loop {
            if let Some(output) = running.0.wait_timeout(TICK)? {
                return Ok(output.status.success());
            }
            let length = fs::metadata(log)?.len();
            if length != written {
                (written, last_output_at) = (length, Instant::now());
                self.bar.set_message(newest_line(log)?);
            }
            if last_output_at.elapsed() > timeout {
                running.kill(Signal::KILL);
                bail!(
                    "{}: printed nothing for {}, so it was killed; its last line was: {}",
                    self.label,
                    format_duration(timeout),
                    self.bar.message()
                );
            }
        }
    }
}

/// Runs `command` with a progress display, and writes its output to `log`. Returns an error if it fails.
pub(crate) fn step(label: impl Into<String>, command: &Expression, log: &Path) -> Result<()> {
    let progress = Progress::start(label);
    let succeeded = progress.run(command, log)?;
    let label = progress.label.clone();
    progress.finish(succeeded);
    ensure!(succeeded, "{label} failed:\n{}", tail(log));
    Ok(())
}

/// Sends `signal` to process `pid` and its descendants. Parents come first, so that they can't start more children.
fn kill_tree(pid: u32, signal: Signal) {
    let children: Vec<u32> = process::children(pid);
    // This fails if the process has already exited.
    let _ = process::signal(pid, signal);
    children.into_iter().for_each(|child| kill_tree(child, signal));
}

/// A running command. Dropping it terminates the command and its descendants.
pub(crate) struct Running(Handle);

impl Running {
    pub(crate) fn is_alive(&self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    fn kill(&self, signal: Signal) {
        if self.is_alive() {
            self.0.pids().into_iter().for_each(|pid| kill_tree(pid, signal));
            let _ = self.0.wait();
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // SIGTERM gives debootstrap a chance to remove its mounts.
        self.kill(Signal::TERM);
    }
}

/// Starts `command` with its output in the file `log`.
pub(crate) fn start(command: &Expression, log: &Path) -> Result<Running> {
    if let Some(dir) = log.parent() {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let file = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
    // Use a file, because a pipe would not reach EOF while a leftover process has it open.
    let running = command.stderr_to_stdout().stdout_file(file).unchecked().start();
    running.map(Running).with_context(|| format!("cannot run {command:?}"))
}

/// Prints a heading that separates the output of different programs.
pub(crate) fn heading(text: &str) {
    println!("\n── {text} {}", "─".repeat(70_usize.saturating_sub(text.len())));
}

/// Turns a task's label into a file name without an extension.
pub(crate) fn file_name(label: &str) -> String {
    let words = label.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    words.collect::<Vec<&str>>().join("-")
}

fn newest_line(log: &Path) -> io::Result<String> {
    const MAX_BYTES: u64 = 1024;
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(MAX_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).trim_end().lines().last().unwrap_or_default().to_owned())
}

/// Reads a log, replacing invalid UTF-8. Returns an empty string if the file cannot be read.
pub(crate) fn read(log: &Path) -> String {
    String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned()
}

/// Returns the last lines of a log, to show what went wrong.
pub(crate) fn tail(log: &Path) -> String {
    last_lines(&read(log), 40)
}

/// Returns the last `count` lines of `text`.
pub(crate) fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Formats a duration like `12.3 s` or `4 min 12 s`.
pub(crate) fn format_duration(elapsed: Duration) -> String {
    let seconds = elapsed.as_secs();
    if seconds < 60 {
        format!("{:.1} s", elapsed.as_secs_f64())
    } else {
        format!("{} min {} s", seconds / 60, seconds % 60)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use anyhow::ensure;
    use duct::cmd;
    use test_cluster::{eventually, process::is_running, scaled};

    use super::{Progress, newest_line, start, tail};

    #[test]
    fn a_failing_command_leaves_both_its_streams_in_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("logs/step.log");
        let progress = Progress::start("a test");
        let ok = progress.run(&cmd!("sh", "-c", "echo out; echo err >&2; exit 3"), &log).unwrap();
        progress.finish(ok);
        assert!(!ok);
        assert_eq!(tail(&log), "out\nerr");
    }

    #[test]
    fn a_hung_command_is_reported_and_killed_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("step.log");
        let progress = Progress::start("a test");
        let hangs = cmd!("sh", "-c", "sh -c 'echo $$; sleep 600; true'; true");
        let error = progress
            .wait_with_hang_timeout(Duration::from_millis(500), &start(&hangs, &log).unwrap(), &log)
            .unwrap_err()
            .to_string();
        progress.finish(false);
        let child = tail(&log);
        assert!(error.contains("a test: printed nothing") && error.contains(&child), "{error}");
        eventually("the child to exit", scaled(Duration::from_secs(10)), || {
            ensure!(!is_running(child.parse()?), "process {child} is still running");
            Ok(())
        })
        .unwrap();
    }

    #[test]
    fn run_does_not_wait_for_leftover_processes() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("step.log");
        let progress = Progress::start("a test");
        let ok = progress.run(&cmd!("sh", "-c", "sleep 3 & echo left"), &log).unwrap();
        let elapsed = progress.finish(ok);
        assert!(elapsed < Duration::from_secs(3), "it took {elapsed:?}");
        assert_eq!(newest_line(&log).unwrap(), "left");
    }
}
