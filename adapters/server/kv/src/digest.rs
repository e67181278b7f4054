//! Digests of a replica's state, which detect replicas that have diverged.
//!
//! All replicas have the same state after the same entry, unless memory failed or a command was not
//! deterministic. Every [`INTERVAL`] entries, each replica digests a part of its state, and the
//! [cluster](quorate::cluster) compares these digests. Successive digests cover different parts. A small
//! state is compared as a whole each time.

use quorate::Index;
use quorate::codec::{BufferFull, Sink};

/// Number of log entries between two digests.
pub const INTERVAL: u64 = 4096;

/// Version of the digest algorithm. It is increased whenever a release computes a different digest for the
/// same state.
pub const VERSION: u8 = 3;

/// The digest of a part of the state before an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateDigest {
    /// [`VERSION`] of the node. Digests of different versions are not compared.
    pub version: u8,
    /// Index of the entry, which also selects the part of the state.
    pub index: Index,
    /// Equal on replicas with the same state.
    pub digest: u64,
}

/// A running digest of a sequence of words. A change of one word always changes the digest.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Digester(u64);

impl Digester {
    pub(crate) const fn number(self, number: u64) -> Self {
        // Each step is invertible, so different inputs give different outputs.
        let product = (self.0 ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        Self(product ^ product >> 32)
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        let (words, tail) = bytes.as_chunks();
        let digester = words.iter().fold(self, |digester, word| digester.number(u64::from_le_bytes(*word)));
        // The leading 1 distinguishes tails that differ only in their number of leading zero bytes.
        let last_word = tail.iter().fold(1, |number, byte| number << 8 | u64::from(*byte));
        digester.number(last_word)
    }

    pub(crate) const fn digest(self) -> u64 {
        self.0
    }
}

impl Sink for Digester {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        *self = self.bytes(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Digester;
    use std::collections::BTreeSet;

    #[test]
    fn each_changed_bit_changes_the_digest() {
        let bytes: [u8; 19] = core::array::from_fn(|at| at as u8);
        let digest = |bytes: &[u8]| Digester::default().bytes(bytes).digest();
        let mut digests = BTreeSet::from([digest(&bytes)]);
        for bit in 0..8 * bytes.len() {
            let mut changed = bytes;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(digests.insert(digest(&changed)), "bit {bit}");
        }
        assert!((0..bytes.len()).all(|len| digests.insert(digest(&bytes[..len]))));
    }
}
