//! Records a run's first failure and its statistics.

use std::{cell::RefCell, collections::BTreeMap};

use crate::trace::log;

thread_local! {
    static FAILURE: RefCell<Option<String>> = const { RefCell::new(None) };
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Fails the run. Only the first failure is reported.
pub(crate) fn fail(failure: String) {
    log(|| format!("FAILURE: {failure}"));
    FAILURE.with_borrow_mut(|first| {
        first.get_or_insert(failure);
    });
}

pub(crate) fn failure() -> Option<String> {
    FAILURE.with_borrow(Clone::clone)
}

pub(crate) fn count(name: &'static str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(name).or_default() += 1);
}

pub(crate) fn counts() -> BTreeMap<String, u64> {
    COUNTS.with_borrow(|counts| counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect())
}
