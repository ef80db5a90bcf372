//! What earlier versions called otherwise, for programs that were written against them.

use crate::{client::Node, protocol::scripts::Script};

/// The earlier name of [`ServerRun`](crate::ServerRun).
#[deprecated(note = "use `ServerRun`")]
pub type Run<'a> = crate::ServerRun<'a>;

impl Node {
    /// Has no effect. In earlier versions, it batched these scripts.
    #[deprecated(note = "use `with_batches`")]
    #[must_use]
    pub fn with_batches_of(self, _acquire: Script, _release: Script) -> Self {
        self
    }
}
