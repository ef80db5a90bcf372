//! The recipe "Health checks".

include!(concat!(env!("OUT_DIR"), "/health_checks.rs"));

/// Checks once for each line of input.
pub(crate) fn main() -> anyhow::Result<()> {
    let mut requests = crate::read_lines();
    crate::call(async |locks| {
        let locks = AnyLocker::from(locks.clone());
        while requests.recv().await.is_some() {
            println!("healthy: {}", check_health(&locks, "instance").await.is_ok());
        }
        Ok(())
    })
}
