//! Snapshot format of a keyspace:
//!
//! ```text
//! format     u8
//! limit      only in format 3: the limit in bytes that an entry has set
//! keys       count, then each key with its value and metadata, in ascending order
//! overdue    optional time: keys with a deadline up to this time have expired, but are not removed yet
//! ```

use super::limits::KEY_BYTES;
use super::store::{StoreView, StoredValue, ValueStore, Values};
use super::{Blob, Keyspace};
use quorate::Snapshot;
use quorate::codec::{self, BufferFull, Malformed, Sink};

const FORMAT: u8 = 2;
/// The format of a keyspace whose limit an entry has set.
const ADJUSTED_FORMAT: u8 = 3;

/// A copy of a keyspace, for another thread.
pub(super) struct Frozen {
    pub(super) values: Values,
    pub(super) adjusted_bytes: Option<u64>,
}

impl Snapshot for Frozen {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&self.values, self.adjusted_bytes, sink)
    }
}

pub(super) fn encode(
    values: &Values,
    adjusted_bytes: Option<u64>,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    match adjusted_bytes {
        Some(limit_bytes) => codec::encode(&(ADJUSTED_FORMAT, limit_bytes, values.len()), sink)?,
        None => codec::encode(&(FORMAT, values.len()), sink)?,
    }
    for item in values.iter() {
        codec::encode(&item, sink)?;
    }
    codec::encode(&values.overdue_at, sink)
}

pub(super) fn decode<const BYTES: u64>(mut bytes: &[u8]) -> Result<Keyspace<BYTES>, Malformed> {
    let adjusted_bytes = match codec::decode(&mut bytes)? {
        FORMAT => None,
        ADJUSTED_FORMAT => Some(codec::decode(&mut bytes)?),
        format => return Err(Malformed::Version(format)),
    };
    let key_count: u64 = codec::decode(&mut bytes)?;

    let mut store = ValueStore::default();
    let mut previous_key: Option<Blob> = None;
    // Each key consumes input, so a corrupt count cannot make this loop run for long.
    for _ in 0..key_count {
        let (key, item): (Blob, StoredValue) = codec::decode(&mut bytes)?;
        let is_ascending = previous_key.is_none_or(|previous_key| previous_key < key);
        if !is_ascending || !is_valid(&key, &item) {
            return Err(Malformed::Content);
        }

        previous_key = Some(key.clone());
        store.put(key, item);
        // An operator may have lowered the limit below the size of the keys.
        if adjusted_bytes.is_none() && store.stats().bytes > BYTES {
            return Err(Malformed::Content);
        }
    }

    store.set_overdue_at(codec::decode(&mut bytes)?);
    if !bytes.is_empty() {
        return Err(Malformed::Trailing);
    }
    Ok(Keyspace { store, adjusted_bytes, ..Keyspace::default() })
}

/// Returns true if the key is within the length limit, and the metadata of its value is consistent: the
/// creation is not after the last change, and a fencing token is not 0.
fn is_valid(key: &Blob, item: &StoredValue) -> bool {
    let is_consistent = item.created <= item.modified && (!item.is_fenced() || item.created.get() > 0);
    key.len() <= KEY_BYTES && is_consistent
}
