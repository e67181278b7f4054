//! Reasons why a request has no outcome.

use super::tenant::MAX_ITEMS;
use crate::resp::Value;
use quorate_node::problem::Kind;

/// Reply to a write that adds data while the disks are almost full. Redis clients know its first word.
pub(crate) const DISKS_FULL: &str = "OOM disks are almost full, so writes that add data are refused; \
    nothing was changed; delete keys, or free space on the disks that `quorate status` names";

/// A request that got no reply from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// The node is at capacity. The request had no effect.
    #[error("TRYAGAIN too many commands in flight on this node; nothing was changed, try again")]
    Busy,
    /// The buffers for large requests or replies are full. The request had no effect.
    #[error(
        "TRYAGAIN large requests or unread replies fill the buffers of this node; nothing was \
         changed, try again"
    )]
    BuffersFull,
    /// A large request arrived so slowly that it had to give up its buffer. It had no effect.
    #[error(
        "TRYAGAIN the request arrived too slowly while others needed its buffer; nothing was \
         changed, try again"
    )]
    TooSlow,
    /// The request exceeds a tenant's limit on keys and arguments. It had no effect.
    #[error(
        "ERR a tenant's command, transaction or script has at most {MAX_ITEMS} keys, arguments \
         and members of SPOP; nothing was changed; split it"
    )]
    TooManyItems,
    /// Other clients changed the same keys in each attempt. The request had no effect.
    #[error("TRYAGAIN other clients changed the same keys all the time; nothing was changed, try again")]
    Conflict,
    /// The command needs this version, and the upgrade to it is not finished. The request had no effect.
    #[error(
        "ERR the command needs version {0}, which is not active; nothing was changed; once \
         all nodes run this release, finish the upgrade with `quorate upgrade`"
    )]
    Outdated(u8),
    /// No quorum confirmed the request in time. A command may still take effect, once.
    #[error("CLUSTERDOWN no quorum confirmed the request in time; a write may still take effect")]
    Unconfirmed,
    /// The node has no ID yet, waits for its list, or differs from its peers. The request had no effect.
    #[error(
        "CLUSTERDOWN this node is not a member of a serving cluster; nothing was changed; \
         `quorate status` names the cause, such as an empty node that waits for `quorate init`"
    )]
    NotMember,
    /// The node is stopping, or has discarded its data. A command may still take effect, once.
    #[error("CLUSTERDOWN this node is stopping; a write may still take effect; use another node")]
    Stopped,
    /// The data directory of the node was deleted, moved or replaced. The request had no effect.
    #[error(
        "CLUSTERDOWN the data directory of this node was deleted, moved or replaced; nothing was \
         changed; use another node, and see `quorate explain {}`",
        Kind::LostDirectory
    )]
    LostDirectory,
    /// The data of the node differ from those of a peer, and no majority agrees. The request had no effect.
    #[error(
        "CLUSTERDOWN the data of this node differ from those of another, and no majority agrees; \
         nothing was changed; see `quorate explain {}`",
        Kind::Divergence
    )]
    Disputed,
}

impl From<Unavailable> for Value {
    fn from(unavailable: Unavailable) -> Self {
        Self::error(unavailable.to_string())
    }
}
