//! The handshake with a server over each new connection, which finds out which server answers and whether that server
//! was restarted.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::{OptionFuture, join, try_join_all};
use lock_core::{Error, ErrorKind, Result, backend::BoxFuture};
use lock_redis::{Connection, Handshake, ServerRun, connect_error};
use parking_lot::Mutex;

use crate::protocol::{
    format_v0,
    scripts::{Memory, Request, Trusting},
};

/// The run ids of the servers, as far as known: each start of a server has a random id of its own.
#[derive(Default)]
pub(crate) struct RunIds(Mutex<Vec<Option<String>>>);

impl RunIds {
    /// Returns the run id of the server at `index`; empty before the first connection.
    pub(crate) fn of(&self, index: usize) -> String {
        self.0.lock().get(index).cloned().flatten().unwrap_or_default()
    }

    fn enter(&self, index: usize, run: &str) -> Result<()> {
        let mut runs = self.0.lock();
        if runs.iter().enumerate().any(|(other, known)| other != index && known.as_deref() == Some(run)) {
            let message = "two of the URLs lead to the same server; Redlock requires independent servers";
            return Err(Error::new(ErrorKind::InvalidInput, message).without_effect());
        }
        if runs.len() <= index {
            runs.resize(index + 1, None);
        }
        runs[index] = Some(run.to_owned());
        Ok(())
    }
}

/// The handshake with a server. No client asks the server for its vote before.
pub(crate) struct VoterHandshake {
    pub(crate) index: usize,
    pub(crate) server: String,
    pub(crate) run_ids: Arc<RunIds>,
    pub(crate) memory: String,
    pub(crate) earlier: Vec<String>,
    pub(crate) trusting: Arc<Trusting>,
    pub(crate) ttl: Duration,
    pub(crate) has_checked_persistence: AtomicBool,
    pub(crate) found_no_vote: Arc<AtomicBool>,
}

impl Handshake for VoterHandshake {
    fn run<'a>(&'a self, connection: &'a Connection, told: Option<&'a str>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let run = ServerRun::read(told)?;
            self.run_ids.enter(self.index, run.id)?;
            let is_first = !self.has_checked_persistence.swap(true, Ordering::Relaxed);
            if is_first && !run.logs {
                tracing::warn!(
                    server = self.server,
                    "a server has no append-only file, so it cannot vote for a while after each restart; set \
                     appendonly to yes"
                );
            }
            let survey = Request::survey(&self.memory, self.ttl, run.id, Some((run.logs, run.line)));
            let (keys, arguments) = survey.borrowed();
            let settled = async {
                let (state, ..) = connection.clone().run::<Memory>(survey.script, &keys, &arguments).await?;
                self.found_no_vote.store(state != "votes", Ordering::Relaxed);
                try_join_all(self.trusting.all().map(|script| connection.preload(script))).await?;
                Ok(state == "new")
            };
            let check =
                OptionFuture::from(is_first.then(|| run.warn_unless_synced(connection, &self.server)));
            let (settled, _) = join(settled, check).await;
            if settled.map_err(|error| connect_error(error, &self.server))? {
                format_v0::take_over(connection, &self.memory, &self.earlier, &self.server).await?;
            }
            Ok(())
        })
    }
}
