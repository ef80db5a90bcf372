async fn start_due_jobs(_: &Term) -> anyhow::Result<()> {
    crate::work("jobs").await
}
