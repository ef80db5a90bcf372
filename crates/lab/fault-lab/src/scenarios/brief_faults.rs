//! Faults that are too short for a lease to expire, and after which a busy locker must return to normal.

use std::{net::TcpListener, time::Duration};

use anyhow::{Result, bail};
use serde_json::json;
use test_cluster::{self as servers, Server};
use zookeeper_client::Permission;

use super::FaultSpec;
use crate::{
    backend::Backend::{self, Etcd, Kube, Mysql, Postgres, Redlock, S3, Setnx, Zk},
    lab::{
        Agent, Lab,
        accounts::{self, call_etcd, run_on_redis, set_zookeeper_acl},
        recovery::{self, AFFECTED_KEY},
    },
};

const SERVERS: &[Backend] = &[Setnx, Redlock, Etcd, Zk, Postgres, Mysql, Kube, S3];
const DATABASES: &[Backend] = &[Postgres, Mysql];

pub(super) const FAULTS: &[FaultSpec] = &[
    FaultSpec::custom(84, "busy locker: a stall", SERVERS, stall).busy(),
    FaultSpec::custom(85, "busy locker: refused connections", SERVERS, refused_connections).busy(),
    FaultSpec::custom(
        86,
        "busy locker: a revoked permission",
        &[Setnx, Redlock, Etcd, Zk, Postgres, Mysql, Kube],
        revoked_permission,
    )
    .busy(),
    FaultSpec::custom(
        87,
        "busy locker: a rejected login",
        &[Setnx, Redlock, Etcd, Postgres, Mysql],
        rejected_login,
    )
    .busy(),
    FaultSpec::custom(88, "busy locker: read-only mode", &[Setnx, Postgres, Mysql], read_only).busy(),
    FaultSpec::custom(
        89,
        "busy locker: a full server",
        &[Setnx, Redlock, Etcd, Postgres, Mysql],
        full_server,
    )
    .busy(),
    FaultSpec::custom(90, "busy locker: a blocked row", DATABASES, blocked_row).busy(),
    FaultSpec::custom(91, "busy locker: a backup's table lock", DATABASES, table_lock).busy(),
];

/// How long a fault lasts. This is longer than a round of renewals, and than the retries of a rejected call.
const SECONDS: u64 = 4;

/// Runs the check with a fault that `set_fault` turns on and off.
fn switch(lab: &Lab<'_>, set_fault: impl Fn(&Agent, bool) -> Result<()>) -> Result<()> {
    switch_for(lab, SECONDS, set_fault)
}

/// Like [`switch`], for a fault that cuts the client off. On ZooKeeper, a lock doesn't survive that for as long.
fn cut_off(lab: &Lab<'_>, set_fault: impl Fn(&Agent, bool) -> Result<()>) -> Result<()> {
    switch_for(lab, if lab.backend == Zk { SECONDS - 1 } else { SECONDS }, set_fault)
}

fn switch_for(lab: &Lab<'_>, seconds: u64, set_fault: impl Fn(&Agent, bool) -> Result<()>) -> Result<()> {
    recovery::check(lab, |client| {
        set_fault(client, true)?;
        lab.sleep(Duration::from_secs(seconds));
        set_fault(client, false)
    })
}

/// Runs `statements` as the database's administrator.
fn sql(lab: &Lab<'_>, statements: &str) -> Result<()> {
    match lab.backend {
        Postgres => lab.servers.get::<servers::Postgres>()?.sql(statements).map(drop),
        _ => lab.servers.get::<servers::Mysql>()?.sql(statements).map(drop),
    }
}

fn stall(lab: &Lab<'_>) -> Result<()> {
    cut_off(lab, |_, is_on| {
        lab.servers.servers().into_iter().try_for_each(if is_on { Server::pause } else { Server::resume })
    })
}

fn refused_connections(lab: &Lab<'_>) -> Result<()> {
    cut_off(lab, |client, is_on| {
        client.process.proxies.iter().for_each(|proxy| proxy.reject_connections(is_on));
        if is_on {
            client.reset();
        }
        Ok(())
    })
}

fn revoked_permission(lab: &Lab<'_>) -> Result<()> {
    let servers = lab.servers;
    switch(lab, |_, is_on| match (lab.backend, is_on) {
        (Setnx | Redlock, true) => run_on_redis(servers, "ACL SETUSER clerk -eval -evalsha"),
        (Setnx | Redlock, false) => run_on_redis(servers, "ACL SETUSER clerk +eval +evalsha"),
        (Etcd, true) => call_etcd(servers, "auth/user/revoke", &json!({ "name": "clerk", "role": "locks" })),
        (Etcd, false) => call_etcd(servers, "auth/user/grant", &json!({ "user": "clerk", "role": "locks" })),
        (Zk, true) => set_zookeeper_acl(servers, Permission::READ),
        (Zk, false) => set_zookeeper_acl(servers, Permission::CREATE | Permission::DELETE | Permission::READ),
        (Postgres | Mysql, true) => sql(lab, "REVOKE ALL ON lock_lease FROM app"),
        (Postgres, false) => accounts::grant_on_postgres(servers.get()?),
        (Mysql, false) => accounts::grant_on_mysql(servers.get()?),
        (Kube, true) => {
            servers.get::<servers::Kube>()?.kubectl(&["delete", "rolebinding", "billing-locks"]).map(drop)
        }
        (Kube, false) => accounts::grant_on_kube(servers.get()?),
        (other, _) => bail!("this fault doesn't apply to {other}"),
    })
}

fn rejected_login(lab: &Lab<'_>) -> Result<()> {
    switch(lab, |client, is_on| {
        let password = if is_on { "other" } else { "secret" };
        match lab.backend {
            Setnx | Redlock => {
                run_on_redis(lab.servers, &format!("ACL SETUSER clerk resetpass >{password}"))?
            }
            Etcd => call_etcd(
                lab.servers,
                "auth/user/changepw",
                &json!({ "name": "clerk", "password": password }),
            )?,
            Postgres => sql(lab, if is_on { "ALTER ROLE app NOLOGIN" } else { "ALTER ROLE app LOGIN" })?,
            _ => sql(lab, &format!("ALTER USER app IDENTIFIED BY '{password}'"))?,
        }
        if is_on {
            client.reset();
        }
        Ok(())
    })
}

fn read_only(lab: &Lab<'_>) -> Result<()> {
    // This never responds, so a replica of it keeps its data.
    let primary = TcpListener::bind("127.0.0.1:0")?;
    switch(lab, |_, is_on| match lab.backend {
        Setnx if is_on => lab.servers.redis(0).follow(primary.local_addr()?.port()),
        // A promoted server only grants locks after its recovery pause.
        Setnx => lab.servers.redis(0).promote().map(|()| lab.sleep(lab.ttl)),
        Postgres => {
            sql(lab, &format!("ALTER SYSTEM SET default_transaction_read_only = {is_on}"))?;
            sql(lab, "SELECT pg_reload_conf()")
        }
        _ => sql(lab, &format!("SET GLOBAL read_only = {is_on}")),
    })
}

/// Redis is out of memory, etcd is out of space, and a database has no connection left for the client.
fn full_server(lab: &Lab<'_>) -> Result<()> {
    switch(lab, |client, is_on| {
        let limit = u8::from(is_on);
        match lab.backend {
            Setnx | Redlock => return run_on_redis(lab.servers, &format!("CONFIG SET maxmemory {limit}")),
            Etcd => {
                let action = if is_on { "ACTIVATE" } else { "DEACTIVATE" };
                let alarm = json!({ "action": action, "memberID": "1", "alarm": "NOSPACE" });
                return call_etcd(lab.servers, "maintenance/alarm", &alarm);
            }
            // The other client has the account's only connection.
            Postgres => sql(lab, &format!("ALTER ROLE app CONNECTION LIMIT {}", if is_on { 1 } else { -1 }))?,
            _ => sql(lab, &format!("ALTER USER app WITH MAX_USER_CONNECTIONS {limit}"))?,
        }
        if is_on {
            client.reset();
        }
        Ok(())
    })
}

/// An operator deletes the row of one lock, and doesn't commit for longer than its lease.
fn blocked_row(lab: &Lab<'_>) -> Result<()> {
    let seconds = lab.ttl.as_secs() + 1;
    let statements = match lab.backend {
        Postgres => {
            format!("DELETE FROM lock_lease WHERE name = 'lock:{AFFECTED_KEY}'; SELECT pg_sleep({seconds})")
        }
        // A condition on the name would lock every row that the statement scans.
        _ => format!(
            "SELECT id INTO @id FROM lock_lease WHERE name = 'lock {AFFECTED_KEY}';
             DELETE FROM lock_lease WHERE id = @id; DO SLEEP({seconds})"
        ),
    };
    recovery::check(lab, |_| sql(lab, &format!("BEGIN; {statements}; ROLLBACK")))
}

fn table_lock(lab: &Lab<'_>) -> Result<()> {
    let statements = match lab.backend {
        Postgres => format!("LOCK TABLE lock_lease IN SHARE MODE; SELECT pg_sleep({SECONDS})"),
        _ => format!("FLUSH TABLES WITH READ LOCK; DO SLEEP({SECONDS})"),
    };
    recovery::check(lab, |_| sql(lab, &statements))
}
