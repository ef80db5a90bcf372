//! A boxed future that keeps a backend's code out of the application's crate.

use std::{
    fmt,
    pin::Pin,
    sync::{Mutex, PoisonError},
    task::{Context, Poll},
};

/// A future whose code is compiled in the crate that creates it. An `async fn` is compiled in every crate that awaits
/// it, and again after each edit of that crate.
///
/// Return it from a function that is `#[inline(never)]`. The function can be generic, because the compiler reuses an
/// instance of such a function from a dependency, even in a release build.
///
/// Unlike a plain boxed future, it has all auto traits, so it never makes a caller's future lose `Sync`. The mutex only
/// exists for that reason, and is never locked.
#[must_use = "futures do nothing unless you `.await` or poll them"]
pub struct Precompiled<'a, T>(Mutex<Pin<Box<dyn Future<Output = T> + Send + 'a>>>);

impl<'a, T> Precompiled<'a, T> {
    /// Boxes `future`.
    #[inline]
    pub fn new(future: impl Future<Output = T> + Send + 'a) -> Self {
        Self(Mutex::new(Box::pin(future)))
    }
}

impl<T> Future for Precompiled<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().poll(context)
    }
}

impl<T> fmt::Debug for Precompiled<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Precompiled").finish_non_exhaustive()
    }
}
