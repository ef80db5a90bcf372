//! Checks that fencing tokens are unique, increase monotonically, and follow the order of the queue if there is one.

use std::collections::HashMap;

use crate::event::Invariant;

use super::{Attempt, Finding, Rules, conflicts::Maximum};

pub(super) fn check(attempts: &[Attempt], rules: &Rules) -> Vec<Finding> {
    let mut locks: HashMap<&str, Vec<&Attempt>> = HashMap::new();
    for attempt in attempts.iter().filter(|attempt| attempt.acquired.is_some()) {
        locks.entry(&attempt.lock).or_default().push(attempt);
    }
    locks.into_values().flat_map(|holds| check_key(holds, rules)).collect()
}

fn check_key(mut holds: Vec<&Attempt>, rules: &Rules) -> Vec<Finding> {
    let mut findings = Vec::new();
    let granted = |hold: &Attempt| hold.acquired.expect("only successful attempts are checked");
    let mut tokens = HashMap::new();
    for hold in &holds {
        let (at, token) = granted(hold);
        if let Some((other, is_shared)) = tokens.insert(token, (hold.number, hold.is_shared))
            && !(is_shared && hold.is_shared)
        {
            let text = format!("token {token} was issued twice");
            findings.push(Finding::new(Invariant::Tokens, at, text, &[other, hold.number]));
        }
    }

    // Compare each token with the largest one that had been returned before its acquire was called.
    let mut by_return = holds.clone();
    by_return.sort_by_key(|hold| granted(hold).0);
    holds.sort_by_key(|hold| hold.invoked);
    let mut returned: usize = 0;
    let mut largest = Maximum::<(u64, u64)>::default();
    for hold in &holds {
        while let Some(earlier) = by_return.get(returned).filter(|earlier| granted(earlier).0 < hold.invoked)
        {
            largest.add(earlier.is_shared, (granted(earlier).1, earlier.number));
            returned += 1;
        }
        let (at, token) = granted(hold);
        if let Some((before, other)) = largest.conflicting(hold.is_shared)
            && token < before
        {
            let text = format!("token {token} was issued after token {before}");
            findings.push(Finding::new(Invariant::Tokens, at, text, &[other, hold.number]));
        }
    }

    if rules.forbids_overlap || rules.queues_by_token {
        let invariant = if rules.queues_by_token { Invariant::Order } else { Invariant::Tokens };
        let mut largest = Maximum::<(u64, u64)>::default();
        for hold in by_return {
            let (at, token) = granted(hold);
            if let Some((before, other)) = largest.conflicting(hold.is_shared)
                && token < before
            {
                let text = format!("token {token} was granted after token {before}");
                findings.push(Finding::new(invariant, at, text, &[other, hold.number]));
            }
            largest.add(hold.is_shared, (token, hold.number));
        }
    }
    findings
}
