//! The session for inspection, evictions and migrations. It holds no locks.

use std::sync::Arc;

use lock_core::Result;
use tokio::sync::Mutex;

use crate::client::{Ensemble, session::Session};

/// A session that is opened on first use, and renewed by each operation.
#[derive(Default)]
pub(crate) struct AdminSession(Mutex<Option<Arc<Session>>>);

impl AdminSession {
    pub(crate) async fn get(&self, ensemble: &Arc<Ensemble>) -> Result<Arc<Session>> {
        let mut cached = self.0.lock().await;
        match &*cached {
            Some(session) if session.is_valid() => Ok(Arc::clone(session)),
            _ => {
                let opened = Arc::new(Session::open(ensemble).await?);
                *cached = Some(Arc::clone(&opened));
                Ok(opened)
            }
        }
    }
}
