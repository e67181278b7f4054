//! Items of the lock table in a snapshot.

use super::LockTable;
use crate::base::rows::{Row, Rows};
use crate::bounded::NUMBER_BYTES;
use crate::codec::{self, BufferFull, Malformed, Sink};
use crate::{Bounded, Space};

/// An item of a table in a snapshot: a session, a holder, a waiter or a saga.
pub(crate) trait SnapshotRow: Row + Sized {
    fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull>;
    fn decode(input: &mut &[u8]) -> Result<Self, Malformed>;
}

/// Encodes the number of items, then each item.
pub(crate) fn encode_rows<R: SnapshotRow>(
    rows: &impl Rows<R>,
    sink: &mut dyn Sink,
) -> Result<(), BufferFull> {
    codec::encode_numbers(&[rows.count() as u64], sink)?;
    rows.all().try_for_each(|row| row.encode(sink))
}

pub(crate) fn decode_rows<R: SnapshotRow>(
    input: &mut &[u8],
    rows: &mut impl Rows<R>,
) -> Result<(), Malformed> {
    rows.remove_all();
    let [count] = codec::decode_numbers(input)?;
    for _ in 0..count {
        // A count beyond the limits fails at the first item that does not fit.
        rows.insert_at(rows.count(), R::decode(input)?).map_err(|_| Malformed::Content)?;
    }
    Ok(())
}

impl<S: Space, const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize, const NAME: usize> Bounded
    for LockTable<S, SESSIONS, LOCKS, WAITERS, NAME>
{
    /// The largest command is an `Acquire` with a time limit. It consists of two tags, a session, a name, and
    /// the limit's seconds and nanoseconds.
    const COMMAND_BYTES: usize = 2 + NUMBER_BYTES + (2 + NAME) + NUMBER_BYTES + 5;
    const REPLY_BYTES: usize = 1 + NUMBER_BYTES;
    /// The snapshot's header and its three counts, plus full tables of sessions, holders and waiters with
    /// rows of the largest size.
    const STATE_BYTES: usize = (3 + 4 * NUMBER_BYTES)
        + SESSIONS * 4 * NUMBER_BYTES
        + LOCKS * (2 + NAME + 2 * NUMBER_BYTES)
        + WAITERS * (3 + NAME + 3 * NUMBER_BYTES);
}
