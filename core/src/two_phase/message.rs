//! Messages between coordinators and participants.

use super::transaction::TransactionParticipant;
use crate::quorum::NodeSet;
use crate::{Batch, NodeId, TxId, TxTimestamp};
use core::fmt;
use serde::{Deserialize, Serialize};

/// Message between a coordinator and a participant, or between two participants.
#[derive(Debug)]
pub enum Message<'a, W> {
    /// Coordinator to participant: prepare this write set, and vote.
    Prepare {
        /// Its coordinator has to be the sender.
        tx: TxId,
        /// All transactions of this coordinator with lower numbers have ended.
        ended_below: u64,
        /// The receiver is the only participant: it commits at once, and acknowledges (one-phase commit).
        is_one_phase: bool,
        /// Priority in a conflict over locks: the older transaction wins (wound-wait).
        timestamp: TxTimestamp,
        /// All participants.
        participants: Participants<'a, W>,
        /// Operations of the receiver, as a single item.
        write_set: Batch<'a, W>,
    },
    /// Participant to coordinator: a vote.
    Vote {
        /// If the coordinator has no record of it, it was aborted.
        tx: TxId,
        /// A yes is durable before it is sent.
        vote: Vote,
        /// Latest wound-wait timestamp that the participant has seen.
        latest_timestamp: TxTimestamp,
    },
    /// To a participant: the decision.
    Decision {
        /// The sender is its coordinator, or one of its participants.
        tx: TxId,
        /// True for commit, false for abort.
        commit: bool,
        /// The yes vote that the decision is about.
        prepare_id: PrepareId,
    },
    /// Participant to coordinator: the decision is applied and need not be sent again.
    Ack {
        /// The coordinator forgets it after the last acknowledgement.
        tx: TxId,
        /// True if the participant has committed. It is false after a heuristic abort.
        commit: bool,
    },
    /// Participant in doubt to the coordinator or another participant: asks for the decision.
    DecisionRequest {
        /// The transaction whose decision the sender lacks.
        tx: TxId,
        /// The yes vote of the sender.
        prepare_id: PrepareId,
    },
    /// Participant to coordinator: an older transaction waits for the locks of this one. The coordinator
    /// aborts it unless it is decided.
    Wound {
        /// The younger transaction, which holds the locks.
        tx: TxId,
    },
}

impl<W> Message<'_, W> {
    /// The transaction that the message is about.
    pub const fn tx(&self) -> TxId {
        match *self {
            Self::Prepare { tx, .. }
            | Self::Vote { tx, .. }
            | Self::Decision { tx, .. }
            | Self::Ack { tx, .. }
            | Self::DecisionRequest { tx, .. }
            | Self::Wound { tx } => tx,
        }
    }
}

/// Number of a yes vote. A participant that has finished a transaction forgets it, and a delayed message may
/// make it vote again. That vote has another number, so the decision about the first vote does not apply to
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrepareId(pub(super) u64);

impl PrepareId {
    /// Matches any vote: the whole transaction is aborted.
    pub(super) const ANY: Self = Self(0);
}

/// Vote of a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vote {
    /// Yes. The participant can commit, whatever happens, and keeps its locks until it knows the decision.
    Prepared(PrepareId),
    /// The participant has read only. It keeps its locks until it knows the decision, but has nothing to
    /// commit.
    ReadOnly,
    /// No. The transaction aborts.
    Abort,
}

impl Vote {
    /// The vote that waits for a decision; `None` for a no.
    pub(super) const fn prepare_id(self) -> Option<PrepareId> {
        match self {
            Self::Prepared(prepare_id) => Some(prepare_id),
            Self::ReadOnly => Some(PrepareId::ANY),
            Self::Abort => None,
        }
    }
}

/// The participants of a transaction, each with the number of its yes vote.
pub struct Participants<'a, W>(pub(super) ParticipantSource<'a, W>);

pub(super) enum ParticipantSource<'a, W> {
    Transaction(&'a [TransactionParticipant<W>]),
    Subset(&'a [NodeId], NodeSet),
    Encoded(Batch<'a, (NodeId, PrepareId)>),
}

impl<'a, W> Participants<'a, W> {
    /// These nodes. Only the first 64 count.
    pub const fn of(nodes: &'a [NodeId]) -> Self {
        Self(ParticipantSource::Subset(nodes, NodeSet::first(nodes.len())))
    }

    /// Calls `visit` with each participant and the number of its yes vote.
    #[inline(always)]
    pub fn for_each(&self, mut visit: impl FnMut(NodeId, PrepareId)) {
        match &self.0 {
            ParticipantSource::Transaction(participants) => {
                participants.iter().for_each(|participant| visit(participant.node, participant.prepare_id));
            }
            ParticipantSource::Subset(nodes, subset) => {
                let chosen = nodes.iter().enumerate().filter(|(peer_index, _)| subset.contains(*peer_index));
                chosen.for_each(|(_, &node)| visit(node, PrepareId::ANY));
            }
            ParticipantSource::Encoded(participants) => {
                participants.for_each(|&(node, prepare_id)| visit(node, prepare_id));
            }
        }
    }

    /// The participants among `nodes`, as positions.
    pub(super) fn node_set_in(&self, nodes: &[NodeId]) -> NodeSet {
        let (mut node_set, mut next) = (NodeSet::EMPTY, 0);
        self.for_each(|node, _| {
            // They mostly come in the same order.
            let is_next = nodes.get(next) == Some(&node);
            if let Some(index) =
                if is_next { Some(next) } else { nodes.iter().position(|other| *other == node) }
            {
                node_set.insert(index);
                next = index + 1;
            }
        });
        node_set
    }
}

impl<W> fmt::Debug for Participants<'_, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut list = f.debug_list();
        self.for_each(|node, _| _ = list.entry(&node));
        list.finish()
    }
}
