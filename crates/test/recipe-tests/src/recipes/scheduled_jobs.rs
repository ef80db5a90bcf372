async fn back_up() -> anyhow::Result<()> {
    crate::work("backup").await
}
