//! The saved traces: one file for each rule that a model violates, with one step per line.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};

/// Reads the steps with which model `id` violates `rule`.
///
/// # Errors
///
/// Fails if the trace wasn't saved. `cargo run --release -p lock-model -- keep` saves it.
pub fn load(id: &str, rule: &str) -> Result<Vec<String>> {
    let path = path(id, rule);
    let text = fs::read_to_string(&path).with_context(|| {
        format!("cannot read the saved trace {}; run `lock-model keep {id}`", path.display())
    })?;
    Ok(text
        .lines()
        .map(|line| line.split_once(". ").map_or(line, |(_, description)| description).to_owned())
        .collect())
}

/// Writes the steps to the file that [`load`] reads.
///
/// # Errors
///
/// The file cannot be written.
pub fn save(id: &str, rule: &str, steps: &[String]) -> Result<()> {
    let path = path(id, rule);
    fs::write(&path, numbered(steps)).with_context(|| format!("cannot write {}", path.display()))
}

/// Formats the steps as a numbered list.
#[must_use]
pub fn numbered(steps: &[String]) -> String {
    steps.iter().zip(1..).map(|(line, number)| format!("{number:>2}. {line}\n")).collect()
}

fn path(id: &str, rule: &str) -> PathBuf {
    let name = format!("{id}-{}.txt", rule.replace(' ', "-"));
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("traces").join(name)
}
