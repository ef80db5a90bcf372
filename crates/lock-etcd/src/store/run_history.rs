//! Stores the run history of a key. It has no lease, so it outlives the session that wrote it.

use std::iter;

use lock_core::{
    Error, ErrorKind, Key, Result,
    backend::{Claim, Effect},
};

use crate::{
    error::Failure,
    protocol::{slot::value, txn},
    store::{EtcdStore, Session, entry::Entry},
};

impl EtcdStore {
    /// Replaces the run history with `text` if `entry` still holds the lock, and returns whether it did.
    pub(super) async fn put_record(
        &self,
        session: &Session,
        claim: &Claim,
        entry: &Entry,
        text: &str,
    ) -> Result<bool> {
        let record = self.prefix.record(claim.key());
        let held = || txn::is_held(&entry.name, entry.created, session.lease);
        let reply = self.transact(|| txn::write_record(&record, held(), text)).await;
        // etcd may detect that its database is full only after it has written the record.
        let may_be_written = reply.result.as_ref().is_err_and(Failure::is_out_of_space);
        let effect = if may_be_written { Effect::Possible } else { reply.effect };
        let response = reply.into_result().map_err(|error| match effect {
            Effect::Possible => error.with_effect(effect),
            _ => error,
        });
        match (response?.succeeded(), effect) {
            (false, Effect::Possible) => {
                let message =
                    "no response arrived while writing the run history; the write may have taken effect";
                Err(Error::new(ErrorKind::Unavailable, message))
            }
            (is_written, _) => Ok(is_written),
        }
    }

    pub(super) async fn get_record(&self, key: &Key) -> Result<Option<String>> {
        let record = self.prefix.record(key);
        let found = self.transact(|| txn::read_all(iter::once(&*record))).await.into_result()?;
        Ok(txn::gets(&found).first().and_then(|found| found.kvs().first()).map(value))
    }
}
