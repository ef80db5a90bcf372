//! The recipe "Skipping a job that is running".

include!(concat!(env!("OUT_DIR"), "/skipping_a_job_that_is_running.rs"));

/// The argument is the name of the run, so that a test doesn't depend on the time of day.
pub(crate) fn main() -> anyhow::Result<()> {
    let run = Run::named(std::env::args().nth(1).expect("the tests pass it"));
    crate::call(async |locks| refresh_if_due(&locks.clone().into(), &run).await)
}

async fn refresh_cache() -> anyhow::Result<()> {
    crate::work("refresh").await
}
