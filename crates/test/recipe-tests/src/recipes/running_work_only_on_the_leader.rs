//! The recipe "Running work only on the leader".

include!(concat!(env!("OUT_DIR"), "/running_work_only_on_the_leader.rs"));

pub(crate) fn main() -> anyhow::Result<()> {
    let jobs = crate::read_lines();
    crate::call(async |locks| Ok(consume(&locks.clone().into(), jobs).await?))
}
