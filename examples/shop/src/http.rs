//! The HTTP routes and responses.

use std::sync::Arc;

use axum::{
    Form, Router,
    extract::{Path, State},
    http::{StatusCode, header::RETRY_AFTER},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use metrics_exporter_prometheus::PrometheusHandle;
use serde::Deserialize;
use tracing::warn;

use crate::shop::{Outcome, Shop};

const MAX_NAME_LENGTH: usize = 100;

pub(crate) fn router(shop: Arc<Shop>, exporter: PrometheusHandle) -> Router {
    Router::new()
        .route("/orders/{id}/buy", post(buy))
        .with_state(shop)
        .route("/metrics", get(async move || exporter.render()))
        // The health check doesn't query PostgreSQL, because restarting this process would not fix a database outage.
        .route("/healthz", get(async || "ok\n"))
}

/// The request body. axum rejects invalid input with a response that explains the problem.
#[derive(Deserialize)]
struct Purchase {
    buyer: Buyer,
}

async fn buy(State(shop): State<Arc<Shop>>, Path(id): Path<i64>, Form(purchase): Form<Purchase>) -> Response {
    match shop.buy(id, &purchase.buyer.0).await {
        Ok(outcome) => outcome.into_response(),
        Err(error) => {
            warn!(id, "purchase failed; asking the buyer to retry: {error:#}");
            (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")], "try again\n").into_response()
        }
    }
}

impl IntoResponse for Outcome {
    fn into_response(self) -> Response {
        match self {
            Self::SoldToYou => (StatusCode::OK, "sold to you\n"),
            Self::SoldToOtherBuyer => (StatusCode::CONFLICT, "sold to somebody else\n"),
            Self::NoSuchOrder => (StatusCode::NOT_FOUND, "there is no such order\n"),
        }
        .into_response()
    }
}

/// The buyer's name. In a real service, this would come from authentication.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Buyer(String);

impl TryFrom<String> for Buyer {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let is_name =
            (1..=MAX_NAME_LENGTH).contains(&name.chars().count()) && !name.contains(char::is_control);
        is_name.then_some(Self(name)).ok_or_else(|| {
            format!("buyer must be a name of 1 to {MAX_NAME_LENGTH} characters, without control characters")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Buyer, MAX_NAME_LENGTH};

    #[test]
    fn buyer_names_are_validated() {
        let fits = |name: &str| Buyer::try_from(name.to_owned()).is_ok();
        assert!(fits("Zoë") && fits(&"买".repeat(MAX_NAME_LENGTH)));
        assert!(!fits("") && !fits("a\0") && !fits(&"a".repeat(MAX_NAME_LENGTH + 1)));
    }
}
