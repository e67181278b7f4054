//! A random number generator that can take its first numbers from a given sequence of bytes.

use quorate::Rng;
use std::vec;

/// The source of all random decisions of a simulation.
///
/// A seeded generator returns the same numbers for the same seed. A taped generator first uses one byte of
/// the tape for each decision, so that a fuzzer controls the run. It continues with the seed where the tape
/// ends.
///
/// ```
/// use quorate_sim::SimRng;
///
/// let mut rng = SimRng::taped(7, vec![0, 128, 255]);
/// assert_eq!([rng.below(1_000), rng.below(1_000), rng.below(2)], [0, 500, 1]);
/// assert_eq!(rng.below(1_000), SimRng::seeded(7).below(1_000));
/// ```
#[derive(Clone, Debug)]
pub struct SimRng {
    tape: vec::IntoIter<u8>,
    rng: Rng,
}

impl SimRng {
    /// A generator with a seed.
    #[must_use]
    pub fn seeded(seed: u64) -> Self {
        Self::taped(seed, Vec::new())
    }

    /// A generator that reads `tape` first, and then continues with the seed.
    #[must_use]
    pub fn taped(seed: u64, tape: Vec<u8>) -> Self {
        Self { tape: tape.into_iter(), rng: Rng::new(seed) }
    }

    /// The generator of a world. It differs from the one that selects the world's faults from the same
    /// seed.
    pub(crate) fn for_world(seed: u64) -> Self {
        Self::seeded(seed ^ 0x0051_3A71)
    }

    /// Returns 64 random bits. A byte of a tape selects one of 256 unrelated values.
    pub fn next_u64(&mut self) -> u64 {
        match self.tape.next() {
            None => self.rng.next(),
            Some(byte) => Rng::new(byte.into()).next(),
        }
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0. A byte of a tape is scaled to the range.
    /// Events with a probability occur at low values, so any event is within reach of the fuzzer.
    pub fn below(&mut self, bound: u64) -> u64 {
        match self.tape.next() {
            None => self.rng.below(bound),
            Some(byte) => ((u128::from(byte) * u128::from(bound)) >> 8) as u64,
        }
    }

    /// Returns one of the items.
    ///
    /// # Panics
    /// If there are none.
    pub fn choose<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize]
    }

    /// Splits off a second generator. It takes every other byte of the remaining tape.
    pub(crate) fn split(&mut self) -> Self {
        let other = Rng::new(self.next_u64());
        let mut rest = std::mem::take(&mut self.tape);
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        while let Some(byte) = rest.next() {
            ours.push(byte);
            theirs.extend(rest.next());
        }
        self.tape = ours.into_iter();
        Self { tape: theirs.into_iter(), rng: other }
    }

    /// The seed and the tape of a generator that returns the same numbers from here on.
    pub(crate) fn parts(&self) -> (u64, &[u8]) {
        (self.rng.seed(), self.tape.as_slice())
    }

    /// Discards the rest of the tape.
    pub(crate) fn end_tape(&mut self) {
        self.tape = vec::IntoIter::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_tape_alternates_between_both() {
        let mut ours = SimRng::taped(1, vec![9, 0, 64, 128, 192, 255]);
        let mut theirs = ours.split();
        let draw = |rng: &mut SimRng| rng.below(256);
        assert_eq!([draw(&mut ours), draw(&mut theirs), draw(&mut ours)], [0, 64, 128]);
        assert_eq!([draw(&mut theirs), draw(&mut ours)], [192, 255]);
    }
}
