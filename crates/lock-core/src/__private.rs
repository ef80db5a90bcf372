//! Helpers that the crates of this workspace share. They are not part of the API, and can change in any release.

pub use crate::{
    credentials::{
        command::command_output,
        crypto_providers::CryptoProviders,
        tls_files::{TlsReloader, read_pem, unusable_tls_file},
    },
    error::{already_held, timed_out},
    holder::client_info::ClientInfo,
    lease::{
        server_row::{Observation, ServerRow},
        sql_gate::{GatedServer, SqlGate},
    },
    permits::listing::add_ticket_counts,
    recipes::once::{expiry::Expiry, history::DIVERGED, run_outcome},
    request::{
        cleanups::{Cleanups, Keys, RunningCleanup},
        progress::Progress,
        retry::Retries,
        timeout::{on_timeout_restart, without_timeout_restarts},
    },
    runtime::{background::fallback_runtime, per_runtime::PerRuntime},
    util::{
        cause::WithoutRepeats,
        duration::parse_duration,
        expiring_map::ExpiringMap,
        first_warning::is_first_warning,
        log_throttle::LogThrottle,
        paused_time::note_paused_time,
        query::{format_query, misspelled_name, parse_query, percent_decode_strictly, query_pairs},
        small_file::{read_small, read_small_file},
        url_trim::is_wrapping,
    },
    wait::list::{Contender, First, LocalWaiters},
};
