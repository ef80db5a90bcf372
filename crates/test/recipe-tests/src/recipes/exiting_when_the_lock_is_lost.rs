//! The recipe "Exiting when the lock is lost".

include!(concat!(env!("OUT_DIR"), "/exiting_when_the_lock_is_lost.rs"));

async fn run_controllers(mut sigterm: Signal) -> anyhow::Result<()> {
    println!("started controllers");
    sigterm.recv().await;
    crate::work("shutdown").await
}
