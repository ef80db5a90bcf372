//! Replaces the rows of the marked tables in a Markdown page.

use anyhow::{Context, Result, ensure};

pub(super) type Rows = Vec<Vec<String>>;

/// Fills each table that follows a line `<!-- bench: NAME -->` with `rows(NAME)`. The table keeps its header, so that a
/// page can translate it.
pub(super) fn fill(page: &str, rows: impl Fn(&str) -> Result<Rows>) -> Result<String> {
    let is_row = |line: &&str| line.starts_with('|');
    let mut lines = page.lines().peekable();
    let mut filled: Vec<String> = Vec::new();
    let mut has_table = false;
    while let Some(line) = lines.next() {
        filled.push(line.to_owned());
        let Some(name) = line.trim().strip_prefix("<!-- bench:") else { continue };
        let name = name.trim_end_matches("-->").trim();
        let (header, rule) = (lines.next_if(is_row).zip(lines.next_if(is_row)))
            .with_context(|| format!("the table {name:?} must start on the line after its marker"))?;
        filled.extend([header, rule].map(str::to_owned));
        while lines.next_if(is_row).is_some() {}
        let rows = rows(name)?;
        ensure!(!rows.is_empty(), "there are no results for the table {name:?}");
        for row in rows {
            let columns = row.len();
            ensure!(header.matches('|').count() == columns + 1, "the table {name:?} needs {columns} columns");
            filled.push(format!("| {} |", row.join(" | ")));
        }
        has_table = true;
    }
    ensure!(has_table, "no table is marked with `<!-- bench: NAME -->`");
    Ok(filled.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use super::fill;

    const PAGE: &str = "<!-- bench: new -->\n| A |\n|---|\n| old |\n| older |\n\n| B |\n|---|\n| kept |\n";

    #[test]
    fn only_the_rows_of_marked_tables_change() {
        let filled = fill(PAGE, |name| Ok(vec![vec![name.to_owned()]])).unwrap();
        assert_eq!(filled, PAGE.replace("| old |\n| older |", "| new |"));
    }

    #[test]
    fn a_page_that_does_not_match_the_results_is_rejected() {
        for (old, new) in [("bench:", ""), ("-->", "-->\n"), ("| A |", "| A | B |")] {
            assert!(fill(&PAGE.replace(old, new), |_| Ok(vec![vec![String::new()]])).is_err(), "{old}");
        }
        assert!(fill(PAGE, |_| Ok(Vec::new())).is_err());
    }
}
