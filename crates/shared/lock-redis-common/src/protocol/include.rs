//! Embeds a backend's Lua files, and expands their `-- include FILE` lines.

/// The files that the scripts of every backend can include.
const SHARED_FILES: &[(&str, &str)] = crate::scripts!["check_server.lua", "is_denied.lua"];

/// Embeds Lua files from the `scripts` directory of the calling crate.
///
/// The first form lists the files that scripts can include, in any order. The second declares a static
/// `LazyLock<Script>` for each file, with its includes expanded. A [`Purpose`](crate::Purpose) after the file makes the
/// script [gated](crate::Script::gated).
///
/// ```text
/// const INCLUDES: &[(&str, &str)] = scripts!["queue.lua", "grant.lua"];
///
/// scripts! {
///     includes: INCLUDES;
///     pub(crate) static ACQUIRE = "acquire.lua" as Grant;
/// }
/// ```
#[doc(hidden)]
#[macro_export]
macro_rules! scripts {
    (@source $file:literal) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/", $file))
    };
    ($($file:literal),+ $(,)?) => {
        &[$(($file, $crate::scripts!(@source $file))),+]
    };
    (
        includes: $includes:expr;
        $($(#[$attribute:meta])* $visibility:vis static $name:ident = $file:literal $(as $purpose:ident)?;)+
    ) => {
        $(
            $(#[$attribute])*
            $visibility static $name: ::std::sync::LazyLock<$crate::Script> = ::std::sync::LazyLock::new(|| {
                $crate::Script::new($crate::expand_includes($crate::scripts!(@source $file), $includes))
                    $(.gated($crate::Purpose::$purpose))?
            });
        )+
    };
}

/// Recursively replaces each `-- include FILE` line with that file. `files` has the name and source of each file, and
/// they must not include each other in a cycle.
///
/// A line that refers to an unknown file is left in place, so [`Script::new`](crate::Script::new) panics on the result.
#[doc(hidden)]
#[must_use]
pub fn expand_includes(source: &str, files: &[(&str, &str)]) -> String {
    let mut expanded = String::with_capacity(source.len());
    for line in source.split_inclusive('\n') {
        let included = line.trim().strip_prefix("-- include ");
        match files.iter().chain(SHARED_FILES).find(|(name, _)| Some(*name) == included) {
            Some((_, file)) => expanded.push_str(&expand_includes(file, files)),
            None => expanded.push_str(line),
        }
    }
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_and_shared_includes_are_expanded() {
        let files = [("inner.lua", "b\n"), ("outer.lua", "a\n  -- include inner.lua\n")];
        assert_eq!(expand_includes("-- include outer.lua\nc\n", &files), "a\nb\nc\n");
        assert!(expand_includes("-- include is_denied.lua\n", &[]).contains("local function is_denied"));
    }

    #[test]
    fn unknown_include_is_left_in_place() {
        assert_eq!(expand_includes("-- include missing.lua\n", &[]), "-- include missing.lua\n");
    }
}
