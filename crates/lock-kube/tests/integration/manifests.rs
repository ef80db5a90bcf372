//! The manifests that the README shows.

use std::fs;

use anyhow::Result;
use lock_conformance::register::check_all;
use lock_kube::KubeLocker;

use crate::common::{Namespace, long_ttl};

const MANIFESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/manifests");

#[test]
fn the_readme_shows_the_manifests() -> Result<()> {
    for entry in fs::read_dir(MANIFESTS)? {
        let manifest: String = fs::read_to_string(entry?.path())?;
        assert!(include_str!("../../README.md").contains(&manifest), "the README is missing:\n{manifest}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_protocol_is_safe_with_the_documented_role() -> Result<()> {
    let namespace = Namespace::create().await?;
    namespace.kube.kubectl(&[
        "apply",
        "--validate=strict",
        "--namespace",
        &namespace.name,
        "-f",
        MANIFESTS,
    ])?;
    let url: String = namespace.url_with(&namespace.token_of("billing", "watch")?)?;
    let locks = KubeLocker::connect(url, long_ttl()).await?;
    check_all(&locks).await;
    Ok(())
}
