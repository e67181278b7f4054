//! Snapshots and digests of a table that is too large to encode between two entries. A million locks would
//! take longer than an election timeout.

use super::LockTable;
use crate::base::rows::Rows;
use crate::codec::{BufferFull, Sink, encode};
use crate::lock_service::snapshot::SnapshotRow;
use crate::lock_service::{Adjustable, OptionsStorage};
use crate::{Application, Snapshot};

/// The most sessions, holders and waiters in one part of a table.
const PART_ROWS: usize = 256;

/// A table without its indexes, which can only be encoded.
struct Frozen<A>(A);

impl<A: Application> Snapshot for Frozen<A> {
    fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.0.write_snapshot(sink)
    }
}

impl<const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize, const NAME: usize, T: OptionsStorage>
    LockTable<Adjustable, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    /// A copy of the table, whose snapshot another thread can write. It shares the rows with the table, and
    /// copies 16 bytes for each.
    pub fn frozen(&self) -> impl Snapshot + use<SESSIONS, LOCKS, WAITERS, NAME, T> {
        let mut copy = Self { next_deadline: self.next_deadline, ..Self::default() };
        copy.sessions.rows = self.sessions.rows.without_columns();
        copy.queues.holders.rows = self.queues.holders.rows.without_columns();
        copy.queues.holders.adjusted = self.queues.holders.adjusted;
        copy.queues.waiters = self.queues.waiters.without_columns();
        Frozen(copy)
    }

    /// Writes a bounded part of the replicated state, for a digest. Successive rounds cover all rows.
    ///
    /// # Errors
    /// The sink is full.
    #[doc(hidden)]
    pub fn write_part(&self, round: u64, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&(self.capacity(), self.next_deadline), sink)?;
        for session in part(&self.sessions.rows, round) {
            session.encode(sink)?;
        }
        for holder in part(&self.queues.holders.rows, round) {
            holder.encode(sink)?;
            encode(&holder.options.as_ref().map(|options| (holder.changed_by, holder.since, options)), sink)?;
        }
        for waiter in part(&self.queues.waiters, round) {
            waiter.encode(sink)?;
            encode(&waiter.options.as_ref().map(|options| (waiter.since, options)), sink)?;
        }
        Ok(())
    }
}

fn part<'a, R: SnapshotRow + 'a>(rows: &'a impl Rows<R>, round: u64) -> impl Iterator<Item = &'a R> {
    let parts = rows.count().div_ceil(PART_ROWS).max(1) as u64;
    let first = usize::try_from(round % parts).unwrap_or(0) * PART_ROWS;
    rows.range(first..rows.count().min(first + PART_ROWS))
}
