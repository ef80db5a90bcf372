//! The recipe "Scheduled jobs".

include!(concat!(env!("OUT_DIR"), "/scheduled_jobs.rs"));

async fn back_up() -> anyhow::Result<()> {
    crate::work("backup").await
}
