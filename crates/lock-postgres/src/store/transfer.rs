//! Replaces the owner of a held lock, to detach or resume it.

use std::time::Duration;

use lock_core::{
    __private::GatedServer,
    FencingToken, Result,
    backend::{AcquireReply, Claim, Effect},
};

use crate::{
    client::{Response, connection::Param},
    protocol::lineage::source,
    store::PostgresStore,
};

impl PostgresStore {
    pub(super) async fn transfer_claim(&self, from: &Claim, to: &Claim) -> Result<AcquireReply> {
        let is_grant = to.token().is_none();
        if is_grant {
            self.server.require_checked_table().await?;
            self.server.enter_gate().await?;
        }
        let statement = if is_grant { &self.statements.resume } else { &self.statements.detach };
        let params = [
            Param::Text(self.prefix.name(from.key())),
            Param::Text(from.owner().to_string()),
            Param::Text(from.token().map_or(0, FencingToken::get).to_string()),
            Param::Text(to.owner().to_string()),
            Param::Int(i32::try_from(to.ttl().as_millis()).expect("at most a day")),
        ];
        let finish_acquire = to.begin_acquire();
        let Response { rows, resent } = self.server.query(statement, params).await?;
        let effect = if resent { Effect::Possible } else { Effect::None };
        finish_acquire(effect);
        let Some(row) = rows.first() else {
            return Ok(AcquireReply::Busy { free_in: Duration::ZERO, effect });
        };
        if is_grant && !self.server.accepts_grant(source(row.get(1), row)).await? {
            return Err(self.server.gate().unknown_source());
        }
        let token = FencingToken::new(row.get::<_, i64>(0).cast_unsigned());
        Ok(AcquireReply::Granted { token, ttl: to.ttl() })
    }
}
