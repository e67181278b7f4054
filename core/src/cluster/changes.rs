//! An operator's changes, from the request until both Raft groups have followed.
//!
//! ```text
//!   Round ---------------> Proposed ---------------> Committed ---------------> Done
//!       peers have answered        the table has it          both groups have it
//! ```

use super::controller::Controller;
use super::member::LocalNode;
use super::peers::{INTERVAL, LIVE_TIME, Round};
use super::relations::is_quorum;
use super::request::{Operation, Reason};
use super::status::NodeState;
use super::table::{Command, Proposal, Rejection, Row};
use crate::{Instant, NodeId, replicated};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

const MAX_PENDING: usize = 64;
/// The time in which a majority has to answer the round of a change.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a caller no longer waits for the groups.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(30);

/// The changes whose callers wait at this node.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pending: Vec<Change>,
    last_number: u64,
    /// The time at which a caller first learned that this node itself has left.
    left_at: Option<Instant>,
}

#[derive(Debug)]
struct Change {
    number: u64,
    operation: Operation,
    requested_at: Instant,
    step: Step,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The node finds out which members run now.
    Round(Round),
    Proposed(replicated::Ticket),
    /// The table has answered. The groups follow if it has accepted the change.
    Committed(Result<(), Rejection>),
    Done(Result<(), Rejection>),
}

impl Operation {
    /// Returns true if the change depends on which members run.
    const fn needs_round(self) -> bool {
        match self {
            Self::Remove(_) | Self::Replace { .. } | Self::SetRole(..) | Self::Upgrade(_) => true,
            Self::SetLeadership(..) | Self::Init => false,
        }
    }

    /// The member that leaves the cluster.
    const fn removed(self) -> Option<NodeId> {
        match self {
            Self::Remove(id) | Self::Replace { replaced: id, .. } => Some(id),
            Self::SetRole(..) | Self::SetLeadership(..) | Self::Upgrade(_) | Self::Init => None,
        }
    }

    /// The member that gets another role.
    const fn reassigned(self) -> Option<NodeId> {
        match self {
            Self::SetRole(id, _) | Self::Replace { spare: id, .. } => Some(id),
            Self::Remove(_) | Self::SetLeadership(..) | Self::Upgrade(_) | Self::Init => None,
        }
    }
}

impl Changes {
    pub(super) fn on_committed(&mut self, ticket: replicated::Ticket, result: Result<(), Rejection>) {
        if let Some(change) = self.pending.iter_mut().find(|change| change.step == Step::Proposed(ticket)) {
            change.step = Step::Committed(result);
        }
    }

    /// Completes the removals of this node. It may never apply its own removal, so it takes the word of the
    /// table's leader.
    pub(super) fn on_removed(&mut self, node: &LocalNode) {
        for change in self.pending.iter_mut().filter(|change| change.operation.removed() == Some(node.id())) {
            change.step = Step::Done(Ok(()));
            self.left_at.get_or_insert(node.now);
        }
    }

    /// Returns true while the answer to the removal of this node may still be on its way to the operator.
    pub(super) fn delays_stop(&self, now: Instant) -> bool {
        self.left_at.is_some_and(|left_at| now < left_at.after(INTERVAL))
    }

    pub(super) fn awaits_greetings(&self) -> bool {
        self.pending.iter().any(|change| matches!(change.step, Step::Round(_)))
    }

    /// Removes a change that is done, and returns its number and its outcome.
    pub(super) fn take_outcome(&mut self) -> Option<(u64, Result<(), Rejection>)> {
        let position = self.pending.iter().position(|change| matches!(change.step, Step::Done(_)))?;
        let Change { number, step, .. } = self.pending.remove(position);
        if let Step::Done(result) = step { Some((number, result)) } else { None }
    }
}

impl Controller {
    /// Accepts the request of an operator, and returns its number.
    pub(super) fn request(&mut self, node: &mut LocalNode, operation: Operation) -> Result<u64, Reason> {
        if self.changes.pending.len() >= MAX_PENDING {
            return Err(Reason::Busy);
        }

        let step = if operation.needs_round() {
            Step::Round(node.peers.begin_round())
        } else {
            self.propose_change(node, operation, Vec::new()).ok_or(Reason::Busy)?
        };

        self.changes.last_number += 1;
        let number = self.changes.last_number;
        self.changes.pending.push(Change { number, operation, requested_at: node.now, step });
        Ok(number)
    }

    pub(super) fn continue_changes(&mut self, node: &mut LocalNode) {
        let mut pending = core::mem::take(&mut self.changes.pending);
        for change in &mut pending {
            if let Some(step) = self.next_step_of(node, change) {
                change.step = step;
            }
        }
        self.changes.pending = pending;
    }

    /// `None` if the change has to wait.
    fn next_step_of(&mut self, node: &mut LocalNode, change: &Change) -> Option<Step> {
        let operation = change.operation;
        let waited = node.now.since(change.requested_at);
        match &change.step {
            Step::Round(round) => match self.result_of_round(node, operation, *round, waited) {
                Some(Err(rejection)) => Some(Step::Done(Err(rejection))),
                _ if waited >= ROUND_TIMEOUT => Some(Step::Done(Err(Rejection::Unconfirmed))),
                Some(Ok(failed)) => self.propose_change(node, operation, failed),
                None => None,
            },
            // A removal that is repeated after a timeout waits for the first one.
            Step::Committed(Err(Rejection::NotMember(_) | Rejection::NotSpare(_)))
                if operation.removed().is_some_and(|id| self.state_by_id(node, id) == NodeState::Leaving) =>
            {
                Some(Step::Committed(Ok(())))
            }
            Step::Committed(Err(rejection)) => Some(Step::Done(Err(rejection.clone()))),
            Step::Committed(Ok(())) => {
                let timeout = (waited >= COMPLETION_TIMEOUT).then_some(Err(Rejection::Incomplete));
                self.outcome_in_groups(node, operation).or(timeout).map(Step::Done)
            }
            Step::Proposed(_) | Step::Done(_) => None,
        }
    }

    /// The failed members that the table has to consider for a change, or the reason not to propose it.
    /// `None` until the round is over.
    fn result_of_round(
        &self,
        node: &LocalNode,
        operation: Operation,
        round: Round,
        waited: Duration,
    ) -> Option<Result<Vec<NodeId>, Rejection>> {
        let Operation::Upgrade(version) = operation else {
            return self.failed_members(node, round, waited).map(Ok);
        };

        let laggards = self.laggards(node, version, round);
        if !laggards.have_all_answered() && waited < ROUND_TIMEOUT {
            return None;
        }
        match laggards.into_rejection() {
            Some(rejection) => Some(Err(rejection)),
            None => self.table_allows(version).then_some(Ok(Vec::new())),
        }
    }

    /// The members that have not answered a round, or cannot write. `None` until the round is over.
    fn failed_members(&self, node: &LocalNode, round: Round, waited: Duration) -> Option<Vec<NodeId>> {
        let answered = node.answers_to(round);
        let is_over =
            waited >= LIVE_TIME || node.live_members().all(|(_, member)| answered.contains(&member.id));
        let can_judge =
            is_quorum(self.table_group().members(), &BTreeSet::new(), |id| answered.contains(&id));
        let has_failed = |row: &&Row| {
            !answered.contains(&row.id) || node.condition_of(row.id).is_some_and(|member| member.is_disk_hung)
        };
        let failed = self.table().members().filter(has_failed).map(|row| row.id);
        (is_over && can_judge && self.is_current()).then(|| failed.collect())
    }

    fn propose_change(
        &mut self,
        node: &LocalNode,
        operation: Operation,
        failed: Vec<NodeId>,
    ) -> Option<Step> {
        let proposal = Proposal { command: Command::Operate(operation, failed), after: None };
        self.propose(node.now, proposal).map(Step::Proposed)
    }

    /// `None` until both groups have applied a committed change. For the removal of this node, see
    /// [`Changes::on_removed`].
    fn outcome_in_groups(&self, node: &mut LocalNode, operation: Operation) -> Option<Result<(), Rejection>> {
        if let Operation::Upgrade(version) = operation {
            return self.complete_upgrade(node, version).then_some(Ok(()));
        }

        // Rule cluster.operation.complete: A removal returns only when its member may be switched off.
        let is_leaving = operation.removed().is_some_and(|id| id == node.id() || !self.has_left(node, id));
        if is_leaving {
            return None;
        }

        let Some(id) = operation.reassigned() else { return Some(Ok(())) };
        match self.state_by_id(node, id) {
            NodeState::Joining => None,
            NodeState::Active => Some(Ok(())),
            NodeState::Leaving | NodeState::Removed => Some(Err(Rejection::NotMember(id))),
        }
    }

    fn state_by_id(&self, node: &LocalNode, id: NodeId) -> NodeState {
        self.table().row(id).map_or(NodeState::Removed, |row| self.state_of(node, row))
    }
}
