//! The recipe "Recipes in synchronous code".

include!(concat!(env!("OUT_DIR"), "/recipes_in_synchronous_code.rs"));

/// Shuts down on SIGTERM in the way that the guide describes.
#[tokio::main]
pub(crate) async fn main() -> anyhow::Result<()> {
    static STOP: AtomicBool = AtomicBool::new(false);
    let locks = tokio::task::spawn_blocking(|| BlockingLocker::connect(crate::connect())).await??;
    let mut sigterm = crate::signal(crate::SignalKind::terminate())?;
    let closer = locks.clone();
    tokio::spawn(async move {
        sigterm.recv().await;
        STOP.store(true, Ordering::Relaxed);
        println!("stopping");
        tokio::task::spawn_blocking(move || closer.close());
    });
    tokio::task::spawn_blocking(move || recipes(&locks, &Leadership::new(), &STOP)).await?
}

fn work() -> anyhow::Result<()> {
    tokio::runtime::Handle::current().block_on(crate::work("work"))
}
