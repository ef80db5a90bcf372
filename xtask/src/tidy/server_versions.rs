//! Rules for what a command knows: the files say the same as the command.

use super::{Tree, Violation};
use crate::setup;

/// Says which versions of the servers are tested.
const OPERATIONS: &str = "docs/operations.md";

/// The versions that the page names are those that `cargo xtask conformance --servers` tests.
pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let wanted = setup::tested_versions();
    let page = tree.require(OPERATIONS);
    if page.text.split_whitespace().collect::<Vec<_>>().join(" ").contains(&wanted) {
        return Vec::new();
    }
    vec![page.violation(1, format!("list the tested server versions exactly as \"{wanted}\""))]
}

#[cfg(test)]
mod tests {
    use super::super::tests::places;

    #[test]
    fn a_page_with_other_versions_is_reported() {
        assert_eq!(places(&[("docs/operations.md", "Redis 2.8")]), ["docs/operations.md:1"]);
    }
}
