//! The session in which operators and movers ask their questions: it carries no locks.

use std::sync::Arc;

use lock_core::Result;
use tokio::sync::Mutex;

use crate::client::{Ensemble, session::Session};

/// A session that the first question opens. Each question renews the session.
#[derive(Default)]
pub(crate) struct AskingSession(Mutex<Option<Arc<Session>>>);

impl AskingSession {
    pub(crate) async fn get(&self, ensemble: &Arc<Ensemble>) -> Result<Arc<Session>> {
        let mut kept = self.0.lock().await;
        match &*kept {
            Some(session) if session.is_certain() => Ok(Arc::clone(session)),
            _ => {
                let opened = Arc::new(Session::open(ensemble).await?);
                *kept = Some(Arc::clone(&opened));
                Ok(opened)
            }
        }
    }
}
