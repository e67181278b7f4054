//! Messages between coordinators and participants.

use super::transaction::TransactionParticipant;
use crate::machine::quorum::NodeSet;
use crate::{Batch, NodeId, TxId, TxTimestamp};
use core::fmt;
use serde::{Deserialize, Serialize};

/// Message between a coordinator and a participant, or between two participants.
#[derive(Debug)]
pub enum Message<'a, W> {
    /// Coordinator to participant: prepare this write set, and vote.
    Prepare {
        /// The sender has to be the coordinator of this transaction.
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
        /// If the coordinator has no record of this transaction, the transaction was aborted.
        tx: TxId,
        /// The vote. A yes vote is durable before it is sent.
        vote: Vote,
        /// Latest wound-wait timestamp that the participant has seen.
        latest_timestamp: TxTimestamp,
    },
    /// To a participant: the decision.
    Decision {
        /// The sender has to be the coordinator or a participant of this transaction.
        tx: TxId,
        /// True for commit, false for abort.
        commit: bool,
        /// The yes vote that the decision is about.
        prepare_id: PrepareId,
    },
    /// Participant to coordinator: the decision is applied and need not be sent again.
    Ack {
        /// The coordinator forgets this transaction after the last acknowledgement.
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
    /// Participant to coordinator: an older transaction waits for the locks of `tx`. The coordinator aborts
    /// `tx`, unless it is already decided.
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

/// Number of a yes vote.
///
/// A participant forgets a transaction once it has finished, so a delayed `Prepare` may make it vote again.
/// The second vote has another number. The decision about the first vote therefore cannot commit the write
/// set a second time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrepareId(pub(super) u64);

impl PrepareId {
    /// Stands for no particular yes vote. An abort with this number applies to every vote in the transaction.
    pub(super) const ANY: Self = Self(0);
}

/// Vote of a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vote {
    /// Yes. The participant can commit, whatever happens, and keeps its locks until it knows the decision.
    Prepared(PrepareId),
    /// The participant has only read, and has nothing to commit. It keeps its locks until it knows the
    /// decision.
    ReadOnly,
    /// No. The transaction aborts.
    Abort,
}

impl Vote {
    /// The number by which a decision refers to this vote. `None` for a no vote, which needs no decision.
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
    /// Lists these nodes as participants. Nodes after the first 64 are ignored.
    pub const fn of(nodes: &'a [NodeId]) -> Self {
        Self(ParticipantSource::Subset(nodes, NodeSet::first(nodes.len())))
    }

    /// Calls `visit` with each participant and the number of its yes vote.
    #[inline(always)]
    pub fn for_each(&self, mut visit: impl FnMut(NodeId, PrepareId)) {
        match &self.0 {
            ParticipantSource::Transaction(participants) => {
                for participant in participants.iter() {
                    visit(participant.node, participant.prepare_id);
                }
            }
            ParticipantSource::Subset(nodes, subset) => {
                for (peer_index, &node) in nodes.iter().enumerate() {
                    if subset.contains(peer_index) {
                        visit(node, PrepareId::ANY);
                    }
                }
            }
            ParticipantSource::Encoded(participants) => {
                participants.for_each(|&(node, prepare_id)| visit(node, prepare_id));
            }
        }
    }

    /// Returns the positions of the participants in `nodes`. Participants that are not listed there are left
    /// out.
    pub(super) fn node_set_in(&self, nodes: &[NodeId]) -> NodeSet {
        let mut node_set = NodeSet::EMPTY;
        let mut expected_position = 0;
        self.for_each(|node, _| {
            // The participants usually have the same order as `nodes`. So the position after the previous
            // match is tried first, and the linear search is rarely needed.
            let is_expected = nodes.get(expected_position) == Some(&node);
            let position = if is_expected {
                Some(expected_position)
            } else {
                nodes.iter().position(|listed| *listed == node)
            };
            if let Some(index) = position {
                node_set.insert(index);
                expected_position = index + 1;
            }
        });
        node_set
    }
}

impl<W> fmt::Debug for Participants<'_, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut list = f.debug_list();
        self.for_each(|node, _| {
            list.entry(&node);
        });
        list.finish()
    }
}
