//! Values by key, and keys by deadline.

mod trie;

use super::limits::ITEM_BYTES;
use super::{Blob, Database, Item, KeyScan, OperationError, Remaining, Stats, TimeOfDay, Value, ValueKind};
use crate::account::{Account, Usage};
use crate::digest::Digester;
use alloc::collections::{BTreeMap, BTreeSet, btree_map};
use alloc::vec::Vec;
use core::time::Duration;
use quorate::{CommandIndex, Timestamp};
use serde::{Deserialize, Serialize};
use trie::{PARTS, Trie};

/// Value of a key with its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "EncodedValue", try_from = "EncodedValue")]
pub(super) struct StoredValue {
    pub(super) value: Value,
    /// Entry that created the key.
    pub(super) created: CommandIndex,
    /// Entry that last changed the value or the deadline.
    pub(super) modified: CommandIndex,
    pub(super) deadline: Option<Deadline>,
    /// The account that is [billed](super::shares) for the key.
    pub(super) account: Account,
}

/// The time at which a key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Deadline {
    /// The key is absent for every log entry whose time is at or after this cluster time.
    pub(super) time: Timestamp,
    /// The key also expires once an entry reports this time of day.
    pub(super) unix_millis: Option<u64>,
}

impl Deadline {
    pub(super) fn after(now: Timestamp, millis: u64) -> Self {
        Self { time: now.after(Duration::from_millis(millis)), unix_millis: None }
    }

    pub(super) fn at(now: Timestamp, TimeOfDay { unix_millis, millis }: TimeOfDay) -> Self {
        Self { unix_millis: Some(unix_millis), ..Self::after(now, millis) }
    }

    /// Returns true if this deadline is earlier than `other`. If both deadlines are Unix times, those are
    /// compared, because their conversions to cluster time are not exact.
    pub(super) fn is_before(self, other: Self) -> bool {
        match (self.unix_millis, other.unix_millis) {
            (Some(millis), Some(other_millis)) => millis < other_millis,
            _ => self.time < other.time,
        }
    }

    pub(super) fn remaining(self, now: Timestamp) -> Remaining {
        let millis = u64::try_from(self.time.since(now).as_millis()).unwrap_or(u64::MAX);
        match self.unix_millis {
            Some(unix_millis) => Remaining::Until(TimeOfDay { unix_millis, millis }),
            None => Remaining::Millis(millis),
        }
    }
}

/// The form of a [`StoredValue`] in snapshots.
#[derive(Serialize, Deserialize)]
struct EncodedValue {
    value: Blob,
    created: CommandIndex,
    modified: CommandIndex,
    deadline: EncodedDeadline,
    kind: ValueKind,
    account: Account,
}

#[derive(Serialize, Deserialize)]
enum EncodedDeadline {
    None,
    Time(Timestamp),
    TimeOfDay(Timestamp, u64),
}

impl From<StoredValue> for EncodedValue {
    fn from(StoredValue { value, created, modified, deadline, account }: StoredValue) -> Self {
        let deadline = match deadline {
            None => EncodedDeadline::None,
            Some(Deadline { time, unix_millis: None }) => EncodedDeadline::Time(time),
            Some(Deadline { time, unix_millis: Some(millis) }) => EncodedDeadline::TimeOfDay(time, millis),
        };
        Self { value: value.encode(), created, modified, deadline, kind: value.kind(), account }
    }
}

impl TryFrom<EncodedValue> for StoredValue {
    type Error = OperationError;

    fn try_from(encoded: EncodedValue) -> Result<Self, OperationError> {
        let EncodedValue { value, created, modified, deadline, kind, account } = encoded;
        let value = Value::decode(kind, &value).ok_or(OperationError::Malformed)?;
        let deadline = match deadline {
            EncodedDeadline::None => None,
            EncodedDeadline::Time(time) => Some(Deadline { time, unix_millis: None }),
            EncodedDeadline::TimeOfDay(time, millis) => Some(Deadline { time, unix_millis: Some(millis) }),
        };
        Ok(Self { value, created, modified, deadline, account })
    }
}

impl StoredValue {
    /// A value that no tenant is billed for yet.
    pub(super) const fn new(
        value: Value,
        created: CommandIndex,
        modified: CommandIndex,
        deadline: Option<Deadline>,
    ) -> Self {
        Self { value, created, modified, deadline, account: Account::ADMIN }
    }

    /// A copy of the value with its revision and time to live, for an optimistic transaction.
    pub(super) fn item(&self, now: Timestamp) -> Item {
        Item { value: self.value.clone(), modified: self.modified, remaining: self.remaining(now) }
    }

    pub(super) fn remaining(&self, now: Timestamp) -> Remaining {
        self.deadline.map_or(Remaining::Unlimited, |deadline| deadline.remaining(now))
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.value.kind() == ValueKind::FencedString
    }

    /// The digest of a key, its value and its metadata. `round` selects a range of a large collection.
    fn digest(&self, key: &[u8], round: u64) -> u64 {
        let Self { value, created, modified, deadline, account } = self;
        let digester = value.digest(Digester::default().bytes(key), round);
        // Adding 1 distinguishes a deadline at time 0 from no deadline.
        let deadline_word =
            deadline.map_or(0, |end| end.time.as_micros().wrapping_add(1) ^ end.unix_millis.unwrap_or(0));
        let digester = digester.number(created.get()).number(modified.get()).number(deadline_word);
        digester.number(value.kind() as u64).number(account.0.into()).digest()
    }
}

/// Size of the values that one digest covers. A digest then costs about 0.2 % of the time of the writes since
/// the last digest.
const DIGEST_BYTES: u64 = 128 << 10;

/// Maximum number of expired keys that one entry removes. A client can give a million keys the same deadline,
/// and removing them all at once would stall the node.
const EXPIRIES: usize = 64;
/// Delay before the next batch of expired keys is removed, if one log entry could not remove them all.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum number of expired keys that are removed by one log entry that reports the time of day. Further
/// keys remain until the next report.
const REPORTED_EXPIRIES: usize = 16_384;

/// All keys and their values. A copy shares their memory, and takes constant time.
#[derive(Clone, Debug, Default)]
pub(super) struct Values {
    /// The keys of each database, and under `None` the internal keys of the cluster.
    databases: BTreeMap<Option<Database>, Trie>,
    len: u64,
    /// The time of the last log entry, if more keys had expired than that entry could remove. The remaining
    /// expired keys still take space, but are invisible to commands.
    pub(super) overdue_at: Option<Timestamp>,
}

/// FNV-1a, folded to 32 bits.
pub(super) fn hash(bytes: &[u8]) -> u32 {
    let hash = bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3)
    });
    ((hash >> 32) ^ hash) as u32
}

impl Values {
    pub(super) fn get(&self, key: &[u8]) -> Option<&StoredValue> {
        self.databases.get(&Database::of(key))?.get(key)
    }

    /// Returns true for a value that has expired but is not removed yet.
    pub(super) fn is_overdue(&self, item: &StoredValue) -> bool {
        self.overdue_at.zip(item.deadline).is_some_and(|(now, deadline)| deadline.time <= now)
    }

    fn insert(&mut self, key: Blob, value: StoredValue) -> Option<StoredValue> {
        let old = self.databases.entry(Database::of(&key)).or_default().insert(key, value);
        self.len += u64::from(old.is_none());
        old
    }

    fn remove_entry(&mut self, key: &[u8]) -> Option<(Blob, StoredValue)> {
        let removed = self.databases.get_mut(&Database::of(key))?.remove_entry(key)?;
        self.len -= 1;
        Some(removed)
    }

    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn len_of(&self, database: Database) -> u64 {
        self.databases.get(&Some(database)).map_or(0, Trie::len)
    }

    /// The digest of about [`DIGEST_BYTES`] of the values. Successive values of `round` select successive
    /// [parts](trie). `size_bytes` is the size of all values.
    fn digest(&self, round: u64, size_bytes: u64) -> u64 {
        // The number of parts that hold about `DIGEST_BYTES` together.
        let selected_count = (DIGEST_BYTES * PARTS / size_bytes.max(1)).clamp(1, PARTS);
        let first = round.wrapping_mul(selected_count) % PARTS;
        let end = first + selected_count;

        // The selected parts wrap around after the last part.
        let selected = self.databases.values().flat_map(|trie| {
            trie.in_parts(first..end.min(PARTS)).chain(trie.in_parts(0..end.saturating_sub(PARTS)))
        });
        // Addition is commutative, so the order of the keys does not matter.
        selected.fold(0, |sum, (key, value)| value.digest(key, round).wrapping_add(sum))
    }

    /// The keys of a database, in no order.
    pub(super) fn of(&self, database: Database) -> impl Iterator<Item = (&Blob, &StoredValue)> {
        self.databases.get(&Some(database)).into_iter().flat_map(Trie::leaves).flatten()
    }

    /// All keys, in no order.
    pub(super) fn unordered(&self) -> impl Iterator<Item = (&Blob, &StoredValue)> {
        self.databases.values().flat_map(Trie::leaves).flatten()
    }

    /// All keys in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Blob, &StoredValue)> {
        // A k-way merge: `heads` maps the smallest remaining key of each leaf to its value and to the rest of
        // that leaf.
        let leaves = self.databases.values().flat_map(Trie::leaves);
        let mut heads: BTreeMap<_, _> = leaves.filter_map(|leaf| split_first(leaf.iter())).collect();
        core::iter::from_fn(move || {
            let (key, (value, rest)) = heads.pop_first()?;
            heads.extend(split_first(rest));
            Some((key, value))
        })
    }
}

type LeafIter<'v> = btree_map::Iter<'v, Blob, StoredValue>;

fn split_first(mut leaf: LeafIter<'_>) -> Option<(&Blob, (&StoredValue, LeafIter<'_>))> {
    leaf.next().map(|(key, value)| (key, (value, leaf)))
}

/// Store of a keyspace. All changes go through [`put`](StoreView::put) and [`remove`](StoreView::remove),
/// which keep the indices and the byte count consistent.
#[derive(Clone, Debug, Default)]
pub(super) struct ValueStore {
    by_key: Values,
    deadlines: BTreeSet<(Timestamp, Blob)>,
    /// The keys whose deadline is a time of day, ordered by that time.
    times_of_day: BTreeSet<(u64, Blob)>,
    bytes: u64,
    pub(super) usage: Usage,
}

/// Size of a key and its value of `value_bytes`, as counted by [`Stats::bytes`].
pub(super) fn entry_bytes(key: &[u8], value_bytes: usize) -> u64 {
    (key.len() + value_bytes + ITEM_BYTES) as u64
}

/// Store that operations read and change: the keyspace itself, or a write buffer over it.
pub(super) trait StoreView {
    fn get(&self, key: &[u8]) -> Option<&StoredValue>;
    fn put(&mut self, key: Blob, item: StoredValue);
    /// Returns whether the key existed.
    fn remove(&mut self, key: &[u8]) -> bool;
    fn stats(&self) -> Stats;
    /// One page of keys of any type, and the next cursor.
    fn scan(&self, scan: KeyScan) -> (Vec<Blob>, Option<u32>);
}

impl ValueStore {
    /// The digest of the keys that `round` selects, and of the size of the store.
    pub(super) fn digest(&self, round: u64) -> u64 {
        let digester = Digester::default().number(self.by_key.digest(round, self.bytes));
        digester.number(self.by_key.len()).number(self.bytes).digest()
    }

    /// All values, for a snapshot.
    pub(super) const fn values(&self) -> &Values {
        &self.by_key
    }

    /// Expires all keys whose deadline has passed. At most [`EXPIRIES`] are removed now, and the others are
    /// hidden.
    pub(super) fn expire(&mut self, now: Timestamp) {
        self.remove_expired(EXPIRIES, |store| first_expired(&store.deadlines, now));

        let has_overdue_keys = first_expired(&self.deadlines, now).is_some();
        self.set_overdue_at(has_overdue_keys.then_some(now));
    }

    /// Removes keys whose deadline has passed at this Unix time.
    pub(super) fn expire_at_time_of_day(&mut self, unix_millis: u64) {
        self.remove_expired(REPORTED_EXPIRIES, |store| first_expired(&store.times_of_day, unix_millis));
    }

    /// Removes at most `limit` keys. `next_expired` returns the next expired key.
    fn remove_expired(&mut self, limit: usize, next_expired: impl Fn(&Self) -> Option<Blob>) {
        for _ in 0..limit {
            let Some(key) = next_expired(self) else { return };
            self.remove(&key);
        }
    }

    pub(super) const fn set_overdue_at(&mut self, time: Option<Timestamp>) {
        self.by_key.overdue_at = time;
    }

    pub(super) fn first_time_of_day(&self) -> Option<u64> {
        self.times_of_day.first().map(|(unix_millis, _)| *unix_millis)
    }

    /// The next time at which keys have to be removed.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let next_removal = self.by_key.overdue_at.map(|time| time.after(EXPIRY_INTERVAL));
        next_removal.or(self.deadlines.first().map(|(deadline, _)| *deadline))
    }

    fn add_deadline(&mut self, key: &Blob, deadline: Option<Deadline>) {
        let Some(Deadline { time, unix_millis }) = deadline else { return };

        self.deadlines.insert((time, key.clone()));
        if let Some(millis) = unix_millis {
            self.times_of_day.insert((millis, key.clone()));
        }
    }

    fn remove_deadline(&mut self, key: Blob, deadline: Option<Deadline>) {
        let Some(Deadline { time, unix_millis }) = deadline else { return };

        if let Some(millis) = unix_millis {
            self.times_of_day.remove(&(millis, key.clone()));
        }
        let was_scheduled = self.deadlines.remove(&(time, key));
        assert!(was_scheduled, "the deadline is in the index");
    }
}

/// The key with the earliest deadline in `index`, if that deadline is at or before `now`.
fn first_expired<T: Ord>(index: &BTreeSet<(T, Blob)>, now: T) -> Option<Blob> {
    index.first().filter(|(deadline, _)| *deadline <= now).map(|(_, key)| key.clone())
}

impl StoreView for ValueStore {
    fn get(&self, key: &[u8]) -> Option<&StoredValue> {
        // A key that has expired does not exist, even before it is removed.
        self.by_key.get(key).filter(|item| !self.by_key.is_overdue(item))
    }

    fn put(&mut self, key: Blob, mut item: StoredValue) {
        // A write that does not enlarge a key leaves the key billed to its current account. A store without
        // tenants skips the lookup of that account.
        if item.account.is_tenant() || self.usage.tenants().next().is_some() {
            item.account = self.unchanged_owner(&key, &item).unwrap_or(item.account);
        }

        let bytes = entry_bytes(&key, item.value.len());
        self.bytes += bytes;
        self.usage.add(item.account, bytes);

        let deadline = item.deadline;
        if let Some(old) = self.by_key.insert(key.clone(), item) {
            let old_bytes = entry_bytes(&key, old.value.len());
            self.bytes -= old_bytes;
            self.usage.subtract(old.account, old_bytes);
            self.remove_deadline(key.clone(), old.deadline);
        }
        self.add_deadline(&key, deadline);
    }

    fn remove(&mut self, key: &[u8]) -> bool {
        let Some((key, item)) = self.by_key.remove_entry(key) else { return false };

        let bytes = entry_bytes(&key, item.value.len());
        self.bytes -= bytes;
        self.usage.subtract(item.account, bytes);

        let was_visible = !self.by_key.is_overdue(&item);
        self.remove_deadline(key, item.deadline);
        was_visible
    }

    fn stats(&self) -> Stats {
        Stats { keys: self.by_key.len(), bytes: self.bytes }
    }

    fn scan(
        &self,
        KeyScan { database, cursor, count, whole_parts, .. }: KeyScan,
    ) -> (Vec<Blob>, Option<u32>) {
        let trie = self.by_key.databases.get(&Some(database));
        let (mut keys, next) = trie.map(|trie| trie.scan(cursor, count, whole_parts)).unwrap_or_default();
        if self.by_key.overdue_at.is_some() {
            keys.retain(|key| self.get(key).is_some());
        }
        (keys, next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of the first release keep their keys in parts, and compare digests of these.
    #[test]
    fn digest_covers_whole_parts_of_all_databases() {
        let index = CommandIndex::new(1);
        let name = |number: u32| Blob::from(&number.to_be_bytes()[..]);
        let keys =
            Database::all().take(2).flat_map(|database| (0..1_000).map(move |at| database.key(&name(at))));
        let keys = BTreeSet::from_iter(keys.chain(["quorate:internal".into()]));
        let mut values = Values::default();
        for key in &keys {
            values.insert(key.clone(), StoredValue::new("v".into(), index, index, None));
        }
        assert!(values.iter().map(|(key, _)| key).eq(&keys));

        // Each round selects a third of the parts, and the fourth one wraps around.
        for round in 0..4 {
            let is_selected = |key: &Blob| u64::from(hash(key)).wrapping_sub(341 * round) % 1024 < 341;
            let selected = values.iter().filter(|(key, _)| is_selected(key));
            let expected = selected.fold(0, |sum, (key, value)| value.digest(key, round).wrapping_add(sum));
            assert_eq!(values.digest(round, 3 * DIGEST_BYTES), expected);
        }
    }
}
