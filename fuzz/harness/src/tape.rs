//! Reads a fuzzer's input as a sequence of decisions.

/// The unread part of an input. After its end, each decision is the first option: 0, `false`, or an empty
/// slice.
#[derive(Clone, Copy, Debug)]
pub struct Tape<'b>(&'b [u8]);

impl<'b> Tape<'b> {
    /// Starts at the first byte.
    #[must_use]
    pub const fn new(bytes: &'b [u8]) -> Self {
        Self(bytes)
    }

    /// Returns true if the input is used up.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The next byte.
    pub fn byte(&mut self) -> u8 {
        let Some((&first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        first
    }

    /// A boolean.
    pub fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// A number below `bound`, which is at most 256.
    pub fn below(&mut self, bound: usize) -> usize {
        usize::from(self.byte()) % bound
    }

    /// One of the given values.
    pub fn choose<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    /// Any number. Small numbers and those near the maximum are frequent.
    pub fn number(&mut self) -> u64 {
        match self.byte() {
            small @ 0..=199 => small.into(),
            wide @ 200..=231 => u64::from(wide) << 8 | u64::from(self.byte()),
            large @ 232..=247 => u64::MAX - u64::from(large - 232),
            _ => self.bytes(8).iter().fold(0, |number, &byte| number << 8 | u64::from(byte)),
        }
    }

    /// Mostly a number equal or close to one of `candidates`.
    pub fn number_near(&mut self, candidates: &[u64]) -> u64 {
        let byte = usize::from(self.byte());
        let from = candidates[byte / 8 % candidates.len()];
        match byte % 8 {
            0..=2 => from,
            3 => from.saturating_add(1),
            4 => from.saturating_sub(1),
            5 => from.saturating_add(2),
            6 => from.saturating_sub(3),
            _ => self.number(),
        }
    }

    /// The next `count` bytes, or all that are left.
    pub fn bytes(&mut self, count: usize) -> &'b [u8] {
        let (taken, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        taken
    }

    /// A byte with the length, and as many bytes.
    pub fn length_prefixed_bytes(&mut self) -> &'b [u8] {
        let count = self.byte();
        self.bytes(count.into())
    }

    /// All unread bytes.
    pub fn rest(&mut self) -> &'b [u8] {
        std::mem::take(&mut self.0)
    }
}
