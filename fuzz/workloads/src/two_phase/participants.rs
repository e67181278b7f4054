//! The applications of the nodes. They answer a machine immediately or later.

use super::path::Path;
use super::workload::{DeferredTask, IssuedRequest, Machine, Transfers};
use crate::checks::recording::Recording;
use quorate::two_phase::ByRole;
use quorate::two_phase::participant::Request;
use quorate::{NodeId, TxId};
use quorate_sim::internals::Turn;
use quorate_sim::{At, Check, WorkloadContext};
use std::time::Duration;

impl Transfers {
    /// Runs a task of an application immediately or later.
    pub(super) fn run_now_or_later(
        &mut self,
        node: NodeId,
        task: DeferredTask,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        if self.max_delay_micros == 0 || context.rng.below(2) == 0 {
            return self.run(node, task, context);
        }
        let after = Duration::from_micros(context.rng.below(self.max_delay_micros));
        self.run_later(node, task, after, context);
        Ok(())
    }

    pub(super) fn run_later(
        &mut self,
        node: NodeId,
        task: DeferredTask,
        after: Duration,
        context: &mut WorkloadContext<Machine>,
    ) {
        self.last_number += 1;
        let incarnation = self.accounts_of(node).incarnation;
        self.tasks.insert(self.last_number, (node, incarnation, task));
        context.set_timer(after, self.last_number);
    }

    pub(super) fn run(
        &mut self,
        node: NodeId,
        task: DeferredTask,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        match task {
            DeferredTask::Vote(tx) => {
                let refuses = !self.is_healed && context.rng.below(40) == 0;
                // The deferred vote belongs to an earlier request that no longer exists.
                if self.accounts_of(node).is_waiting(tx) {
                    return Ok(());
                }
                let Some((mut request, seen)) = self.accounts_of(node).vote(tx) else { return Ok(()) };
                if refuses {
                    request = Request::VoteAbort(tx);
                }
                if matches!(request, Request::VoteAbort(_)) {
                    return self.vote_abort(node, tx, context);
                }

                let accounts = self.accounts_of(node);
                accounts.reads.insert(tx, seen);
                if request == Request::VoteReadOnly(tx) {
                    accounts.applied.vote_read_only(tx);
                } else {
                    accounts.applied.vote(tx, true);
                }
                context.take_turn(node);
                Ok(())
            }
            DeferredTask::LockTimeout(tx) if self.accounts_of(node).is_waiting(tx) => {
                self.hit(Path::GaveUp);
                self.vote_abort(node, tx, context)
            }
            DeferredTask::LockTimeout(_) => Ok(()),
            DeferredTask::Submit(request) => {
                self.submit_to_participant(node, request, context);
                Ok(())
            }
            DeferredTask::Store(save) => {
                for &tx in &save.commits {
                    self.steps.on_applied(node, tx)?;
                    self.transaction(tx).on_applied(tx, node)?;
                }

                let revision = save.revision;
                self.accounts_of(node).store(save);
                self.run_now_or_later(node, DeferredTask::ReportSaved(revision), context)
            }
            DeferredTask::ReportSaved(revision) => {
                self.accounts_of(node).on_saved(revision);
                context.take_turn(node);
                Ok(())
            }
        }
    }

    /// Gives the machine the votes and acknowledgements that are due, and begins to store the accounts.
    pub(super) fn take_turn(
        &mut self,
        at: At,
        turn: &mut Turn<'_, Machine>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        let applied = &mut self.accounts_of(at.node).applied;
        let remembered = applied.iter().count();
        let mut node = Recording::new(turn, Clone::clone);
        applied.poll(at.now, &mut node);
        if applied.iter().count() < remembered {
            self.hit(Path::Forgotten);
        }

        for (request, ticket) in node.requests {
            match (request, ticket) {
                (ByRole::Participant(request), Some(_)) => self.on_participant_accepted(at, request)?,
                (ByRole::Participant(Request::Acknowledge(_)), None) => {
                    self.hit(Path::AcknowledgementRefused)
                }
                (_, _) => {}
            }
        }

        let Some(save) = self.accounts_of(at.node).begin_save() else { return Ok(()) };
        self.run_now_or_later(at.node, DeferredTask::Store(save), context)
    }

    pub(super) fn vote_abort(
        &mut self,
        node: NodeId,
        tx: TxId,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.accounts_of(node).applied.vote(tx, false);
        context.take_turn(node);
        self.release(node, tx, context)
    }

    /// Makes a request that is neither a vote nor an acknowledgement.
    pub(super) fn submit_to_participant(
        &mut self,
        node: NodeId,
        request: Request,
        context: &mut WorkloadContext<Machine>,
    ) {
        let incarnation = self.accounts_of(node).incarnation;
        self.submit(
            node,
            IssuedRequest::Participant(incarnation, request),
            ByRole::Participant(request),
            context,
        );
    }

    pub(super) fn release(
        &mut self,
        node: NodeId,
        tx: TxId,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.accounts_of(node).release(tx);
        self.process_lock_changes(node, context)
    }

    /// Continues transactions that received their locks, and aborts those that block older ones.
    pub(super) fn process_lock_changes(
        &mut self,
        node: NodeId,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        while let Some(tx) = self.accounts_of(node).next_wounded() {
            self.submit_to_participant(node, Request::Wound(tx), context);
        }
        while let Some(tx) = self.accounts_of(node).next_granted() {
            self.run_now_or_later(node, DeferredTask::Vote(tx), context)?;
        }
        Ok(())
    }
}
