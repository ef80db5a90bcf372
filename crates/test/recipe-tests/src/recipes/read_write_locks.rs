async fn build_report(_: &str) -> anyhow::Result<()> {
    crate::work("report").await
}
