//! Macros that implement the traits shared by every backend's locker and target types.

/// Implements `Deref` and the conversion into [`AnyLocker`](crate::AnyLocker) for a newtype around a [`Locker`].
#[doc(hidden)]
#[macro_export]
macro_rules! deref_to_locker {
    ($outer:ty, $backend:ty, $erase:ident) => {
        impl ::std::ops::Deref for $outer {
            type Target = $crate::Locker<$backend>;

            fn deref(&self) -> &Self::Target {
                &self.0
            }
        }

        impl From<$outer> for $crate::AnyLocker {
            // This instantiates every method of the backend in its own crate; see `Precompiled`.
            #[inline(never)]
            fn from(locker: $outer) -> Self {
                Self::$erase(locker.0)
            }
        }
    };
}

/// Implements `TryFrom` for a backend's target type from the common string types. `$parse` is called with a `&str`.
#[doc(hidden)]
#[macro_export]
macro_rules! target_from_text {
    ($target:ty, $parse:expr) => {
        $crate::target_from_text!($target, $parse, &str, &String, &Box<str>, String);
    };
    ($target:ty, $parse:expr, $($text:ty),*) => {$(
        impl TryFrom<$text> for $target {
            type Error = $crate::Error;

            fn try_from(text: $text) -> $crate::Result<Self> {
                $parse(&text[..])
            }
        }
    )*};
}
