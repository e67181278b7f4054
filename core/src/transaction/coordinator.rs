//! Coordinator of one transaction, from the request to the end record.

use super::command::{Command, Reply, end_bytes, prepare_and_decide_bytes};
use super::participant::ReplyOf;
use super::task::{
    CoordinatorPhase, CoordinatorTransaction, RequestState, Task, TaskKey, TaskKind, TransactionParticipant,
};
use super::{
    CLOCK_SLACK, Failure, MAX_COORDINATED, MAX_END_BATCH, MAX_PARTICIPANTS, Outcome, PREPARE_TIMEOUT,
    QUEUE_TIMEOUT, Reason, Refusal, Request, TASK_POLL_INTERVAL, Ticket, TransactionManager, Transactional,
};
use crate::codec::{encoded_bytes, round_trip};
use crate::raft::Role;
use crate::{GroupId, Instant, Space, TxId, TxTimestamp, replicated};
use alloc::vec::Vec;
use core::time::Duration;

type WriteSets<A> = Vec<(GroupId, <A as Transactional>::WriteSet)>;

impl<A, S, const SESSIONS: usize, const REPLIES: usize> TransactionManager<A, S, SESSIONS, REPLIES>
where
    A: Transactional<Query: Clone>,
    S: Space,
{
    /// Starts the transaction of a client. A transaction with one write set is sent to its group as a
    /// one-phase commit. Any other transaction gets a task that coordinates two-phase commit.
    pub(super) fn transact(&mut self, mut write_sets: WriteSets<A>) -> Result<Ticket, Refusal<A>> {
        if let Some(reason) = self.refusal_reason(&write_sets) {
            return Err(Refusal { request: Request::Transact { write_sets }, reason });
        }

        if write_sets.len() == 1 {
            let Some((group, write_set)) = write_sets.pop() else { unreachable!("there is one write set") };
            return self.forward(group, replicated::Request::Command(Command::OnePhaseCommit(write_set)));
        }

        // The ticket is the ID that the first task of this transaction gets.
        let ticket = Ticket::Transaction(self.last_task_id + 1);
        let groups = write_sets.iter().filter_map(|(group, _)| self.groups.get(*group));
        let latest_in_groups =
            groups.map(|group| group.application().latest_timestamp).max().unwrap_or_default();
        // Rule transaction.timestamp: A new transaction is younger than all that its groups know
        // (wound-wait).
        self.latest_timestamp = self.latest_timestamp.max(latest_in_groups);

        self.begin_transaction(ticket, self.latest_timestamp.next(), self.now, write_sets);
        Ok(ticket)
    }

    /// Checks the write sets of a new transaction, and this node's capacity. Returns the first reason to
    /// refuse the transaction, if any.
    fn refusal_reason(&self, write_sets: &[(GroupId, A::WriteSet)]) -> Option<Reason> {
        if write_sets.is_empty() {
            return Some(Reason::NoParticipants);
        }
        if write_sets.len() > MAX_PARTICIPANTS {
            return Some(Reason::TooManyParticipants { limit: MAX_PARTICIPANTS });
        }

        for (position, (group, _)) in write_sets.iter().enumerate() {
            if write_sets.iter().skip(position + 1).any(|(later, _)| later == group) {
                return Some(Reason::DuplicateParticipant(*group));
            }
        }

        // The entry of the commit group holds the list of participants in addition to a write set. Any of the
        // groups may be chosen as the commit group, so each write set has to leave space for that list.
        let overhead = prepare_and_decide_bytes(write_sets.len());
        for (group, write_set) in write_sets {
            let Some(machine) = self.groups.get(*group) else { return Some(Reason::NotHosted(*group)) };
            let limit = machine.max_command_bytes();
            // Rule transaction.size: Each write set leaves enough space in its log entry for the decision.
            if encoded_bytes(write_set) + overhead > limit {
                return Some(Reason::TooLarge { limit_bytes: limit.saturating_sub(overhead) });
            }
            if let Err(error) = round_trip(write_set) {
                return Some(Reason::Encoding(error));
            }
        }

        let is_busy = write_sets.len() > 1 && self.transaction_count >= MAX_COORDINATED;
        is_busy.then_some(Reason::Busy)
    }

    /// Chooses the commit group, preferring one whose leader is this node.
    fn choose_commit_group(&self, write_sets: &[(GroupId, A::WriteSet)]) -> Option<GroupId> {
        let is_led_here = |group: &GroupId| {
            self.groups.get(*group).is_some_and(|machine| machine.status().role == Role::Leader)
        };
        let mut groups = write_sets.iter().map(|(group, _)| *group);
        groups.clone().find(is_led_here).or_else(|| groups.next())
    }

    /// Extra time that is added to a transaction's timeouts while the network or the disks are slow. The
    /// commit group lengthens its election timeout under those conditions, and the extra time is four times
    /// that increase.
    pub(super) fn grace(&self, commit_group: GroupId) -> Duration {
        self.groups
            .get(commit_group)
            .map_or(Duration::ZERO, |group| group.election_timeout_growth().saturating_mul(4))
    }

    /// Starts an attempt at a transaction under a new ID: chooses the commit group and the deadline of the
    /// decision, and asks all other groups to prepare.
    fn begin_transaction(
        &mut self,
        ticket: Ticket,
        timestamp: TxTimestamp,
        began_at: Instant,
        write_sets: WriteSets<A>,
    ) {
        self.latest_timestamp = self.latest_timestamp.max(timestamp);
        let tx = TxId { coordinator: self.id, number: self.rng.next() };
        let Some(commit_group) = self.choose_commit_group(&write_sets) else { return };
        let commit_group_time =
            self.groups.get(commit_group).map(replicated::Replicated::time).unwrap_or_default();
        let decide_by = commit_group_time.after(PREPARE_TIMEOUT + CLOCK_SLACK + self.grace(commit_group));

        let participant = |(group, write_set)| TransactionParticipant { group, write_set, result: None };
        let participants: Vec<_> = write_sets.into_iter().map(participant).collect();
        let other_participants = participants.iter().filter(|participant| participant.group != commit_group);
        let requests = other_participants.map(|participant| (participant.group, RequestState::Due)).collect();

        let kind = TaskKind::Transaction(CoordinatorTransaction {
            ticket: Some(ticket),
            tx,
            timestamp,
            commit_group,
            decide_by,
            participants,
            phase: CoordinatorPhase::Preparing,
        });
        self.start_task(kind, Some(TaskKey::Coordinated(tx)), began_at, requests);
    }

    fn transaction_mut(&mut self, task_id: u64) -> Option<&mut CoordinatorTransaction<A>> {
        if let TaskKind::Transaction(transaction) = &mut self.tasks.get_mut(&task_id)?.kind {
            Some(transaction)
        } else {
            None
        }
    }

    /// Handles the vote of a participant, or the decision of the commit group.
    pub(super) fn on_participant_reply(&mut self, task_id: u64, group: GroupId, reply: ReplyOf<A>) {
        let Some(phase) = self.transaction_mut(task_id).map(|transaction| transaction.phase) else { return };

        match reply {
            Reply::Prepared(result) => self.on_prepared(task_id, group, result),
            Reply::Queued { .. } => {
                self.counters.prepares_queued += 1;
                if let CoordinatorPhase::PreparingAndDeciding { is_wounded } = phase {
                    self.on_commit_group_queued(task_id, is_wounded);
                }
            }
            Reply::Abort(reason) => self.abort(task_id, Outcome::Aborted { group, reason }),
            Reply::CapacityExceeded => self.abort(task_id, Outcome::Failed(Failure::CapacityExceeded)),
            Reply::Decided(Some(true)) => self.commit(task_id),
            Reply::Decided(Some(false)) => self.on_presumed_abort(task_id),
            // These replies mean that the group no longer has the transaction, because recovery or an
            // operator has ended it.
            Reply::Application(_)
            | Reply::Decided(None)
            | Reply::Undecided
            | Reply::Acknowledged
            | Reply::UnknownTransaction => match phase {
                CoordinatorPhase::Preparing | CoordinatorPhase::PreparingCommitGroup => {
                    self.abort(task_id, Outcome::Failed(Failure::LockTimeout));
                }
                CoordinatorPhase::PreparingAndDeciding { .. } | CoordinatorPhase::Deciding => {
                    self.counters.decided_late += 1;
                    self.report_transaction(task_id, Outcome::Failed(Failure::TimedOut));
                    self.remove_task(task_id);
                }
            },
        }
    }

    /// Records the yes vote of a group. After the last vote of a phase, sends the next request to the commit
    /// group, or commits if the vote was the commit group's decision.
    fn on_prepared(&mut self, task_id: u64, group: GroupId, result: A::PreparedResult) {
        let Some(Task { kind: TaskKind::Transaction(transaction), requests, .. }) =
            self.tasks.get_mut(&task_id)
        else {
            return;
        };

        let voter = transaction.participants.iter_mut().find(|participant| participant.group == group);
        if let Some(voter) = voter {
            voter.result = Some(result);
        }
        requests.retain(|(asked, _)| *asked != group);
        if !requests.is_empty() {
            return;
        }

        let next_phase = match transaction.phase {
            CoordinatorPhase::Preparing => CoordinatorPhase::PreparingAndDeciding { is_wounded: false },
            CoordinatorPhase::PreparingCommitGroup => CoordinatorPhase::Deciding,
            CoordinatorPhase::PreparingAndDeciding { .. } | CoordinatorPhase::Deciding => {
                self.commit(task_id);
                return;
            }
        };
        requests.push((transaction.commit_group, RequestState::Due));
        // Even a read-only transaction has to ask the commit group. A participant that has waited too long
        // starts recovery and may release its locks, and only the commit group knows whether that has
        // happened.
        // Rule transaction.read-only: The commit group decides read-only transactions too, so that all reads
        // are valid at the same moment.
        transaction.phase = next_phase;
        self.send_due(task_id);
    }

    /// Handles a transaction that has to wait for locks in its commit group. The transaction keeps its locks
    /// in the other groups meanwhile.
    fn on_commit_group_queued(&mut self, task_id: u64, is_wounded: bool) {
        if let Some(transaction) = self.transaction_mut(task_id) {
            transaction.phase = CoordinatorPhase::PreparingCommitGroup;
        }

        // An older transaction waits for the locks of a wounded one. If the wounded transaction kept those
        // locks and waited too, the two could deadlock.
        // Rule transaction.wound.commit: A transaction that is wounded during its commit restarts if it has
        // to wait.
        if is_wounded {
            self.counters.wounded += 1;
            self.retry_transaction(task_id);
        }
    }

    /// Handles an abort by the commit group, which happens if recovery asked for the decision or the deadline
    /// had passed. The coordinator retries the transaction while there is time left. A retry can succeed
    /// because it gets a new deadline: a node that had just restarted may have computed the first deadline
    /// from an outdated time of the commit group.
    fn on_presumed_abort(&mut self, task_id: u64) {
        self.counters.decided_late += 1;
        let began_at = self.tasks.get(&task_id).map(|task| task.began_at).unwrap_or_default();
        let commit_group = self.transaction_mut(task_id).map(|transaction| transaction.commit_group);
        let grace = commit_group.map_or(Duration::ZERO, |group| self.grace(group));

        // Rule transaction.retry: A transaction that misses its deadline is retried while its client waits.
        if began_at.after(PREPARE_TIMEOUT + grace) > self.now {
            self.retry_transaction(task_id);
        } else {
            self.abort(task_id, Outcome::Failed(Failure::LockTimeout));
        }
    }

    /// Restarts a transaction whose locks an older one needs, unless the commit group may have decided.
    pub(super) fn on_wounded(&mut self, tx: TxId) {
        let Some(&task_id) = self.task_ids.get(&TaskKey::Coordinated(tx)) else { return };
        let Some(transaction) = self.transaction_mut(task_id) else { return };

        match &mut transaction.phase {
            CoordinatorPhase::Preparing | CoordinatorPhase::PreparingCommitGroup => {
                self.counters.wounded += 1;
                // Rule transaction.wound.restart: A wounded transaction restarts.
                self.retry_transaction(task_id);
            }
            // The commit group may have committed already, so the transaction cannot restart now. The wound
            // is remembered in case the commit group queues the transaction.
            CoordinatorPhase::PreparingAndDeciding { is_wounded } => *is_wounded = true,
            CoordinatorPhase::Deciding => {}
        }
    }

    /// Sends the commit to the participants, and reports their results to the client, unless the client
    /// already has an outcome.
    fn commit(&mut self, task_id: u64) {
        let Some((transaction, _)) = self.send_decision(task_id, true) else { return };
        if let Some(ticket) = transaction.ticket {
            let results =
                transaction.participants.into_iter().filter_map(|participant| participant.result).collect();
            self.report_outcome(ticket, Outcome::Committed { results });
        }
    }

    /// Sends the abort to the participants, and reports `outcome` to the client, unless the client already
    /// has an outcome.
    pub(super) fn abort(&mut self, task_id: u64, outcome: Outcome<A>) {
        let Some((transaction, _)) = self.send_decision(task_id, false) else { return };
        if let Some(ticket) = transaction.ticket {
            self.report_outcome(ticket, outcome);
        }
    }

    /// Aborts a transaction and starts it again with the same timestamp. The transaction eventually becomes
    /// the oldest, and the oldest is never wounded.
    fn retry_transaction(&mut self, task_id: u64) {
        let Some((transaction, began_at)) = self.send_decision(task_id, false) else { return };
        if let Some(ticket) = transaction.ticket {
            let participants = transaction.participants.into_iter();
            let write_sets = participants.map(|participant| (participant.group, participant.write_set));
            self.begin_transaction(ticket, transaction.timestamp, began_at, write_sets.collect());
        }
    }

    /// Starts the second phase: replaces the transaction's task with a task that sends the decision to the
    /// participants. `commit` is false for an abort. Returns the transaction and its start time.
    fn send_decision(&mut self, task_id: u64, commit: bool) -> Option<(CoordinatorTransaction<A>, Instant)> {
        let Task { kind: TaskKind::Transaction(transaction), began_at, .. } = self.remove_task(task_id)?
        else {
            return None;
        };
        let tx = transaction.tx;
        let commit_group = transaction.commit_group;

        // A commit is never sent to the commit group, because that group applies the commit when it decides.
        // An abort is sent to the commit group only if that group has queued the transaction, or has not
        // answered.
        let must_tell_commit_group = !commit
            && matches!(
                transaction.phase,
                CoordinatorPhase::PreparingCommitGroup | CoordinatorPhase::Deciding
            );
        let groups = transaction.participants.iter().map(|participant| participant.group);
        let recipients = groups.filter(|group| must_tell_commit_group || *group != commit_group);
        let requests = recipients.map(|group| (group, RequestState::Due)).collect();

        // Only the commit of a transaction that writes leaves a record to delete later. An abort leaves none
        // (presumed abort).
        let recorded_in = (commit && !transaction.is_read_only()).then_some(commit_group);
        let kind = TaskKind::ApplyDecision { tx, commit, recorded_in };
        self.start_task(kind, Some(TaskKey::Coordinated(tx)), self.now, requests);
        Some((transaction, began_at))
    }

    /// Aborts a transaction whose votes are late. If the decision is late instead, reports a timeout to the
    /// client and keeps waiting.
    pub(super) fn expire_transaction(&mut self, task_id: u64, waited: Duration) {
        let Some(transaction) = self.transaction_mut(task_id) else { return };
        let is_preparing =
            matches!(transaction.phase, CoordinatorPhase::Preparing | CoordinatorPhase::PreparingCommitGroup);
        let commit_group = transaction.commit_group;
        let waited_beyond_grace = waited.saturating_sub(self.grace(commit_group));

        if is_preparing && waited_beyond_grace >= PREPARE_TIMEOUT {
            self.abort(task_id, Outcome::Failed(Failure::LockTimeout));
        } else if !is_preparing && waited_beyond_grace >= QUEUE_TIMEOUT {
            self.report_transaction(task_id, Outcome::Failed(Failure::TimedOut));
        }
    }

    /// Reports an outcome to the client without ending the transaction's task. A client gets only one
    /// outcome.
    pub(super) fn report_transaction(&mut self, task_id: u64, outcome: Outcome<A>) {
        let Some(transaction) = self.transaction_mut(task_id) else { return };
        let ticket = transaction.ticket.take();
        if let Some(ticket) = ticket {
            self.report_outcome(ticket, outcome);
        }
    }

    /// Schedules the deletion of a finished transaction's record in its commit group. The deletions that
    /// accumulate within a short interval are sent as one entry.
    pub(super) fn queue_end_record(&mut self, commit_group: GroupId, tx: TxId) {
        let transactions = self.end_records.entry(commit_group).or_default();
        transactions.push(tx);

        let limit_bytes = self.groups.get(commit_group).map_or(0, replicated::Replicated::max_command_bytes);
        let is_batch_full =
            transactions.len() >= MAX_END_BATCH || end_bytes(transactions.len() + 1) > limit_bytes;
        if is_batch_full {
            self.send_end_records(commit_group);
        } else if self.end_records_due_at.is_none() {
            self.end_records_due_at = Some(self.now.after(TASK_POLL_INTERVAL));
        }
    }

    pub(super) fn send_end_records(&mut self, commit_group: GroupId) {
        if let Some(transactions) = self.end_records.remove(&commit_group) {
            self.start_request(commit_group, TaskKind::End { transactions }, None);
        }
    }
}
