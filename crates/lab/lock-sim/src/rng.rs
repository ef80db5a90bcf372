//! The random number generator. Every choice in a run is derived from its seed.

/// A deterministic `SplitMix64` generator.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a new generator that is unaffected by later draws from this one.
    pub(crate) fn fork(&mut self) -> Self {
        Self(self.next_u64())
    }

    /// Returns a uniformly distributed number.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut value = self.0;
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    /// Returns a number in `start..end`, or `start` if that range is empty.
    pub(crate) fn between(&mut self, start: u64, end: u64) -> u64 {
        start + self.next_u64() % end.saturating_sub(start).max(1)
    }

    pub(crate) fn index(&mut self, length: usize) -> usize {
        (self.next_u64() % length as u64) as usize
    }

    pub(crate) fn one_in(&mut self, odds: u64) -> bool {
        self.next_u64().is_multiple_of(odds)
    }

    /// Returns a number below `end` that is usually small, and occasionally close to `end`.
    pub(crate) fn skewed(&mut self, end: u64) -> u64 {
        let bits = u64::from(u64::BITS - end.leading_zeros());
        let shift = self.between(0, bits);
        self.between(0, (end >> shift).max(1))
    }

    pub(crate) fn one_of<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())]
    }
}
