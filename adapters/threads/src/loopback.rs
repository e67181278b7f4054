//! Connects nodes in one process without sockets.

use std::collections::BTreeMap;
use std::fmt;

use quorate::NodeId;
use quorate_driver::sync::{Arc, Mutex, lock};
use quorate_driver::{Sender, TrySendError};

use crate::transport::stream::ReceivedFrames;

/// A loopback network for the nodes of one cluster in one process. Clones refer to the same network.
///
/// It delivers the same frames as sockets, in the order of each lane. Messages to a node that does not run are dropped. The
/// [`Limits`](crate::Limits) of the nodes also bound the messages on this network.
#[derive(Clone, Default)]
pub struct Loopback(Arc<Mutex<BTreeMap<NodeId, Sender<ReceivedFrames>>>>);

impl Loopback {
    /// Delivers further messages for a node to `frames`, instead of to an earlier incarnation of the node.
    pub(crate) fn register(&self, id: NodeId, frames: Sender<ReceivedFrames>) {
        lock(&self.0).insert(id, frames);
    }

    /// Delivers frames to a node.
    ///
    /// # Errors
    /// The mailbox of the node is full, or the node does not run. Returns the frames.
    pub(crate) fn send(&self, to: NodeId, batch: ReceivedFrames) -> Result<(), TrySendError<ReceivedFrames>> {
        match lock(&self.0).get(&to) {
            Some(frames) => frames.try_send(batch),
            None => Err(TrySendError::Closed(batch)),
        }
    }
}

impl fmt::Debug for Loopback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Loopback({:?})", lock(&self.0).keys())
    }
}
