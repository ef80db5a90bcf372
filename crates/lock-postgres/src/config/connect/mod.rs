//! Turns a connection string into an open connection. `docs/postgres-connections.md` describes the behavior.
//!
//! `syntax` splits the string into `parameters`, `environment` adds defaults, `settings` validates the result, and
//! `dial` connects.

#[cfg(feature = "tls-no-provider")]
mod certificates;
mod connector;
mod dial;
mod environment;
mod errors;
mod hosts;
mod parameters;
mod passfile;
mod process_id;
mod session;
mod settings;
mod syntax;
#[cfg(test)]
mod tests;
mod tls;
#[cfg(feature = "tls-no-provider")]
mod verifier;
mod warnings;

pub(crate) use self::{
    dial::{Dialer, Search},
    environment::Environment,
    errors::invalid,
    process_id::announced_process_id,
    settings::Settings,
    syntax::AmbiguousAt,
    warnings::warn_once,
};
