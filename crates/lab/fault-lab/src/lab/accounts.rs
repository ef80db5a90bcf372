//! Creates the restricted account that the manual documents for each backend, on a [`Restricted`] server.
//!
//! [`Restricted`]: super::ServerSetup::Restricted

use std::fs;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use test_cluster::{EtcdCluster, Kube, Minio, Mysql, Postgres, Redis, eventually, logins, minio};
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Permission};

use super::{AgentOptions, HANG_TIMEOUT, Lab, Servers};
use crate::backend::Backend;

/// Creates the account, and returns the options with which a client uses it.
pub(crate) fn create(lab: &Lab<'_>) -> Result<AgentOptions> {
    let servers = lab.servers;
    let mut options = AgentOptions::default();
    match lab.backend {
        Backend::Setnx => on_redis(servers, logins::SETNX_README)?,
        Backend::Redlock => on_redis(servers, logins::REDLOCK_README)?,
        Backend::Etcd => servers.get::<EtcdCluster>()?[0].add_user("clerk", "READWRITE")?,
        Backend::Zk => {
            set_zookeeper_acl(servers, Permission::CREATE | Permission::DELETE | Permission::READ)?
        }
        Backend::Postgres => options.parameters = on_postgres(servers.get()?)?,
        Backend::Mysql => on_mysql(servers.get()?)?,
        Backend::Kube => options.parameters = on_kube(servers.get()?)?,
        Backend::S3 => options = on_minio(servers.get()?)?,
        other => bail!("{other} has no accounts"),
    }
    Ok(options)
}

/// Sends `command` to every Redis server. Its words are separated by spaces.
pub(crate) fn run_on_redis(servers: &Servers, command: &str) -> Result<()> {
    let words: Vec<&str> = command.split(' ').collect();
    servers.get::<Vec<Redis>>()?.iter().try_for_each(|redis| redis.command(&words).map(drop))
}

fn on_redis(servers: &Servers, readme: &str) -> Result<()> {
    run_on_redis(servers, &format!("ACL SETUSER {}", logins::redis_user(readme, "lock")))
}

/// Sends a request to etcd's JSON gateway as root.
pub(crate) fn call_etcd(servers: &Servers, path: &str, body: &Value) -> Result<()> {
    servers.get::<EtcdCluster>()?[0].call(&format!("/v3/{path}"), &body.to_string()).map(drop)
}

/// Creates the prefix node if it is missing, and gives the account `permissions` and the right to change them.
pub(crate) fn set_zookeeper_acl(servers: &Servers, permissions: Permission) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let connector = Client::connector().with_auth("digest", b"clerk:secret");
        let client = connector.connect(&servers.at(0).address().to_string()).await?;
        client.mkdir("/lock", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
        client.set_acl("/lock", &[Acl::new(permissions | Permission::ADMIN, AuthId::authed())], None).await?;
        Ok(())
    })
}

/// Returns the URL's parameters. The administrator's search path is for
/// [`leftovers`](super::servers::LockCluster::leftovers).
fn on_postgres(server: &Postgres) -> Result<String> {
    server.sql(&lock_postgres::setup_sql("locks"))?;
    server.sql(
        "ALTER ROLE postgres SET search_path = locks;
         REVOKE CREATE ON SCHEMA public FROM PUBLIC; CREATE ROLE app LOGIN",
    )?;
    grant_on_postgres(server)?;
    Ok("?schema=locks".to_owned())
}

pub(crate) fn grant_on_postgres(server: &Postgres) -> Result<()> {
    let commands = documented_permissions(include_str!("../../../../lock-postgres/README.md"))?;
    let grants: Vec<&str> = commands.split('\'').filter(|part| part.starts_with("GRANT ")).collect();
    server.sql(&grants.join(";")).map(drop)
}

fn on_mysql(server: &Mysql) -> Result<()> {
    server.sql(lock_mysql::SETUP_SQL)?;
    // The server only counts the connections of an account that has a limit.
    server.sql("CREATE USER app IDENTIFIED BY 'secret' WITH MAX_USER_CONNECTIONS 1000")?;
    grant_on_mysql(server)
}

pub(crate) fn grant_on_mysql(server: &Mysql) -> Result<()> {
    server.sql(documented_permissions(include_str!("../../../../lock-mysql/README.md"))?).map(drop)
}

/// Returns the URL's parameters.
fn on_kube(kube: &Kube) -> Result<String> {
    grant_on_kube(kube)?;
    let token_file = kube.ca_file().with_file_name("billing-token");
    fs::write(&token_file, kube.kubectl(&["create", "token", "billing"])?)?;
    Ok(format!("?ca={}&token-file={}", kube.ca_file().display(), token_file.display()))
}

pub(crate) fn grant_on_kube(kube: &Kube) -> Result<()> {
    kube.kubectl(&[
        "apply",
        "-f",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../lock-kube/manifests/role.yaml"),
    ])?;
    eventually("the Role to take effect", HANG_TIMEOUT, || {
        kube.kubectl(&["auth", "can-i", "update", "leases", "--as=system:serviceaccount:default:billing"])
            .map(drop)
    })
}

/// Returns options with temporary credentials under the documented policy.
fn on_minio(server: &Minio) -> Result<AgentOptions> {
    let policy = minio::documented_policy()?;
    let environment = server.assume_role(policy)?.map(|(name, value)| (name, value.into())).into();
    Ok(AgentOptions { environment, ..AgentOptions::default() })
}

/// Returns the first code block under the heading "Permissions".
fn documented_permissions(page: &str) -> Result<&str> {
    let block = || page.split_once("## Permissions")?.1.split("```").nth(1)?.split_once('\n');
    Ok(block().context("the page doesn't list the permissions")?.1)
}
