//! The recipe "Semaphores".

include!(concat!(env!("OUT_DIR"), "/semaphores.rs"));

pub(crate) fn main() -> anyhow::Result<()> {
    crate::call(async |locks| ask(&locks.clone().into(), "question").await.map(drop))
}

async fn call_model(_: &str) -> anyhow::Result<String> {
    crate::work("work").await.map(|()| String::new())
}
