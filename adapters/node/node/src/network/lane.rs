//! The ways in which messages travel to a peer.

use std::ops::{Index, IndexMut};

use quorate::Lane;

/// Selects the connection for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The connection that this node has dialled for the lane.
    Dialled(Lane),
    /// The connection that the peer has dialled for the lane. Without one, the reply is sent like any other
    /// urgent message.
    Reply(Lane),
    /// The route of the periodic message in which a node identifies itself. The latest greeting is queued
    /// until the peer is connected, so that two nodes learn of each other as early as possible.
    Greeting,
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
