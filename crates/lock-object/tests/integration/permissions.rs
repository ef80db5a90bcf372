//! The policy in the README is enough, and an error names the permission that is missing.

use anyhow::Result;
use lock_conformance::{acquire_and_evict, assert_handoff, assert_rejected, do_run};
use lock_object::{ErrorKind, ObjectLocker, Options, lock_core::backend::Effect};
use test_cluster::minio::{BUCKET, documented_policy};

use crate::common::{MINIO, connect, options, s3, target};

/// Connects to `path` with temporary credentials under the README's policy, in which `without` is left out.
async fn restricted(
    path: &str,
    without: &str,
    options: Options,
) -> Result<lock_object::Result<ObjectLocker>> {
    let policy = documented_policy()?
        .replace("my-bucket/locks", &format!("my-bucket/{path}"))
        .replace(&format!("\"{without}\""), "\"s3:ListBucketMultipartUploads\"");
    let [key_id, secret_key, token] = MINIO.assume_role(&policy)?.map(|(_, value)| value);
    let target =
        target(&format!("{BUCKET}/{path}")).with_credentials(key_id, secret_key).with_session_token(token);
    Ok(ObjectLocker::connect(target, options).await)
}

#[tokio::test]
async fn the_documented_policy_is_enough() -> Result<()> {
    let locker = restricted("enough", "nothing", options().with_name("billing")).await??;
    let other = connect("enough").await?;
    assert_handoff(&locker, &other, "a").await;
    do_run(&locker, "b", "1").await;
    acquire_and_evict(&locker, "c").await;
    let _guard = locker.lock("d").await?;
    assert_eq!(locker.holders(None).await?.holders.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_missing_permission_is_reported() -> Result<()> {
    connect("missing").await?;
    for permission in ["s3:GetObject", "s3:PutObject"] {
        let result = restricted("missing", permission, options()).await?;
        assert_eq!(assert_rejected(result, ErrorKind::Auth, permission).effect(), Effect::None);
    }
    // Unlike Amazon S3, MinIO reports a missing object even without this permission.
    let locker = restricted("missing", "s3:ListBucket", options()).await??;
    assert_rejected(locker.holders(None).await, ErrorKind::Auth, "s3:ListBucket");
    Ok(())
}

#[tokio::test]
async fn an_inspect_only_locker_writes_nothing() -> Result<()> {
    let inspect_only: Options = options().with_inspect_only(true);
    let privileged =
        ObjectLocker::connect(target(&format!("{BUCKET}/inspected")), inspect_only.clone()).await?;
    assert!(privileged.holders(None).await?.holders.is_empty());
    let listing = s3("GET", &format!("{BUCKET}?list-type=2&prefix=inspected"), "").await?;
    assert!(listing.contains("<KeyCount>0</KeyCount>"), "{listing}");

    let _guard = connect("inspected").await?.lock("a").await?;
    let read_only = restricted("inspected", "s3:PutObject", inspect_only).await??;
    assert_eq!(read_only.holders(None).await?.holders.len(), 1);
    Ok(())
}
