//! The messages between the nodes of a cluster.

use super::admin::AdminMessage;
use super::comparison::{Diagnosis, Digest};
use super::level::Levels;
use super::lineage::Claim;
use super::relations::{AddressHistory, Standing};
use super::settings::{Identity, IdentityFile, Stage};
use super::status::Stop;
use super::table::{MAX_MEMBERS, NodeInfo, Proposal, Rejection, Role};
use crate::{ClusterId, NodeId, replicated};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// A message between nodes. `session` is derived from the incarnations of both nodes. The receiver thus drops
/// a message from an earlier run, or one that was meant for an earlier node at its address.
#[derive(Debug)]
pub enum Message<'a, V> {
    /// The only message that needs no session.
    Greeting(Box<Greeting>),
    /// A message of the wrapped machine.
    Machine {
        /// Derived from the incarnations of sender and receiver.
        session: u64,
        /// The payload, which reaches the wrapped machine only if the session is current.
        message: V,
    },
    /// A message of the table's group.
    Table {
        /// Derived from the incarnations of sender and receiver.
        session: u64,
        /// The payload, which reaches the table's group only if the session is current.
        message: replicated::Message<'a, Proposal>,
    },
    /// The digest of the sender's state.
    Digest {
        /// Derived from the incarnations of sender and receiver.
        session: u64,
        /// The receiver compares this digest with its own digest at the same index.
        digest: Digest,
    },
    /// A message for an operator.
    Admin {
        /// Derived from the incarnations of sender and receiver.
        session: u64,
        /// The payload, which counts only if the session is current.
        message: AdminMessage,
    },
}

/// The heartbeat of a process. It carries the sender's addresses, and either its state as a member or its
/// request for an ID. A later greeting replaces an earlier one, so any greeting may be lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    pub(super) node: NodeInfo,
    pub(super) stamp: Stamp,
    /// The greeting that the sender has last received from the receiver's address.
    pub(super) echo: Option<Stamp>,
    /// The sender wants a greeting in return.
    pub(super) asks: bool,
    /// The address ID that the sender has dialled.
    pub(super) to: NodeId,
    /// An address ID under which the receiver has reached the sender, other than the sender's own.
    pub(super) alias: Option<NodeId>,
    pub(super) sender: Sender,
}

impl Greeting {
    pub(super) const fn levels(&self) -> Levels {
        Levels::of_sequence(self.stamp.sequence)
    }
}

/// Identifies a greeting by the random number of the sending process, and a sequence number within that
/// process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) process: u64,
    pub(super) sequence: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Sender {
    Joiner(JoinRequest),
    Member(Box<MemberGreeting>),
}

/// The request of a node for an ID in a cluster, as sent in its greetings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JoinRequest {
    /// The cluster that the sender asks. `None` until the sender has chosen one.
    pub(super) cluster: Option<ClusterId>,
    /// The ID in the sender's data, if it has any.
    pub(super) previous: Option<NodeId>,
    /// The role of the sender if it becomes an additional member.
    pub(super) role: Role,
    /// A member that leaves once the sender has the data.
    pub(super) replaces: Option<NodeId>,
    /// The sender wants a new ID even if it was removed.
    pub(super) rejoins: bool,
}

/// The part of a greeting that only a node with an ID sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberGreeting {
    pub(super) cluster: ClusterId,
    pub(super) id: NodeId,
    /// The version that the cluster uses.
    pub(super) version: u8,
    pub(super) stage: Stage,
    /// The ID under which the receiver has greeted, and the sender's claim for that node.
    pub(super) claim: Option<(NodeId, Claim)>,
    pub(super) condition: Condition,
    /// Set if the sender's replica has differed from others.
    pub(super) diagnosis: Option<Diagnosis>,
    /// The members that the sender admits and hears, with their addresses.
    pub(super) contacts: Vec<(NodeId, String)>,
    pub(super) addresses: AddressHistory,
    /// Set while the sender may need a new ID.
    pub(super) request: Option<JoinRequest>,
    /// The reply to the receiver's request for an ID.
    pub(super) answer: Option<Answer>,
}

impl MemberGreeting {
    /// The contacts, up to the number that a cluster can have.
    pub(super) fn contacts(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.contacts.iter().take(2 * MAX_MEMBERS).map(|(id, address)| (*id, address.as_str()))
    }
}

/// The state of a member's groups and disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Condition {
    /// The member has the data of both groups.
    pub(super) is_ready: bool,
    pub(super) has_diverged: bool,
    pub(super) is_disk_almost_full: bool,
    /// The member keeps up with its leader. Fixed members seldom greet, and always report false.
    pub(super) can_serve: bool,
    pub(super) standing: Standing,
    /// The member's state is not trusted.
    pub(super) differs: bool,
    /// The application has lost the state that it stores itself, and no copy has arrived yet.
    pub(super) has_lost_state: bool,
    /// A write to the member's disk has not completed for seconds.
    pub(super) is_disk_hung: bool,
    /// The member or its application has a problem, which its report names.
    pub(super) has_problem: bool,
}

impl Condition {
    /// Returns true if something is wrong. Fixed members then keep greeting, so that they learn when the
    /// problem ends.
    pub(super) const fn is_alarming(self) -> bool {
        self.has_diverged
            || self.differs
            || self.has_lost_state
            || self.is_disk_hung
            || self.is_disk_almost_full
            || !matches!(self.standing, Standing::Undisputed)
    }
}

/// The reply to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Answer {
    /// The request is granted, and the joiner restarts with this identity.
    Invitation(Identity),
    /// The node has to stop.
    Rejected(Rejection),
}

impl Answer {
    /// The reason to stop that the answer gives the joiner.
    pub(super) fn stop(&self) -> Stop {
        match self {
            Self::Invitation(identity) => Stop::Restart(IdentityFile::Member(identity.clone())),
            Self::Rejected(rejection) => Stop::Rejected(rejection.clone()),
        }
    }
}
