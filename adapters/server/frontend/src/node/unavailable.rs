//! Reasons why a request has no outcome.

use super::tenant::MAX_ITEMS;
use crate::resp::Value;
use quorate_node::problem::Kind;
use std::fmt;

/// Reply to a write that adds data while the disks are almost full. Redis clients know its first word.
pub(crate) const DISKS_FULL: &str = "OOM disks are almost full, so writes that add data are refused; \
    nothing was changed; delete keys, or free space on the disks that `quorate status` names";

/// A request that got no reply from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// The node is at capacity. The request had no effect.
    Busy,
    /// The request exceeds a tenant's limit on keys and arguments. It had no effect.
    TooManyItems,
    /// Other clients changed the same keys in each attempt. The request had no effect.
    Conflict,
    /// The command needs this version, and the upgrade to it is not finished. The request had no effect.
    Outdated(u8),
    /// No quorum confirmed the request in time. A command may still take effect, once.
    Unconfirmed,
    /// The node has no ID yet, waits for its list, or differs from its peers. The request had no effect.
    NotMember,
    /// The node is stopping, or has discarded its data. A command may still take effect, once.
    Stopped,
    /// The data directory of the node was deleted, moved or replaced. The request had no effect.
    LostDirectory,
    /// The data of the node differ from those of a peer, and no majority agrees. The request had no effect.
    Disputed,
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Outdated(version) => {
                return write!(
                    f,
                    "ERR the command needs version {version}, which is not active; nothing was changed; once \
                     all nodes run this release, finish the upgrade with `quorate upgrade`"
                );
            }
            Self::Busy => "TRYAGAIN too many commands in flight on this node; nothing was changed, try again",
            Self::TooManyItems => {
                return write!(
                    f,
                    "ERR a tenant's command, transaction or script has at most {MAX_ITEMS} keys, arguments \
                     and members of SPOP; nothing was changed; split it"
                );
            }
            Self::Conflict => {
                "TRYAGAIN other clients changed the same keys all the time; nothing was changed, try again"
            }
            Self::Unconfirmed => {
                "CLUSTERDOWN no quorum confirmed the request in time; a write may still take effect"
            }
            Self::NotMember => {
                "CLUSTERDOWN this node is not a member of a serving cluster; nothing was changed; \
                 `quorate status` names the cause, such as an empty node that waits for `quorate init`"
            }
            Self::Stopped => {
                "CLUSTERDOWN this node is stopping; a write may still take effect; use another node"
            }
            Self::LostDirectory => {
                return write!(
                    f,
                    "CLUSTERDOWN the data directory of this node was deleted, moved or replaced; nothing was \
                     changed; use another node, and see `quorate explain {}`",
                    Kind::LostDirectory
                );
            }
            Self::Disputed => {
                return write!(
                    f,
                    "CLUSTERDOWN the data of this node differ from those of another, and no majority agrees; \
                     nothing was changed; see `quorate explain {}`",
                    Kind::Divergence
                );
            }
        })
    }
}

impl std::error::Error for Unavailable {}

impl From<Unavailable> for Value {
    fn from(unavailable: Unavailable) -> Self {
        Self::error(unavailable.to_string())
    }
}
