//! Jump consistent hashing.

use super::hash;
use core::num::NonZeroU32;

/// Numbered partitions, to which jump consistent hashing assigns keys (Lamping, Veach, 2014).
///
/// It needs no memory and spreads keys evenly. A new partition takes an equal share from each other one, and
/// no other keys move, whereas a hash modulo the number of partitions moves nearly all. Only the last
/// partition can be removed; use a [`Ring`](super::Ring) if any node may leave.
///
/// ```
/// use core::num::NonZeroU32;
/// use quorate::placement::Partition;
///
/// let three = Partition::new(const { NonZeroU32::new(3).unwrap() });
/// assert_eq!(three.of(b"user:1"), 2);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partition {
    count: NonZeroU32,
}

impl Partition {
    /// Creates `count` partitions, numbered from 0.
    #[must_use]
    pub const fn new(count: NonZeroU32) -> Self {
        Self { count }
    }

    /// Returns the partition of a key.
    #[must_use]
    pub fn of(self, key: &[u8]) -> u32 {
        self.at(hash(key))
    }

    /// Returns the partition of a key with this hash.
    #[must_use]
    pub fn at(self, hash: u64) -> u32 {
        let partition_count = i64::from(self.count.get());
        let mut state = hash;
        let mut partition = 0;
        let mut next = 0;

        // `next` grows in each iteration. So there are at most `partition_count` iterations, and about
        // ln(`partition_count`) on average.
        while next < partition_count {
            partition = next;
            state = state.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
            // Floating point as in the paper: IEEE 754 defines the rounding of each step, so the result is
            // the same everywhere.
            let jump_factor = (1_u64 << 31) as f64 / ((state >> 33) + 1) as f64;
            next = ((partition + 1) as f64 * jump_factor) as i64;
        }
        partition as u32 // below `partition_count`
    }
}
