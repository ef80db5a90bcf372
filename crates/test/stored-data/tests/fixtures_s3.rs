//! Opens the fixtures of S3.

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_runs_continue_on_s3() -> anyhow::Result<()> {
    stored_data::check_all("s3").await
}
