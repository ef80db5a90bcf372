//! Renews leases in batches.

use lock_core::{
    __private::GatedServer,
    Error, Result,
    backend::{Claim, Renewal},
};

use crate::{
    client::batch::ClaimResponse,
    error::is_lock_timeout,
    store::{Mode, PostgresStore, has_token},
};

impl PostgresStore {
    /// Renews the exclusive locks and the shared ones, and returns the results in the order of `claims`.
    pub(super) async fn renew_claims(&self, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        self.server.before_renewal().await;
        let (readers, writers): (Vec<&Claim>, Vec<&Claim>) =
            claims.iter().partition(|claim| claim.is_shared());
        let (writers, readers) = tokio::join!(
            self.renew_batch(&self.exclusive, &writers),
            self.renew_batch(&self.shared, &readers)
        );
        let (mut writers, mut readers) = (writers.into_iter(), readers.into_iter());
        claims
            .iter()
            .filter_map(|claim| if claim.is_shared() { readers.next() } else { writers.next() })
            .collect()
    }

    /// Renews claims that are all in `mode`, and returns their results in order.
    async fn renew_batch(&self, mode: &Mode, claims: &[&Claim]) -> Vec<Result<Renewal>> {
        match self.extend(mode, claims).await {
            Err(error) if is_lock_timeout(&error) && claims.len() > 1 => {
                self.extend_unblocked(mode, claims, &error).await
            }
            result => result.map(|renewals| renewals.into_iter().map(Ok).collect()),
        }
        .unwrap_or_else(|error| vec![Err(error); claims.len()])
    }

    /// Like [`extend`](Self::extend), but returns `error` for the claims whose rows another transaction has locked.
    async fn extend_unblocked(
        &self,
        mode: &Mode,
        claims: &[&Claim],
        error: &Error,
    ) -> Result<Vec<Result<Renewal>>> {
        let args: Vec<_> = claims.iter().map(|claim| self.claim_args(claim)).collect();
        let responses = self.blocked.send_all(&args).await?;
        let is_blocked = |index: usize| responses[index].row == Some(true);
        let unblocked: Vec<&Claim> =
            (0..claims.len()).filter(|index| !is_blocked(*index)).map(|index| claims[index]).collect();
        let mut renewals = self.extend(mode, &unblocked).await?.into_iter();
        let result =
            |index| if is_blocked(index) { None } else { renewals.next() }.ok_or_else(|| error.clone());
        Ok((0..claims.len()).map(result).collect())
    }

    async fn extend(&self, mode: &Mode, claims: &[&Claim]) -> Result<Vec<Renewal>> {
        if claims.is_empty() {
            return Ok(Vec::new());
        }
        let args: Vec<_> = claims.iter().map(|claim| self.claim_args(claim)).collect();
        let responses = mode.renewals.send_all(&args).await?;
        if responses.iter().any(|response| response.row.is_none()) {
            self.server.report_missing_lease();
        }
        let to_renewal = |(response, claim): (ClaimResponse<Option<i64>>, &&Claim)| {
            Renewal::of(has_token(claim, response.row.flatten()), claim.ttl())
        };
        Ok(responses.into_iter().zip(claims).map(to_renewal).collect())
    }
}
