//! Deprecated names, kept so that existing programs still compile.

use lock_core::Result;
use tokio::runtime::Handle;

/// Calls [`lock_core::backend::run_in`].
///
/// # Errors
///
/// The errors and the cancel safety are those of that function.
// This is not a re-export, because `cargo xtask api` can't follow one into another crate.
#[deprecated(note = "use `lock_core::backend::run_in`")]
pub async fn run_in<T: Send + 'static>(
    runtime: &Handle,
    request: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    lock_core::backend::run_in(runtime, request).await
}
