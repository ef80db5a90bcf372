//! The handshake on each new connection, which identifies the server and detects whether it has restarted.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use lock_core::{Result, backend::BoxFuture};
use lock_redis_common::{Connection, Handshake, ServerRun, connect_error, voting::RunIds};

use crate::protocol::{
    format_v0,
    scripts::{GuardedScripts, Metadata, Request},
};

/// Validates a server's metadata. A client never requests a vote before this has succeeded.
pub(crate) struct VoterHandshake {
    pub(crate) index: usize,
    pub(crate) server: String,
    pub(crate) run_ids: Arc<RunIds>,
    pub(crate) metadata: String,
    pub(crate) v0_prefixes: Vec<String>,
    pub(crate) guarded_scripts: Arc<GuardedScripts>,
    pub(crate) ttl: Duration,
    pub(crate) found_no_vote: Arc<AtomicBool>,
}

impl Handshake for VoterHandshake {
    fn run<'a>(&'a self, connection: &'a Connection, info: Option<&'a str>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let run = ServerRun::read(info)?;
            self.run_ids.register(self.index, run.id)?;
            let request =
                Request::check_metadata(&self.metadata, self.ttl, run.id, Some((run.logs, run.line)));
            let (keys, arguments) = request.borrowed();
            let validate = async {
                let (state, ..) = connection.run::<Metadata>(request.script, &keys, &arguments).await?;
                self.found_no_vote.store(state != "votes", Ordering::Relaxed);
                try_join_all(self.guarded_scripts.all().map(|script| connection.preload(script))).await?;
                Ok(state == "new")
            };
            if validate.await.map_err(|error| connect_error(error, &self.server))? {
                format_v0::upgrade(connection, &self.metadata, &self.v0_prefixes, &self.server).await?;
            }
            Ok(())
        })
    }
}
