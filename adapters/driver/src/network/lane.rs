//! The two classes of messages to a peer.

use std::ops::{Index, IndexMut};

/// A class of messages with its own buffer and its own connection to each peer. Messages keep their order
/// within a lane, and never wait for messages of the other lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Lane {
    /// Entries, snapshots, and all other messages that are not urgent.
    Data = 0,
    /// Heartbeats, votes, and other [urgent](quorate::DurableMachine::is_urgent) messages.
    Urgent = 1,
}

impl Lane {
    pub(crate) const ALL: [Self; 2] = [Self::Data, Self::Urgent];
}

/// A value for each [`Lane`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PerLane<T> {
    pub(crate) data: T,
    pub(crate) urgent: T,
}

impl<T> PerLane<T> {
    pub(crate) fn all(self) -> [T; 2] {
        [self.data, self.urgent]
    }
}

impl<T> Index<Lane> for PerLane<T> {
    type Output = T;

    fn index(&self, lane: Lane) -> &T {
        match lane {
            Lane::Data => &self.data,
            Lane::Urgent => &self.urgent,
        }
    }
}

impl<T> IndexMut<Lane> for PerLane<T> {
    fn index_mut(&mut self, lane: Lane) -> &mut T {
        match lane {
            Lane::Data => &mut self.data,
            Lane::Urgent => &mut self.urgent,
        }
    }
}
