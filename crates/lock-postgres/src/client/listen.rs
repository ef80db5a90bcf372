//! A `LISTEN` channel on a locker's main connection.
//!
//! Behind a pooler, `LISTEN` would stay on a connection that other clients use next. Waiters poll there instead.

use std::{sync::Arc, time::Duration};

use lock_core::{
    Result,
    backend::{SharedAttempt, with_timeout},
};

use crate::{
    client::{Server, connection::Connection},
    error,
};

/// How often a waiter checks its key if no notification will wake it.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(60);

pub(crate) struct Channel {
    server: Arc<Server>,
    name: String,
    subscribe_attempt: SharedAttempt<()>,
}

impl Channel {
    /// Does not subscribe yet.
    pub(crate) fn new(server: &Arc<Server>, name: String) -> Self {
        let subscribe_attempt = SharedAttempt::new(server.connections.runtimes.background().clone());
        Self { server: Arc::clone(server), name, subscribe_attempt }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn is_listening(&self) -> bool {
        self.server.connections.current_main().is_some_and(|main| main.is_listening(&self.name))
    }

    /// Subscribes the main connection, unless it goes through a pooler. `receive` then gets the payload of each
    /// notification, and `None` when the connection closes.
    ///
    /// A slow attempt fails after [`POLL_INTERVAL`], and continues in the background while the caller polls.
    pub(crate) async fn subscribe<R: Send + Sync + 'static>(
        &self,
        receiver: &Arc<R>,
        receive: fn(&R, Option<&str>),
    ) -> Result<()> {
        let is_done = |main: &Connection, name: &str| main.is_listening(name) || !main.owns_session;
        let current =
            || self.server.connections.current_main().filter(|main| is_done(main, &self.name)).map(drop);
        let attempt = || {
            let server = Arc::clone(&self.server);
            let name = self.name.clone();
            let receiver = Arc::downgrade(receiver);
            let subscriber = move |payload: Option<&str>| {
                receiver.upgrade().map_or((), |receiver| receive(&receiver, payload))
            };
            async move {
                let main: Arc<Connection> = server.connections.main().await?;
                if is_done(&main, &name) {
                    return Ok(());
                }
                let listen = async {
                    let result = main.listen(&name, Box::new(subscriber)).await;
                    result.map_err(|error| error::request_error(error, server.name()))
                };
                with_timeout(server.request_timeout(), listen).await
            }
        };
        with_timeout(POLL_INTERVAL, self.subscribe_attempt.run(current, attempt)).await
    }
}
