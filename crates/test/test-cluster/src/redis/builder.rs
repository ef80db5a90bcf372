//! What can be chosen about a Redis server before it starts.

use std::{
    ffi::{OsStr, OsString},
    path::PathBuf,
};

use anyhow::Result;

use super::{
    Redis,
    config::{Persistence, Settings, Tls},
    startup,
};
use crate::{
    ports,
    process::{self, Watched},
};

/// Chooses how a Redis server runs; see [`Redis::builder`].
#[derive(Clone, Debug, Default)]
#[must_use = "nothing runs before `start`"]
pub struct RedisBuilder {
    environment: Vec<OsString>,
    settings: Settings,
}

impl RedisBuilder {
    /// Requires `password` of the default user.
    pub fn password(mut self, password: impl Into<String>) -> Self {
        self.settings.password = Some(password.into());
        self
    }

    /// Keeps data over restarts; without this call nothing is kept.
    pub fn persistence(mut self, persistence: Persistence) -> Self {
        self.settings.persistence = persistence;
        self
    }

    /// Tells the server nothing but its port and its folder, as most people do. What is chosen besides is still told.
    pub fn default_config(self) -> Self {
        self.persistence(Persistence::ServerDefault)
    }

    /// Speaks TLS on its port, with a certificate and its key, for clients that trust `ca`; all are PEM files.
    ///
    /// Clients need no certificate. [`Redis::command`] uses a second port without TLS.
    pub fn tls(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        self.settings.tls = Some(Tls { cert: cert.into(), key: key.into(), ca: ca.into() });
        self
    }

    /// Adds a line to the configuration file; `value` is written as it would stand there.
    pub fn config(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.extra.push((name.into(), value.into()));
        self
    }

    /// Sets variables of the server's environment.
    pub fn environment<N: AsRef<OsStr>, V: AsRef<OsStr>>(
        mut self,
        variables: impl IntoIterator<Item = (N, V)>,
    ) -> Self {
        let assignment = |(name, value): (N, V)| {
            let mut assignment = name.as_ref().to_owned();
            assignment.push("=");
            assignment.push(value.as_ref());
            assignment
        };
        self.environment.extend(variables.into_iter().map(assignment));
        self
    }

    /// Runs a Redis Cluster of one node, which serves all slots. It takes Redis 2 s to declare itself ready.
    pub fn cluster_mode(mut self) -> Self {
        self.settings.cluster = true;
        self
    }

    /// Replicates the server on `port`, which must have the same password if this one has one.
    pub fn replica_of(mut self, port: u16) -> Self {
        self.settings.replica_of = Some(port);
        self
    }

    /// Starts the server and waits until it answers, and until it has the data of its master if it is a replica.
    pub fn start(self) -> Result<Redis> {
        let (executable, version) = startup::executable()?;
        ports::retry_if_taken(|| {
            let (directory, port) = (process::directory("redis")?, ports::free()?);
            let plain_port = if self.settings.tls.is_some() { ports::free()? } else { port };
            let settings = Settings { port, plain_port, ..self.settings.clone() };
            let env = (!self.environment.is_empty()).then(|| OsString::from("env"));
            let words = executable.command_line(&[settings.write(directory.path())?]);
            let words: Vec<_> =
                env.into_iter().chain(self.environment.iter().cloned()).chain(words).collect();
            let redis = Redis { server: Watched::new(directory, &words)?, settings, version };
            redis.restart()?;
            if redis.settings.replica_of.is_some() {
                startup::wait_until_replicated(&redis)?;
            }
            Ok(redis)
        })
    }
}
