//! Upgrades from storage format 0 (version f3d1101). It used other key names, so neither format sees the other's votes.

use std::sync::LazyLock;

use lock_core::{Error, ErrorKind, Options, Result};
use lock_redis_common::{Connection, Script, connect_error};
use redis::ServerErrorKind;

static UPGRADE_V0: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../../scripts/upgrade_v0.lua")));

const DEFAULT_PREFIX: &str = "redlock";

/// Returns the prefixes under which format 0 may have stored the same locks.
pub(crate) fn prefixes(options: &Options) -> Vec<String> {
    let is_default = options.prefix() == Options::default().prefix();
    [options.prefix()].into_iter().chain(is_default.then_some(DEFAULT_PREFIX)).map(str::to_owned).collect()
}

/// Carries over the largest token that a server granted under these prefixes. This is only needed for a server that has
/// never voted in the current format.
///
/// # Errors
///
/// [`ErrorKind::UnsafeConfig`]: clients of format 0 can still get votes from this server. Their data is left unchanged.
pub(crate) async fn upgrade(
    connection: &Connection,
    metadata: &str,
    prefixes: &[String],
    server: &str,
) -> Result<()> {
    for prefix in prefixes {
        let v0_metadata = format!("{prefix}#memory");
        let result = connection.run::<u64>(&UPGRADE_V0, &[metadata, &v0_metadata], &[]).await;
        match result {
            Ok(0) => {}
            Ok(ttl) => {
                let message = format!(
                    "clients of an earlier version may hold locks here, and this version would not see them; \
                     stop all of them, wait {ttl} ms (their longest TTL), and run HDEL {v0_metadata} ttl on each \
                     server"
                );
                return Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect());
            }
            Err(error) if error.kind() == redis::ErrorKind::Server(ServerErrorKind::NoPerm) => {
                tracing::debug!(
                    server,
                    earlier = v0_metadata,
                    "cannot check for locks of an earlier version"
                );
            }
            Err(error) => return Err(connect_error(error, server)),
        }
    }
    Ok(())
}
