//! What a complete node asks of its machine, besides storage and messages.

use crate::{DurableMachine, NodeId};
use core::fmt;

/// A machine that runs in a [`cluster`](crate::cluster), and so in the nodes of `quorate-node`.
///
/// Such a node matches outcomes to callers, explains problems to an operator, and manages its peers. A loop
/// of your own needs none of these methods, and neither does the simulator.
pub trait HostedMachine: DurableMachine {
    /// The outcome of an accepted request; [`Infallible`](core::convert::Infallible) if requests have none.
    type Outcome: fmt::Debug + 'static;

    /// How a node treats new peers, and peers that have lost data. The default is safe for any machine.
    const MEMBERSHIP: Membership = Membership::Voters;

    /// If this message is an urgent reply, returns the lane of the request that it answers.
    ///
    /// A driver may send the reply back on the connection of the request, so that TCP needs no separate
    /// packets for its acknowledgements. The reply then keeps its order only among the replies of that lane.
    fn request_lane(_message: &Self::Message<'_>) -> Option<Lane> {
        None
    }

    /// Visits the nodes to which the recipient of a message may want to send. With [`Membership::Open`], a
    /// driver passes their addresses along.
    fn for_each_named_node(_message: &Self::Message<'_>, _visit: impl FnMut(NodeId)) {}

    /// Extracts the outcome of a request from an event. Each accepted request has one outcome.
    ///
    /// # Errors
    /// The event itself, if it is not an outcome.
    fn outcome(event: Self::Event<'_>) -> Result<(Self::Ticket, Self::Outcome), Self::Event<'_>>;

    /// The outcome of a request that was complete when [`request`](crate::Machine::request) returned. No
    /// event reports such an outcome, and its ticket may equal that of another request.
    fn immediate_outcome(_ticket: &Self::Ticket) -> Option<Self::Outcome> {
        None
    }

    /// Why a request was refused, for the error message of a driver.
    fn explain_refusal(_refusal: &Self::Refusal) -> Option<&dyn fmt::Display> {
        None
    }

    /// The problem that an event reports, if a person has to solve it. A driver should log it.
    fn problem<'e>(_event: &'e Self::Event<'_>) -> Option<&'e dyn fmt::Display> {
        None
    }

    /// Reports that the store may be an old copy. Peers detect an old copy only if the membership is
    /// [`Voters`](Membership::Voters). With any other membership, a node therefore calls this method after
    /// each restore.
    fn distrust_store(&mut self) {}

    /// Lets the application apply one more entry. Returns true if one is waiting.
    ///
    /// By default, `poll` applies all committed entries, however long they take. After the first call of this
    /// method, the machine applies one entry for each call. So a driver that calls this method whenever
    /// `poll` has returned `None` can send heartbeats between entries.
    fn pace(&mut self) -> bool {
        false
    }

    /// The replication group of the machine, for a host that changes its members or moves its leader.
    #[cfg(feature = "alloc")]
    #[doc(hidden)]
    fn as_group(&mut self) -> Option<&mut dyn crate::machine::group::Group> {
        None
    }
}

/// The rules of a machine for new peers, and for peers that have lost their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// The peers rely on what a node has stored, such as its votes. A node with a new store participates only
    /// after its cluster has accepted that store. A node that has lost data does not participate under its
    /// old ID.
    Voters,
    /// The listed nodes take part at once, with whatever data they have. The machine tolerates the loss of a
    /// node's data.
    Listed,
    /// Any node takes part at once. The listed nodes are only the first contacts, and the driver connects on
    /// demand.
    Open,
}

/// A class of messages. A driver may give each lane its own connection to a peer, so that messages never wait
/// for those of the other lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Entries, snapshots, and all other messages that are not urgent.
    Data = 0,
    /// Heartbeats, votes, and other [urgent](DurableMachine::is_urgent) messages.
    Urgent = 1,
}
