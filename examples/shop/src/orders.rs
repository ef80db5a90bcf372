//! Stores orders in PostgreSQL. Every write starts with `lock_fence`, which rejects a caller that has lost its lock.
//!
//! If the locks are on another server, `lock_fence` is not available, so a stale holder can still write. The updates
//! are conditional to make that safe: an order keeps its first buyer, and is only sold once.

use std::time::Duration;

use anyhow::{Context, Result};
use deadpool_postgres::{Manager, Pool};
use lock_any::{AnyLocker, FencingToken};
use tokio_postgres::{
    Config, NoTls, Row,
    types::{ToSql, Type},
};

const SCHEMA: &str = include_str!("schema.sql");

/// How long PostgreSQL can be unresponsive before a connection is considered dead.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);

/// A cancelled caller leaves its statement running on the connection, where it blocks the next caller. To limit that,
/// statements have a timeout that is shorter than the timeout for a sale.
const BEGIN_TRANSACTION: &str = "BEGIN; SET LOCAL statement_timeout = '5s'";

/// Fails if the order's lock was lost. Otherwise, no other client can acquire the lock until the transaction ends.
const FENCE: &str = "SELECT lock_fence('orders/' || $1, $2, 'shop')";

/// Assigns the order to the buyer, unless it already has one.
const BEGIN: &str = "UPDATE orders SET buyer = COALESCE(buyer, $2)
    WHERE id = $1 AND COALESCE(buyer, $2) IS NOT NULL RETURNING buyer, sold";

/// Records the sale. Does nothing if the order is already sold.
const FINISH: &str = "WITH sold AS (
        UPDATE orders SET sold = true WHERE id = $1 AND NOT sold RETURNING id, buyer
    ) INSERT INTO sales (order_id, buyer) SELECT id, buyer FROM sold";

pub(crate) struct Orders {
    pool: Pool,
    /// Whether the locks are in this database.
    is_fenced: bool,
}

/// An order that has been assigned to a buyer.
pub(crate) struct Order {
    pub(crate) buyer: String,
    pub(crate) is_sold: bool,
}

impl Orders {
    /// Connects and creates any missing tables. This uses a lock, because instances can start concurrently.
    pub(crate) async fn connect(database: &str, locks: &AnyLocker, is_fenced: bool) -> Result<Self> {
        let mut config: Config = database.parse().context("DATABASE_URL is not a valid PostgreSQL URL")?;
        config.connect_timeout(NETWORK_TIMEOUT).tcp_user_timeout(NETWORK_TIMEOUT);
        config.keepalives_idle(NETWORK_TIMEOUT).keepalives_interval(NETWORK_TIMEOUT);
        let pool = Pool::builder(Manager::new(config, NoTls)).build()?;
        let client = pool.get().await.context("cannot connect to PostgreSQL")?;
        let guard = locks.lock("schema").await?;
        let result = guard.run(client.batch_execute(SCHEMA)).await;
        guard.release().await?; // release before returning an error, because the process will exit
        result?.context("cannot create the tables")?;
        Ok(Self { pool, is_fenced })
    }

    /// Returns the orders whose sale has started but not finished.
    pub(crate) async fn unfinished(&self) -> Result<Vec<i64>> {
        let rows = self.run(None, "SELECT id FROM orders WHERE buyer IS NOT NULL AND NOT sold", &[]).await?;
        Ok(rows.iter().map(|order| order.get("id")).collect())
    }

    /// Assigns order `id` to `buyer` unless it already has one, and returns it. Returns `None` if it doesn't exist.
    pub(crate) async fn begin(
        &self,
        id: i64,
        buyer: Option<&str>,
        token: FencingToken,
    ) -> Result<Option<Order>> {
        let rows = self.run(Some((id, token)), BEGIN, &[(&id, Type::INT8), (&buyer, Type::TEXT)]).await?;
        Ok(rows.first().map(|row| Order { buyer: row.get("buyer"), is_sold: row.get("sold") }))
    }

    /// Marks order `id` as sold.
    pub(crate) async fn finish(&self, id: i64, token: FencingToken) -> Result<()> {
        self.run(Some((id, token)), FINISH, &[(&id, Type::INT8)]).await.map(drop)
    }

    /// Runs a statement in its own transaction. For a write, pass the order and the fencing token as `lock`.
    ///
    /// A pooler such as PgBouncer can run each transaction on a different connection, so this uses no session settings
    /// or prepared statements. The statements are pipelined, so that the transaction doesn't stay open if this process
    /// is paused.
    async fn run(
        &self,
        lock: Option<(i64, FencingToken)>,
        statement: &str,
        parameters: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<Vec<Row>> {
        let client = self.pool.get().await?;
        let fence = async {
            if let Some((id, token)) = lock.filter(|_| self.is_fenced) {
                let lock = [(&id as _, Type::INT8), (&i64::from(token) as _, Type::INT8)];
                client.query_typed(FENCE, &lock).await?;
            }
            Ok::<_, tokio_postgres::Error>(())
        };
        let (begin_result, fence_result, rows, commit_result) = tokio::join!(
            biased;
            client.batch_execute(BEGIN_TRANSACTION),
            fence,
            client.query_typed(statement, parameters),
            client.batch_execute("COMMIT"),
        );
        begin_result?;
        fence_result?;
        let rows = rows?;
        commit_result?;
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use lock_any::{Address, Options};
    use lock_local::LocalLocker;
    use test_cluster::Postgres;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn fence_rejects_writes_from_a_stale_holder() -> Result<()> {
        let postgres = Postgres::start()?;
        let locks = Address::new(&postgres.url())?.connect(Options::default().with_prefix("shop")).await?;
        let orders = Orders::connect(&postgres.url(), &locks, true).await?;
        let guard = locks.lock("orders/1").await?;
        let stale = guard.fencing_token();
        orders.begin(1, Some("anna"), stale).await?;
        guard.release().await?;
        let guard = locks.lock("orders/1").await?;
        let newer = guard.fencing_token();
        let order = orders.begin(1, Some("bela"), newer).await?.context("order 1 should exist")?;
        assert_eq!(order.buyer, "anna");
        assert!(
            orders.finish(1, stale).await.is_err() && orders.begin(1, Some("anna"), stale).await.is_err()
        );
        orders.finish(1, newer).await?;
        Ok(guard.release().await?)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unfenced_stale_holder_cannot_sell_an_order_twice() -> Result<()> {
        let postgres = Postgres::start()?;
        let orders = Orders::connect(&postgres.url(), &AnyLocker::from(LocalLocker::new()), false).await?;
        let [stale, newer] = [1, 2].map(FencingToken::new);
        for (buyer, token) in [("anna", stale), ("bela", newer), ("zoe", stale)] {
            let order = orders.begin(1, Some(buyer), token).await?.context("order 1 should exist")?;
            assert_eq!(order.buyer, "anna");
        }
        orders.finish(1, newer).await?;
        orders.finish(1, stale).await?;
        assert_eq!(postgres.sql("SELECT * FROM sales")?, "1|anna");
        Ok(())
    }
}
