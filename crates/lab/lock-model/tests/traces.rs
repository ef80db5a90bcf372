//! Checks that the documentation matches the saved traces and the list of models.

use std::{fs, path::Path};

use lock_model::{catalogue, traces};

fn documentation() -> String {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs");
    fs::read_to_string(docs.join("internals/models.md")).expect("docs/internals/models.md is readable")
}

#[test]
fn documented_traces_match_the_saved_ones() {
    let text = documentation();
    let shown: Vec<_> = text.split("<!-- trace: ").skip(1).collect();
    assert!(!shown.is_empty(), "no trace is shown");
    for section in shown {
        let (title, rest) =
            section.split_once(" -->\n```text\n").expect("a block of text follows the marker");
        let (id, rule) = title.split_once(' ').expect("the marker has a model and a rule");
        let trace = traces::numbered(&traces::load(id, rule).expect("the trace is saved"));
        assert_eq!(rest.split("```").next(), Some(&*trace), "{title}: copy the saved trace");
    }
}

#[test]
fn documented_models_exist() {
    let text = documentation();
    let entries = catalogue();
    let is_id = |word: &&str| {
        let number = word.strip_prefix(|first: char| first.is_ascii_uppercase()).unwrap_or_default();
        !number.is_empty() && number.bytes().all(|digit| digit.is_ascii_digit())
    };
    let named: Vec<_> = text.split(|c: char| !c.is_alphanumeric()).filter(is_id).collect();
    assert!(named.len() > 50, "the documentation names only {} models", named.len());
    for id in named {
        assert!(entries.iter().any(|entry| entry.id == id), "there is no model {id}");
    }
}
