//! What version f3d1101 kept on each server, under names of its own: neither version sees the votes of the other.

use std::sync::LazyLock;

use lock_core::{Error, ErrorKind, Options, Result};
use lock_redis::{Connection, Script, connect_error};
use redis::ServerErrorKind;

static TAKE_OVER: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../../scripts/upgrade_v0.lua")));

const DEFAULT_PREFIX: &str = "redlock";

/// Returns the prefixes under which that version may have kept the same locks.
pub(crate) fn prefixes(options: &Options) -> Vec<String> {
    let is_default = options.prefix() == Options::default().prefix();
    [options.prefix()].into_iter().chain(is_default.then_some(DEFAULT_PREFIX)).map(str::to_owned).collect()
}

/// Makes a server continue from the tokens that it gave under these prefixes. Only a server that never had a vote under
/// the present names needs that.
///
/// # Errors
///
/// [`ErrorKind::UnsafeConfig`]: programs of that version still have the server's vote. Nothing is changed for them.
pub(crate) async fn take_over(
    connection: &Connection,
    memory: &str,
    prefixes: &[String],
    server: &str,
) -> Result<()> {
    for prefix in prefixes {
        let earlier = format!("{prefix}#memory");
        let taken = connection.clone().run::<u64>(&TAKE_OVER, &[memory, &earlier], &[]).await;
        match taken {
            Ok(0) => {}
            Ok(ttl) => {
                let message = format!(
                    "clients of an earlier version may hold locks here, and this version would not see them; \
                     stop all of them, wait {ttl} ms (their longest TTL), and run HDEL {earlier} ttl on each \
                     server"
                );
                return Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect());
            }
            Err(error) if error.kind() == redis::ErrorKind::Server(ServerErrorKind::NoPerm) => {
                tracing::debug!(server, earlier, "cannot check for locks of an earlier version");
            }
            Err(error) => return Err(connect_error(error, server)),
        }
    }
    Ok(())
}
