//! Snapshot format of a keyspace:
//!
//! ```text
//! format     u8
//! keys       count, then each key with its value and metadata, in ascending order
//! overdue    optional time: keys with a deadline up to this time have expired, but are not removed yet
//! ```

use super::Blob;
use super::limits::KEY_BYTES;
use super::store::{StoreView, StoredValue, ValueStore, Values};
use quorate::Snapshot;
use quorate::codec::{self, BufferFull, Malformed, Sink};

const FORMAT: u8 = 2;

impl Snapshot for Values {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&(FORMAT, self.len()), sink)?;
        for item in self.iter() {
            codec::encode(&item, sink)?;
        }
        codec::encode(&self.overdue_at, sink)
    }
}

pub(super) fn decode(mut bytes: &[u8], limit_bytes: u64) -> Result<ValueStore, Malformed> {
    let (format, key_count): (u8, u64) = codec::decode(&mut bytes)?;
    if format != FORMAT {
        return Err(Malformed::Version(format));
    }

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
        if store.stats().bytes > limit_bytes {
            return Err(Malformed::Content);
        }
    }

    store.set_overdue_at(codec::decode(&mut bytes)?);
    if bytes.is_empty() { Ok(store) } else { Err(Malformed::Trailing) }
}

/// Returns true if the key is within the length limit, and the metadata of its value is consistent: the
/// creation is not after the last change, and a fencing token is not 0.
fn is_valid(key: &Blob, item: &StoredValue) -> bool {
    let is_consistent = item.created <= item.modified && (!item.is_fenced() || item.created.get() > 0);
    key.len() <= KEY_BYTES && is_consistent
}
