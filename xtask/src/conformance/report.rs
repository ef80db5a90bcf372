//! Reads the results of the conformance suite, and counts them by group and backend.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fmt, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use comfy_table::{Table, presets};
use serde::Deserialize;

/// One property of one backend, as the suite reports it.
#[derive(Deserialize)]
struct Entry {
    backend: String,
    group: String,
    property: String,
    outcome: Outcome,
    reason: Option<String>,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Passed,
    Failed,
    Skipped,
}

pub(crate) struct Report {
    entries: Vec<Entry>,
}

impl Report {
    /// Reads every report in `dir`.
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let files = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
        let mut files: Vec<_> = files.flatten().map(|file| file.path()).collect();
        files.retain(|file| file.extension().is_some_and(|extension| extension == "jsonl"));
        Self::read_files(&files)
    }

    pub(crate) fn read_files(files: &[PathBuf]) -> Result<Self> {
        let mut entries: Vec<Entry> = Vec::new();
        for file in files.iter().collect::<BTreeSet<&PathBuf>>() {
            // Only the file name shows whether the clients authenticated, because the suite doesn't know.
            let name = file.file_stem().and_then(OsStr::to_str).unwrap_or_default();
            let auth_suffix = name.find('+').map_or("", |start| &name[start..]);
            let text = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
            for (line, number) in text.lines().zip(1..) {
                let mut entry: Entry = serde_json::from_str(line).with_context(|| {
                    format!("{}:{number}: not a valid line of a conformance report", file.display())
                })?;
                entry.backend += auth_suffix;
                // A retry replaces the earlier result.
                entries
                    .retain(|earlier| earlier.property != entry.property || earlier.backend != entry.backend);
                entries.push(entry);
            }
        }
        Ok(Self { entries })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn has_passes(&self) -> bool {
        self.entries.iter().any(|entry| entry.outcome == Outcome::Passed)
    }

    fn backends(&self) -> Vec<&str> {
        distinct(self.entries.iter().map(|entry| &*entry.backend))
    }

    /// Counts the passed, failed and skipped properties among the entries that match `predicate`.
    fn count(&self, predicate: impl Fn(&Entry) -> bool) -> [usize; 3] {
        let outcomes = [Outcome::Passed, Outcome::Failed, Outcome::Skipped];
        outcomes.map(|outcome| {
            self.entries.iter().filter(|entry| entry.outcome == outcome && predicate(entry)).count()
        })
    }

    /// Returns a table with one row for each backend, which includes its runs with authentication.
    pub(crate) fn by_backend(&self) -> Table {
        fn backend_of(entry: &Entry) -> &str {
            entry.backend.split('+').next().unwrap_or_default()
        }
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED).set_header([
            "conformance suite",
            "passed",
            "failed",
            "skipped",
        ]);
        for backend in distinct(self.entries.iter().map(backend_of)) {
            let counts: [usize; 3] = self.count(|entry| backend_of(entry) == backend);
            table.add_row([backend.to_owned()].into_iter().chain(counts.map(|count| count.to_string())));
        }
        table
    }

    pub(crate) fn totals(&self) -> String {
        let [passed, failed, skipped] = self.count(|_| true);
        let backends = self.backends().len();
        format!("{passed} passed, {failed} failed, {skipped} skipped, over {backends} backends")
    }
}

/// Formats the table, followed by the reason for each skipped or failed test.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let backends = self.backends();
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        table.set_header(["group"].iter().chain(&backends));
        // The groups appear in the order in which the suite reported them.
        for group in distinct(self.entries.iter().map(|entry| &*entry.group)) {
            let cells = backends.iter().map(|backend| {
                let [passed, failed, skipped] =
                    self.count(|entry| entry.group == group && entry.backend == *backend);
                let parts = [(failed, "✗"), (passed, "✓"), (skipped, "skip")].into_iter();
                let parts =
                    parts.filter(|(count, _)| *count > 0).map(|(count, mark)| format!("{count} {mark}"));
                parts.collect::<Vec<_>>().join(" ")
            });
            table.add_row([group.to_owned()].into_iter().chain(cells));
        }
        write!(f, "{table}")?;
        for (heading, outcome) in [("Skipped", Outcome::Skipped), ("Failed", Outcome::Failed)] {
            let mut entries = self.entries.iter().filter(|entry| entry.outcome == outcome).peekable();
            if entries.peek().is_some() {
                write!(f, "\n\n{heading}")?;
            }
            for Entry { backend, property, reason, .. } in entries {
                let reason = reason.as_deref().unwrap_or("no reason was given").replace('\n', "\n      ");
                write!(f, "\n  {backend} · {property}: {reason}")?;
            }
        }
        Ok(())
    }
}

fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = Vec::new();
    for name in names {
        if !seen.contains(&name) {
            seen.push(name);
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::Report;

    #[test]
    fn report_counts_outcomes_and_lists_reasons() {
        let line = |backend: &str, property: &str, outcome: &str, reason: &str| {
            format!(
                r#"{{"backend":"{backend}","group":"exclusion","property":"{property}","outcome":"{outcome}","reason":"{reason}"}}"#
            )
        };
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, lines: [String; 2]| {
            std::fs::write(dir.path().join(name), lines.join("\n")).unwrap();
        };
        write(
            "a.jsonl",
            [line("local", "tasks", "passed", ""), line("local", "processes", "skipped", "one only")],
        );
        write(
            "b+login.jsonl",
            [line("setnx", "tasks", "failed", "saw two"), line("setnx", "processes", "passed", "")],
        );
        let report = Report::read(dir.path()).unwrap();
        assert_eq!(report.totals(), "2 passed, 1 failed, 1 skipped, over 2 backends");
        let text = report.to_string();
        for part in [
            "1 ✓ 1 skip",
            "1 ✗ 1 ✓",
            "Skipped\n  local · processes: one only",
            "Failed\n  setnx+login · tasks: saw two",
        ] {
            assert!(text.contains(part), "{text}");
        }
        write("c.jsonl", ["{\"backend\":\"lo".to_owned(), String::new()]);
        let error = Report::read(dir.path()).err().unwrap().to_string();
        assert!(error.ends_with("c.jsonl:1: not a valid line of a conformance report"), "{error}");
    }
}
