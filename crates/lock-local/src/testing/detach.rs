//! Detaching and resuming the locks on the simulated servers.

use std::{sync::Arc, time::Duration};

use lock_core::{
    Error, Key, LockGuard, LossReason, Result,
    backend::{OwnerId, runtime_ended},
    inspect::LockHolder,
};
use tokio::{
    runtime::Handle,
    time::{self, Instant},
};

use crate::testing::{TestBackend, servers::Servers};

impl Servers {
    /// Passes the entry `id` to `owner`, and removes it after `valid_for`. Resuming it gives it another ID.
    pub(super) fn detach(
        self: &Arc<Self>,
        key: &Key,
        id: u64,
        owner: OwnerId,
        valid_for: Duration,
    ) -> Result<()> {
        let runtime = Handle::try_current().map_err(|_| runtime_ended())?;
        let until = Instant::now() + valid_for;
        let mut state = self.lock();
        let entry = state.entries.get_mut(key.as_str()).and_then(|entries| entries.get_mut(&id));
        let entry =
            entry.filter(|entry| entry.is_releasable).ok_or_else(|| Error::lost(LossReason::NotOwner))?;
        entry.holder.id = owner.to_string();
        entry.is_releasable = false;
        entry.detached_until = Some(until);
        let (servers, key) = (Arc::clone(self), key.clone());
        runtime.spawn(async move {
            time::sleep_until(until).await;
            servers.remove_if(&key, id, |_| true);
        });
        Ok(())
    }
}

impl TestBackend {
    pub(super) fn take_over(&self, key: Key, owner: OwnerId) -> Result<LockGuard> {
        let mut state = self.servers.lock();
        let entry = state.entries.get_mut(key.as_str()).and_then(|entries| entries.first_entry());
        // The task that removes an expired entry may not have run yet.
        let entry =
            entry.filter(|entry| entry.get().detached_until.is_none_or(|until| until > Instant::now()));
        LockHolder::check_resumable(entry.as_ref().map(|entry| &entry.get().holder), owner)?;
        let lock = entry.expect("it was just checked").remove().lock;
        *state.resumes.entry(key).or_default() += 1;
        Ok(self.insert(&mut state, lock, |id| {
            OwnerId::parse(&format!("{id:026x}000000")).expect("32 digits").resuming(owner).to_string()
        }))
    }
}
