//! Interprets the responses of the API server.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;

/// A complete response.
pub(crate) struct ApiResponse {
    pub(crate) status: StatusCode,
    pub(crate) retry_after: Option<Duration>,
    /// `Null` if the body is not JSON.
    pub(crate) body: Value,
}

impl ApiResponse {
    /// Returns whether an object of the type `resource` doesn't exist. A 404 from a proxy doesn't show that.
    pub(crate) fn is_missing(&self, resource: &str) -> bool {
        self.status == StatusCode::NOT_FOUND && self.body["details"]["kind"] == resource
    }

    /// Returns whether the request was denied because it had no credentials.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.status == StatusCode::FORBIDDEN
            && self.body["message"].as_str().is_some_and(|message| message.contains("system:anonymous"))
    }

    /// Returns whether the user was denied, as opposed to a rejection by a quota or an admission policy.
    pub(crate) fn lacks_permission(&self) -> bool {
        self.status == StatusCode::FORBIDDEN
            && self.body["message"].as_str().is_some_and(|message| message.contains("\" cannot "))
    }

    /// Returns whether a Lease was not in the state that the request required.
    pub(crate) fn is_conflict(&self) -> bool {
        self.status == StatusCode::CONFLICT || self.is_missing("leases")
    }
}
