//! Gets the server password from a file or a command, again for each new connection.

use std::{
    ffi::{OsStr, OsString},
    fs, io, iter,
    os::unix::{
        fs::PermissionsExt,
        process::{CommandExt, ExitStatusExt},
    },
    path::{self, Path},
    process::{Command, ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use encoding_rs::UTF_8;
use lock_any::{
    Address, CredentialProvider, Error, ErrorKind, SecondaryAddress,
    lock_core::__private::{command_output, read_small_file},
};
use serde::{Deserialize, Serialize};
use tokio::time;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait before reading an empty file again. `echo new >file` truncates it before writing to it.
const REWRITE_DELAY: Duration = Duration::from_millis(250);

/// Runs `$1` without standard input, and kills the process group when its own standard input is closed. That also
/// happens if lockctl is killed.
const WATCHDOG: &str =
    r#"exec 3<&0 </dev/null; ( (read -r line <&3; kill -s KILL 0) >/dev/null & ); exec /bin/sh -c "$1" 3<&-"#;

const SEVERAL_LINES: &str = "has several lines; it must contain only the password";

/// A parsed URL, and the provider of its password.
pub(super) struct Login<A> {
    pub(super) address: A,
    provider: Option<CredentialProvider>,
}

impl Login<Address> {
    /// Parses the URL. This doesn't run a password command.
    pub(super) fn new(url: &str, password: Option<PasswordSource>) -> lock_any::Result<Self> {
        let provider = password.map(PasswordSource::into_provider);
        let address = match provider.clone() {
            Some(provider) => Address::with_credential_provider(url, provider)?,
            None => Address::new(url)?,
        };
        Ok(Self { address, provider })
    }
}

impl Login<SecondaryAddress> {
    pub(super) fn secondary(url: &str, password: Option<PasswordSource>) -> lock_any::Result<Self> {
        let provider = password.map(PasswordSource::into_provider);
        let address = match provider.clone() {
            Some(provider) => SecondaryAddress::with_credential_provider(url, provider)?,
            None => SecondaryAddress::new(url)?,
        };
        Ok(Self { address, provider })
    }
}

impl<A: Clone> Login<A> {
    /// Gets the first password, and returns the address. A backend would treat even a missing command as an outage.
    pub(super) async fn prepare(&self) -> lock_any::Result<A> {
        if let Some(provider) = &self.provider {
            let credential = provider.initial().await?;
            if credential.secret().trim() != credential.secret() {
                // Only the warnings of the lock crates are printed.
                tracing::warn!(
                    target: "lock_password",
                    "the password starts or ends with whitespace, which counts as part of it"
                );
            }
        }
        Ok(self.address.clone())
    }
}

/// Adds advice if the server of the secondary lock has rejected the credentials.
pub(super) fn explain_secondary(error: Error) -> Error {
    if error.kind() != ErrorKind::Auth {
        return error;
    }
    let message = "the credentials for --also are missing or wrong (see --also-password-file)";
    Error::new(ErrorKind::Auth, message).with_source(error).without_effect()
}

/// Doesn't implement `Debug`, because it contains the password.
#[derive(Clone, Deserialize, Serialize)]
pub(super) enum PasswordSource {
    /// The contents of a pipe or a file descriptor, which can only be read once.
    Fixed(String),
    /// A file, and its contents at startup. A `PathBuf` can only be serialized if it is UTF-8.
    File { path: OsString, initial: String },
    /// A shell command.
    Command(OsString),
}

impl PasswordSource {
    pub(super) fn file(path: &Path) -> Result<Self, String> {
        let initial = read_file(path)?;
        Ok(if can_reread(path) { Self::File { path: path.into(), initial } } else { Self::Fixed(initial) })
    }

    fn into_provider(self) -> CredentialProvider {
        let is_first = AtomicBool::new(true);
        // The timeout in `run_command` comes first, because its error has better advice.
        CredentialProvider::new(move || self.clone().get(is_first.swap(false, Ordering::Relaxed)))
            .with_timeout(2 * COMMAND_TIMEOUT)
    }

    async fn get(self, is_first: bool) -> lock_any::Result<String> {
        match self {
            Self::Fixed(password) => Ok(password),
            // This gives the provider a password to fall back on, even if the file has been deleted since.
            Self::File { initial, .. } if is_first => Ok(initial),
            Self::File { path, .. } => {
                read_file(path.as_ref()).map_err(|message| Error::new(ErrorKind::Unavailable, message))
            }
            Self::Command(script) => run_command(&script).await,
        }
    }
}

/// Returns whether `path` is a regular file that the keeper can open too. `/dev/stdin` and `/dev/fd/3` lead through
/// `/proc`, and mean something else in every process.
fn can_reread(path: &Path) -> bool {
    let mut links =
        iter::successors(path::absolute(path).ok(), |link| Some(link.parent()?.join(link.read_link().ok()?)));
    let is_in_proc = |parent: &Path| parent.canonicalize().is_ok_and(|parent| parent.starts_with("/proc"));
    path.is_file() && !links.any(|link| link.parent().is_some_and(is_in_proc))
}

fn read_file(path: &Path) -> Result<String, String> {
    let read = || {
        read_small_file(path).map_err(|error| format!("{}: cannot read the file: {error}", path.display()))
    };
    let mut bytes = read()?;
    if bytes.is_empty() && can_reread(path) {
        thread::sleep(REWRITE_DELAY);
        bytes = read()?;
    }
    check_private(path)?;
    parse(&bytes).map_err(|problem| format!("{}: the password file {problem}", path.display()))
}

/// The errors contain neither the command nor anything that it printed, because both can contain secrets.
async fn run_command(script: &OsStr) -> lock_any::Result<String> {
    let (reader, _writer) = io::pipe().map_err(|error| command_failed(&error.to_string()))?;
    let mut command = Command::new("/bin/sh");
    command.args(["-c", WATCHDOG, "sh"]).arg(script).stdin(reader).stderr(Stdio::null()).process_group(0);
    let password = match time::timeout(COMMAND_TIMEOUT, command_output(&mut command)).await {
        Ok(Ok(output)) => parse(&output).map_err(|problem| format!("its output {problem}")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("it timed out after {COMMAND_TIMEOUT:?}")),
    };
    password.map_err(|problem| command_failed(&problem))
}

fn command_failed(problem: &str) -> Error {
    let exited_with = |code: i32| problem == ExitStatus::from_raw(code << 8).to_string();
    let (kind, problem) = if exited_with(126) {
        (ErrorKind::UnsafeConfig, "a program in it is not executable")
    } else if exited_with(127) {
        (ErrorKind::UnsafeConfig, "a program in it was not found")
    } else if problem.ends_with(SEVERAL_LINES) {
        (ErrorKind::UnsafeConfig, problem)
    } else {
        (ErrorKind::Unavailable, problem)
    };
    let advice = "to see its messages, run it in a shell, or start it with `exec 2>>FILE;`";
    Error::new(kind, format!("the password command failed: {problem}; {advice}")).without_effect()
}

fn parse(bytes: &[u8]) -> Result<String, &'static str> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    match text.trim_end_matches(['\r', '\n']) {
        text if is_malformed || text.contains('\0') => Err("is not valid text; save it as UTF-8"),
        "" => Err("is empty"),
        text if text.contains('\n') => Err(SEVERAL_LINES),
        password => Ok(password.to_owned()),
    }
}

/// Rejects a file with a password if all users can access it.
pub(super) fn check_private(file: &Path) -> Result<(), String> {
    if fs::metadata(file).is_ok_and(|file| file.permissions().mode() & 0o007 == 0) {
        return Ok(());
    }
    let file = file.display();
    Err(format!(
        "{file} contains a password and is accessible to all users; run `chmod o= {file}` (for a Kubernetes \
         secret, set defaultMode: 0440, and also fsGroup if the container does not run as root)"
    ))
}

#[cfg(test)]
mod tests {
    use std::os::{fd::AsRawFd, unix::fs::symlink};

    use super::*;

    #[test]
    fn descriptor_of_a_regular_file_is_not_reread() {
        let directory = tempfile::tempdir().unwrap();
        let [path, link] = ["file", "link"].map(|name| directory.path().join(name));
        let file = fs::File::create(&path).unwrap();
        symlink(format!("/dev/fd/{}", file.as_raw_fd()), &link).unwrap();
        assert!(can_reread(&path) && link.is_file() && !can_reread(&link));
    }
}
