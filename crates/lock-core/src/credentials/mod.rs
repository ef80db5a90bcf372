//! Credentials that change while a locker is running.

pub(crate) mod command;
pub(crate) mod credential;
pub(crate) mod crypto_providers;
mod pacing;
pub(crate) mod provider;
mod source;
#[cfg(test)]
mod tests;
pub(crate) mod tls_files;
