//! Tests of the suite's own helpers.

use std::{env, fs};

use lock_conformance::{
    GROUP_ALIASES, Property, format::matches_pattern, log, properties, resolve_aliases, test_subprocess,
};
use test_cluster::timing::WARNINGS_VARIABLE;

#[test]
fn aliases_are_only_resolved_as_group_names() {
    assert_eq!(resolve_aliases("handover"), "handoff::");
    assert_eq!(resolve_aliases("busy,leading::,several::a_busy"), "busy,leader::,lock_all::a_busy");
    assert_eq!(resolve_aliases("several_keys,run::leading"), "several_keys,run::leading");
}

#[test]
fn every_alias_refers_to_a_group_and_hides_none() {
    let groups: Vec<&str> = properties().iter().map(Property::group).collect();
    for (alias, group) in GROUP_ALIASES {
        assert!(groups.contains(&group) && !groups.contains(&alias), "{alias} is an alias of {group}");
    }
}

#[test]
fn patterns_distinguish_similar_names() {
    let owner = "0123456789abcdef".repeat(2);
    for (pattern, text, expected) in [
        ("<owner>:<token>+", format!("{owner}:12+"), true),
        ("<owner>:<token>", format!("{owner}:12+"), false),
        ("<owner>:<token>", format!("{owner}0:12"), false),
        ("~<owner><channel>", format!("~{owner}lock:#ff"), true),
        ("1", "1".to_owned(), true),
        ("1", "11".to_owned(), false),
        ("<id> <time>", "ff 1 2".to_owned(), false),
    ] {
        assert_eq!(matches_pattern(pattern, &text), expected, "{pattern} {text}");
    }
}

#[test]
fn the_warnings_of_a_failed_test_are_saved() -> anyhow::Result<()> {
    const NAME: &str = "harness::the_warnings_of_a_failed_test_are_saved";
    const SUBPROCESS: &str = "LOCK_TEST_MUST_FAIL";
    if env::var_os(SUBPROCESS).is_some() {
        log::capture();
        std::thread::spawn(|| tracing::warn!("cannot renew")).join().unwrap();
        anyhow::bail!("the lock was lost");
    }
    let directory = tempfile::tempdir()?;
    test_subprocess(NAME).env(SUBPROCESS, "1").env(WARNINGS_VARIABLE, directory.path()).output()?;
    assert!(fs::read_to_string(directory.path().join(NAME))?.contains("cannot renew"));
    Ok(())
}
