//! Checks the notifications of the machines about transactions.

use super::accounts::AccountSteps;
use super::path::Path;
use super::transactions::TransactionHistory;
use super::workload::{DeferredTask, IssuedRequest, Machine, Transfers};
use quorate::two_phase::ByRole;
use quorate::two_phase::coordinator::{self, AbortReason, Outcome};
use quorate::two_phase::participant::{Event, OwnedEvent, Request};
use quorate::{TxId, TxTimestamp};
use quorate_sim::{At, Check, WorkloadContext, ensure};
use std::time::Duration;

impl Transfers {
    pub(super) fn on_accepted(
        &mut self,
        at: At,
        issued: IssuedRequest,
        ticket: <Machine as quorate::Machine>::Ticket,
    ) -> Check {
        match (issued, ticket) {
            (
                IssuedRequest::Begin(participants, age),
                ByRole::Coordinator(coordinator::Ticket::Begun(tx)),
            ) => {
                self.steps.on_begun(tx, &participants)?;
                self.transactions
                    .insert(tx, TransactionHistory { participants, ..TransactionHistory::default() });
                self.timeouts.on_accepted(at, tx);
                if age.is_some() {
                    self.retried.insert(tx);
                }
                if self.is_healed && self.probe.is_none() {
                    self.probe = Some(tx);
                }
                Ok(())
            }
            (IssuedRequest::Participant(_, request), ByRole::Participant(_)) => {
                self.on_participant_accepted(at, request)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn on_participant_accepted(&mut self, at: At, request: Request) -> Check {
        self.steps.on_request(at.node, request)?;
        match request {
            Request::VotePrepared(tx) | Request::VoteReadOnly(tx) => {
                let seen = self.accounts_of(at.node).reads.remove(&tx).unwrap_or_default();
                // A late message repeats the prepare request. Reads of this second attempt do not count.
                let is_decided = self.steps.is_decided(tx);
                let history = self.transaction(tx);
                let is_late = is_decided || history.outcome.is_some() || history.reader_was_released;
                history.voted_yes.insert(at.node);
                if !is_late {
                    history.reads.insert(at.node, seen);
                }
                self.prepared_since.insert((at.node, tx), at.now);
            }
            // After a heuristic decision about a reader, the operator is responsible for what others read.
            Request::DecideHeuristically { tx, .. }
                if !self.transaction(tx).participants.get(&at.node).is_some_and(AccountSteps::writes) =>
            {
                self.transaction(tx).reader_was_released = true;
                self.transaction(tx).reads.clear();
            }
            Request::Acknowledge(_)
            | Request::VoteAbort(_)
            | Request::Wound(_)
            | Request::DecideHeuristically { .. } => {}
        }
        Ok(())
    }

    fn on_prepare(
        &mut self,
        at: At,
        tx: TxId,
        age: TxTimestamp,
        work: &AccountSteps,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        let node = at.node;
        match self.accounts_of(node).acquire_locks(tx, age, work) {
            Some(true) => self.run_now_or_later(node, DeferredTask::Vote(tx), context)?,
            Some(false) => {
                self.hit(Path::Waited);
                // The coordinator leaves the decision to a single participant, so that node must abort.
                if self.transaction(tx).participants.len() == 1 {
                    self.run_later(node, DeferredTask::LockTimeout(tx), Duration::from_secs(2), context);
                }
            }
            None => self.vote_abort(node, tx, context)?,
        }
        self.process_lock_changes(node, context)
    }

    /// Checks an event, and passes it to the application.
    pub(super) fn on_participant_event(
        &mut self,
        at: At,
        event: Event<'_, AccountSteps>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.observe(at, &event)?;

        let node = at.node;
        context.take_turn(node);
        match self.accounts_of(node).applied.admit(event) {
            Some(OwnedEvent::Prepare { tx, timestamp, write_set }) => {
                self.on_prepare(at, tx, timestamp, &write_set, context)
            }
            Some(OwnedEvent::ReacquireLocks { tx, timestamp, write_set }) => {
                let is_held = self.accounts_of(node).acquire_locks(tx, timestamp, &write_set);
                ensure(is_held == Some(true), "locks that are acquired again are free", || {
                    format!("{tx} at {node}")
                })
            }
            Some(OwnedEvent::Decision { tx, commit, write_set }) => {
                if commit {
                    self.accounts_of(node).apply(tx, &write_set);
                }
                self.release(node, tx, context)
            }
            Some(OwnedEvent::Recovered | OwnedEvent::HeuristicMixed { .. }) | None => Ok(()),
        }
    }

    /// Adds an event to the history, whether or not the application acts on it.
    fn observe(&mut self, at: At, event: &Event<'_, AccountSteps>) -> Check {
        let node = at.node;
        match *event {
            Event::Prepare { tx, .. } if self.transaction(tx).applied_by.contains(&node) => {
                self.hit(Path::LatePrepare);
            }
            Event::Prepare { .. } | Event::Recovered => {}
            Event::ReacquireLocks { tx, .. } => {
                self.hit(Path::Retaken);
                self.prepared_since.insert((node, tx), at.now);
            }
            Event::Decision { tx, commit, .. } => {
                self.prepared_since.remove(&(node, tx));
                if let Some(forced) = self.steps.heuristic_decision(node, tx)
                    && self.transaction(tx).heuristic_decisions.insert(node, forced).is_none()
                {
                    self.hit(Path::Forced);
                }
                if commit && self.transaction(tx).participants.len() == 1 {
                    self.hit(if self.steps.is_decided(tx) { Path::NotAtOnce } else { Path::AtOnce });
                }
            }
            Event::HeuristicMixed { tx, heuristic_commit } => {
                self.hit(Path::Contradicted);
                let history = self.transaction(tx);
                history.mixed_outcomes.insert(node);
                ensure(
                    history.heuristic_decisions.get(&node) == Some(&heuristic_commit),
                    "only heuristic decisions are reported as mixed outcomes",
                    || format!("{tx} at {node}"),
                )?;
            }
        }
        Ok(())
    }

    pub(super) fn on_outcome(&mut self, tx: TxId, age: TxTimestamp, outcome: Outcome) -> Check {
        self.transaction(tx).on_outcome(tx, outcome)?;
        self.hit(match outcome {
            Outcome::Committed => Path::Committed,
            Outcome::Aborted(AbortReason::VotedAbort(_)) => Path::Refused,
            Outcome::Aborted(AbortReason::TimedOut) => Path::TimedOut,
            Outcome::Aborted(AbortReason::Wounded) => Path::Wounded,
            Outcome::Aborted(AbortReason::Cancelled) => Path::Cancelled,
            Outcome::Unknown => Path::Unknown,
        });
        let parts = self.transaction(tx).participants.clone();
        if outcome == Outcome::Committed {
            if parts.len() == self.nodes.len() && !parts.values().any(AccountSteps::writes) {
                self.hit(Path::Audited);
            }
            if self.retried.contains(&tx) {
                self.hit(Path::Aged);
            }
        }
        if outcome == Outcome::Aborted(AbortReason::Wounded) && self.wounded.len() < 20 {
            self.wounded.push((parts, age));
        }
        if self.probe == Some(tx) {
            self.probe_is_committed = outcome == Outcome::Committed;
            self.probe = None;
        }
        Ok(())
    }
}
