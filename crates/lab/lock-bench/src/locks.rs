//! Adapters that put our locks, the bare protocols and other libraries behind the [`Lock`] trait.

mod etcd;
mod local;
mod mysql;
mod postgres;
mod programs;
mod redis;
mod zk;

use std::{future::Future, time::Duration};

use anyhow::Result;
use lock_any::{Address, Options};
use lock_local::AnyLocker;

use crate::{
    load::Lock,
    results::Skipped,
    setup::{Backend, RedisDeployments, Setup, TTL},
    subject::{Role, Subject},
};

/// The size limit of a subject's pool. Additional tasks wait for a free connection.
const MAX_CONNECTIONS: usize = 100;

/// The names of two subjects of the `failover` case.
pub(crate) const RECOMMENDED_REDIS: &str = "lock-setnx with the recommended settings";
pub(crate) const REDIS_CLUSTER: &str = "lock-setnx on Redis Cluster";

/// Connects our own locker to the servers of `setup`.
pub(crate) async fn ours(setup: Setup, urls: &[String], ttl: Duration) -> Result<AnyLocker> {
    Ok(Address::new(&our_url(setup, urls))?.connect(Options::default().with_ttl(ttl)).await?)
}

/// Returns the URL with which our own clients reach the servers of `setup`.
pub(crate) fn our_url(setup: Setup, urls: &[String]) -> String {
    let (scheme, urls) = match setup.backend {
        Backend::Local => ("local:", urls),
        Backend::Setnx | Backend::Postgres | Backend::Mysql => ("", urls),
        Backend::Redlock => ("redlock:", urls),
        Backend::Etcd => ("etcd:", urls),
        // A ZooKeeper client uses a single server, which must be the leader.
        Backend::Zk => ("zk:", &urls[..1]),
    };
    format!("{scheme}{}", urls.join(","))
}

/// Returns our own locker as a subject.
pub(crate) fn our_subject(setup: Setup, urls: &[String]) -> Subject {
    locker(setup.backend.package(), Role::Ours, setup.backend, urls)
}

fn locker(name: &'static str, role: Role, backend: Backend, urls: &[String]) -> Subject {
    let setup = Setup { backend, servers: urls.len() };
    subject_for(urls, name, role, move |urls| async move { Ok((*ours(setup, &urls, TTL).await?).clone()) })
}

/// Returns the subjects that can run on the servers of `setup`, and the other libraries that are not installed.
pub(crate) fn subjects(setup: Setup, urls: &[String]) -> (Vec<Subject>, Vec<Skipped>) {
    if setup == Setup::FAILOVER {
        let RedisDeployments { primary, redlock, single, cluster } = RedisDeployments::new(urls);
        let subjects = vec![
            locker(RECOMMENDED_REDIS, Role::Alternative, Backend::Setnx, &[single]),
            locker(REDIS_CLUSTER, Role::Alternative, Backend::Setnx, &[cluster]),
            locker("lock-setnx with two replicas", Role::Ours, Backend::Setnx, &[primary]),
            locker("lock-redlock on five servers", Role::Alternative, Backend::Redlock, &redlock),
        ];
        return (subjects, Vec::new());
    }
    let (mut subjects, program) = match setup.backend {
        // Avoid `AnyLocker`, whose boxing of each call would be a noticeable part of an in-process lock's cost.
        Backend::Local => return (local::subjects(), Vec::new()),
        Backend::Setnx | Backend::Redlock => (redis::subjects(setup, urls), None),
        Backend::Etcd => (etcd::subjects(urls), Some(programs::go_mutex(urls))),
        Backend::Zk => (vec![zk::bare_protocol(urls)], Some(programs::curator(urls))),
        Backend::Postgres => (postgres::subjects(&urls[0]), None),
        Backend::Mysql => (mysql::subjects(&urls[0]), None),
    };
    subjects.insert(1, our_subject(setup, urls));
    let mut skipped = Vec::new();
    match program {
        Some(Ok(program)) => subjects.push(program),
        Some(Err(reason)) => skipped.push(reason),
        None => {}
    }
    (subjects, skipped)
}

/// Returns the libraries in other languages that are not installed.
pub(crate) fn missing_programs() -> impl Iterator<Item = Skipped> {
    [programs::go_mutex, programs::curator].into_iter().filter_map(|find| find(&[String::new()]).err())
}

/// Creates a subject whose clients `connect` to `urls`.
fn subject_for<L: Lock, F: Future<Output = Result<L>> + Send + 'static>(
    urls: &[String],
    name: &'static str,
    role: Role,
    connect: impl Fn(Vec<String>) -> F + Send + Sync + 'static,
) -> Subject {
    let urls = urls.to_vec();
    Subject::new(name, role, move || connect(urls.clone()))
}
