//! Locks, and the wait queue of single-group requests.

use super::super::command::{Notification, Reply};
use super::super::transactional::Transactional;
use super::super::{QUEUE_TIMEOUT, RECOVERY_DELAY};
use super::transaction_table::{ParticipantState, ParticipantTransaction, PendingEntry, QueueState};
use super::{Key, Participant, ReplyOf, collect_keys, is_queued_request};
use crate::lock_manager::{Mode, RequestStatus};
use crate::{EntryMeta, NodeId, TxId};
use alloc::vec::Vec;
use core::time::Duration;

impl<A: Transactional> Participant<A> {
    pub(super) fn apply_command(&mut self, now: EntryMeta, command: &A::Command) -> ReplyOf<A> {
        // Without pending entries no key is locked, and the command skips the lock manager.
        // Rule transaction.command: A command waits for transactions that lock its keys.
        if self.transactions.pending().is_empty() {
            return Reply::Application(self.application.apply(now, command));
        }

        let keys = collect_keys(|visit| A::command_keys(command, visit));
        self.execute_or_queue(now, keys, PendingEntry::Command(QueueState::default(), command.clone()))
    }

    /// Executes a request, or queues it if its keys are locked or requested. A request for read locks is
    /// always queued, because its query runs outside the log and needs the locks until then.
    pub(super) fn execute_or_queue(
        &mut self,
        now: EntryMeta,
        keys: Vec<(Key, Mode)>,
        mut request: PendingEntry<A>,
    ) -> ReplyOf<A> {
        // The request gets a transaction ID from its log index, which is unique. The request cannot cause a
        // deadlock, because it gets the youngest timestamp and waits in no other group.
        let tx = TxId { coordinator: NodeId::default(), number: now.index.get() };
        if self.transactions.pending().contains_key(&tx) {
            // Only an invalid snapshot has a transaction with this ID.
            return Reply::CapacityExceeded;
        }

        let timestamp = self.latest_timestamp.next();
        let are_keys_free = !keys.iter().any(|(key, mode)| self.lock_manager.would_wait(key, *mode));
        if are_keys_free && !matches!(request, PendingEntry::ReadLocks(_)) {
            return self.execute(now, tx, &request);
        }

        if !self.transactions.has_capacity_for(request.size_bytes()) {
            return Reply::CapacityExceeded;
        }
        let Ok(status) = self.lock_manager.acquire(tx, timestamp, keys) else {
            return Reply::CapacityExceeded;
        };
        self.latest_timestamp = timestamp;
        self.notify_wounded();

        if let Some(queue) = request.queue_state() {
            queue.is_granted = status == RequestStatus::Granted;
            let timeout = if queue.is_granted { RECOVERY_DELAY } else { QUEUE_TIMEOUT };
            queue.due_at = now.time.after(timeout);
        }
        self.transactions.insert(tx, request);
        Reply::Queued { tx, latest_timestamp: self.latest_timestamp }
    }

    /// Runs a single-group request whose keys no other request blocks: applies a command, or prepares and
    /// commits a one-phase transaction. A request for read locks has nothing to run.
    fn execute(&mut self, now: EntryMeta, tx: TxId, request: &PendingEntry<A>) -> ReplyOf<A> {
        match request {
            PendingEntry::Command(_, command) => Reply::Application(self.application.apply(now, command)),
            PendingEntry::OnePhaseCommit(_, write_set) => {
                match self.application.prepare(now, tx, write_set) {
                    Ok(result) => {
                        self.application.apply_decision(now, tx, write_set, true);
                        Reply::Prepared(result)
                    }
                    Err(reason) => Reply::Abort(reason),
                }
            }
            PendingEntry::ReadLocks(_) => Reply::Acknowledged,
            PendingEntry::Participant(_) => Reply::UnknownTransaction,
        }
    }

    /// Executes a queued request that has its locks, and releases them.
    pub(super) fn execute_queued(&mut self, now: EntryMeta, tx: TxId) -> ReplyOf<A> {
        match self.transactions.get_mut(tx).and_then(PendingEntry::queue_state) {
            // Rule transaction.queue.command: A queued command is executed only after it gets its locks.
            Some(QueueState { is_granted: true, .. }) => {}
            Some(_) => return Reply::Queued { tx, latest_timestamp: self.latest_timestamp },
            None => return Reply::UnknownTransaction,
        }

        let Some(request) = self.transactions.remove(tx) else { return Reply::UnknownTransaction };
        let reply = self.execute(now, tx, &request);
        self.release_locks(now, tx);
        reply
    }

    /// Releases the locks of a transaction or queued request, and notifies the nodes. Schedules the resulting
    /// grants to be processed in a later entry.
    pub(super) fn release_locks(&mut self, now: EntryMeta, tx: TxId) {
        self.lock_manager.release(tx);
        self.notifications.push_back(Notification::LocksReleased);

        // Queued requests are notified of their grants now, although the grants are processed only in a later
        // entry. A node may send `ExecuteQueued` right away, because the entry with that command processes
        // the grants first.
        let granted = self.lock_manager.newly_granted().filter(|tx| is_queued_request(*tx));
        self.notifications.extend(granted.map(Notification::LocksGranted));

        // Rule transaction.release: Released locks are granted in a later entry, since this one may have
        // written the keys.
        if self.grants_due_at.is_none() && self.lock_manager.has_notifications() {
            self.grants_due_at = Some(now.time.after(Duration::from_micros(1)));
        }
    }

    pub(super) fn notify_wounded(&mut self) {
        while let Some(tx) = self.lock_manager.next_wounded() {
            // A queued request need not be wounded: it executes as soon as it has its locks, and waits for
            // nothing else.
            if let Some(PendingEntry::Participant(_)) = self.transactions.pending().get(&tx) {
                // Rule transaction.wound: The coordinator gets a notification when its transaction is
                // wounded.
                self.notifications.push_back(Notification::Wounded(tx));
            }
        }
    }

    /// Processes requests that got their locks: prepares transactions, and notifies the coordinators.
    pub(super) fn process_grants(&mut self, now: EntryMeta) {
        self.grants_due_at = None;

        while let Some(tx) = self.lock_manager.next_granted() {
            match self.transactions.get_mut(tx) {
                Some(
                    PendingEntry::Command(queue, _)
                    | PendingEntry::OnePhaseCommit(queue, _)
                    | PendingEntry::ReadLocks(queue),
                ) => queue.is_granted = true,
                Some(PendingEntry::Participant(ParticipantTransaction {
                    write_set,
                    state: state @ ParticipantState::WaitingForLocks,
                    ..
                })) => match self.application.prepare(now, tx, write_set) {
                    Ok(result) => *state = ParticipantState::Prepared(result),
                    Err(reason) => {
                        *state = ParticipantState::VotedAbort(reason);
                        self.lock_manager.release(tx);
                    }
                },
                // Only an invalid snapshot has a prepared transaction whose grant was not processed.
                Some(PendingEntry::Participant(_)) | None => continue,
            }

            // The request now holds locks that block others, so its timeout changes to the shorter
            // `RECOVERY_DELAY`.
            // Rule transaction.queue.time: A queued command has time to run after it gets its locks.
            self.transactions.set_due_at(tx, now.time.after(RECOVERY_DELAY));
            // Rule transaction.queue.notify: A queued command is notified when it gets its locks.
            self.notifications.push_back(Notification::LocksGranted(tx));
        }

        self.notify_wounded();
    }
}
