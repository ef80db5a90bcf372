//! What a run has found, and what happened in it how many times.

use std::{cell::RefCell, collections::BTreeMap};

use crate::trace::tell;

thread_local! {
    static FAILURE: RefCell<Option<String>> = const { RefCell::new(None) };
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Ends the run. The first failure counts.
pub(crate) fn fail(failure: String) {
    tell(|| format!("FAILURE: {failure}"));
    FAILURE.with_borrow_mut(|first| {
        first.get_or_insert(failure);
    });
}

pub(crate) fn failure() -> Option<String> {
    FAILURE.with_borrow(Clone::clone)
}

pub(crate) fn count(what: &'static str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(what).or_default() += 1);
}

pub(crate) fn counts() -> BTreeMap<String, u64> {
    COUNTS.with_borrow(|counts| counts.iter().map(|(what, count)| ((*what).to_owned(), *count)).collect())
}
