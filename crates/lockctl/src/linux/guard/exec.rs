//! Finds the command before the lock is acquired, and starts it so that it cannot outlive the guard process.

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
        text::escape_unsafe,
    },
    sys::{
        procfs::{KEEPER_ENV, Process},
        signals,
    },
};

/// The hidden subcommand with which lockctl starts itself to execute the command.
pub(crate) const SUBCOMMAND: &str = "__exec";

/// The process name that indicates a failed `exec`. Process names are limited to 15 bytes.
const FAILED_NAME: &str = "lockctl failed";

/// Finds the command's executable, so that no lock is acquired for a mistyped command.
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
            ExitReason::new(code::CANNOT_RUN, format!("{path} is not executable"))
        }
        None if name.to_string().contains(' ') => ExitReason::new(
            code::NOT_FOUND,
            format!("command not found: {name}; to run a whole command line, use -c"),
        ),
        None => ExitReason::new(code::NOT_FOUND, format!("command not found: {name}")),
    })
}

pub(crate) fn command(file: &Path, args: &[OsString]) -> Command {
    // This path works even while the lockctl binary is being upgraded.
    let mut command = Command::new("/proc/self/exe");
    // A process with this variable would be skipped when the command is killed.
    command.env_remove(KEEPER_ENV);
    command.arg0("lockctl").arg(SUBCOMMAND).arg(getpid().as_raw_pid().to_string()).arg(file).args(args);
    command
}

/// Replaces this process with the command, unless the guard process has died.
pub(crate) fn exec(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let guard = args.next().and_then(|id| Pid::from_raw(id.to_str()?.parse().ok()?));
    let (Some(guard), Some(file)) = (guard, args.next().map(PathBuf::from)) else {
        return ExitCode::from(code::USAGE);
    };
    let death_signal = set_parent_process_death_signal(Some(Signal::KILL));
    // If the guard died before the death signal was set, nothing would kill the command.
    if getppid() != Some(guard) {
        return ExitCode::from(code::UNEXPECTED);
    }
    // The guard resumes this process after it has sent the pid to the keeper. The keeper needs the pid, because the
    // kernel doesn't kill a setuid program when its parent dies, and such a program's environment can't be read.
    if let Err(error) = death_signal.and_then(|()| kill_process(getpid(), Signal::STOP)) {
        let _ = writeln!(
            io::stderr(),
            "lockctl: cannot set up supervision of the command, so it was not started: {error}"
        );
        return ExitCode::from(code::UNEXPECTED);
    }
    signals::unblock_sigtstp();
    let error = exec_program(&file, args.collect());
    // Any exit code could be the command's own, so the guard checks the name of this process when it stops.
    if fs::write("/proc/self/comm", FAILED_NAME).is_ok() {
        let _ = kill_process(getpid(), Signal::STOP);
    }
    let hint = match error {
        Errno::ENOEXEC => "check that it was built for this CPU architecture",
        _ => "if it is a script, check its #! line",
    };
    let name = escape_unsafe(&file.to_string_lossy());
    let _ = writeln!(io::stderr(), "lockctl: cannot run {name}: {}; {hint}", error.desc());
    ExitCode::from(if error == Errno::ENOENT { code::NOT_FOUND } else { code::CANNOT_RUN })
}

/// Executes `file`, and only returns on failure. Like a shell, this runs a script without `#!` with `/bin/sh`. The C
/// libraries differ in that respect, and one of them treats a binary for another CPU architecture as a script.
fn exec_program(file: &Path, args: Vec<OsString>) -> Errno {
    let to_c_string = |arg: OsString| CString::new(arg.into_vec()).unwrap_or_default();
    let path = to_c_string(file.into());
    let mut args = args.into_iter().map(to_c_string).collect::<Vec<_>>();
    // This process ignores SIGPIPE, which the command would inherit. `exec` resets a handled signal to its default.
    let _ = flag::register(SIGPIPE, Arc::default());
    let Err(error) = execv(&path, &args);
    if error != Errno::ENOEXEC || !is_script(file) {
        return error;
    }
    args.splice(..1, [c"/bin/sh".to_owned(), path]);
    let Err(error) = execv(c"/bin/sh", &args);
    error
}

/// Returns whether the first line is text. In a binary, it contains a NUL byte.
fn is_script(file: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(file).and_then(|file| file.take(128).read_to_end(&mut start));
    read.is_ok() && !start.split(|byte| *byte == b'\n').next().is_some_and(|line| line.contains(&0))
}

/// Returns whether a stopped process has failed to execute the command.
pub(crate) fn has_failed(process: Process) -> bool {
    process.name() == FAILED_NAME
}
