//! Looks up a password in a file in the format of `~/.pgpass`.

use std::{fs, io, path::Path};

use lock_core::__private::read_small_file;
use tokio_postgres::Config;

use super::{
    hosts::{Endpoint, default_host},
    warnings::warn_once,
};

/// Returns the password in the first line of `file` that matches the connection. Blocks while it reads the file.
pub(super) fn password(file: &Path, endpoint: &Endpoint, config: &Config) -> Option<Vec<u8>> {
    let text: Vec<u8> = match read(file) {
        Ok(text) => text,
        // Services often run with a home directory that they cannot access.
        Err(_) if !file.exists() => return None,
        Err(error) => {
            let message: String = format!("the password file {} is ignored: {error}", file.display());
            warn_once(&endpoint.to_string(), &message);
            return None;
        }
    };
    let user: String = config.get_user().map(str::to_owned).or_else(|| whoami::fallible::username().ok())?;
    let host = Some(endpoint.name()).filter(|name| name != default_host()).unwrap_or("localhost".into());
    find(&text, [&host, &endpoint.port.to_string(), config.get_dbname().unwrap_or(&user), &user])
}

fn read(file: &Path) -> io::Result<Vec<u8>> {
    let metadata = fs::metadata(file)?;
    if !metadata.is_file() {
        // `PGPASSFILE=/dev/null` is a common way to disable the lookup.
        return Ok(Vec::new());
    }
    #[cfg(unix)]
    if std::os::unix::fs::MetadataExt::mode(&metadata) & 0o077 != 0 {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "other users can access it; run `chmod 600` on it",
        ));
    }
    read_small_file(file)
}

/// Searches lines of the form `host:port:database:user:password`.
pub(super) fn find(text: &[u8], wanted: [&str; 4]) -> Option<Vec<u8>> {
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.starts_with(b"#"));
    let mut passwords = lines.filter_map(|line| {
        let mut rest: &[u8] = line.strip_suffix(b"\r").unwrap_or(line);
        for wanted in wanted {
            rest = match (rest.strip_prefix(b"*:"), field(rest)) {
                (Some(after), _) => after,
                (None, (value, after)) if value == wanted.as_bytes() => after?,
                _ => return None,
            };
        }
        Some(field(rest).0)
    });
    passwords.next().filter(|password| !password.is_empty())
}

/// Returns the first field without its escapes, and the text after the colon that ends it.
fn field(line: &[u8]) -> (Vec<u8>, Option<&[u8]>) {
    let mut value: Vec<u8> = Vec::new();
    let mut rest: &[u8] = line;
    loop {
        match rest {
            [] => return (value, None),
            [b':', after @ ..] => return (value, Some(after)),
            [b'\\', byte, after @ ..] | [byte, after @ ..] => {
                value.push(*byte);
                rest = after;
            }
        }
    }
}
