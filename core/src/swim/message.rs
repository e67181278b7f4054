//! Messages between members.

use super::member::{Incarnation, Status};
use crate::{Batch, ClusterId, NodeId};
use serde::{Deserialize, Serialize};

/// A step of a probe, or pure gossip. Both carry claims about members.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// The fleet of the sender.
    pub fleet: ClusterId,
    /// The step of a probe that the message performs, if any.
    pub kind: MessageKind,
    /// Claims about some members. The sender is one of them.
    pub updates: Batch<'a, Update>,
}

/// Identifies a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The member that waits for the answer.
    pub prober: NodeId,
    /// The prober's own number for the probe.
    pub number: u32,
}

impl Probe {
    /// The number in a ping to a dead or unknown member. No timeout waits for its answer.
    pub const OF_ABSENT: u32 = 0;
}

/// Purpose of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageKind {
    /// Asks the recipient for an `Ack`.
    Ping(Probe),
    /// Answers a `Ping`. A member that is not the prober passes it on.
    Ack(Probe),
    /// Asks the recipient to ping the target, which did not answer.
    PingRequest {
        /// The probe to repeat.
        probe: Probe,
        /// The member to ping. The recipient pings it only if it knows that member.
        target: NodeId,
    },
    /// Confirms a `PingRequest`, so that the prober knows that its own connection works.
    Relaying {
        /// Number of the probe.
        number: u32,
    },
    /// Needs no answer.
    Gossip,
}

impl MessageKind {
    /// Largest encoded size of a message without its updates: the fleet (10), the tag (1), a probe (10 + 5),
    /// a target (10), and the number of updates (3).
    pub(super) const MAX_BYTES: usize = 10 + 1 + 10 + 5 + 10 + 3;
}

/// A claim about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// The member that the claim is about.
    pub member: NodeId,
    /// A claim with a higher incarnation wins.
    pub incarnation: Incarnation,
    /// The status of the member in that incarnation.
    pub status: Status,
    /// For a suspect, a member whose own probe of it failed. A member that has left is its own accuser.
    pub accuser: Option<NodeId>,
}

impl Update {
    /// Largest encoded size: the member (10), the incarnation (5 + 5), the status (1), and the accuser (11).
    pub(super) const MAX_BYTES: usize = 10 + 5 + 5 + 1 + 11;

    pub(super) const fn rank(&self) -> (Incarnation, Status) {
        (self.incarnation, self.status)
    }

    /// Returns true if the member has announced its own death.
    pub(super) fn is_departure(&self) -> bool {
        self.status == Status::Dead && self.accuser == Some(self.member)
    }

    /// Length of the encoding. A number takes one byte for each seven bits.
    pub(super) fn encoded_bytes(&self) -> usize {
        // Divides the number of significant bits, at least 1, by 7 and rounds up: 70 is 64 + 6.
        let number_bytes = |number: u64| (70 - (number | 1).leading_zeros() as usize) / 7;
        let Incarnation { starts, refutations } = self.incarnation;
        let numbers = [self.member.get(), starts.into(), refutations.into()].into_iter();
        // The status and the tag of `accuser` take one byte each.
        2 + numbers.chain(self.accuser.map(NodeId::get)).map(number_bytes).sum::<usize>()
    }
}
