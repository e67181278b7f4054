//! Durable records.

use super::message::{Participants, PrepareId};
use crate::{Batch, NodeId, TxId, TxTimestamp};
use core::fmt;

/// Record of a coordinator or of a participant. A machine is restored from its own records, in order.
#[derive(Debug)]
pub enum Record<'a, W> {
    /// Coordinator: reserves transaction numbers.
    NumbersReserved {
        /// The first number that is not reserved.
        below: u64,
    },
    /// Coordinator: decision to commit.
    Committed {
        /// After a restart the coordinator resends the decision about this transaction, unless an `End`
        /// follows.
        tx: TxId,
        /// The participants, each with the number of its yes vote.
        participants: Participants<'a, W>,
    },
    /// Both roles: the transaction has ended. A participant treats a later `Prepare` for it as a possible
    /// duplicate.
    End {
        /// A restart does not restore this transaction.
        tx: TxId,
    },
    /// Participant: yes vote, or read-only vote.
    Prepared {
        /// The transaction, which is in doubt after a restart unless an `End` follows.
        tx: TxId,
        /// Number of the vote.
        prepare_id: PrepareId,
        /// True if this is certainly the first vote in the transaction.
        is_first: bool,
        /// Priority in a conflict over locks: the older transaction wins (wound-wait).
        timestamp: TxTimestamp,
        /// All participants.
        participants: Participants<'a, W>,
        /// Operations of this participant, as a single item.
        write_set: Batch<'a, W>,
    },
    /// Participant: a vote to abort, on which another participant relies.
    VotedAbort {
        /// The transaction, whose outcome is kept until the coordinator confirms the abort.
        tx: TxId,
    },
    /// Participant: one-phase commit.
    OnePhaseCommitted {
        /// The transaction, whose outcome is kept until the coordinator confirms that it knows the outcome.
        tx: TxId,
    },
    /// Participant: heuristic decision of an operator.
    HeuristicDecision {
        /// An earlier record holds the yes vote in this transaction.
        tx: TxId,
        /// True for commit, false for abort.
        commit: bool,
    },
    /// Participant: some transactions of this coordinator up to this number have been applied and forgotten.
    AppliedThrough {
        /// The node that has numbered these transactions.
        coordinator: NodeId,
        /// Largest number of an applied and forgotten transaction.
        number: u64,
    },
    /// Both roles: these records replace all earlier ones.
    Checkpoint(CheckpointRecords<'a, W>),
}

/// Records of a checkpoint.
pub struct CheckpointRecords<'a, W>(CheckpointSource<'a, W>);

enum CheckpointSource<'a, W> {
    Machine(&'a dyn WriteCheckpoint<W>),
    Encoded(&'a [u8], fn(&mut &'a [u8]) -> Option<Record<'a, W>>),
}

pub(super) trait WriteCheckpoint<W> {
    /// Calls `visit` with the records of the current state.
    fn write_checkpoint(&self, visit: &mut dyn FnMut(Record<'_, W>));
}

impl<'a, W> CheckpointRecords<'a, W> {
    pub(super) const fn of(machine: &'a dyn WriteCheckpoint<W>) -> Self {
        Self(CheckpointSource::Machine(machine))
    }

    pub(super) const fn encoded(
        bytes: &'a [u8],
        decode_next: fn(&mut &'a [u8]) -> Option<Record<'a, W>>,
    ) -> Self {
        Self(CheckpointSource::Encoded(bytes, decode_next))
    }

    /// Calls `visit` for each record.
    pub fn for_each(&self, visit: &mut dyn FnMut(Record<'_, W>)) {
        match self.0 {
            CheckpointSource::Machine(machine) => machine.write_checkpoint(visit),
            // The loop terminates because each record consumes at least one byte.
            CheckpointSource::Encoded(mut bytes, decode_next) => {
                while let Some(record) = decode_next(&mut bytes) {
                    visit(record);
                }
            }
        }
    }

    /// Calls `visit` with each record until it returns an error.
    pub(super) fn try_for_each<E>(
        &self,
        mut visit: impl FnMut(Record<'_, W>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut result = Ok(());
        self.for_each(&mut |record| {
            if result.is_ok() {
                result = visit(record);
            }
        });
        result
    }
}

impl<W> fmt::Debug for CheckpointRecords<'_, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CheckpointRecords")
    }
}
