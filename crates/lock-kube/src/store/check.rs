//! Checks the server, the credentials and the namespace when a locker connects.

use hyper::{Method, StatusCode};
use lock_core::{Error, Result};

use crate::{
    client::Client,
    protocol::{lease, response::Reply},
};

/// Fails if the server is unreachable, rejects the credentials, or doesn't have the namespace.
///
/// Reading a Lease cannot show that, because a Lease in a missing namespace looks like a free lock. Reading the
/// namespace can, and so can a dry run of creating a Lease. A client may lack the permission for both and still be able
/// to use Leases that were created for it, so a denied request is not an error.
///
/// An inspect-only client skips the dry run, which is audited as a write and calls admission webhooks.
pub(crate) async fn check(client: &Client, is_inspect_only: bool) -> Result<()> {
    // The request that is more likely to be allowed comes first, which keeps denials out of the audit log.
    let requests: &[bool] = if is_inspect_only { &[true] } else { &[false, true] };
    for &is_read in requests {
        let (verb, reply): (&str, Result<Reply>) = if is_read {
            (
                "get",
                client
                    .bounded(Method::GET, &format!("/api/v1/namespaces/{}", client.namespace()), None)
                    .await,
            )
        } else {
            let path: String = client.leases("?dryRun=All");
            ("create", client.bounded(Method::POST, &path, Some(&lease::blank("lock-kube-dry-run"))).await)
        };
        let reply: Reply = reply.map_err(Error::without_effect)?;
        if reply.status == StatusCode::CONFLICT
            || reply.status.is_success() && reply.body["metadata"].is_object()
        {
            return Ok(());
        }
        let is_denied: bool =
            matches!(reply.status.as_u16(), 400 | 403 | 422) && reply.body["kind"] == "Status";
        if !is_denied || reply.is_anonymous() {
            return Err(client.rejected(verb, &reply).without_effect());
        }
    }
    Ok(())
}
