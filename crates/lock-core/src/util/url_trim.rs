//! Cleans up URLs that were copied from a file, a shell variable or a web page.

/// Returns whether `character` is ignored around a URL: whitespace, a control character, a quote or a byte order mark.
#[must_use]
pub fn is_wrapping(character: char) -> bool {
    character.is_whitespace() || character.is_control() || matches!(character, '"' | '\'' | '\u{feff}')
}
