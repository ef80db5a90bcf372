//! The recipe "Leader election".

include!(concat!(env!("OUT_DIR"), "/leader_election.rs"));

async fn start_due_jobs(_: &Term) -> anyhow::Result<()> {
    crate::work("jobs").await
}
