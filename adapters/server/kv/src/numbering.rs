//! Client-visible numbers of sessions and of claims of saga steps, which differ between clusters.
//!
//! Each number is a log index, and two clusters that receive the same commands have the same indexes. A
//! client that reaches the wrong cluster would renew or close the session of another client there. So each
//! cluster adds an offset, derived from its cluster ID, to the index. The resulting number still rises with
//! the index. It is small enough for the floating-point numbers of Lua and JavaScript.
//!
//! A cluster that is bootstrapped from the data of another cluster keeps the offset of that cluster. So the
//! sessions in the data keep their numbers, and tokens continue to rise. The two clusters differ in their
//! ranges of indexes instead. The ID of a [successor](ClusterId::successor) encodes both the offset and the
//! first index.

use quorate::{ClusterId, Index};

/// The offset of each cluster is a multiple of this number.
const SPACING: u64 = 1 << 26;
/// The index that stands for a number of another cluster, when that number is below the offset of this
/// cluster. No log reaches this index.
const FOREIGN: u64 = i64::MAX as u64;

/// The cluster that issued an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Issuer {
    /// This cluster.
    This,
    /// A predecessor, from whose data this cluster was bootstrapped. The predecessor may still be running.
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

    /// Converts a number in a table to the number that a client sees.
    #[must_use]
    pub fn to_client(self, number: u64) -> u64 {
        number.saturating_add(self.offset())
    }

    /// Converts a client's number to the number in a table. A number too small for any cluster becomes zero.
    #[must_use]
    pub fn to_table(self, number: u64) -> u64 {
        match number.checked_sub(self.offset()) {
            Some(index) => index,
            None if number < SPACING => 0,
            None => FOREIGN,
        }
    }

    /// The cluster that issued `index`. `last` is the last index in the log of this cluster.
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
        // The same index has another number in another cluster.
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
                let expected = match from.cmp(&to) {
                    core::cmp::Ordering::Less => Issuer::Earlier,
                    core::cmp::Ordering::Equal => Issuer::This,
                    core::cmp::Ordering::Greater => Issuer::Other,
                };
                assert_eq!(
                    asked.issuer(Index::new(asked.to_table(number)), Index::new(start.get() + 100)),
                    expected
                );
            }
        }
    }
}
