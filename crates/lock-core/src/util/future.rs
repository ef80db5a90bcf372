//! A type-erased future.

use std::pin::Pin;

/// A boxed future, the return type of type-erased methods.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
