//! HTTP clients that alternate between both instances and retry until they get a definite response.

use std::net::SocketAddr;

use anyhow::{Result, bail};
use axum::http::{Request, header::CONTENT_TYPE};
use http_body_util::BodyExt;
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use tokio::task::JoinSet;

/// How many buyers compete for each order.
const BUYERS: usize = 200;

/// The buyers compete for orders 1 through `ORDERS`.
pub(crate) const ORDERS: usize = 10;

/// An order, and the buyer who has it.
pub(crate) type Sale = (i64, String);

/// A client for both instances. Clones share their connections.
#[derive(Clone)]
pub(crate) struct Buyers {
    client: Client<HttpConnector, String>,
    instances: [SocketAddr; 2],
}

impl Buyers {
    pub(crate) fn new(instances: [SocketAddr; 2]) -> Self {
        Self { client: Client::builder(TokioExecutor::new()).build_http(), instances }
    }

    /// Sends `form` to one instance. Returns the response's status and body.
    pub(crate) async fn post(&self, instance: usize, path: &str, form: String) -> Result<(u16, String)> {
        let request = Request::post(format!("http://{}{path}", self.instances[instance]))
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(form)?;
        let (head, body) = self.client.request(request).await?.into_parts();
        let text = body.collect().await?.to_bytes();
        Ok((head.status.as_u16(), String::from_utf8_lossy(&text).into_owned()))
    }

    /// Tries to buy `order`, starting at instance `first`, until the result is definite. Returns whether `buyer` won.
    pub(crate) async fn buy_with_retries(&self, first: usize, order: usize, buyer: &str) -> Result<bool> {
        for attempt in first.. {
            match self.post(attempt % 2, &format!("/orders/{order}/buy"), format!("buyer={buyer}")).await {
                Ok((200, _)) => return Ok(true),
                Ok((409, _)) => return Ok(false),
                // Retry, because the lock was busy or lost, or the instance has exited.
                Ok((503, _)) | Err(_) => {}
                Ok((status, text)) => bail!("{buyer} received status {status}: {text}"),
            }
        }
        unreachable!("the number of attempts is unbounded")
    }

    /// Has every buyer try to buy every order, using both instances. Returns the purchases that were confirmed.
    pub(crate) async fn buy_all(self) -> Result<Vec<Sale>> {
        let mut tasks = JoinSet::new();
        for number in 0..BUYERS {
            let buyers = self.clone();
            tasks.spawn(async move {
                let buyer = format!("buyer-{number}");
                let mut purchases = Vec::new();
                for offset in 0..ORDERS {
                    let order = (number + offset) % ORDERS + 1;
                    if buyers.buy_with_retries(number / ORDERS + offset, order, &buyer).await? {
                        purchases.push((i64::try_from(order)?, buyer.clone()));
                    }
                }
                anyhow::Ok(purchases)
            });
        }
        let confirmed = tasks.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        let mut confirmed: Vec<_> = confirmed.into_iter().flatten().collect();
        confirmed.sort();
        Ok(confirmed)
    }
}
