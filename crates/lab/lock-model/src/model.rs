//! The definition of a model: an initial state, the possible steps from each state, and the rules to check.

use std::hash::Hash;

/// The names of the clients in traces.
pub(crate) const NAMES: [&str; 4] = ["A", "B", "C", "D"];

/// A protocol that the checker can explore, with a readable description of each step.
pub(crate) trait Model: Send + Sync + Sized + 'static {
    type State: Clone + Hash + PartialEq;

    fn initial_state(&self) -> Self::State;

    /// Adds every step that is possible in `state`.
    fn steps(&self, state: &Self::State, steps: &mut Steps<'_, Self::State>);

    fn rules(&self, rules: &mut Rules<Self>);

    /// Maps equivalent states to the same value, such as states that only differ in the order of identical servers.
    fn canonicalize(&self, _state: &mut Self::State) {}
}

/// The properties that the states of a model must satisfy.
pub(crate) struct Rules<M: Model>(Vec<Rule<M>>);

pub(crate) struct Rule<M: Model> {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) is_true: fn(&M, &M::State) -> bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Always,
    /// True in at least one state. Otherwise, the model is too restrictive.
    Sometimes,
    /// Every state has a path without further faults to a state in which the rule is true.
    Reachable,
}

impl<M: Model> Rules<M> {
    pub(crate) fn of(model: &M) -> Vec<Rule<M>> {
        let mut rules = Self(Vec::new());
        model.rules(&mut rules);
        rules.0
    }

    pub(crate) fn always(&mut self, name: &'static str, is_true: fn(&M, &M::State) -> bool) {
        self.0.push(Rule { name, kind: Kind::Always, is_true });
    }

    pub(crate) fn sometimes(&mut self, name: &'static str, is_true: fn(&M, &M::State) -> bool) {
        self.0.push(Rule { name, kind: Kind::Sometimes, is_true });
    }

    pub(crate) fn reachable(&mut self, name: &'static str, is_true: fn(&M, &M::State) -> bool) {
        self.0.push(Rule { name, kind: Kind::Reachable, is_true });
    }
}

/// Adds a step whose description doesn't depend on its result: `step!(steps, "{name} releases", |next| …)`.
macro_rules! step {
    ($steps:ident, $description:literal, $change:expr $(,)?) => {
        $steps.add(|_| format!($description), $change)
    };
}

/// Like `step!`, but marks the step as a fault.
macro_rules! fault {
    ($steps:ident, $description:literal, $change:expr $(,)?) => {
        $steps.add_fault(true, |_| format!($description), $change)
    };
}

pub(crate) use {fault, step};

/// Collects the steps that are possible in a state.
pub(crate) struct Steps<'a, S> {
    before: &'a S,
    wanted: Option<usize>,
    count: usize,
    collected: Vec<Step<S>>,
}

pub(crate) struct Step<S> {
    pub(crate) number: usize,
    /// The step's line in a trace. It is unique among the steps from one state.
    pub(crate) description: String,
    pub(crate) is_fault: bool,
    pub(crate) after: S,
}

impl<'a, S: Clone + PartialEq> Steps<'a, S> {
    /// Returns all possible steps without descriptions, or only the `wanted` step with its description.
    pub(crate) fn of<M: Model<State = S>>(model: &M, before: &'a S, wanted: Option<usize>) -> Vec<Step<S>> {
        let mut steps = Self { before, wanted, count: 0, collected: Vec::new() };
        model.steps(before, &mut steps);
        steps.collected
    }

    /// Adds a step that applies `change`. `describe` receives the resulting state. A step that changes nothing is
    /// ignored.
    pub(crate) fn add(&mut self, describe: impl FnOnce(&S) -> String, change: impl FnOnce(&mut S)) {
        self.add_fault(false, describe, change);
    }

    /// Like [`add`](Self::add), but can mark the step as a fault. Reachability rules must hold without such steps.
    pub(crate) fn add_fault(
        &mut self,
        is_fault: bool,
        describe: impl FnOnce(&S) -> String,
        change: impl FnOnce(&mut S),
    ) {
        let number = self.count;
        self.count += 1;
        if self.wanted.is_some_and(|wanted| wanted != number) {
            return;
        }
        let mut after = self.before.clone();
        change(&mut after);
        if after != *self.before {
            let description = if self.wanted.is_some() { describe(&after) } else { String::new() };
            self.collected.push(Step { number, description, is_fault, after });
        }
    }
}
