//! Checks that the documentation lists the server versions that are tested.

use super::{Tree, Violation};
use crate::setup;

/// The page that lists the tested server versions.
const PAGE: &str = "docs/choosing.md";

/// Compares the page with the versions that `cargo xtask conformance --servers` tests.
pub(super) fn check(tree: &Tree) -> Vec<Violation> {
    let expected = setup::tested_versions();
    let page = tree.require(PAGE);
    if page.text.split_whitespace().collect::<Vec<_>>().join(" ").contains(&expected) {
        return Vec::new();
    }
    vec![page.violation(1, format!("list the tested server versions exactly as \"{expected}\""))]
}

#[cfg(test)]
mod tests {
    use super::super::tests::violations_in;

    #[test]
    fn a_page_with_other_versions_is_reported() {
        assert_eq!(violations_in(&[("docs/choosing.md", "Redis 2.8")]), ["docs/choosing.md:1"]);
    }
}
