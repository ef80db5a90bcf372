//! The choices of a run, which all follow from its seed.

/// A source of choices.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dice(u64);

impl Dice {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a further source, whose choices depend on nothing that this one is asked later.
    pub(crate) fn fork(&mut self) -> Self {
        Self(self.number())
    }

    /// Returns any number: `SplitMix64`.
    pub(crate) fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut value = self.0;
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    /// Returns a number from `least` to below `end`, or `least` if there is none.
    pub(crate) fn between(&mut self, least: u64, end: u64) -> u64 {
        least + self.number() % end.saturating_sub(least).max(1)
    }

    pub(crate) fn index(&mut self, length: usize) -> usize {
        (self.number() % length as u64) as usize
    }

    pub(crate) fn one_in(&mut self, odds: u64) -> bool {
        self.number().is_multiple_of(odds)
    }

    /// Returns a number below `end`: mostly a small one, and now and then one near `end`.
    pub(crate) fn skewed(&mut self, end: u64) -> u64 {
        let bits = u64::from(u64::BITS - end.leading_zeros());
        let shift = self.between(0, bits);
        self.between(0, (end >> shift).max(1))
    }

    pub(crate) fn one_of<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.index(of.len())]
    }
}
