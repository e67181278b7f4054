//! Snapshot of a lock manager:
//!
//! ```text
//! version u8 | transactions | requests      each a count and its items, as postcard
//! transaction: ID, timestamp, state (0 waits, 1 newly granted, 2 holds), whether it is wounded
//! request:     key, ID of the transaction, mode (0 shared, 1 exclusive)
//! ```
//!
//! Items are written in their order in memory, so equal states have equal bytes.

use super::queue::{LockRequest, Priority};
use super::{LockManager, RequestState, TransactionLocks};
use crate::codec::{self, BufferFull, Malformed, Sink, VERSION};
use crate::space::List;
use crate::{Space, TxId, TxTimestamp};
use core::fmt::Debug;
use serde::{Serialize, de::DeserializeOwned};

impl<K: Debug + Ord + Serialize, S: Space, const KEYS: usize, const TXS: usize> LockManager<K, S, KEYS, TXS> {
    /// Writes the complete state, including unreported grants and wounds.
    ///
    /// # Errors
    /// The sink is full.
    pub fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&VERSION, sink)?;

        codec::encode(&(self.transactions.len() as u64), sink)?;
        for TransactionLocks { tx, timestamp, state, is_wounded } in self.transactions.iter() {
            codec::encode(&(tx, timestamp, state, is_wounded), sink)?;
        }

        codec::encode(&(self.requests.len() as u64), sink)?;
        for request in self.requests.iter() {
            codec::encode(&(&request.key, request.priority.tx, request.mode), sink)?;
        }
        Ok(())
    }
}

impl<K: Debug + Ord + DeserializeOwned, S: Space, const KEYS: usize, const TXS: usize>
    LockManager<K, S, KEYS, TXS>
{
    /// Restores a lock manager from a snapshot at the start of `input`, and advances `input` past the
    /// snapshot.
    ///
    /// # Errors
    /// The bytes are not a valid snapshot. No input causes a panic, an endless loop or unbounded allocation.
    pub fn restore(input: &mut &[u8]) -> Result<Self, Malformed> {
        let version: u8 = codec::decode(input)?;
        if version != VERSION {
            return Err(Malformed::Version(version));
        }

        // Rule locks.restore: Grants and wounds are reported again after a restore.
        let mut locks = Self { may_have_notifications: true, ..Self::default() };

        let count: u64 = codec::decode(input)?;
        for _ in 0..count {
            let (tx, timestamp, state, is_wounded): (TxId, TxTimestamp, RequestState, bool) =
                codec::decode(input)?;
            let transaction = TransactionLocks { tx, timestamp, state, is_wounded };
            // The count needs no check of its own: if it exceeds the limit, the first push that does not fit
            // fails.
            locks.transactions.push(transaction).map_err(|_| Malformed::Content)?;
        }

        let count: u64 = codec::decode(input)?;
        for _ in 0..count {
            let (key, tx, mode): (K, TxId, _) = codec::decode(input)?;
            let timestamp = locks.find(tx).map_err(|_| Malformed::Content)?.timestamp;
            let request = LockRequest { key, priority: Priority { timestamp, tx }, mode };
            locks.requests.push(request).map_err(|_| Malformed::Content)?;
        }

        locks.check_invariants().map_err(|_| Malformed::Content)?;
        Ok(locks)
    }
}
