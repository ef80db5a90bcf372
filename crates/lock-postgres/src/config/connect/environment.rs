//! Defaults from libpq's environment variables.

use std::{collections::HashMap, env, path::PathBuf};

use super::{
    hosts::DEFAULT_PORT,
    parameters::{Parameters, SUPPORTED, UNSUPPORTED},
};

/// A snapshot of the `PG*` variables and the home directory.
#[derive(Default)]
pub(crate) struct Environment {
    pub(super) variables: HashMap<&'static str, String>,
    pub(super) home: Option<PathBuf>,
}

impl Environment {
    pub(crate) fn from_process() -> Self {
        let names = SUPPORTED.iter().chain(UNSUPPORTED).filter_map(|(_, variable)| *variable);
        let read = |name: &'static str| Some((name, env::var_os(name)?.to_string_lossy().into_owned()));
        Self { variables: names.filter_map(read).collect(), home: env::home_dir() }
    }

    /// Adds the parameters that the connection string leaves out, and returns warnings about ignored variables.
    ///
    /// A string that specifies a host leads to the same database in every environment. Otherwise, two processes with
    /// the same string could use different lock tables, and both hold the same lock.
    pub(super) fn apply(&self, parameters: &mut Parameters) -> Vec<String> {
        let is_set = |name: &str| parameters.all(name).iter().any(|value| !value.is_empty());
        let has_host = is_set("host") || is_set("hostaddr");
        let has_port = is_set("port");
        let has_database = is_set("dbname");
        let user: Option<String> = parameters.get("user").map(str::to_owned);
        let is_default_database = |name: &str| {
            user.clone().or_else(|| whoami::fallible::username().ok()).is_some_and(|user| user == name)
        };

        let mut warnings: Vec<String> = Vec::new();
        for (name, variable) in SUPPORTED.iter().chain(UNSUPPORTED) {
            let Some((variable, value)) =
                variable.and_then(|variable| self.variables.get_key_value(variable))
            else {
                continue;
            };
            let is_specified = if *name == "port" { has_port } else { parameters.contains(name) };
            if is_specified || value.is_empty() {
                continue;
            }
            let psql_would_differ: bool = match *name {
                "host" if has_host => false,
                "hostaddr" if has_host => parameters.get("host") != Some(value),
                "port" if has_host => value.parse() != Ok(DEFAULT_PORT),
                "service" if has_host => true,
                "dbname" if has_host => !is_default_database(value),
                // The database name defaults to the user name.
                "user" if has_host && !has_database => !is_default_database(value),
                _ => {
                    parameters.push_variable(name, value.clone(), variable);
                    false
                }
            };
            if psql_would_differ {
                let missing: &str = match *name {
                    "user" => "dbname",
                    "service" => "the service's parameters",
                    name => name,
                };
                warnings.push(format!(
                    "{variable} is ignored because the connection string specifies a host, so psql may connect to a \
                     different database; add {missing} to the connection string, or unset {variable}"
                ));
            }
        }
        warnings
    }
}
