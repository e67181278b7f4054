//! The applications of the nodes. They answer a machine immediately or later.

use super::accounts::AccountRead;
use super::path::Path;
use super::workload::{DeferredTask, IssuedRequest, Machine, Transfers};
use quorate::two_phase::ByRole;
use quorate::two_phase::participant::Request;
use quorate::{NodeId, TxId};
use quorate_sim::{Check, WorkloadContext};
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
                    self.release(node, tx, context)?;
                }
                self.submit_to_participant(node, request, seen, context);
                Ok(())
            }
            DeferredTask::LockTimeout(tx) if self.accounts_of(node).is_waiting(tx) => {
                self.hit(Path::GaveUp);
                self.submit_to_participant(node, Request::VoteAbort(tx), Vec::new(), context);
                self.release(node, tx, context)
            }
            DeferredTask::LockTimeout(_) => Ok(()),
            DeferredTask::Submit(request, seen) => {
                self.submit_to_participant(node, request, seen, context);
                Ok(())
            }
            DeferredTask::Apply(tx, work) => {
                if self.accounts_of(node).apply(tx, &work) {
                    self.steps.on_applied(node, tx)?;
                    self.transaction(tx).on_applied(tx, node)?;
                }
                self.submit_to_participant(node, Request::Acknowledge(tx), Vec::new(), context);
                self.release(node, tx, context)
            }
        }
    }

    pub(super) fn submit_to_participant(
        &mut self,
        node: NodeId,
        request: Request,
        seen: Vec<AccountRead>,
        context: &mut WorkloadContext<Machine>,
    ) {
        let incarnation = self.accounts_of(node).incarnation;
        self.submit(
            node,
            IssuedRequest::Participant(incarnation, request, seen),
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
            self.submit_to_participant(node, Request::Wound(tx), Vec::new(), context);
        }
        while let Some(tx) = self.accounts_of(node).next_granted() {
            self.run_now_or_later(node, DeferredTask::Vote(tx), context)?;
        }
        Ok(())
    }
}
