//! An entry in the list of models: a model and its expected result.

use std::fmt::{self, Formatter};

use anyhow::{Result, ensure};

use crate::check::{Explore, Progress, Report};

/// A model with fixed bounds, and its expected result.
pub struct Entry {
    /// A short name, under which its traces are saved.
    pub id: &'static str,
    /// A one-line description of the model.
    pub title: &'static str,
    /// The rules that must have a counterexample.
    pub violated: &'static [&'static str],
    /// The rules that must hold in every state. If there are none, the checker can stop once it has the
    /// counterexamples.
    pub satisfied: Vec<&'static str>,
    /// Whether checking the model takes minutes.
    pub is_slow: bool,
    model: Box<dyn Explore>,
}

/// The ID and title of an entry that has no model yet.
pub(crate) struct EntryBuilder(&'static str, &'static str);

pub(crate) fn entry(id: &'static str, title: &'static str) -> EntryBuilder {
    EntryBuilder(id, title)
}

impl EntryBuilder {
    pub(crate) fn holds(self, model: impl Explore + 'static) -> Entry {
        self.violates(&[], model).and_satisfies_the_rest()
    }

    pub(crate) fn violates(self, violated: &'static [&'static str], model: impl Explore + 'static) -> Entry {
        let Self(id, title) = self;
        Entry { id, title, violated, satisfied: Vec::new(), is_slow: false, model: Box::new(model) }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry").field("id", &self.id).field("title", &self.title).finish_non_exhaustive()
    }
}

impl Entry {
    /// Also requires every rule that isn't listed as violated to hold.
    pub(crate) fn and_satisfies_the_rest(mut self) -> Self {
        self.satisfied = self.model.rules();
        self.satisfied.retain(|rule| !self.violated.contains(rule));
        self
    }

    pub(crate) fn slow(mut self) -> Self {
        self.is_slow = true;
        self
    }

    /// Runs the checker, and compares what it finds with what is expected.
    ///
    /// # Errors
    ///
    /// Fails if a rule that must hold is violated, or if an expected counterexample isn't found. Also fails if a state
    /// that should be possible is never reached, which means that the model is too restrictive.
    pub fn check(&self, progress: Progress<'_>) -> Result<Report> {
        let Self { id, violated, satisfied, .. } = self;
        let report = self.model.explore(violated, satisfied, progress);
        for rule in satisfied {
            let trace = report.counterexamples.get(rule).map(|trace| trace.join("\n"));
            ensure!(
                trace.is_none(),
                "{id}: {rule:?} should hold, but has a counterexample:\n{}",
                trace.unwrap_or_default()
            );
        }
        let missed: Vec<_> =
            violated.iter().filter(|rule| !report.counterexamples.contains_key(*rule)).collect();
        ensure!(missed.is_empty(), "{id}: expected a counterexample for {missed:?}, but found none");
        ensure!(
            satisfied.is_empty() || report.unreached.is_empty(),
            "{id}: never reached: {:?}",
            report.unreached
        );
        Ok(report)
    }
}
