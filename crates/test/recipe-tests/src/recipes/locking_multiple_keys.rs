//! The recipe "Locking multiple keys".

include!(concat!(env!("OUT_DIR"), "/locking_multiple_keys.rs"));

pub(crate) fn main() -> anyhow::Result<()> {
    crate::call(async |locks| transfer(&locks.clone().into(), "bob", "alice").await)
}

async fn move_money(_: &str, _: &str) -> anyhow::Result<()> {
    crate::work("work").await
}
