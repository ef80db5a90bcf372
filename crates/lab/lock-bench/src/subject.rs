//! A lock implementation under test, with its type erased.

use std::{future::Future, sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::future::{BoxFuture, FutureExt as _};
use serde::{Deserialize, Serialize};

use crate::{
    load::{self, Lock, Shape},
    sample::Record,
};

/// A subject's role in a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// The fewest requests that the protocol needs, written by hand. This is a baseline, not a usable lock.
    #[serde(rename = "floor")]
    BareProtocol,
    /// Our lock's requests, sent directly through the client library without a locker.
    #[serde(rename = "raw")]
    ScriptsOnly,
    /// The lock from this workspace.
    Ours,
    /// Another lock from this workspace, which a user could choose instead.
    Alternative,
    /// A third-party lock.
    #[serde(rename = "peer")]
    OtherLibrary,
}

/// A lock or a baseline that can be measured on the servers of a setup.
pub(crate) struct Subject {
    pub(crate) name: &'static str,
    pub(crate) role: Role,
    /// Whether several tasks can compete for one key through one client.
    pub(crate) can_share_client: bool,
    /// Whether this is an external program, which has to start and warm up for each run.
    pub(crate) is_external: bool,
    /// Creates the clients for one run.
    pub(crate) connect: Box<dyn Fn(Concurrency) -> BoxFuture<'static, Result<Connected>>>,
}

/// The number of clients that a run needs, and the number of tasks that will use them.
#[derive(Clone, Copy)]
pub(crate) struct Concurrency {
    pub(crate) clients: usize,
    pub(crate) tasks: usize,
}

/// A subject's connected clients. `drive` runs a load on them, and `close` disconnects them.
pub(crate) struct Connected {
    pub(crate) drive: Box<dyn Fn(Shape, Duration) -> BoxFuture<'static, Result<Record>> + Send>,
    pub(crate) close: BoxFuture<'static, ()>,
}

impl Subject {
    /// Creates a subject whose clients come from `connect`.
    pub(crate) fn new<L: Lock, F: Future<Output = Result<L>> + Send>(
        name: &'static str,
        role: Role,
        connect: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self {
        let connect = Arc::new(connect);
        Self::with_clients(name, role, move |concurrency: Concurrency| {
            let connect = Arc::clone(&connect);
            async move {
                let mut clients: Vec<Arc<L>> = Vec::with_capacity(concurrency.clients);
                for _ in 0..concurrency.clients {
                    clients.push(Arc::new(connect().await?));
                }
                Ok(clients)
            }
        })
    }

    /// Creates a subject whose tasks all share one connection pool. `open` gets the number of tasks.
    pub(crate) fn with_pool<L: Lock, F: Future<Output = Result<L>> + Send + 'static>(
        name: &'static str,
        role: Role,
        open: impl Fn(usize) -> F + 'static,
    ) -> Self {
        Self::with_clients(name, role, move |concurrency: Concurrency| {
            open(concurrency.tasks).map(|pool| Ok(vec![Arc::new(pool?)]))
        })
    }

    fn with_clients<L: Lock, F: Future<Output = Result<Vec<Arc<L>>>> + Send + 'static>(
        name: &'static str,
        role: Role,
        connect: impl Fn(Concurrency) -> F + 'static,
    ) -> Self {
        let connect = move |concurrency: Concurrency| {
            let future = connect(concurrency);
            let connected = async move {
                let clients: Vec<Arc<L>> = future.await?;
                let to_close = clients.clone();
                let close = async move {
                    for client in to_close {
                        client.close().await;
                    }
                };
                let drive = move |shape, duration| load::drive(clients.clone(), shape, duration).boxed();
                Ok(Connected { drive: Box::new(drive), close: close.boxed() })
            };
            connected.boxed()
        };
        Self { name, role, can_share_client: true, is_external: false, connect: Box::new(connect) }
    }

    /// Returns whether an acquire waits if the key is held.
    pub(crate) fn waits(&self) -> bool {
        matches!(self.role, Role::Ours | Role::Alternative | Role::OtherLibrary)
    }
}
