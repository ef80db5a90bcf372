//! Keeps a chain of errors from printing the same cause twice.

use std::{error::Error, fmt, iter};

/// Wraps an error that includes its source in its own message, and leaves that source out of the chain.
///
/// Without this, reporters that print the whole chain, such as anyhow's `{:#}`, would print the source twice.
pub struct WithoutRepeats<E>(pub E);

impl<E: Error> Error for WithoutRepeats<E> {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        let message = self.0.to_string();
        iter::successors(self.0.source(), |&cause| cause.source())
            .find(|cause| !message.contains(&cause.to_string()))
    }
}

impl<E: fmt::Display> fmt::Display for WithoutRepeats<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<E: fmt::Debug> fmt::Debug for WithoutRepeats<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
