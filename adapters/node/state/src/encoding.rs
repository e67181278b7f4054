//! The snapshot of a state in memory.
//!
//! Commands wait only until the state is frozen, or else until it is encoded. That encoding goes to memory,
//! so that no command waits for a disk. Another thread then checks the same bytes, and writes them.

use std::io::Write;
use std::panic::catch_unwind;
use std::sync::{Arc, LazyLock};

use quorate::Application;
use quorate::codec::{self, BufferFull, ByteCounter, EncodingError, InvalidValue, JsonTrace, Sink};

use super::SnapshotCost;
use super::internals::StateCopy;

/// A state is large if its encoding has more bytes than this. The size decides and not a measured time,
/// because all nodes agree on it, and know it before their first pause.
const LARGE_BYTES: usize = 32 << 20;

/// The bytes of a state, and the trace of its parts in JSON.
type Encoding = (Vec<u8>, JsonTrace);

pub(super) fn cost<A: Application>(state: &A, version: u8) -> SnapshotCost {
    if state.freeze(version).is_some() {
        return SnapshotCost::Background;
    }

    if size_unless_large(state, version).is_some() { SnapshotCost::Low } else { SnapshotCost::LongPause }
}

/// The size of the encoding in bytes. Commands wait meanwhile, so a large state is not measured to its end.
pub(super) fn size_unless_large<A: Application>(state: &A, version: u8) -> Option<u64> {
    let mut counter = LimitedCounter(0);
    // The snapshot itself reports a state that cannot be encoded.
    let _ = state.write_snapshot_for(version, &mut counter);
    (counter.0 <= LARGE_BYTES).then_some(counter.0 as u64)
}

/// Freezes or encodes a state once, for both a snapshot and the check of the encoding.
pub(super) fn copy<A: Application>(state: &A, version: u8) -> Result<StateCopy, InvalidValue> {
    let mut size_bytes = None;
    let finish: Box<dyn FnOnce() -> Result<Encoding, InvalidValue> + Send> = match state.freeze(version) {
        Some(frozen) => Box::new(move || encode::<A>(&|sink| frozen.write(sink))),
        None => {
            let encoding = encode::<A>(&|sink| state.write_snapshot_for(version, sink))?;
            size_bytes = Some(encoding.0.len() as u64);
            Box::new(|| Ok(encoding))
        }
    };

    // The thread that needs the result first does the work.
    let checked = Arc::new(LazyLock::new(move || check::<A>(finish()?, version)));
    let for_check = Arc::clone(&checked);
    let check = move || (**for_check).as_ref().map_err(Clone::clone)?.json;
    let write =
        move |to: &mut dyn Write| Ok(to.write_all(&(**checked).as_ref().map_err(Clone::clone)?.bytes)?);
    Ok(StateCopy {
        writer: Some(Box::new(write)),
        check: A::CHECKS_SNAPSHOTS.then(|| Box::new(check) as _),
        size_bytes,
    })
}

/// An encoding from which the state can be restored.
struct Checked {
    bytes: Vec<u8>,
    /// An error if JSON loses a part of the state. A snapshot does not fail for such a loss: no release could
    /// store that state, so the log would fill.
    json: Result<(), InvalidValue>,
}

/// Fails if no `A` can be restored from an encoding, so that it does not replace the log.
fn check<A: Application>((bytes, json): Encoding, version: u8) -> Result<Checked, InvalidValue> {
    let undecodable = InvalidValue::of::<A>(EncodingError::Undecodable);

    // A second large state is built only for the likely losses.
    let is_large = bytes.len() > LARGE_BYTES;
    if json == JsonTrace::default() || is_large && !json.has_hidden_nulls() {
        let is_usable = !A::CHECKS_SNAPSHOTS || is_restorable::<A>(&bytes);
        return if is_usable { Ok(Checked { bytes, json: Ok(()) }) } else { Err(undecodable) };
    }

    let restored = A::restore(&bytes).or(Err(undecodable))?;
    let json = match codec::trace_state::<ByteCounter>(&|sink| restored.write_snapshot_for(version, sink)) {
        Ok((_, restored_json)) if restored_json == json => Ok(()),
        Ok(_) => Err(InvalidValue::of::<A>(EncodingError::LostInJson)),
        Err(cause) => Err(InvalidValue::of::<A>(cause)),
    };
    Ok(Checked { bytes, json })
}

fn encode<A: Application>(
    write: &dyn Fn(&mut dyn Sink) -> Result<(), BufferFull>,
) -> Result<Encoding, InvalidValue> {
    if A::CHECKS_SNAPSHOTS {
        return codec::trace_state(write).map_err(InvalidValue::of::<A>);
    }

    let mut bytes = Vec::new();
    write(&mut bytes).map_err(|BufferFull| InvalidValue::of::<A>(EncodingError::Unencodable))?;
    Ok((bytes, JsonTrace::default()))
}

/// Returns true if the bytes can be restored. A second large state is built only if a dry run cannot tell.
fn is_restorable<A: Application>(bytes: &[u8]) -> bool {
    // A dry run also calls `State::decode` without any bytes, which an application may not expect.
    let passes_dry_run = || catch_unwind(|| A::passes_dry_run(bytes)).unwrap_or(false);
    (bytes.len() > LARGE_BYTES && passes_dry_run()) || A::restore(bytes).is_ok()
}

/// Counts bytes, and stops the encoder once the state is known to be large.
struct LimitedCounter(usize);

impl Sink for LimitedCounter {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.0 = self.0.saturating_add(bytes.len());
        if self.0 > LARGE_BYTES { Err(BufferFull) } else { Ok(()) }
    }
}
