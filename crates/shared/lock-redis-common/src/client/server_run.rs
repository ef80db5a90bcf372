//! A server's run ID and replication ID, which show whether it may have reverted to older data.

use lock_core::{Error, ErrorKind, Result};

use crate::protocol::info::fields;

/// Information about a server since its last start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerRun<'a> {
    /// A random ID that changes whenever a server starts.
    pub id: &'a str,
    /// Whether the append-only file is enabled.
    pub logs: bool,
    /// The start of the replication ID. It changes whenever the server has been a replica, and is 0 if it never was.
    pub line: u32,
}

impl<'a> ServerRun<'a> {
    /// Parses an `INFO` response. `info` is `None` if the user isn't allowed to run `INFO`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::UnsafeConfig`] if the server doesn't report its run ID.
    pub fn read(info: Option<&'a str>) -> Result<Self> {
        let Some(id) = fields(info, "run_id").next() else {
            let reason = if info.is_none() {
                "allow INFO for this user"
            } else {
                "use a server whose INFO response includes run_id"
            };
            let message = format!(
                "cannot read the server's run ID, which is needed to detect a restart with older data; \
                 {reason}"
            );
            return Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect());
        };
        Ok(Self { id, logs: fields(info, "aof_enabled").next() == Some("1"), line: replication_id(info) })
    }
}

fn replication_id(info: Option<&str>) -> u32 {
    if fields(info, "second_repl_offset").next().is_none_or(|offset| offset == "-1") {
        return 0;
    }
    let id = fields(info, "master_replid").next().and_then(|id| id.get(..8));
    id.and_then(|id| u32::from_str_radix(id, 16).ok()).map_or(1, |id| id.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_info_and_explains_a_missing_run_id() {
        let message = |info| ServerRun::read(info).unwrap_err().to_string();
        assert!(message(None).contains("allow INFO"));
        assert!(!message(Some("role:master\r\n")).contains("allow INFO"));
        let info = "run_id:ab\r\naof_enabled:1\r\nmaster_replid:0000000fa\r\nsecond_repl_offset:";
        for (offset, line) in [("-1\r\n", 0), ("7\r\n", 15)] {
            let info = format!("{info}{offset}");
            assert_eq!(ServerRun::read(Some(&info)).unwrap(), ServerRun { id: "ab", logs: true, line });
        }
    }
}
