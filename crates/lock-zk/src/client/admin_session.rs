//! The session for inspection, evictions and migrations. It holds no locks.

use std::{pin::pin, sync::Arc, time::Duration};

use lock_core::{
    __private::{Progress, on_timeout_restart},
    Result,
    backend::SharedAttempt,
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::Instant};

use crate::client::{Ensemble, session::Session};

/// A session that is opened on first use, and renewed by each operation.
pub(crate) struct AdminSession {
    cached: Arc<Mutex<Option<Arc<Session>>>>,
    /// If callers took turns instead, each could time out halfway through the handshake, and none would finish it.
    opening: SharedAttempt<Arc<Session>>,
    /// Reports each step of the handshake, which has its own time limit.
    progress: Arc<Progress>,
}

impl AdminSession {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self {
            cached: Arc::default(),
            opening: SharedAttempt::new(runtime),
            progress: Arc::new(Progress::new(Duration::ZERO)),
        }
    }

    pub(crate) async fn get(&self, ensemble: &Arc<Ensemble>) -> Result<Arc<Session>> {
        let cached = || self.cached.lock().clone().filter(|session| session.is_valid());
        self.progress.follow(pin!(self.opening.run(cached, || self.open(Arc::clone(ensemble))))).await
    }

    fn open(&self, ensemble: Arc<Ensemble>) -> impl Future<Output = Result<Arc<Session>>> + use<> {
        let (cached, progress) = (Arc::clone(&self.cached), Arc::clone(&self.progress));
        async move {
            let report_progress = || progress.report(Instant::now());
            let session =
                Arc::new(on_timeout_restart(pin!(Session::open(&ensemble)), report_progress).await?);
            *cached.lock() = Some(Arc::clone(&session));
            Ok(session)
        }
    }
}
