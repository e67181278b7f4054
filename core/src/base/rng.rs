//! Reproducible random numbers.

/// A small pseudorandom generator (splitmix64: Steele, Lea, Flood, OOPSLA 2014). Not for cryptography.
///
/// ```
/// let mut a = quorate::Rng::new(7);
/// let mut b = quorate::Rng::new(7);
/// assert_eq!(a.next(), b.next());
/// assert!(a.below(10) < 10);
/// ```
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. A seed gives the same numbers on every platform.
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The current state. A new generator with this seed continues the same sequence.
    #[must_use]
    pub const fn seed(&self) -> u64 {
        self.0
    }

    /// The next 64 random bits.
    pub const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        mix(self.0)
    }

    /// A random number below `bound`; 0 if `bound` is 0.
    pub const fn below(&mut self, bound: u64) -> u64 {
        // The high half of the product needs no division, which small chips have to emulate.
        ((self.next() as u128 * bound as u128) >> 64) as u64
    }
}

/// Hashes a number to 64 evenly distributed bits.
pub(crate) const fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    number ^ (number >> 31)
}
