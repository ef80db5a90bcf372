//! Combines the failures of several servers into one error. `lock-redis` classifies the errors of a single server.

use lock_core::{Error, ErrorKind, backend::note_paused_time};

/// Returns an error that explains why there is no quorum. `data_lost` servers can't vote after a data loss.
///
/// The source is the last failure, because earlier ones are often from a minority that has been down for a while. A
/// rejection is quoted in the message, because the server responded and an operator has to act.
pub(crate) fn no_quorum(total: usize, data_lost: usize, failures: Vec<Error>) -> Error {
    let majority = total / 2 + 1;
    let is_rejection = |failure: &Error| failure.kind() != ErrorKind::Unavailable;
    let (rejections, outages): (Vec<_>, Vec<_>) = failures.into_iter().partition(is_rejection);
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
        Some(rejection) if rejections.len() >= majority => rejection.kind(),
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
    if rejections.iter().filter(|rejection| !rejection.is_transient()).count() < majority {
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
    fn only_a_majority_of_permanent_rejections_is_permanent() {
        let rejected = || Error::new(ErrorKind::Auth, "wrong password");
        assert!(!no_quorum(3, 0, vec![rejected(), rejected()]).is_transient());
        assert!(no_quorum(3, 0, vec![rejected(), rejected().transient()]).is_transient());
    }
}
