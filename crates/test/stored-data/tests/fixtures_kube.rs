//! Opens the fixtures of Kubernetes.

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_runs_continue_on_kube() -> anyhow::Result<()> {
    stored_data::check_all("kube").await
}
