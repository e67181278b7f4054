//! Snapshot of a participant, which precedes the snapshot of its application:
//!
//! ```text
//! version u8 | latest timestamp | grants due at
//! | pending entries | transaction records      each a count and its items, as postcard
//! | locks, in the format of the lock manager | snapshot of the application, to the end
//! ```

use super::transaction_table::{ParticipantState, ParticipantTransaction, PendingEntry, TransactionTable};
use super::{KeyLockManager, Participant, Transactional};
use crate::FrozenSnapshot;
use crate::codec::{self, BufferFull, Malformed, Sink, VERSION};
use crate::lock_manager::{Mode, RequestStatus};
use crate::replicated::PartlyEncoded;
use alloc::boxed::Box;
use alloc::vec::Vec;

impl<A: Transactional> Participant<A> {
    /// Captures a snapshot to be written later. The participant's own state is encoded now, and the
    /// application's frozen state follows it. `None` if the application cannot freeze its state.
    pub(super) fn freeze(&self, version: u8) -> Option<FrozenSnapshot> {
        let application_state = self.application.freeze(version)?;
        let mut encoded = Vec::new();
        self.encode_own_state(&mut encoded).ok()?;
        Some(Box::new(PartlyEncoded { encoded, rest: application_state }))
    }

    /// Encodes everything but the application.
    pub(super) fn encode_own_state(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(&(VERSION, self.latest_timestamp, self.grants_due_at), sink)?;
        codec::encode(&(self.transactions.pending(), self.transactions.records()), sink)?;
        self.lock_manager.write_snapshot(sink)
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, Malformed> {
        let input = &mut bytes;
        let version: u8 = codec::decode(input)?;
        if version != VERSION {
            return Err(Malformed::Version(version));
        }

        let (latest_timestamp, grants_due_at, pending, records) = codec::decode(input)?;
        let transactions = TransactionTable::new(pending, records);
        let lock_manager = KeyLockManager::restore(input)?;
        let application = A::restore(bytes)?;
        let notifications = Default::default();

        let participant =
            Self { application, lock_manager, transactions, latest_timestamp, grants_due_at, notifications };
        participant.check_invariants().map_err(|_| Malformed::Content)?;
        Ok(participant)
    }

    /// Checks that transactions, records, locks and application agree. The error names the broken rule.
    pub(super) fn check_invariants(&self) -> Result<(), &'static str> {
        let Self { application, lock_manager, transactions, .. } = self;
        let pending = transactions.pending();
        if transactions.records().keys().any(|tx| pending.contains_key(tx)) {
            return Err("a decided transaction is not pending");
        }
        if !lock_manager.transactions().all(|(tx, ..)| pending.contains_key(&tx)) {
            return Err("a transaction with locks is pending");
        }

        let mut prepared_count = 0;
        let mut are_all_keys_requested = true;
        for (&tx, entry) in pending {
            if !is_consistent(entry, lock_manager.status(tx)) {
                return Err("a pending transaction holds or waits for its locks, as its state says");
            }
            if let PendingEntry::Participant(ParticipantTransaction {
                state: ParticipantState::Prepared(_),
                write_set,
                ..
            }) = entry
            {
                prepared_count += 1;
                if !application.is_prepared(tx, write_set) {
                    return Err("a prepared transaction is prepared in the application");
                }
            }
            // Rule transaction.snapshot: Each transaction in a snapshot has requested locks on its keys.
            visit_keys(entry, &mut |key, mode| {
                are_all_keys_requested &= lock_manager.has_request(tx, key, mode)
            });
        }

        if !are_all_keys_requested {
            return Err("a pending transaction has requested locks on its keys");
        }
        if application.prepared_count() != prepared_count {
            return Err("the application prepares no other transactions");
        }
        Ok(())
    }
}

/// Returns whether the state of a pending entry agrees with its `status` in the lock manager.
fn is_consistent<A: Transactional>(entry: &PendingEntry<A>, status: Option<RequestStatus>) -> bool {
    let is_granted = match entry {
        PendingEntry::Participant(transaction) => match transaction.state {
            ParticipantState::Prepared(_) => true,
            ParticipantState::WaitingForLocks => false,
            ParticipantState::VotedAbort(_) | ParticipantState::HeuristicDecision(_) => {
                return status.is_none();
            }
        },
        PendingEntry::Command(queue, _)
        | PendingEntry::OnePhaseCommit(queue, _)
        | PendingEntry::ReadLocks(queue) => queue.is_granted,
    };
    // A waiting entry may already hold its locks, if the grant has not been processed yet.
    if is_granted { status == Some(RequestStatus::Granted) } else { status.is_some() }
}

/// Reports the keys that an entry holds or waits for. The keys of a queued query are not reported, because
/// only the lock manager stores them.
fn visit_keys<A: Transactional>(entry: &PendingEntry<A>, visit: &mut dyn FnMut(&[u8], Mode)) {
    match entry {
        PendingEntry::Participant(ParticipantTransaction {
            state: ParticipantState::Prepared(_) | ParticipantState::WaitingForLocks,
            write_set,
            ..
        })
        | PendingEntry::OnePhaseCommit(_, write_set) => A::keys(write_set, visit),
        PendingEntry::Command(_, command) => A::command_keys(command, visit),
        PendingEntry::Participant(_) | PendingEntry::ReadLocks(_) => {}
    }
}
