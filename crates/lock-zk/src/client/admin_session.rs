//! The session for inspection, evictions and migrations. It holds no locks.

use std::{pin::pin, sync::Arc};

use lock_core::{
    Result,
    backend::{SharedAttempt, on_timeout_restart, restart_timeout},
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch};

use crate::client::{Ensemble, session::Session};

/// A session that is opened on first use, and renewed by each operation.
pub(crate) struct AdminSession {
    cached: Arc<Mutex<Option<Arc<Session>>>>,
    /// If callers took turns instead, each could time out halfway through the handshake, and none would finish it.
    opening: SharedAttempt<Arc<Session>>,
    /// Changes whenever the handshake, which has its own time limit, restarts the callers' timeouts.
    progress: watch::Sender<()>,
}

impl AdminSession {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self {
            cached: Arc::default(),
            opening: SharedAttempt::new(runtime),
            progress: watch::Sender::new(()),
        }
    }

    pub(crate) async fn get(&self, ensemble: &Arc<Ensemble>) -> Result<Arc<Session>> {
        let cached = || self.cached.lock().clone().filter(|session| session.is_valid());
        let mut progress = self.progress.subscribe();
        let mut session = pin!(self.opening.run(cached, || self.open(Arc::clone(ensemble))));
        loop {
            tokio::select! {
                biased;
                _ = progress.changed() => restart_timeout(),
                session = &mut session => return session,
            }
        }
    }

    fn open(&self, ensemble: Arc<Ensemble>) -> impl Future<Output = Result<Arc<Session>>> + use<> {
        let (cached, progress) = (Arc::clone(&self.cached), self.progress.clone());
        async move {
            let report_progress = || progress.send_replace(());
            let session =
                Arc::new(on_timeout_restart(pin!(Session::open(&ensemble)), report_progress).await?);
            *cached.lock() = Some(Arc::clone(&session));
            Ok(session)
        }
    }
}
