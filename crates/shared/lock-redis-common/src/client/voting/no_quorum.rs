//! Combines the failures of several servers into one error.

use lock_core::{__private::note_paused_time, Error, ErrorKind};

use crate::client::voting::votes::{majority, prevents_majority};

/// Returns an error that explains why there is no quorum. `data_lost` servers can't vote after a data loss.
///
/// The source is the last failure, because earlier ones are often from a minority that has been down for a while. A
/// rejection is quoted in the message, because the server responded and an operator has to act.
#[must_use]
pub fn no_quorum(total: usize, data_lost: usize, failures: Vec<Error>) -> Error {
    // If enough servers only pause, a majority votes again when the shortest of those pauses are over.
    let mut pauses: Vec<&Error> = failures.iter().filter(|failure| failure.is_recovery_pause()).collect();
    pauses.sort_by_key(|pause| pause.retry_after());
    let missing = (data_lost + failures.len() + majority(total)).saturating_sub(total);
    if let Some(pause) = pauses.get(missing.saturating_sub(1)) {
        return (*pause).clone();
    }
    let is_rejection = |failure: &Error| failure.kind() != ErrorKind::Unavailable;
    let (mut rejections, outages): (Vec<_>, Vec<_>) = failures.into_iter().partition(is_rejection);
    // A permanent rejection is the one to report.
    rejections.sort_by_key(Error::is_transient);
    let mut parts = Vec::new();
    if !outages.is_empty() {
        parts.push(format!("{} did not vote", outages.len()));
    }
    if data_lost > 0 {
        parts.push(format!("{data_lost} lost their data and cannot vote yet"));
    }
    if let Some(rejection) = rejections.first() {
        parts.push(format!("{} rejected the request: {rejection}", rejections.len()));
    }
    let kind = match rejections.first() {
        Some(rejection) if prevents_majority(rejections.len(), total) => rejection.kind(),
        _ => ErrorKind::Unavailable,
    };
    if parts.is_empty() {
        parts.push("the votes are split".to_owned());
    }
    let mut message = format!(
        "no quorum among the {total} Redis servers: {}; a majority must be able to vote",
        parts.join(", ")
    );
    if !outages.is_empty() {
        note_paused_time(&mut message);
    }
    let mut error = Error::new(kind, message);
    // A rejected password is transient while it is being rotated.
    if !prevents_majority(rejections.iter().filter(|rejection| !rejection.is_transient()).count(), total) {
        error = error.transient();
    }
    match outages.into_iter().next_back() {
        Some(failure) => error.with_source(failure),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permanent_rejections_that_prevent_a_majority_are_permanent() {
        let rejected = || Error::new(ErrorKind::Auth, "wrong password");
        assert!(!no_quorum(3, 0, vec![rejected(), rejected()]).is_transient());
        assert!(!no_quorum(2, 0, vec![rejected()]).is_transient());
        assert!(no_quorum(3, 0, vec![rejected(), rejected().transient()]).is_transient());
        let evicts = || Error::new(ErrorKind::UnsafeConfig, "the server evicts keys");
        assert_eq!(
            no_quorum(3, 0, vec![rejected().transient(), evicts(), evicts()]).kind(),
            ErrorKind::UnsafeConfig
        );
    }
}
