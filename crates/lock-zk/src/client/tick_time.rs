//! Warns about a TTL that is too short for the servers' `tickTime`.

use std::time::Duration;

use tokio::time;

use crate::client::Ensemble;

/// The check costs a session, so it is skipped from this TTL on, which is enough for ticks of up to 7.5 seconds.
const LONG_TTL: Duration = Duration::from_secs(30);

/// Logs a warning if the TTL seems to be shorter than four ticks.
///
/// The protocol doesn't report the length of a tick, but the minimum session timeout is two ticks by default. The TTL
/// is therefore too short if a server rounds up a request for half of it.
pub(crate) async fn warn_if_ttl_is_short(ensemble: &Ensemble) {
    let ttl = ensemble.timing().ttl();
    if ttl >= LONG_TTL {
        return;
    }
    let probe = match ensemble.open_with_ttl(ttl / 2).await {
        Ok(probe) => probe,
        Err(error) => return tracing::debug!(%error, "cannot check the minimum session timeout"),
    };
    let needed: Duration = 2 * probe.granted();
    if ttl < needed {
        tracing::warn!(
            server = ensemble.addresses(),
            "the TTL of {ttl:?} is shorter than four ticks, judging by the server's minSessionTimeout, so a session \
             could expire while its client still holds locks; use a TTL of at least {needed:?}"
        );
    }
    // If this times out, the empty session expires by itself.
    let _ = time::timeout(ensemble.timing().request_timeout(), probe.close()).await;
}
