//! Keeps the row `%server` up to date, which starts a recovery pause if the server may lack a lease.

use std::{pin::pin, time::Duration};

use lock_core::{
    __private::{GatedServer, Observation, ServerRow, SqlGate, on_timeout_restart},
    ErrorKind, Result,
    backend::{restart_timeout, with_timeout},
};
use tokio::time::Instant;

use crate::{
    client::{Client, connection::Response, origin::Origin, pool::Priority},
    error::{Cause, Failure},
    protocol::server,
};

const MICROS: i64 = 1_000_000;

impl GatedServer for Client {
    fn gate(&self) -> &SqlGate {
        &self.gate
    }

    fn find_primary(&self) -> impl Future<Output = Result<()>> + Send {
        self.pool.find_primary()
    }

    async fn check_server(&self) -> Result<()> {
        let client = self.clone();
        let check = async move {
            let (pool, start) = (&client.pool, Instant::now());
            let update = pin!(update(&client));
            with_timeout(pool.timeout, on_timeout_restart(update, || pool.progress.report(start))).await
        };
        let checked = self.pool.with_progress(self.server_check.run(|| None, || check)).await;
        restart_timeout();
        checked.map_err(|error| error.with_server(self.target().server()))
    }
}

async fn update(client: &Client) -> Result<()> {
    let (mut sql, mut is_new) = (server::read(), false);
    loop {
        let Some((mut seen, is_cluster)) = observe(client.query(sql).await?)? else {
            // A proxy has replaced the server, and only a new login identifies the current one.
            client.pool.find_primary().await?;
            sql = server::read();
            continue;
        };
        if seen.row.is_none() {
            seen.is_lost = has_marker(client).await?;
            is_new = true;
        }
        let Some(row) = client.gate.observe(&seen) else { break };
        let write = server::write(&row, seen.row.map(|stored| stored.id), is_cluster);
        sql = format!("{write};{}", server::read());
    }
    // This comes after the row, or another new client would take a marker for a sign of a loss.
    if is_new {
        for (create, _) in server::MARKERS {
            if let Err(failure) = client.pool.send(create.to_owned(), Priority::Normal).await {
                tracing::debug!(error = %failure.error, "cannot mark the lock table as used");
            }
            restart_timeout();
        }
    }
    Ok(())
}

async fn has_marker(client: &Client) -> Result<bool> {
    for (_, find) in server::MARKERS {
        match client.pool.send(find.to_owned(), Priority::Normal).await {
            Ok(response) if !response.rows.is_empty() => return Ok(true),
            Err(Failure { error, cause })
                if cause != Cause::MissingTable && error.kind() != ErrorKind::Auth =>
            {
                return Err(error);
            }
            _ => restart_timeout(),
        }
    }
    Ok(false)
}

/// Also returns whether the server is a node of a cluster. Returns `None` if it isn't the server of the login.
fn observe(response: Response) -> Result<Option<(Observation, bool)>> {
    let origin = response.origin.clone().expect("a pooled connection has an origin");
    let (now, created, current_id, is_durable, selected, id, text, pause, paused_until): server::Columns =
        response.row()?;
    let (lineage, started) = match &*origin {
        Origin::Cluster { id } => (format!("cluster {id}"), None),
        Origin::Single { server_id, .. } if *server_id != current_id => return Ok(None),
        Origin::Single { server_id, uuid, started } => (format!("{server_id} {uuid}"), Some(*started)),
    };
    let seen = Observation {
        now,
        // The server only shows whole seconds.
        started: (started.unwrap_or(0) + 1).saturating_mul(MICROS),
        // MariaDB takes this from a file, so a change of its owner before a start, or a state transfer, changes it too.
        rebuilt: created
            .filter(|created| started.is_some_and(|started| *created >= started))
            .map(|created| created * MICROS),
        process: format!("{lineage} {}", started.unwrap_or(0)),
        lineage,
        is_durable: is_durable || started.is_none(),
        is_lost: false,
        row: id.map(|id| ServerRow {
            id,
            text: text.unwrap_or_default(),
            pause: Duration::from_micros(pause.unwrap_or(0)),
            paused_until: paused_until.unwrap_or(0),
        }),
        source: origin.source(selected),
    };
    Ok(Some((seen, started.is_none())))
}
