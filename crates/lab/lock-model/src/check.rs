//! The model checker: a breadth-first search of all states.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::{Duration, Instant},
};

use crate::model::{Kind, Model, Rules, Steps};

/// A callback that periodically receives the number of states found so far.
pub type Progress<'a> = &'a dyn Fn(usize);

/// The result of checking a model.
#[derive(Debug)]
pub struct Report {
    /// The number of distinct states.
    pub states: usize,
    /// The number of states on the shortest path to the most distant state, including the initial state.
    pub depth: usize,
    /// How long the search took.
    pub time: Duration,
    /// The violated rules, each with its shortest counterexample.
    pub counterexamples: BTreeMap<&'static str, Vec<String>>,
    /// The conditions that should be possible, but were never reached.
    pub unreached: Vec<&'static str>,
}

/// A type-erased model.
pub(crate) trait Explore: Send + Sync {
    /// Returns the names of the rules that can have a counterexample.
    fn rules(&self) -> Vec<&'static str>;
    /// Visits all states. Stops early if a rule in `satisfied` has a counterexample, or if `satisfied` is empty and
    /// every rule in `violated` has one.
    fn explore(&self, violated: &[&str], satisfied: &[&str], progress: Progress<'_>) -> Report;
}

/// For each state, the state from which it was first reached and the number of that step.
type Parents = Vec<(usize, usize)>;

impl<M: Model> Explore for M {
    fn rules(&self) -> Vec<&'static str> {
        let rules = Rules::of(self).into_iter().filter(|rule| rule.kind != Kind::Sometimes);
        rules.map(|rule| rule.name).collect()
    }

    fn explore(&self, violated: &[&str], satisfied: &[&str], progress: Progress<'_>) -> Report {
        let started = Instant::now();
        let rules = Rules::of(self);
        let goal = rules.iter().find(|rule| {
            rule.kind == Kind::Reachable && (violated.contains(&rule.name) || satisfied.contains(&rule.name))
        });
        let mut counterexamples = BTreeMap::new();
        let mut seen = BTreeSet::new();
        let mut reached = Vec::new();
        let mut edges = Vec::new();
        let mut parents: Parents = vec![(0, 0)];
        let mut numbers = HashMap::from([(fingerprint(self, self.initial_state()), 0)]);
        let mut frontier = VecDeque::from([(0_usize, self.initial_state())]);
        while let Some((number, state)) = frontier.pop_front() {
            for rule in &rules {
                match (rule.kind, (rule.is_true)(self, &state)) {
                    (Kind::Always, false) => {
                        counterexamples.entry(rule.name).or_insert(number);
                    }
                    (Kind::Sometimes, true) => {
                        seen.insert(rule.name);
                    }
                    (Kind::Reachable, true) => reached.push(number),
                    _ => {}
                }
            }
            let is_violated = |rule: &&str| counterexamples.contains_key(rule);
            if satisfied.iter().any(is_violated) || satisfied.is_empty() && violated.iter().all(is_violated) {
                break;
            }
            if number.is_multiple_of(10_000) {
                progress(parents.len());
            }
            for step in Steps::of(self, &state, None) {
                let next = parents.len();
                let to = *numbers.entry(fingerprint(self, step.after.clone())).or_insert(next);
                if to == next {
                    parents.push((number, step.number));
                    frontier.push_back((next, step.after));
                }
                if goal.is_some() && !step.is_fault {
                    edges.push((to, number));
                }
            }
        }
        if let Some(goal) = goal.filter(|_| frontier.is_empty())
            && let Some(stuck) = find_stuck_state(parents.len(), edges, reached)
        {
            counterexamples.insert(goal.name, stuck);
        }
        let is_unreached = |name: &&str| !seen.contains(name);
        let expected = rules.iter().filter(|rule| rule.kind == Kind::Sometimes).map(|rule| rule.name);
        Report {
            states: parents.len(),
            depth: path(&parents, parents.len() - 1).len() + 1,
            counterexamples: counterexamples
                .into_iter()
                .map(|(name, state)| (name, describe(self, path(&parents, state))))
                .collect(),
            unreached: expected.filter(is_unreached).collect(),
            time: started.elapsed(),
        }
    }
}

/// Returns the hash that identifies a state.
fn fingerprint<M: Model>(model: &M, mut state: M::State) -> u64 {
    model.canonicalize(&mut state);
    BuildHasherDefault::<DefaultHasher>::default().hash_one(state)
}

/// Returns the numbers of the steps that lead to a state.
fn path(parents: &Parents, mut state: usize) -> Vec<usize> {
    let mut steps = Vec::new();
    while state != 0 {
        let (from, step) = parents[state];
        steps.push(step);
        state = from;
    }
    steps.reverse();
    steps
}

fn describe<M: Model>(model: &M, path: Vec<usize>) -> Vec<String> {
    let mut state = model.initial_state();
    let mut lines = Vec::new();
    for number in path {
        let step = Steps::of(model, &state, Some(number)).swap_remove(0);
        lines.push(step.description);
        state = step.after;
    }
    lines
}

/// Returns the first state that has no path to any state in `reached`. The edges point backward.
fn find_stuck_state(states: usize, mut edges: Vec<(usize, usize)>, mut reached: Vec<usize>) -> Option<usize> {
    edges.sort_unstable();
    let mut is_live = vec![false; states];
    while let Some(state) = reached.pop() {
        if !std::mem::replace(&mut is_live[state], true) {
            let first = edges.partition_point(|(to, _)| *to < state);
            reached.extend(edges[first..].iter().take_while(|(to, _)| *to == state).map(|(_, from)| *from));
        }
    }
    is_live.iter().position(|is_live| !is_live)
}
