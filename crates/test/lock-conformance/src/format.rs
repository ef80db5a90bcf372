//! Compares the data on the servers with the tables in `docs/internals/formats.md`.

use std::collections::HashSet;

const PAGE: &str = include_str!("../../../../docs/internals/formats.md");

/// Compares the `stored` names and values with the table under the heading `server`. Every entry must match a row.
/// Every row must also match an entry, unless the row's name contains one of the strings in `optional`.
///
/// # Panics
///
/// Panics if the data and the table differ.
pub fn assert_documented(server: &str, stored: &[(String, String)], optional: &[&str]) {
    compare(server, stored, optional).unwrap_or_else(|difference| panic!("{difference}: {stored:#?}"));
}

/// Like [`assert_documented`], but returns the first difference as an error.
pub(crate) fn compare(server: &str, stored: &[(String, String)], optional: &[&str]) -> Result<(), String> {
    let (_, section) = PAGE.split_once(&format!("\n## {server}\n")).expect("the page has this heading");
    let section = section.split("\n## ").next().unwrap_or_default();
    let rows = section.lines().filter(|line| line.starts_with("| `"));
    let rows: Vec<Vec<&str>> = rows.map(|row| row.split('|').map(str::trim).collect()).collect();
    let mut seen = HashSet::new();
    for (name, value) in stored {
        let row =
            rows.iter().position(|row| code_spans(row[1]).any(|pattern| matches_pattern(pattern, name)));
        let row = row.ok_or_else(|| format!("{name:?} is not documented"))?;
        let documented = rows[row][2];
        if !(documented.starts_with("empty") && value.is_empty()
            || code_spans(documented).any(|pattern| matches_pattern(pattern, value)))
        {
            return Err(format!("{name:?} has the value {value:?}, but the table specifies {documented}"));
        }
        seen.insert(row);
    }
    let is_missing = |(index, row): &(usize, &Vec<&str>)| {
        !seen.contains(index) && !optional.iter().any(|optional| row[1].contains(optional))
    };
    let missing = rows.iter().enumerate().find(is_missing);
    missing.map_or(Ok(()), |(_, row)| Err(format!("no stored entry matches {}", row[1])))
}

/// Returns the parts of a table cell that are enclosed in backticks.
fn code_spans(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Returns whether `text` matches `pattern`, in which a word in angle brackets is a placeholder.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((placeholder, rest)) = pattern.strip_prefix('<').and_then(|pattern| pattern.split_once('>'))
    else {
        let mut chars = pattern.chars();
        return match chars.next() {
            None => text.is_empty(),
            Some(first) => text.strip_prefix(first).is_some_and(|text| matches_pattern(chars.as_str(), text)),
        };
    };
    let is_allowed = |byte: u8| match placeholder {
        "owner" | "id" | "lease" => byte.is_ascii_hexdigit(),
        "token" | "time" | "number" => byte.is_ascii_digit(),
        _ => true,
    };
    let lengths = if placeholder == "owner" { 32..=32 } else { 1..=text.len() };
    lengths.into_iter().any(|length| {
        let part = text.split_at_checked(length);
        part.is_some_and(|(part, text)| part.bytes().all(is_allowed) && matches_pattern(rest, text))
    })
}
