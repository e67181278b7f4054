//! The idempotency keys of executed commands. Part of the replicated state.
//!
//! The table may have millions of keys, and a node clones it for each snapshot between two heartbeats. So a
//! key is a row of fixed size, and most rows lie in sorted byte arrays that clones share, like the runs of an
//! LSM tree. The oldest run is dropped when a new key needs its space, and all its keys have expired.

use crate::codec::digest;
use crate::{CommandIndex, Timestamp};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The longest idempotency key.
pub const MAX_KEY_BYTES: usize = 128;

/// The hash of the key, the index of its command, and the hash of that command. The numbers are big-endian.
const ROW_BYTES: usize = 16 + 8 + 8;
/// A full table has at least this many runs. A look-up searches each of them.
const MIN_RUNS: usize = 8;
/// Limits the rows that are in no run yet, which a snapshot encodes one by one.
const MAX_RUN_ROWS: usize = 96 << 10;

/// How long idempotency keys are kept, and how many. These limits decide results, so a command takes the
/// limits of its node with it into the log, and all nodes use those. Nodes may have different limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyLimits {
    /// A key is kept for at least this much cluster time after its command. The default is one minute.
    pub retention: Duration,
    /// The size of the table, from [`KEY_BYTES`](Self::KEY_BYTES) to [`MAX_BYTES`](Self::MAX_BYTES). Up to
    /// an eighth of a full table holds expired keys. The default is 24 MiB, for 11,000 keys a second.
    pub table_bytes: usize,
}

impl KeyLimits {
    /// The space that a key of any length takes in the table.
    pub const KEY_BYTES: usize = ROW_BYTES;
    /// The size of the largest table.
    pub const MAX_BYTES: usize = 128 << 20;

    fn max_rows(self) -> usize {
        self.table_bytes.min(Self::MAX_BYTES) / ROW_BYTES
    }
}

impl Default for KeyLimits {
    fn default() -> Self {
        Self { retention: Duration::from_secs(60), table_bytes: 24 << 20 }
    }
}

/// The table has no space for a new key, because the keys in it have not expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeysFull;

/// The index of a command, and the hash of its encoding.
pub(super) type Execution = (CommandIndex, u64);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Keys {
    /// Oldest first.
    runs: VecDeque<Run>,
    /// The keys since the last run, by their hashes.
    recent: BTreeMap<u128, Execution>,
    /// The time at which all recent keys have expired.
    recent_expire_at: Timestamp,
    /// The latest index at which a dropped key was used.
    floor: CommandIndex,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Run {
    /// Sorted by the hashes of their keys.
    rows: Bytes,
    /// The time at which all keys of the run have expired.
    expires_at: Timestamp,
}

impl Keys {
    pub(super) fn get(&self, key: &str) -> Option<Execution> {
        let hash = hash_of(key);
        self.recent.get(&hash).copied().or_else(|| self.runs.iter().find_map(|run| run.get(hash)))
    }

    pub(super) const fn floor(&self) -> CommandIndex {
        self.floor
    }

    /// Adds a new key. Returns the commands whose keys were dropped for it. A refusal changes nothing.
    pub(super) fn insert(
        &mut self,
        key: &str,
        execution: Execution,
        now: Timestamp,
        limits: KeyLimits,
    ) -> Result<Vec<CommandIndex>, KeysFull> {
        let is_full = self.len() >= limits.max_rows();
        let forgotten = if is_full { self.drop_expired_run(now)? } else { Vec::new() };

        self.recent.insert(hash_of(key), execution);
        self.recent_expire_at = self.recent_expire_at.max(now.after(limits.retention));
        if self.recent.len() >= MAX_RUN_ROWS.min(limits.max_rows() / MIN_RUNS) {
            self.end_run();
        }
        Ok(forgotten)
    }

    fn len(&self) -> usize {
        self.recent.len() + self.runs.iter().map(|run| run.rows().len()).sum::<usize>()
    }

    /// Drops the oldest run that has expired, and returns the commands of its keys.
    fn drop_expired_run(&mut self, now: Timestamp) -> Result<Vec<CommandIndex>, KeysFull> {
        // If the table was larger before, the recent keys alone may fill it.
        if !self.recent.is_empty() && self.recent_expire_at <= now {
            self.end_run();
        }

        let position = self.runs.iter().position(|run| run.expires_at <= now);
        let run = position.and_then(|position| self.runs.remove(position)).ok_or(KeysFull)?;
        let forgotten = Vec::from_iter(run.rows().iter().map(|row| execution_in(row).0));
        self.floor = forgotten.iter().copied().fold(self.floor, CommandIndex::max);
        Ok(forgotten)
    }

    /// Moves the recent keys to a new run.
    fn end_run(&mut self) {
        let mut rows = Vec::with_capacity(self.recent.len() * ROW_BYTES);
        for (key_hash, (index, command_hash)) in core::mem::take(&mut self.recent) {
            rows.extend_from_slice(&key_hash.to_be_bytes());
            rows.extend_from_slice(&index.get().to_be_bytes());
            rows.extend_from_slice(&command_hash.to_be_bytes());
        }

        let expires_at = core::mem::take(&mut self.recent_expire_at);
        self.runs.push_back(Run { rows: rows.into(), expires_at });
    }
}

impl Run {
    fn rows(&self) -> &[[u8; ROW_BYTES]] {
        self.rows.as_chunks().0
    }

    fn get(&self, key_hash: u128) -> Option<Execution> {
        let position = self.rows().binary_search_by_key(&key_hash, |row| u128::from_be_bytes(field(row, 0)));
        self.rows().get(position.ok()?).map(execution_in)
    }
}

fn execution_in(row: &[u8; ROW_BYTES]) -> Execution {
    (CommandIndex::new(u64::from_be_bytes(field(row, 16))), u64::from_be_bytes(field(row, 24)))
}

fn field<const N: usize>(row: &[u8; ROW_BYTES], offset: usize) -> [u8; N] {
    let Some(bytes) = row.split_at(offset).1.first_chunk() else { unreachable!("a field lies in its row") };
    *bytes
}

/// With 128 bits, two keys are as unlikely to collide by chance as two random UUIDs.
fn hash_of(key: &str) -> u128 {
    let [high, low] = [1_u64, 2].map(|seed| u128::from(digest(&(seed, key))));
    high << 64 | low
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Rng, codec};
    use alloc::string::ToString;

    fn add(keys: &mut Keys, number: u64, now: Timestamp, limits: KeyLimits) -> Result<usize, KeysFull> {
        let forgotten =
            keys.insert(&number.to_string(), (CommandIndex::new(number), !number), now, limits)?;
        Ok(forgotten.len())
    }

    #[test]
    fn key_is_kept_for_its_time_whatever_the_limits_of_other_commands() {
        let [mut refused, mut forgotten] = [0; 2];
        for seed in 0..20 {
            let mut rng = Rng::new(seed);
            let mut keys = Keys::default();
            let mut promises = BTreeMap::new();
            for number in 1..500 {
                let now = Timestamp::from_micros(number);
                let retention = Duration::from_micros(rng.below(10 * seed + 1));
                let limits = KeyLimits { retention, table_bytes: ROW_BYTES << rng.below(7) };
                if let Ok(count) = add(&mut keys, number, now, limits) {
                    forgotten += count;
                    promises.insert(number, now.after(retention));
                } else {
                    refused += 1;
                    assert_eq!(keys.get(&number.to_string()), None);
                }

                keys = codec::round_trip(&keys).expect("a snapshot holds the table");
                assert!(keys.len() <= 64);
                promises.retain(|_, until| *until > now);
                for &kept in promises.keys() {
                    assert_eq!(keys.get(&kept.to_string()), Some((CommandIndex::new(kept), !kept)));
                }
            }
        }
        assert!(refused > 1000 && forgotten > 1000, "{refused}, {forgotten}");
    }

    #[test]
    fn expired_key_stays_until_its_space_is_needed() {
        let mut keys = Keys::default();
        let hours = |count: u64| Timestamp::from_micros(count * 3_600_000_000);
        assert_eq!(add(&mut keys, 1, hours(0), KeyLimits::default()), Ok(0));
        assert_eq!(add(&mut keys, 2, hours(1), KeyLimits::default()), Ok(0));

        let smaller = KeyLimits { table_bytes: 2 * ROW_BYTES, ..KeyLimits::default() };
        assert_eq!(add(&mut keys, 3, hours(1), smaller), Err(KeysFull));
        assert_eq!(add(&mut keys, 3, hours(2), smaller), Ok(2));
        assert_eq!(keys.floor(), CommandIndex::new(2));
    }

    #[test]
    #[ignore = "slow: .ci/deep runs it"]
    fn default_table_takes_11_000_keys_a_second() {
        let mut keys = Keys::default();
        for number in 0..11_000 * 180 {
            let now = Timestamp::from_micros(number * 1_000_000 / 11_000);
            assert!(add(&mut keys, number, now, KeyLimits::default()).is_ok(), "{now:?}");
        }
    }

    #[test]
    fn hashes_of_keys_have_their_golden_values() {
        let hashes = ["", "a", "8 bytes.", "größe 17", &"k".repeat(MAX_KEY_BYTES)].map(hash_of);
        let golden = [
            0xFC04_2709_5604_21DA_1956_ECD1_A275_EC95,
            0x81BA_6B4D_2037_4570_ACF6_5EA1_9E5E_0518,
            0xBE8C_915B_A3CE_764E_2A99_9E2C_3C9B_D822,
            0x15BD_91CE_6822_A097_A93D_9E45_FB88_B3BD,
            0x8239_0097_2A9D_2CA7_A1CD_7CEC_9BDE_A121,
        ];
        assert_eq!(hashes, golden);
    }

    #[test]
    fn run_has_its_golden_bytes() {
        let mut keys = Keys::default();
        let limits = KeyLimits { retention: Duration::from_micros(9), table_bytes: ROW_BYTES };
        keys.insert("a", (CommandIndex::new(5), 7), Timestamp::default(), limits).expect("it is empty");

        let row = [digest(&(1, "a")), digest(&(2, "a")), 5, 7].map(u64::to_be_bytes);
        assert_eq!(codec::encode_checked(&keys), Ok([&[1, 32], row.as_flattened(), &[9, 0, 0, 0]].concat()));
    }
}
