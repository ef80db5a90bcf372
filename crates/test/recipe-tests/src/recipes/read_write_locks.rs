//! The recipe "Read-write locks".

include!(concat!(env!("OUT_DIR"), "/read_write_locks.rs"));

async fn build_report(_: &str) -> anyhow::Result<()> {
    crate::work("report").await
}
