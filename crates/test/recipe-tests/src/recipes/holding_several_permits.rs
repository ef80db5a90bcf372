//! The recipe "Holding several permits".

include!(concat!(env!("OUT_DIR"), "/holding_several_permits.rs"));

pub(crate) fn main() -> anyhow::Result<()> {
    crate::call(async |locks| train(&locks.clone().into()).await)
}

async fn train_on(gpus: &[usize]) -> anyhow::Result<()> {
    println!("using {gpus:?}");
    crate::work("work").await
}
