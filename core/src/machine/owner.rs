//! The settings under which a store was written.

use crate::codec::{self, BufferFull, Malformed, RECORD_VERSION, Sink};
use crate::rng::mix;
use crate::{NodeId, RestoreError};

/// The node whose votes and promises a store holds, and the nodes whose quorums they count in.
///
/// A machine names the owner in its first record and in each checkpoint, and never in a snapshot, which peers
/// copy. It refuses to start with other settings.
///
/// ```
/// use quorate::{NodeId, StoreOwner};
///
/// let owner = |nodes: [u64; 2]| StoreOwner::new(NodeId::new(1), &nodes.map(NodeId::new));
/// assert_eq!(owner([1, 2]), owner([2, 1]));
/// assert!(owner([1, 2]).check(owner([1, 3])).is_err());
///
/// // A record stores the ID and the hash of the list.
/// let mut bytes = heapless::Vec::<u8, 8>::new();
/// quorate::codec::encode(&StoreOwner::new(NodeId::new(1), &[]), &mut bytes).expect("it fits");
/// assert_eq!(bytes, [1, 0]);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct StoreOwner {
    id: NodeId,
    /// A hash of the list that ignores its order.
    nodes: u32,
    /// The node has left its cluster for good. Only Raft stores this, beside its vote.
    #[serde(skip)]
    is_removed: bool,
}

impl StoreOwner {
    /// The longest encoding.
    pub const MAX_BYTES: usize = 10 + 5;

    /// `nodes` is empty if the list may change without a change to the meaning of the records.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub fn new(id: NodeId, nodes: &[NodeId]) -> Self {
        let nodes = nodes.iter().fold(0, |hash, node| hash ^ (mix(!node.get()) >> 32) as u32);
        Self { id, nodes, is_removed: false }
    }

    /// Checks that a node with the settings `own` may continue from the store of this owner.
    ///
    /// # Errors
    /// The setting that differs.
    pub const fn check(self, own: Self) -> Result<(), RestoreError> {
        if self.id.get() != own.id.get() {
            return Err(RestoreError::OtherNode(self.id));
        }
        if self.nodes != own.nodes {
            return Err(RestoreError::OtherList);
        }
        Ok(())
    }

    pub(crate) const fn with_list_of(self, other: Self) -> Self {
        Self { nodes: other.nodes, ..self }
    }

    pub(crate) const fn with_removal(self, is_removed: bool) -> Self {
        Self { is_removed, ..self }
    }

    pub(crate) const fn is_removed(self) -> bool {
        self.is_removed
    }

    pub(crate) fn begin_record(self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode_numbers(&[RECORD_VERSION.into(), self.id.get(), self.nodes.into()], sink)
    }

    /// Checks that a record [begins](Self::begin_record) with this owner, and returns the rest.
    pub(crate) fn open_record(self, mut record: &[u8]) -> Result<&[u8], RestoreError> {
        let version = *record.split_off_first().ok_or(Malformed::Content)?;
        if version != RECORD_VERSION {
            return Err(Malformed::Version(version).into());
        }

        Self::decode(&mut record)?.check(self)?;
        Ok(record)
    }

    pub(crate) fn encode(self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode_numbers(&[self.id.get(), self.nodes.into()], sink)
    }

    pub(crate) fn decode(input: &mut &[u8]) -> Result<Self, Malformed> {
        let [id, nodes] = codec::decode_numbers(input)?;
        let nodes = nodes.try_into().map_err(|_| Malformed::Content)?;
        Ok(Self { id: NodeId::new(id), nodes, is_removed: false })
    }
}
