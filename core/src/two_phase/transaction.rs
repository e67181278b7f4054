//! Transactions that an application gives to a coordinator.

use super::message::PrepareId;
use crate::codec::EncodingError;
use crate::command::checked_copy;
use crate::space::List;
use crate::{Command, NodeId, Space, TxTimestamp};

/// Write sets for several nodes, of which all take effect, or none.
///
/// ```
/// use quorate::two_phase::{Transaction, InvalidTransaction};
/// use quorate::{NodeId, fixed_space};
///
/// type Space = fixed_space! { nodes: 3, log_entries: 8 };
/// let [a, b] = [1, 2].map(NodeId::new);
/// let transfer = Transaction::<u32, Space>::of([(a, 5), (b, 7)])?;
/// let twice = Transaction::<u32, Space>::of([(a, 5), (a, 7)]);
/// assert_eq!(twice.unwrap_err(), InvalidTransaction::DuplicateNode(a));
/// # Ok::<(), InvalidTransaction>(())
/// ```
#[derive(Debug)]
pub struct Transaction<W: Command, S: Space> {
    pub(super) timestamp: Option<TxTimestamp>,
    pub(super) participants: S::PeerList<TransactionParticipant<W>>,
}

/// Participant, as its coordinator sees it.
#[derive(Clone, Debug)]
pub(super) struct TransactionParticipant<W> {
    pub(super) node: NodeId,
    /// `None` after a restart, because a committed transaction no longer needs its write sets.
    pub(super) write_set: Option<W>,
    /// Number of the participant's yes vote; `ANY` without one.
    pub(super) prepare_id: PrepareId,
}

/// Reason why a transaction is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InvalidTransaction {
    /// The transaction has no participants.
    Empty,
    /// Two write sets name this node: merge them.
    DuplicateNode(NodeId),
    /// The transaction has too many participants.
    TooManyNodes {
        /// Largest number of participants.
        limit: usize,
    },
}

impl core::fmt::Display for InvalidTransaction {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Self::Empty => f.write_str("a transaction needs at least one write set"),
            Self::DuplicateNode(node) => write!(f, "two write sets name node {}: merge them", node.get()),
            Self::TooManyNodes { limit } => write!(f, "a transaction has at most {limit} participants"),
        }
    }
}

impl core::error::Error for InvalidTransaction {}

// Not derived: the lists of a `Space` need not be `Clone`.
impl<W: Command, S: Space> Clone for Transaction<W, S> {
    fn clone(&self) -> Self {
        let participants = self.participants.iter().cloned();
        Self { timestamp: self.timestamp, participants: S::PeerList::from_items(participants) }
    }
}

impl<W: Command, S: Space> Transaction<W, S> {
    /// Creates a transaction from one write set for each node.
    ///
    /// # Errors
    /// The list is empty or too long, or a node occurs twice.
    pub fn of(write_sets: impl IntoIterator<Item = (NodeId, W)>) -> Result<Self, InvalidTransaction> {
        let write_sets = write_sets.into_iter();
        let mut participants = S::PeerList::with_capacity(write_sets.size_hint().0);

        for (node, write_set) in write_sets {
            if participants.iter().any(|earlier: &TransactionParticipant<W>| earlier.node == node) {
                return Err(InvalidTransaction::DuplicateNode(node));
            }
            let participant =
                TransactionParticipant { node, write_set: Some(write_set), prepare_id: PrepareId::ANY };
            participants
                .push(participant)
                .map_err(|_| InvalidTransaction::TooManyNodes { limit: S::PEERS })?;
        }

        if participants.is_empty() {
            return Err(InvalidTransaction::Empty);
        }
        Ok(Self { timestamp: None, participants })
    }

    /// Retries an aborted transaction with its old timestamp, so that it eventually becomes the oldest.
    #[must_use]
    pub fn with_timestamp(self, timestamp: TxTimestamp) -> Self {
        Self { timestamp: Some(timestamp), ..self }
    }

    /// Encodes and decodes each write set, and replaces it with the result, which is what a participant would
    /// receive.
    pub(super) fn round_trip_write_sets(&mut self) -> Result<(), EncodingError> {
        let write_sets =
            self.participants.iter_mut().filter_map(|participant| participant.write_set.as_mut());
        for write_set in write_sets {
            if let Some(copy) = checked_copy(write_set)? {
                *write_set = copy;
            }
        }
        Ok(())
    }

    /// The participants and their write sets.
    pub fn participants(&self) -> impl Iterator<Item = (NodeId, &W)> {
        self.participants
            .iter()
            .filter_map(|participant| Some((participant.node, participant.write_set.as_ref()?)))
    }
}
