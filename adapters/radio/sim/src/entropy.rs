//! The hardware generator of a simulated board.

use quorate::Rng;
use rand_core::{Infallible, TryCryptoRng, TryRng};

/// Stands in for a chip's hardware generator. Its numbers follow from a seed, so it is only for simulations.
#[derive(Debug)]
pub struct Entropy(Rng);

impl Entropy {
    /// The generator of one boot. Each boot needs another seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(Rng::new(seed))
    }
}

impl TryRng for Entropy {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.0.next() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.0.next())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        bytes.fill_with(|| self.0.next() as u8);
        Ok(())
    }
}

impl TryCryptoRng for Entropy {}
