//! Reads, writes and lists Leases.
//!
//! The `lock-register` crate implements the lock on top of these requests. See `store/acquire.rs`, `store/renew.rs` and
//! `store/release.rs` in that crate.

pub(crate) mod check;
pub(crate) mod sweep;
mod wait;

use std::{fmt, sync::Arc};

use hyper::{Method, StatusCode};
use lock_core::{
    Error, FencingToken, Key, Result,
    backend::{BootInstant, ReleaseListener},
    inspect::{Capabilities, Identity, Scope, TokenOrder, Waiting},
};
use lock_register::{Page, Register, State, Versioned, name_of};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::{
    client::Client,
    protocol::{
        lease::{self, Lease},
        response::ApiResponse,
    },
    store::wait::{Denial, Watch},
};

pub(crate) const CAPABILITIES: Capabilities =
    Capabilities::new(Scope::Servers, Waiting::Notified, TokenOrder::Cluster)
        .with_runs()
        .with_listing_and_breaking();

/// The number of Leases in one page of a list.
const PAGE_SIZE: usize = 200;

/// Stores each lock in a Kubernetes Lease. [`KubeLocker::connect`](crate::KubeLocker::connect) creates one.
pub struct KubeRegister {
    pub(crate) client: Arc<Client>,
    prefix: String,
    host: String,
    watch_denial: Arc<Denial>,
}

impl KubeRegister {
    pub(crate) fn new(client: Client, prefix: &str) -> Self {
        let host: String = Identity::here("").host;
        Self { client: Arc::new(client), prefix: prefix.to_owned(), host, watch_denial: Arc::default() }
    }

    pub(crate) fn name_of(&self, key: &Key) -> String {
        name_of(&self.prefix, key)
    }

    /// Returns the path that lists the page at the cursor `after`.
    pub(crate) fn page_path(&self, after: Option<&str>) -> String {
        let after = utf8_percent_encode(after.unwrap_or_default(), NON_ALPHANUMERIC);
        self.client.leases(&format!("?limit={PAGE_SIZE}&continue={after}"))
    }

    /// Returns the Leases in a page of a list, and the cursor of the next page.
    pub(crate) fn page(&self, mut response: ApiResponse) -> Result<(Vec<Lease>, Option<String>)> {
        let next: Option<&str> =
            response.body["metadata"]["continue"].as_str().filter(|next| !next.is_empty());
        let next: Option<String> = next.map(str::to_owned);
        if response.status == StatusCode::GONE && next.is_some() {
            // The list's snapshot has expired. The new cursor continues at the same name in the current state.
            return Ok((Vec::new(), next));
        }
        if response.status != StatusCode::OK || response.body["kind"] != "LeaseList" {
            return Err(self.client.rejected("list", &response));
        }
        let items = response.body["items"].as_array_mut().into_iter().flatten();
        let leases: Result<Vec<Lease>> = items.map(|item| Lease::new(item.take())).collect();
        Ok((leases.map_err(|error| self.with_server(error))?, next))
    }

    fn with_server(&self, error: Error) -> Error {
        error.with_server(self.client.server())
    }
}

impl Register for KubeRegister {
    type Version = Lease;

    fn capabilities(&self) -> Capabilities {
        CAPABILITIES
    }

    async fn read(&self, key: &Key) -> Result<Option<Versioned<Lease>>> {
        // A GET without a `resourceVersion` returns the latest state, and never a cached one.
        let path = self.client.leases(&format!("/{}", self.name_of(key)));
        let response = self.client.call(Method::GET, &path, None).await?;
        let is_missing = response.is_missing("leases");
        if response.status != StatusCode::OK && !is_missing {
            return Err(self.client.rejected("get", &response));
        }
        if is_missing {
            return Ok(None);
        }
        let lease = Lease::new(response.body).map_err(|error| self.with_server(error.without_effect()))?;
        let state = lease.state_of(key).map_err(|error| self.with_server(error))?;
        Ok(Some((state, lease)))
    }

    async fn write(&self, state: &State, only_if: Option<&Lease>) -> Result<Option<Lease>> {
        let name: String = self.name_of(&state.key);
        let object: Value = lease::encode(&name, state, only_if, &self.host);
        let (verb, method, path): (&str, Method, String) = match only_if {
            Some(_) => ("update", Method::PUT, self.client.leases(&format!("/{name}"))),
            None => ("create", Method::POST, self.client.leases("")),
        };
        let response = self.client.call(method, &path, Some(&object)).await?;
        if !response.status.is_success() && !response.is_conflict() {
            return Err(self.client.rejected(verb, &response));
        }
        if response.is_conflict() {
            return Ok(None);
        }
        Lease::new(response.body).map(Some).map_err(|error| self.with_server(error))
    }

    fn may_have_resent_since(&self, _: BootInstant) -> bool {
        false
    }

    async fn list(&self, after: Option<&str>) -> Result<Page<Lease>> {
        let (leases, next) = self.page(self.client.call(Method::GET, &self.page_path(after), None).await?)?;
        let mut records: Vec<Versioned<Lease>> = Vec::new();
        for lease in leases {
            // A Lease under another prefix has another name.
            match lease.state() {
                Ok(state) if self.name_of(&state.key) == lease.name() => records.push((state, lease)),
                Ok(_) => {}
                Err(error) if lease.stored_key().is_some_and(|key| self.name_of(&key) == lease.name()) => {
                    return Err(self.with_server(error));
                }
                Err(_) => tracing::warn!(
                    lease = lease.name(),
                    "skipping an unusable Lease that seems to belong to another program or prefix"
                ),
            }
        }
        Ok((records, next))
    }

    fn token(version: &Lease) -> Option<FencingToken> {
        Some(version.token())
    }

    fn listener(&self, key: &Key) -> Option<impl ReleaseListener> {
        Some(Watch::new(Arc::clone(&self.client), Arc::clone(&self.watch_denial), self.name_of(key)))
    }
}

impl fmt::Debug for KubeRegister {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KubeRegister")
            .field("server", &self.client.server())
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}
