//! Counts votes.

/// Returns the smallest majority of `total` servers.
#[must_use]
pub fn majority(total: usize) -> usize {
    total / 2 + 1
}

/// Returns whether the other servers are no majority without `count` of them.
pub(super) fn prevents_majority(count: usize, total: usize) -> bool {
    2 * count >= total
}

/// The votes on a yes-or-no question, such as whether a claim holds its key.
#[derive(Clone, Copy, Debug)]
pub struct Votes {
    pub(crate) total: usize,
    pub(crate) yes: usize,
    pub(crate) no: usize,
}

impl Votes {
    /// Starts to count the votes of `total` servers.
    #[must_use]
    pub fn of(total: usize) -> Self {
        Self { total, yes: 0, no: 0 }
    }

    /// Counts one server's vote.
    pub fn count(&mut self, is_yes: bool) {
        *if is_yes { &mut self.yes } else { &mut self.no } += 1;
    }

    /// Returns whether a majority votes yes, or `None` if that depends on the remaining servers.
    #[must_use]
    pub fn outcome(&self) -> Option<bool> {
        let has_majority = self.yes >= majority(self.total);
        (has_majority || prevents_majority(self.no, self.total)).then_some(has_majority)
    }
}
