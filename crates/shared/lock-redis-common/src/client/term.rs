//! Proves to a server that it is still the primary, which renews its term; see `check_server.lua`.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{FutureExt, future::join};
use lock_core::{
    Result,
    backend::{BootInstant, restart_timeout, send_eagerly},
};
use redis::{RedisError, RedisResult, Value};
use tokio::{
    task::unconstrained,
    time::{self, Instant},
};

use crate::{
    client::{Node, SharedNode, connection::Request, gate::ConnectionGate, pool::LiveConnection},
    config::Target,
    error::{connect_error, parse_error},
    protocol::refusal::{Refusal, Sample},
};

/// How long a sample is valid. `check_server.lua` has the same value.
const TERM: Duration = Duration::from_secs(3);

/// How long `WAIT` may block the connection, and how often the acknowledgments are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long before the end of the term a client looks for the primary. Until then, it waits for the replicas, which
/// acknowledge once per second even if the user isn't allowed to run `WAIT`.
const LOOKUP_TIME: Duration = Duration::from_millis(400);

/// A request is sent again with the proof, after the proof, and if it is then asked for the next one.
const MAX_RESENDS: u8 = 3;

/// With a short TTL, a caller gives up before the sample expires, because its timeout can't restart forever.
const MAX_TIMEOUT_RESTARTS: u8 = 10;

/// What has led a new connection to a server.
#[derive(Clone, Copy)]
pub(super) enum Witness {
    Address,
    #[cfg(feature = "sentinel")]
    Sentinels,
}

impl Node {
    /// Handles a request that has failed with `error`. If the gate only needs proof, collects it and sends the request
    /// again.
    pub(super) async fn pass_gate(
        &self,
        live: &Arc<LiveConnection>,
        request: Request<'_>,
        mut error: RedisError,
    ) -> RedisResult<Value> {
        let Some(gate) = live.connection.gate() else { return Err(error) };
        let mut has_waited = false;
        for round in 0..MAX_RESENDS {
            let sample = match Refusal::parse(&error) {
                Some(Refusal::Term(sample)) => sample,
                Some(Refusal::Pause { is_new: true, .. }) => {
                    gate.pause_all_buckets(&live.connection);
                    break;
                }
                _ => break,
            };
            // A release can get this error as part of a batch.
            let is_lapsed = sample.term_left.is_zero() && request.script.purpose.is_some();
            if is_lapsed && has_waited {
                break;
            }
            let proof =
                gate.upkeep.run(|| None, || prove(Arc::clone(&self.shared), Arc::clone(live), sample));
            restart_timeout();
            // The first attempt at a proof usually works. The request follows it without waiting for its response,
            // because a slow connection has no time for another round trip before the sample expires.
            if is_lapsed && round > 0 {
                has_waited = true;
                self.wait_for(proof).await;
            } else {
                proof.now_or_never();
            }
            if is_lapsed && live.has_moved.load(Ordering::Relaxed) {
                return Err(parse_error("READONLY the URL leads to another server").expect("it is an error"));
            }
            match live.connection.send(Request { is_unbatched: true, ..request }).await {
                Err(next) => error = next,
                response => return response,
            }
        }
        Err(error)
    }

    /// Waits for `proof`, and keeps the caller's timeout from hiding the server's reason.
    async fn wait_for(&self, proof: impl Future) {
        let mut proof = pin!(proof);
        for _ in 0..MAX_TIMEOUT_RESTARTS {
            let is_done =
                self.timeout(self.shared.connector.request_timeout * 3 / 4, &mut proof).await.is_ok();
            restart_timeout();
            if is_done {
                return;
            }
        }
    }
}

/// Tries to renew the term with `sample`, for as long as that is valid. The first attempt is sent before this returns.
fn prove(
    shared: Arc<SharedNode>,
    live: Arc<LiveConnection>,
    sample: Sample,
) -> impl Future<Output = Result<()>> {
    send_eagerly(unconstrained(async move {
        let gate = live.connection.gate().expect("only a gate asks for proof");
        let look_up_at = Instant::now() + sample.term_left.saturating_sub(LOOKUP_TIME);
        let collect = async {
            // `WAIT` makes the replicas acknowledge now.
            let mut wait = redis::cmd("WAIT");
            wait.arg(sample.online_replicas).arg(POLL_INTERVAL.as_millis().to_string());
            let report = report(&sample, None);
            let (_, first) =
                join(live.connection.query::<Value>(&wait), gate.look(&live.connection, &report)).await;
            if first.is_ok_and(|(_, is_proven)| !is_proven) {
                let look_up = time::sleep_until(look_up_at).then(|()| look_up(&shared, &live, gate, &sample));
                tokio::select! {
                    biased;
                    () = poll_until_proven(&live, gate, &report) => {}
                    Ok(()) = look_up => {}
                }
            }
        };
        let timeout = {
            let _entered = shared.background.enter();
            time::timeout(TERM, collect)
        };
        let _ = timeout.await;
        Ok(())
    }))
}

/// Returns the arguments for `look.lua`.
fn report(sample: &Sample, witness: Option<Witness>) -> [&str; 8] {
    let witness = match witness {
        None => "none",
        Some(Witness::Address) => "address",
        #[cfg(feature = "sentinel")]
        Some(Witness::Sentinels) => "sentinels",
    };
    ["id", &sample.server_id, "time", &sample.time, "offset", &sample.offset, "witness", witness]
}

/// Sends `report` until the server accepts it or fails.
async fn poll_until_proven(live: &LiveConnection, gate: &ConnectionGate, report: &[&str]) {
    loop {
        live.last_response.fetch_max(BootInstant::now().as_nanos(), Ordering::Relaxed);
        // why: Redis has no notification for an acknowledgment.
        time::sleep(POLL_INTERVAL).await;
        if !gate.look(&live.connection, report).await.is_ok_and(|(_, is_proven)| !is_proven) {
            return;
        }
    }
}

/// Opens a new connection to the primary, and reports there what has led to it. If that is another server, retires the
/// current connections.
async fn look_up(
    shared: &SharedNode,
    live: &LiveConnection,
    gate: &ConnectionGate,
    sample: &Sample,
) -> Result<()> {
    let connector = &shared.connector;
    let look = |target: Target| async move {
        let look = async {
            let (connection, witness) = target.connect_with_witness(TERM, shared.ttl).await?;
            Ok((witness, gate.look(&connection, &report(sample, Some(witness))).await?))
        };
        look.await.map_err(|error| connect_error(error, &connector.server))
    };
    let ((witness, (server_id, is_proven)), _) =
        connector.target.log_in(connector.request_timeout, look).await?;
    if server_id != sample.server_id {
        live.has_moved.store(true, Ordering::Relaxed);
        shared.connections.lock().retire_all_if_live(live.id, shared.ttl);
    } else if !is_proven {
        // The replicas may not have caught up yet.
        poll_until_proven(live, gate, &report(sample, Some(witness))).await;
    }
    Ok(())
}
