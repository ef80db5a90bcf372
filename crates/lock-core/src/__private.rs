//! Helpers that the crates of this workspace share. They are not part of the API, and can change in any release.

pub use crate::{
    lease::{
        server_row::{Observation, ServerRow},
        sql_gate::{GatedServer, SqlGate},
    },
    recipes::once::{expiry::Expiry, history::DIVERGED, run_outcome},
    request::progress::Progress,
    util::{
        duration::parse_duration,
        first_warning::is_first_warning,
        query::{format_query, misspelled_name, parse_query, percent_decode_strictly, query_pairs},
        small_file::{read_small, read_small_file},
    },
};
