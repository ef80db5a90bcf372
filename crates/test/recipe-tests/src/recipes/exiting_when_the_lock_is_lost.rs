async fn run_controllers(mut sigterm: Signal) -> anyhow::Result<()> {
    println!("started controllers");
    sigterm.recv().await;
    crate::work("shutdown").await
}
