//! The sales logic. Each order gets one buyer, even if the instance that is selling it crashes or stalls.

use std::time::Duration;

use anyhow::{Context, Result};
use lock_any::{AnyLocker, FencingToken};
use tokio::time;
use tracing::{info, instrument, warn};

use crate::orders::Orders;

/// How long a request waits for the order's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for a sale, including the database queries and the payment.
const SALE_TIMEOUT: Duration = Duration::from_secs(10);

/// An upper bound for a whole request: the wait, the sale, and the lock requests, which time out after a few seconds.
pub(crate) const MAX_REQUEST_TIME: Duration = Duration::from_secs(20);

pub(crate) struct Shop {
    pub(crate) locks: AnyLocker,
    pub(crate) orders: Orders,
    /// How long the simulated call to a payment provider takes.
    pub(crate) payment_duration: Duration,
}

/// The result of a purchase. It is final, so a retry returns the same result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    SoldToYou,
    SoldToOtherBuyer,
    NoSuchOrder,
}

impl Shop {
    /// Sells order `id` to `buyer` if it is still available. This is idempotent.
    ///
    /// After an error, the outcome is unknown. The order may have been sold to this buyer, who must retry to find out.
    #[instrument(skip(self))]
    pub(crate) async fn buy(&self, id: i64, buyer: &str) -> Result<Outcome> {
        Ok(match self.sell(id, Some(buyer)).await? {
            Some(owner) if owner == buyer => Outcome::SoldToYou,
            Some(_) => Outcome::SoldToOtherBuyer,
            None => Outcome::NoSuchOrder,
        })
    }

    /// Periodically finishes sales that were abandoned because an instance crashed or the buyer disconnected. The buyer
    /// may already have paid.
    pub(crate) async fn finish_sales(&self) {
        loop {
            time::sleep(SALE_TIMEOUT).await;
            let unfinished = self.orders.unfinished().await.unwrap_or_else(|error| {
                warn!("cannot list unfinished sales: {error:#}");
                Vec::new()
            });
            for id in unfinished {
                if let Err(error) = self.sell(id, None).await {
                    warn!(id, "cannot finish the sale; will retry: {error:#}");
                }
            }
        }
    }

    /// Sells order `id` to `buyer`, or finishes a sale that has already started. Returns the order's owner.
    async fn sell(&self, id: i64, buyer: Option<&str>) -> Result<Option<String>> {
        let guard = self.locks.lock_timeout(format!("orders/{id}"), LOCK_TIMEOUT).await?;
        // If the lock is lost or the timeout expires, the future is cancelled at its next await point. The next
        // holder of the lock then finishes the sale.
        guard
            .run_and_release(async |guard| {
                let sale = self.sell_fenced(id, buyer, guard.fencing_token());
                time::timeout(SALE_TIMEOUT, sale).await.context("the sale timed out")?
            })
            .await
    }

    async fn sell_fenced(&self, id: i64, buyer: Option<&str>, token: FencingToken) -> Result<Option<String>> {
        let Some(order) = self.orders.begin(id, buyer, token).await? else { return Ok(None) };
        if !order.is_sold {
            // Continue with the stored buyer, because an instance that crashed may already have charged them.
            self.charge(id, &order.buyer).await;
            self.orders.finish(id, token).await?;
            info!(to = order.buyer, "sold");
        }
        Ok(Some(order.buyer))
    }

    /// Simulates the payment.
    ///
    /// The charge is repeated after a crash, so send a real provider an idempotency key. Build it from the order ID and
    /// the fencing token that assigned the buyer, and store that token in its own column. The order ID is not enough:
    /// if a payment is declined, you would remove the buyer in a fenced write, and the provider would then replay the
    /// same decline for the next buyer.
    #[instrument(skip(self))]
    async fn charge(&self, id: i64, buyer: &str) {
        time::sleep(self.payment_duration).await;
        info!("charged"); // the tests count these
    }
}
