//! Reads the two files of the AWS CLI.

use std::{io, path::PathBuf};

use encoding_rs::UTF_8;
use lock_core::{__private::read_small_file, Error, Result};

use crate::config::{environment::Environment, invalid_settings};

/// The variable that moves each file, and its default path.
pub(super) const FILES: [(&str, &str); 2] =
    [("AWS_CONFIG_FILE", "~/.aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")];

pub(super) struct File {
    pub(super) path: PathBuf,
    /// Empty if the file doesn't exist.
    pub(super) text: String,
}

impl File {
    /// Returns the config file and the credentials file.
    pub(super) fn read_both(environment: &Environment) -> Result<[Self; 2]> {
        let [config, credentials] = FILES.map(|(variable, default)| {
            Self::read(environment.expand(environment.get(variable).unwrap_or(default)))
        });
        Ok([config?, credentials?])
    }

    fn read(path: PathBuf) -> Result<Self> {
        let mut file = Self { path, text: String::new() };
        match read_small_file(&file.path) {
            Ok(bytes) => {
                file.text = normalize(&UTF_8.decode(&bytes).0).map_err(|line| {
                    file.error(&format!("line {line} is neither `[section]` nor `name = value`"))
                })?;
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
            Err(error) => return Err(file.error(&error.to_string())),
        }
        Ok(file)
    }

    /// Returns whether the profile `name` has a setting whose key `matches`. This also works in a build without
    /// `aws-config`, and for a profile that it rejects.
    pub(super) fn has_setting(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        let text = format!("\n{}", self.text);
        let mut sections = text.split("\n[").filter_map(|section| section.split_once(']'));
        sections.any(|(header, body)| {
            header.split_whitespace().last() == Some(name)
                && body.lines().filter_map(|line| line.trim().split('=').next()).any(&matches)
        })
    }

    pub(super) fn error(&self, problem: &str) -> Error {
        invalid_settings(&format!("cannot read {}: {problem}", self.path.display()))
    }
}

/// Rewrites what `aws-config` would reject or misread: indentation, quoted section names, `name: value` and nested
/// comments. Lines keep their numbers.
///
/// Fails with the number of a malformed line, which `aws-config` might log and skip.
fn normalize(text: &str) -> Result<String, usize> {
    let mut normalized = String::new();
    // The indentation of a line such as `s3 =`, under which settings are nested.
    let mut parent: Option<usize> = None;
    for (line, number) in text.replace("\r\n", "\n").split(['\n', '\r']).zip(1_usize..) {
        let indentation: usize = line.len() - line.trim_start().len();
        let line: &str = without_comment(line).trim();
        if line.starts_with('[') {
            parent = None;
            normalized += &line.replace(['"', '\''], "");
        } else if !line.is_empty() {
            let is_name =
                |name: &str| name.chars().all(|it| it.is_ascii_alphanumeric() || "_-.".contains(it));
            let (name, value) =
                line.split_once(['=', ':']).filter(|(name, _)| is_name(name.trim())).ok_or(number)?;
            if parent.is_some_and(|parent| indentation > parent) {
                normalized.push(' ');
            } else {
                parent = value.is_empty().then_some(indentation);
            }
            normalized += &format!("{}={}", name.trim().to_ascii_lowercase(), value.trim());
        }
        normalized.push('\n');
    }
    Ok(normalized)
}

fn without_comment(line: &str) -> &str {
    let mut starts = line.match_indices(['#', ';']).map(|(index, _)| &line[..index]);
    starts.find(|start| start.is_empty() || start.ends_with(char::is_whitespace)).unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    #[test]
    fn layout_and_comments_do_not_change_a_file() {
        let clean = ["[default]", "key=a#b:c=", "s3=", " addressing_style=path", "region=auto"];
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let mut random = StdRng::seed_from_u64(1);
        let mut pick = |choices: &[&'static str]| *choices.choose(&mut random).unwrap();
        for _ in 0..500 {
            let (margin, newline) = (pick(&["", "  ", "\t"]), pick(&["\n", "\r\n", "\r"]));
            let mut text: String = pick(&["", "\u{feff}"]).to_owned();
            for line in clean {
                let line: String = line.replacen('=', pick(&["=", " = ", ": ", "\u{a0}=\t"]), 1);
                let mut comment = || pick(&["", " ", " # é = [x]", "\t; a"]);
                text += &[margin, &line, comment(), newline, comment(), newline].concat();
            }
            fs::write(&path, &text).unwrap();
            assert!(
                File::read(path.clone()).unwrap().text.lines().filter(|line| !line.is_empty()).eq(clean),
                "{text:?}"
            );
        }
    }
}
