//! Formats text for a terminal. Keys, names and reasons come from other users, and must not be able to control it.

use std::{
    fmt::Write as _,
    io,
    time::{Duration, SystemTime},
};

use humantime::{format_duration, format_rfc3339_seconds};
use serde::Serialize;

/// Returns whether `c` is a control character, a line break, or a character that changes the direction of text.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape_with(text: &str, escape: impl Fn(char) -> String) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) { safe.push_str(&escape(c)) } else { safe.push(c) }
    }
    safe
}

/// Returns `text` as a single line, with escapes such as `\n` and `\u{202e}` in place of unsafe characters.
pub(crate) fn escape_unsafe(text: &str) -> String {
    escape_with(text, |c: char| c.escape_default().to_string())
}

/// Returns `value` as one line of JSON. It contains no unsafe character, and still decodes to the original text.
pub(crate) fn json(value: &impl Serialize) -> io::Result<String> {
    Ok(escape_with(&serde_json::to_string(value)?, |c: char| format!("\\u{:04x}", u32::from(c))))
}

/// Returns `key` as one word for a shell. Unsafe characters need the `$'…'` syntax of bash and zsh.
pub(crate) fn shell_word(key: &str) -> String {
    if key.contains(is_unsafe) {
        // Bytes mean the same in every locale.
        let bytes = |c: char| c.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
        return format!("$'{}'", escape_with(&key.replace('\\', r"\\").replace('\'', r"\'"), bytes));
    }
    let is_plain = |c: char| c.is_alphanumeric() || "_-./:@%+,=#".contains(c);
    if key.chars().all(is_plain) && !key.starts_with(['#', '=']) {
        return key.to_owned();
    }
    format!("'{}'", key.replace('\'', r"'\''"))
}

/// Returns `key` for a table. Like ls(1), this quotes it for a shell on a terminal, and leaves it unchanged for a
/// script unless it contains characters that could not be seen.
pub(crate) fn format_key(key: &str, is_terminal: bool) -> String {
    if is_terminal || key.contains(is_unsafe) || key.trim() != key { shell_word(key) } else { key.to_owned() }
}

/// Formats `time` in UTC. Returns `None` for a time after the year 9999.
pub(crate) fn format_time(time: SystemTime) -> Option<String> {
    let mut text = String::new();
    write!(text, "{}", format_rfc3339_seconds(time)).is_ok().then_some(text)
}

/// Formats a duration, without milliseconds if it is ten seconds or longer.
pub(crate) fn format_rounded(time: Duration) -> String {
    let unit: f64 = if time < Duration::from_secs(10) { 0.001 } else { 1.0 };
    format_duration(Duration::from_secs_f64((time.as_secs_f64() / unit).round() * unit)).to_string()
}

#[cfg(test)]
mod tests {
    use super::format_key;

    #[test]
    fn keys_are_shell_quoted_only_on_a_terminal() {
        for (key, expected) in [
            ("gpu#permit2", "gpu#permit2"),
            ("订单/42", "订单/42"),
            ("#1", "'#1'"),
            ("a b*$c", "'a b*$c'"),
            ("o'brien", r"'o'\''brien'"),
        ] {
            assert_eq!(format_key(key, true), expected);
            assert_eq!(format_key(key, false), key);
        }
    }
}
