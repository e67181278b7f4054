//! The numbers by which clients name sessions and claims of saga steps, which differ between clusters.
//!
//! Each is an index of a log, and two clusters that get the same commands have the same indexes. A client
//! that reaches the wrong cluster would renew or close the session of another client there. So a cluster adds
//! an offset that follows from its ID. The sum rises with the index. It is exact in Lua and JavaScript,
//! except in a restored cluster with more than four groups.
//!
//! A cluster that begins with the data of another one keeps its offset, so the sessions in the data keep
//! their numbers and tokens go on rising. The two differ by their indexes instead. The ID of a
//! [successor](ClusterId::successor) has both facts.

use quorate::{ClusterId, Index};

/// Offsets are multiples of this.
const SPACING: u64 = 1 << 26;
/// Stands for the numbers below the offset. No log reaches it.
const FOREIGN: u64 = i64::MAX as u64;

/// The cluster that has given out an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Issuer {
    /// This cluster.
    This,
    /// One before this cluster began with its data. That one may still run.
    Earlier,
    /// Another cluster.
    Other,
}

/// Translates between the numbers of a cluster's tables and those of its clients.
///
/// ```
/// use quorate::{ClusterId, Index};
/// use quorate_kv::numbering::{Issuer, Numbering};
///
/// let [ours, theirs] = [0x1234 << 48, 0x4321 << 48].map(|id| Numbering::of(ClusterId::new(id)));
/// let session = ours.to_client(7);
/// assert_eq!(ours.to_table(session), 7);
/// assert_eq!(theirs.issuer(Index::new(theirs.to_table(session)), Index::new(100)), Issuer::Other);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbering(ClusterId);

impl Numbering {
    /// The numbering of a cluster.
    #[must_use]
    pub const fn of(cluster: ClusterId) -> Self {
        Self(cluster)
    }

    /// The number that a client gets.
    #[must_use]
    pub fn to_client(self, number: u64) -> u64 {
        number.saturating_add(self.offset())
    }

    /// The number in a table for that of a client. One that no cluster gives out becomes zero.
    #[must_use]
    pub fn to_table(self, number: u64) -> u64 {
        number.checked_sub(self.offset()).unwrap_or(if number < SPACING { 0 } else { FOREIGN })
    }

    /// The cluster that has given out an index, if the log of this one has reached `last`.
    #[must_use]
    pub fn issuer(self, index: Index, last: Index) -> Issuer {
        if index > last {
            Issuer::Other
        } else if (1..self.0.first_index(last).get()).contains(&index.get()) {
            Issuer::Earlier
        } else {
            Issuer::This
        }
    }

    fn offset(self) -> u64 {
        // Rule numbering.offset: The same index has another number in another cluster.
        self.0.family() * SPACING
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_cluster_keeps_numbers_and_knows_their_issuer() {
        let original = Numbering::of(ClusterId::new(u64::MAX));
        let starts = [1_800_000_000 << 20, 1_800_000_001 << 20].map(Index::new);
        let first = Numbering::of(original.0.successor(starts[0]));
        let second = Numbering::of(first.0.successor(starts[1]));
        let clusters = [(original, Index::new(0)), (first, starts[0]), (second, starts[1])];
        for (from, (issuing, start)) in clusters.into_iter().enumerate() {
            let number = issuing.to_client(start.get() + 5);
            assert!(number < 1 << 53);
            for (to, (asked, start)) in clusters.into_iter().enumerate() {
                let expected =
                    [Issuer::Earlier, Issuer::This, Issuer::Other][(from.cmp(&to) as i8 + 1) as usize];
                assert_eq!(
                    asked.issuer(Index::new(asked.to_table(number)), Index::new(start.get() + 100)),
                    expected
                );
            }
        }
    }
}
