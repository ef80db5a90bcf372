//! Checks that the store accepted no stale token and lost no update.

use std::collections::{HashMap, HashSet};

use crate::{
    event::Invariant,
    store::{Action, Entry},
};

use super::{Attempt, Report};

#[derive(Default)]
struct Object {
    max_token: Option<u64>,
    register: u64,
    elements: HashSet<u64>,
}

/// Replays `log`. If no fault can make critical sections overlap, the unfenced store must not lose updates either.
pub(super) fn check(attempts: &[Attempt], log: &[Entry], forbids_overlap: bool, report: &mut Report) {
    let mut objects: HashMap<(bool, &str), Object> = HashMap::new();
    let mut executed = HashMap::new();
    for Entry { at, request, accepted, .. } in log {
        executed.insert(request.number, *accepted);
        let object = objects.entry((request.fenced, request.object.as_str())).or_default();
        let is_stale = object.max_token.is_some_and(|max_token| request.token < max_token);
        let mut add_finding = |invariant, text: String| report.add(invariant, *at, text, &[request.attempt]);
        if !accepted {
            if !is_stale {
                add_finding(Invariant::Fencing, "a token was rejected although it was not stale".to_owned());
            }
            report.counts.rejected += 1;
            continue;
        }
        if request.fenced {
            if is_stale {
                let max_token = object.max_token.unwrap_or_default();
                let text = format!("token {} was accepted after {max_token}", request.token);
                add_finding(Invariant::Fencing, text);
            }
            object.max_token = object.max_token.max(Some(request.token));
        }
        match request.action {
            Action::Read => {}
            Action::Write(value) => {
                if value != object.register + 1 && (request.fenced || forbids_overlap) {
                    let text = format!("{value} was written over {}: an update is lost", object.register);
                    add_finding(Invariant::Updates, text);
                }
                object.register = value;
            }
            Action::Append(element) => {
                if !object.elements.insert(element) {
                    add_finding(Invariant::Updates, format!("element {element} was appended twice"));
                }
            }
        }
    }
    for attempt in attempts {
        for (request, _, sent, accepted) in &attempt.store_requests {
            if *accepted == Some(true) && executed.get(request) != Some(&true) {
                let text = "an acknowledged request is missing from the store's log";
                report.add(Invariant::Updates, *sent, text, &[attempt.number]);
            }
        }
    }
}
