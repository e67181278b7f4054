//! Requests of tasks: sends them to the groups, repeats them, and handles the outcomes.
//!
//! A group may refuse a request, or fail to confirm it. The task then repeats the request. That is safe
//! because requests are idempotent, with two exceptions that `on_unconfirmed` handles.

use super::command::{Notification, QueryReply, Reply};
use super::participant::{NotificationOf, Participant, ReplyOf};
use super::task::{CoordinatorPhase, RequestState, Task, TaskKey, TaskKind};
use super::{
    Failure, MAX_PARTICIPANTS, Outcome, ParticipantGroup, QUEUE_TIMEOUT, RESEND_DELAY, TASK_POLL_INTERVAL,
    Ticket, TransactionManager, Transactional,
};
use crate::raft::Role;
use crate::{EntryMeta, GroupId, Instant, Machine, Space, Timestamp, TxId, multi_raft, replicated};
use alloc::vec::Vec;
use core::time::Duration;

impl<A, S, const SESSIONS: usize, const REPLIES: usize> TransactionManager<A, S, SESSIONS, REPLIES>
where
    A: Transactional<Query: Clone>,
    S: Space,
{
    // Tasks.

    /// Adds a task, and sends the requests that are due.
    pub(super) fn start_task(
        &mut self,
        kind: TaskKind<A>,
        key: Option<TaskKey>,
        began_at: Instant,
        requests: Vec<(GroupId, RequestState)>,
    ) {
        self.last_task_id += 1;
        let task_id = self.last_task_id;
        if let Some(key) = key {
            self.task_ids.insert(key, task_id);
            if key.is_coordinated() {
                self.transaction_count += 1;
            }
        }
        self.tasks.insert(task_id, Task { kind, requests, began_at, key, timer_at: None });

        self.arm_timer(task_id, TASK_POLL_INTERVAL);
        self.send_due(task_id);
    }

    /// Adds a task for one group, and sends its request.
    pub(super) fn start_request(&mut self, group: GroupId, kind: TaskKind<A>, key: Option<TaskKey>) {
        self.start_task(kind, key, self.now, Vec::from([(group, RequestState::Due)]));
    }

    /// Ends a task. The outcomes of its requests are ignored from now on.
    pub(super) fn remove_task(&mut self, task_id: u64) -> Option<Task<A>> {
        let task = self.tasks.remove(&task_id)?;
        if let Some(timer) = task.timer_at {
            self.timers.remove(&(timer, task_id));
        }
        if let Some(key) = task.key {
            self.task_ids.remove(&key);
            if key.is_coordinated() {
                self.transaction_count -= 1;
            }
        }
        Some(task)
    }

    // Requests to groups.

    /// Sends the requests of a task that are due.
    pub(super) fn send_due(&mut self, task_id: u64) {
        for position in 0..MAX_PARTICIPANTS {
            let task = self.tasks.get(&task_id);
            let Some(&(group, state)) = task.and_then(|task| task.requests.get(position)) else { return };
            if state == RequestState::Due {
                self.send(task_id, group);
            }
        }
    }

    /// Sends the request of a task to a group. If the group refuses the request, the task retries later. If a
    /// request to the group is already in flight, nothing is sent: only a grant of locks leads to such a
    /// call, so the grant is noted for when the reply arrives.
    fn send(&mut self, task_id: u64, group: GroupId) {
        let Some(task) = self.tasks.get_mut(&task_id) else { return };
        let Some((_, state)) = task.requests.iter_mut().find(|(asked, _)| *asked == group) else { return };

        // A second request could arrive after the end of the transaction, and prepare it again.
        // Rule transaction.prepare.once: A group gets one request of a task at a time.
        if let RequestState::InFlight | RequestState::InFlightGranted = state {
            *state = RequestState::InFlightGranted;
            return;
        }

        let Some(request) = task.kind.request_to(group) else { return };
        let refusal = match self.groups.request(self.now, multi_raft::Request { group, request }) {
            Ok(ticket) => {
                *state = RequestState::InFlight;
                self.requests_in_flight.insert(ticket, task_id);
                return;
            }
            Err(multi_raft::Refusal::RefusedByGroup { refusal, .. }) => Some(refusal.reason),
            Err(multi_raft::Refusal::NotHosted(_)) => None,
        };

        // A query whose keys are too large for a log entry fails, because no retry would help. The requests
        // of all other tasks always fit into an entry.
        if let TaskKind::AcquireReadLocks { ticket, .. } = task.kind
            && let Some(replicated::Reason::TooLarge { .. }) = refusal
        {
            self.remove_task(task_id);
            self.report_outcome(ticket, Outcome::Failed(Failure::CapacityExceeded));
        } else {
            self.retry_later(task_id, group);
        }
    }

    fn retry_later(&mut self, task_id: u64, group: GroupId) {
        self.set_request_state(task_id, group, RequestState::Due);
        self.counters.steps_retried += 1;
        self.arm_timer(task_id, RESEND_DELAY);
    }

    /// Sets the state of a task's request to a group, and returns the previous state.
    fn set_request_state(
        &mut self,
        task_id: u64,
        group: GroupId,
        new_state: RequestState,
    ) -> Option<RequestState> {
        let requests = &mut self.tasks.get_mut(&task_id)?.requests;
        let (_, state) = requests.iter_mut().find(|(asked, _)| *asked == group)?;
        Some(core::mem::replace(state, new_state))
    }

    /// Handles the outcome of a request that a task or a client made to a group.
    pub(super) fn on_group_outcome(
        &mut self,
        group: GroupId,
        ticket: replicated::Ticket,
        outcome: replicated::Outcome<Participant<A>>,
    ) {
        let Some(task_id) = self.requests_in_flight.remove(&(group, ticket)) else {
            let held_ticket = self.held_tickets.remove(&(group, ticket));
            let client_ticket = held_ticket.unwrap_or(Ticket::SingleGroup(group, ticket));
            self.on_client_outcome(group, client_ticket, outcome);

            // Once the last held command in flight has ended, the group has capacity for the next ones.
            let was_last_held =
                held_ticket.is_some() && !self.held_tickets.keys().any(|(sent_to, _)| *sent_to == group);
            if was_last_held {
                self.send_held(group);
            }
            return;
        };

        // The request is no longer in flight. Its state becomes `Queued`, and stays so unless one of the
        // handlers below ends or repeats the request.
        let previous_state = self.set_request_state(task_id, group, RequestState::Queued);
        let waits_for_locks = matches!(
            outcome,
            replicated::Outcome::Applied { reply: Reply::Queued { .. }, .. }
                | replicated::Outcome::Queried(QueryReply::Blocked(..))
        );
        match outcome {
            replicated::Outcome::Applied { reply, entry } => self.on_reply(task_id, group, reply, entry),
            replicated::Outcome::Queried(QueryReply::Application(reply)) => {
                self.on_query_reply(task_id, group, reply);
            }
            replicated::Outcome::Queried(QueryReply::Blocked(..)) => {}
            replicated::Outcome::Failed(_) | replicated::Outcome::MembersChanged => {
                self.on_unconfirmed(task_id, group)
            }
        }

        // The reply says that the request waits, but its locks were granted while the reply was on its way.
        // No further notification will come, so the request is sent again now.
        if waits_for_locks && previous_state == Some(RequestState::InFlightGranted) {
            self.send(task_id, group);
        }
    }

    /// Handles a group's reply to the command of a task. Once all its groups have replied, the task ends: it
    /// reports an outcome to its client, or starts the task for the next step.
    fn on_reply(&mut self, task_id: u64, group: GroupId, reply: ReplyOf<A>, entry: EntryMeta) {
        if let Reply::Queued { latest_timestamp, .. } = &reply {
            self.latest_timestamp = self.latest_timestamp.max(*latest_timestamp);
        }

        let Some(task) = self.tasks.get_mut(&task_id) else { return };
        if let TaskKind::Transaction(_) = task.kind {
            self.on_participant_reply(task_id, group, reply);
            return;
        }
        if matches!(task.kind, TaskKind::ExecuteQueued { .. }) && matches!(reply, Reply::Queued { .. }) {
            // The request still waits for its locks.
            return;
        }

        task.requests.retain(|(asked, _)| *asked != group);
        if !task.requests.is_empty() {
            return;
        }

        // The task ends with the last reply, and may start a task for the next step.
        let Some(Task { kind, began_at, .. }) = self.remove_task(task_id) else { return };
        match kind {
            TaskKind::ExecuteQueued { ticket: Some(ticket), .. } => {
                self.report_reply(ticket, group, reply, entry);
            }
            TaskKind::AcquireReadLocks { ticket, query, .. } => {
                if let Reply::Queued { tx, .. } = reply {
                    let kind = TaskKind::Query { ticket, tx, query };
                    let requests = Vec::from([(group, RequestState::Due)]);
                    self.start_task(kind, Some(TaskKey::InGroup(group, tx)), began_at, requests);
                } else {
                    self.report_reply(ticket, group, reply, entry);
                }
            }
            TaskKind::RecoverDecision { participant, tx, .. } => {
                if let Reply::Decided(Some(commit)) = reply {
                    if commit {
                        self.counters.recovered_commits += 1;
                    } else {
                        self.counters.presumed_aborts += 1;
                    }
                    let kind = TaskKind::ApplyDecision { tx, commit, recorded_in: None };
                    self.start_request(participant, kind, Some(TaskKey::InGroup(participant, tx)));
                } else {
                    self.counters.recoveries_undecided += 1;
                }
            }
            TaskKind::ApplyDecision { tx, recorded_in: Some(commit_group), .. } => {
                // Rule transaction.end: The commit group forgets a transaction after all participants confirm
                // the outcome.
                self.queue_end_record(commit_group, tx);
            }
            TaskKind::ExecuteQueued { ticket: None, .. }
            | TaskKind::Query { .. }
            | TaskKind::Transaction(_)
            | TaskKind::ApplyDecision { recorded_in: None, .. }
            | TaskKind::End { .. } => {}
        }
    }

    /// Reports the reply to a queued query to its client, and releases the query's read locks.
    fn on_query_reply(&mut self, task_id: u64, group: GroupId, reply: A::QueryReply) {
        let task = self.remove_task(task_id);
        if let Some(Task { kind: TaskKind::Query { ticket, tx, .. }, .. }) = task {
            self.report_outcome(ticket, Outcome::Queried(reply));
            self.release_read_locks(group, tx);
        }
    }

    /// Starts a task that releases the read locks of a queued query. For a query, `ExecuteQueued` does
    /// nothing else.
    fn release_read_locks(&mut self, group: GroupId, tx: TxId) {
        let kind = TaskKind::ExecuteQueued { ticket: None, tx };
        self.start_request(group, kind, Some(TaskKey::InGroup(group, tx)));
    }

    /// Handles a request that no quorum confirmed, and which may or may not have taken effect.
    ///
    /// A queued command and `PrepareAndDecide` must not run twice, so their clients get a timeout. The client
    /// of a query also gets a timeout, because it has waited long enough. All other requests are repeated.
    fn on_unconfirmed(&mut self, task_id: u64, group: GroupId) {
        let Some(task) = self.tasks.get_mut(&task_id) else { return };
        match &mut task.kind {
            &mut (TaskKind::ExecuteQueued { ticket: Some(ticket), .. }
            | TaskKind::AcquireReadLocks { ticket, .. }
            | TaskKind::Query { ticket, .. }) => {
                // The locks of a query need no release here: the group drops a queued query after a timeout.
                self.remove_task(task_id);
                self.report_outcome(ticket, Outcome::Failed(Failure::TimedOut));
            }
            TaskKind::Transaction(transaction)
                if matches!(transaction.phase, CoordinatorPhase::PreparingAndDeciding { .. }) =>
            {
                // The results of the commit group are lost, so the client gets a timeout. The other
                // participants still need the decision, so the coordinator asks for it with `Decide`.
                transaction.phase = CoordinatorPhase::Deciding;
                self.report_transaction(task_id, Outcome::Failed(Failure::TimedOut));
                self.send(task_id, group);
            }
            TaskKind::ExecuteQueued { ticket: None, .. }
            | TaskKind::Transaction(_)
            | TaskKind::RecoverDecision { .. }
            | TaskKind::ApplyDecision { .. }
            | TaskKind::End { .. } => self.retry_later(task_id, group),
        }
    }

    // Requests of clients for one group.

    /// Handles the outcome of a request that was forwarded to its group. The request completes here unless it
    /// has to wait for locks.
    fn on_client_outcome(
        &mut self,
        group: GroupId,
        ticket: Ticket,
        outcome: replicated::Outcome<Participant<A>>,
    ) {
        let outcome = match outcome {
            replicated::Outcome::Applied { reply: Reply::Queued { tx, latest_timestamp }, .. } => {
                self.latest_timestamp = self.latest_timestamp.max(latest_timestamp);
                self.counters.commands_queued += 1;
                self.queued_requests.insert(ticket);
                let kind = TaskKind::ExecuteQueued { ticket: Some(ticket), tx };
                let requests = Vec::from([(group, RequestState::Queued)]);
                self.start_task(kind, Some(TaskKey::InGroup(group, tx)), self.now, requests);
                return;
            }
            replicated::Outcome::Queried(QueryReply::Blocked(query, keys)) => {
                self.counters.queries_queued += 1;
                self.queued_requests.insert(ticket);
                let kind = TaskKind::AcquireReadLocks { ticket, query, keys };
                self.start_request(group, kind, None);
                return;
            }
            replicated::Outcome::Applied { reply: Reply::Decided(decision), .. } => {
                Outcome::HeuristicDecision(decision)
            }
            replicated::Outcome::Applied { reply: Reply::UnknownTransaction, .. } => {
                Outcome::HeuristicDecision(None)
            }
            replicated::Outcome::Applied { reply, entry } => {
                self.report_reply(ticket, group, reply, entry);
                return;
            }
            replicated::Outcome::Queried(QueryReply::Application(reply)) => Outcome::Queried(reply),
            replicated::Outcome::Failed(replicated::Failure::TooLarge) => {
                Outcome::Failed(Failure::CapacityExceeded)
            }
            replicated::Outcome::Failed(_) | replicated::Outcome::MembersChanged => {
                Outcome::Failed(Failure::TimedOut)
            }
        };
        self.report_outcome(ticket, outcome);
    }

    /// Reports the reply to a request for one group.
    fn report_reply(&mut self, ticket: Ticket, group: GroupId, reply: ReplyOf<A>, entry: EntryMeta) {
        let outcome = match reply {
            Reply::Application(reply) => Outcome::Applied { reply, entry },
            Reply::Prepared(result) => Outcome::Committed { results: Vec::from([result]) },
            Reply::Abort(reason) => Outcome::Aborted { group, reason },
            Reply::CapacityExceeded => Outcome::Failed(Failure::CapacityExceeded),
            Reply::UnknownTransaction => {
                // The group has dropped the queued request after a timeout.
                self.report_lock_timeout(ticket);
                return;
            }
            Reply::Queued { .. } | Reply::Decided(_) | Reply::Undecided | Reply::Acknowledged => {
                Outcome::Failed(Failure::TimedOut)
            }
        };
        self.report_outcome(ticket, outcome);
    }

    pub(super) fn report_lock_timeout(&mut self, ticket: Ticket) {
        self.counters.queue_timeouts += 1;
        self.report_outcome(ticket, Outcome::Failed(Failure::LockTimeout));
    }

    pub(super) fn report_outcome(&mut self, ticket: Ticket, outcome: Outcome<A>) {
        self.queued_requests.remove(&ticket);
        self.outcomes.push_back((ticket, outcome));
    }

    // Notifications of groups.

    /// Passes the notification of a group to the task that waits for it, or starts the recovery that it calls
    /// for.
    pub(super) fn on_notification(&mut self, group: GroupId, notification: NotificationOf<A>) {
        match notification {
            Notification::LocksGranted(tx) => {
                let keys = [TaskKey::InGroup(group, tx), TaskKey::Coordinated(tx)];
                if let Some(task_id) = keys.iter().find_map(|key| self.task_ids.get(key).copied()) {
                    self.send(task_id, group);
                }
            }
            Notification::LocksReleased => self.send_held(group),
            Notification::Wounded(tx) => self.on_wounded(tx),
            Notification::InDoubt { tx, commit_group, decide_by } => {
                self.on_in_doubt(group, tx, commit_group, decide_by)
            }
            Notification::Unacknowledged { tx, participants } => {
                self.on_unacknowledged(group, tx, participants)
            }
            Notification::Application(_) | Notification::HeuristicMixed { .. } => {}
        }
    }

    /// Asks the commit group for the decision, on behalf of a participant in doubt.
    fn on_in_doubt(&mut self, group: GroupId, tx: TxId, commit_group: GroupId, decide_by: Timestamp) {
        // Recovery would abort a transaction whose coordinator is merely slow, so it starts only after the
        // grace period. Ignoring an earlier notification is safe, because the participant repeats it.
        let grace = self.grace(commit_group);
        let is_overdue = |machine: &ParticipantGroup<A, S, SESSIONS, REPLIES>| {
            machine
                .application()
                .received_at(tx)
                .is_none_or(|received_at| machine.time().since(received_at) >= grace)
        };

        if self.should_recover(group, tx)
            && self.groups.get(commit_group).is_some()
            && self.groups.get(group).is_some_and(is_overdue)
        {
            self.counters.recoveries += 1;
            let kind = TaskKind::RecoverDecision { participant: group, tx, decide_by };
            self.start_request(commit_group, kind, Some(TaskKey::InGroup(group, tx)));
        }
    }

    /// Sends a commit to the participants again, in place of a coordinator that has not finished doing so.
    fn on_unacknowledged(&mut self, commit_group: GroupId, tx: TxId, participants: Vec<GroupId>) {
        if !self.should_recover(commit_group, tx) {
            return;
        }

        let other_groups = participants.into_iter().filter(|group| *group != commit_group);
        let hosted_groups = other_groups.filter(|group| self.groups.get(*group).is_some());
        let requests: Vec<_> = hosted_groups.map(|group| (group, RequestState::Due)).collect();
        if requests.is_empty() {
            self.queue_end_record(commit_group, tx);
            return;
        }

        self.counters.redelivered_decisions += 1;
        let kind = TaskKind::ApplyDecision { tx, commit: true, recorded_in: Some(commit_group) };
        self.start_task(kind, Some(TaskKey::InGroup(commit_group, tx)), self.now, requests);
    }

    /// Returns whether this node should start the recovery of a transaction. It should if it leads `group`,
    /// and has no task for the transaction yet.
    fn should_recover(&self, group: GroupId, tx: TxId) -> bool {
        let keys = [TaskKey::Coordinated(tx), TaskKey::InGroup(group, tx)];
        let has_task = keys.iter().any(|key| self.task_ids.contains_key(key));
        !has_task && self.groups.get(group).is_some_and(|machine| machine.status().role == Role::Leader)
    }

    // Timers.

    /// Makes the timer of a task fire after `delay` at the latest. A timer that fires earlier is left
    /// unchanged.
    fn arm_timer(&mut self, task_id: u64, delay: Duration) {
        let due_at = self.now.after(delay);
        let Some(task) = self.tasks.get_mut(&task_id) else { return };
        if task.timer_at.is_some_and(|timer| timer <= due_at) {
            return;
        }

        if let Some(timer) = task.timer_at {
            self.timers.remove(&(timer, task_id));
        }
        task.timer_at = Some(due_at);
        self.timers.insert((due_at, task_id));
    }

    pub(super) fn on_timers(&mut self) {
        while let Some(&(due_at, task_id)) = self.timers.first()
            && due_at <= self.now
        {
            self.timers.pop_first();
            self.on_timer(task_id);
        }

        if self.held_due_at.is_some_and(|due_at| due_at <= self.now) {
            self.send_all_held();
        }

        if self.end_records_due_at.is_some_and(|due_at| due_at <= self.now) {
            self.end_records_due_at = None;
            let commit_groups: Vec<_> = self.end_records.keys().copied().collect();
            for commit_group in commit_groups {
                self.send_end_records(commit_group);
            }
        }
    }

    /// Repeats the requests of a task that were refused or not confirmed. If all requests of the task wait
    /// for locks, they are repeated too, since a notification may be lost when the leader changes.
    fn on_timer(&mut self, task_id: u64) {
        self.expire_if_overdue(task_id);
        let Some(task) = self.tasks.get_mut(&task_id) else { return };
        task.timer_at = None;

        let are_all_queued = task.requests.iter().all(|(_, state)| *state == RequestState::Queued);
        // Each attempt adds a log entry. So a queued command is not repeated while this node's replica shows
        // that it still waits.
        let is_still_blocked = |(group, _): &(GroupId, _)| {
            let TaskKind::ExecuteQueued { tx, .. } = task.kind else { return false };
            self.groups.get(*group).is_some_and(|machine| machine.application().is_waiting(tx))
        };
        if are_all_queued && !task.requests.iter().any(is_still_blocked) {
            for (_, state) in &mut task.requests {
                *state = RequestState::Due;
            }
        }

        self.send_due(task_id);

        // A task whose requests are all queued checks less often, because a notification usually wakes it.
        let interval = if are_all_queued { 5 * TASK_POLL_INTERVAL } else { TASK_POLL_INTERVAL };
        self.arm_timer(task_id, interval);
    }

    /// Fails a request that has waited too long for locks, capacity or a quorum.
    fn expire_if_overdue(&mut self, task_id: u64) {
        let Some(task) = self.tasks.get(&task_id) else { return };
        let waited = self.now.since(task.began_at);
        let (ticket, queued_query) = match &task.kind {
            TaskKind::Transaction(_) => {
                self.expire_transaction(task_id, waited);
                return;
            }
            &TaskKind::ExecuteQueued { ticket, .. } => (ticket, None),
            &TaskKind::AcquireReadLocks { ticket, .. } => (Some(ticket), None),
            &TaskKind::Query { ticket, tx, .. } => (Some(ticket), Some(tx)),
            TaskKind::RecoverDecision { .. } | TaskKind::ApplyDecision { .. } | TaskKind::End { .. } => {
                return;
            }
        };
        if waited < QUEUE_TIMEOUT {
            return;
        }

        // Only a request that is unsent or queued expires, because removing its task ensures that it never
        // takes effect. A request in flight may still succeed, so the task waits for its outcome.
        if let Some(&(group, RequestState::Due | RequestState::Queued)) = task.requests.first() {
            self.remove_task(task_id);
            if let Some(ticket) = ticket {
                self.report_lock_timeout(ticket);
            }
            if let Some(tx) = queued_query {
                self.release_read_locks(group, tx);
            }
        }
    }
}
