//! The command: found before the lock is taken, and started so that it cannot outlive the guard process.

use std::{
    env,
    ffi::{CString, OsStr, OsString},
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::{ffi::OsStringExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::Arc,
};

use nix::{errno::Errno, unistd::execv};
use rustix::{
    fs::{Access, access},
    process::{Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal},
};
use signal_hook::{consts::SIGPIPE, flag};

use crate::linux::{
    output::{
        exit::{ExitReason, code},
        text::visible,
    },
    sys::{
        procfs::{KEEPER_MARK, Process},
        signals,
    },
};

pub(crate) const EXEC: &str = "__exec";

/// The name of a process that cannot become the command, at most 15 bytes long.
const FAILED: &str = "lockctl failed";

/// Finds the file of the command, so that nobody takes a lock for a typing error.
pub(crate) fn find(program: &OsStr) -> Result<PathBuf, ExitReason> {
    let paths: Vec<PathBuf> = if program.as_encoded_bytes().contains(&b'/') {
        vec![program.into()]
    } else {
        let path = env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
        env::split_paths(&path).map(|directory| directory.join(program)).collect()
    };
    let can_run = |path: &&PathBuf| path.is_file() && access(path.as_path(), Access::EXEC_OK).is_ok();
    if let Some(path) = paths.iter().find(can_run) {
        return Ok(path.clone());
    }
    let name = Path::new(program).display();
    Err(match paths.iter().find(|path| path.exists()) {
        Some(path) => {
            let path = path.display();
            ExitReason::new(code::CANNOT_RUN, format!("{path} is not executable; no lock was acquired"))
        }
        None => ExitReason::new(code::NOT_FOUND, format!("command not found: {name}; no lock was acquired")),
    })
}

pub(crate) fn command(file: &Path, words: &[OsString]) -> Command {
    // This works also while the file of lockctl is being replaced by a newer one.
    let mut command = Command::new("/proc/self/exe");
    // Whoever has the mark is passed over when the command is ended.
    command.env_remove(KEEPER_MARK);
    command.arg0("lockctl").arg(EXEC).arg(getpid().as_raw_pid().to_string()).arg(file).args(words);
    command
}

/// Becomes the command, unless the guard process is gone.
pub(crate) fn exec(mut words: impl Iterator<Item = OsString>) -> ExitCode {
    let guard = words.next().and_then(|id| Pid::from_raw(id.to_str()?.parse().ok()?));
    let (Some(guard), Some(file)) = (guard, words.next().map(PathBuf::from)) else {
        return ExitCode::from(code::USAGE);
    };
    let bound = set_parent_process_death_signal(Some(Signal::KILL));
    // The guard may have died before that; then nobody would end the command.
    if getppid() != Some(guard) {
        return ExitCode::from(code::UNEXPECTED);
    }
    // The guard lets this process go on once the keeper knows of it. What is "setuid" is no longer killed by the kernel
    // when its parent dies, and has an environment that cannot be read, so the keeper must know it by its id.
    if let Err(error) = bound.and_then(|()| kill_process(getpid(), Signal::STOP)) {
        let _ = writeln!(
            io::stderr(),
            "lockctl: cannot set up supervision of the command, so it was not started: {error}"
        );
        return ExitCode::from(code::UNEXPECTED);
    }
    signals::heed_stop();
    let error = become_program(&file, words.collect());
    // The exit code could be the command's own, so the guard looks at the name of this process once it stops.
    if fs::write("/proc/self/comm", FAILED).is_ok() {
        let _ = kill_process(getpid(), Signal::STOP);
    }
    let hint = match error {
        Errno::ENOEXEC => "check that it was built for this CPU architecture",
        _ => "if it is a script, check its #! line",
    };
    let name: String = visible(&file.to_string_lossy());
    let _ = writeln!(io::stderr(), "lockctl: cannot run {name}: {}; {hint}", error.desc());
    ExitCode::from(if error == Errno::ENOENT { code::NOT_FOUND } else { code::CANNOT_RUN })
}

/// Returns only if the system refuses. A script without `#!` is run by `/bin/sh`, as shells do it. The C libraries
/// differ in that, and one of them takes a program for another processor for a script.
fn become_program(file: &Path, words: Vec<OsString>) -> Errno {
    let text = |word: OsString| CString::new(word.into_vec()).unwrap_or_default();
    let (path, mut words) = (text(file.into()), words.into_iter().map(text).collect::<Vec<_>>());
    // This process ignores SIGPIPE, and the command would too. What is caught is back to its default in the command.
    let _ = flag::register(SIGPIPE, Arc::default());
    let Err(error) = execv(&path, &words);
    if error != Errno::ENOEXEC || !is_script(file) {
        return error;
    }
    words.splice(..1, [c"/bin/sh".to_owned(), path]);
    let Err(error) = execv(c"/bin/sh", &words);
    error
}

/// Whether there is text in the first line, of which a program has none.
fn is_script(file: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(file).and_then(|file| file.take(128).read_to_end(&mut start));
    read.is_ok() && !start.split(|byte| *byte == b'\n').next().is_some_and(|line| line.contains(&0))
}

/// Returns whether a process that has stopped could not become the command.
pub(crate) fn cannot_begin(process: Process) -> bool {
    process.name() == FAILED
}
