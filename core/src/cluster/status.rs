//! What a node reports: the state of its cluster, its problems, and why it stops.

use super::admin::Report;
use super::health::DiskState;
use super::level::Level;
use super::settings::IdentityFile;
use super::table::{Rejection, Role, Row, check_majority};
use crate::machine::group::Stall;
use crate::{ClusterId, Index, Instant, NodeId};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The cluster as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The cluster and the ID of this node. `None` while the node is waiting for an ID.
    pub member: Option<(ClusterId, NodeId)>,
    /// The version of the application that the cluster uses.
    pub version: u8,
    /// The level of this library that the cluster uses.
    pub level: Level,
    /// The cluster is new or has had only one node, and no majority of its list has joined it yet. Meanwhile
    /// the node refuses requests, runs no timers, and must have no effect outside the cluster.
    pub awaits_list: bool,
    /// The rows of the table, sorted by ID. Empty if the members are fixed.
    pub nodes: Vec<NodeStatus>,
    /// The listed addresses at which no node has ever joined, if the list is longer than the table.
    pub unjoined: Vec<String>,
    /// The peers that this node admits, and that have recorded its incarnation. They may have stopped since.
    pub admitted: Vec<NodeId>,
    /// The state of this node's disk.
    pub disk: DiskState,
    /// Some disk is almost full, and the running voters with space are not a majority. The application should
    /// refuse commands that add data.
    pub refuses_data: bool,
    /// Everything that needs an operator's attention.
    pub problems: Vec<Problem>,
    /// Why the host has refused the new certificate of this node. The node serves with its old one.
    pub refused_certificate: Option<String>,
    /// The reports that were [wanted](super::Fact::ReportsWanted) in the last five seconds, including that of
    /// this node. Each report was made after the time beside it.
    #[doc(hidden)]
    pub reports: BTreeMap<NodeId, (Instant, Report)>,
}

impl Status {
    /// Returns true if clients may use this node: see [`NodeStatus::can_serve`]. Readiness probes, client
    /// routing and watches all depend on this.
    pub fn can_serve(&self) -> bool {
        let own = self.member.map(|(_, id)| id);
        self.nodes.iter().any(|node| node.can_serve && Some(node.row.id) == own)
    }

    /// The text of [`Problem::LostDirectory`], while this node has that problem.
    pub fn lost_directory(&self) -> Option<&str> {
        if let Some(Problem::LostDirectory(cause)) = self.problems.first() { Some(cause) } else { None }
    }

    /// Predicts whether the voters that work stay a majority without a member. The removal itself checks
    /// that against a fresh round.
    ///
    /// # Errors
    /// [`Rejection::CostsMajority`].
    pub fn check_removal(&self, id: NodeId) -> Result<(), Rejection> {
        let voters = self.nodes.iter().filter(|node| node.row.is_active(Role::Voter));
        let before = Vec::from_iter(voters.map(|node| node.row.id));
        let after = Vec::from_iter(before.iter().copied().filter(|voter| *voter != id));
        check_majority(&before, &after, &self.failed_nodes())
    }

    /// The nodes that are down or cannot write.
    pub fn failed_nodes(&self) -> Vec<NodeId> {
        let hung_node = |problem: &Problem| match problem {
            Problem::HungDisk(id) => Some(*id),
            Problem::Stalled { stall: Stall::Disk, .. } | Problem::LostDirectory(_) => {
                self.member.map(|(_, id)| id)
            }
            _ => None,
        };
        let is_hung = |id| self.problems.iter().any(|problem| hung_node(problem) == Some(id));

        self.nodes
            .iter()
            .filter(|node| !node.is_live || is_hung(node.row.id))
            .map(|node| node.row.id)
            .collect()
    }
}

/// A row of the table, and how far the cluster has followed it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The row, with the addresses of the node's latest greeting.
    pub row: Row,
    /// The node's progress towards the membership that its row specifies.
    pub state: NodeState,
    /// True if the node replicates the application's log, and no later entry in the reporting node's log
    /// removes it.
    ///
    /// A restarted node applies its log again, so `row` and `state` may show a member that left long ago.
    /// This field is then false.
    pub is_replica: bool,
    /// The node is the reporting node itself, or has greeted it within the last two seconds.
    pub is_live: bool,
    /// The latest level that the node's release supports. `None` unless the node is live.
    pub level: Option<Level>,
    /// Clients may be sent to the node. It is a live member with all data, and reports that it is less
    /// than two seconds behind the leader. A new voter also has to have its vote.
    pub can_serve: bool,
    /// The node is live, and its report has a problem or a disk that is almost full.
    pub has_problem: bool,
}

/// The progress of a node on its way into the cluster or out of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node is copying the data, or has not got its role yet.
    Joining,
    /// The node has its role.
    Active,
    /// The node was removed, but is still in a Raft configuration.
    Leaving,
    /// The node has left the cluster.
    Removed,
}

/// Why the data of a node are of no use to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Loss {
    /// The directory is empty.
    Empty,
    /// The directory is empty or an old copy.
    Outdated {
        /// A peer that remembers the data.
        known_to: NodeId,
    },
    /// The log or a snapshot cannot be read.
    Damaged,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Empty => {
                f.write_str("this node has lost data: its directory is empty (is the volume mounted?)")
            }
            Self::Outdated { known_to } => write!(
                f,
                "this node has lost data that node {} remembers: its directory is empty or an old copy",
                known_to.get()
            ),
            Self::Damaged => f.write_str("this node has lost data: its log is damaged or missing"),
        }
    }
}

/// Something that an operator should know, and may have to correct.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Problem {
    /// The members are fixed, and this new node waits for these others.
    AwaitsNodes(Vec<NodeId>),
    /// The cluster is new or has had only one node, and waits for a majority of its list. The nodes at these
    /// addresses do not run, or will not vote.
    AwaitsList(Vec<String>),
    /// This node is empty, and no cluster answers. A new cluster needs [`Init`](super::Operation::Init).
    NoCluster,
    /// This node should join, and no member has answered it.
    Unanswered,
    /// This node should join, and the cluster has not given it an ID.
    AwaitsMajority,
    /// This node needs a new ID, and the cluster has not given it one.
    AwaitsId(Loss),
    /// The listed addresses belong to several clusters, and this node waits until an operator has chosen one.
    SeveralClusters {
        /// The address of a member of the cluster that is best kept.
        best: String,
        /// The addresses of the members of the other clusters.
        rivals: Vec<String>,
        /// A rival may have the data that count, so `best` is only a guess.
        is_doubtful: bool,
    },
    /// This node has no ID, and no listed member answers. An unlisted member has dialled this node.
    Unlisted {
        /// The address of that node.
        address: String,
    },
    /// A node of another cluster exchanges greetings with this one.
    OtherCluster {
        /// The address of that node.
        address: String,
        /// The ID of the other cluster.
        cluster: ClusterId,
    },
    /// A node of this cluster descends from another copy of the data directories. It is not admitted.
    OtherHistory {
        /// The address of that node.
        address: String,
    },
    /// A node of this cluster uses a version or a level that this node cannot run. It is not admitted.
    TooOld {
        /// The address of that node.
        address: String,
        /// The version that the cluster uses, according to that node.
        version: u8,
    },
    /// This node has not been able to commit for two seconds.
    Stalled {
        /// The cause of the stall.
        stall: Stall,
    },
    /// The application of this node has lost its state. The node votes, and waits for a copy.
    LostState,
    /// This member has lost data, and does not vote.
    LostData(NodeId),
    /// This member has committed entries that its leader lacks: acknowledged commands were lost.
    Diverged(NodeId),
    /// A peer has another state or other replies than this node, or reports that a majority has outvoted it.
    /// If this node's own state may be the faulty one, the node also reports [`Disputed`](Self::Disputed).
    Differs {
        /// The peer.
        node: NodeId,
    },
    /// This node differs from a majority. It votes, serves nothing, and waits for a copy of the state.
    Outvoted {
        /// The entry after which they were compared.
        index: Index,
    },
    /// The state of this node differs from that of a majority again after a repair, or its machine cannot
    /// load a snapshot for a repair. The node votes, but serves no requests until it restarts.
    Quarantined {
        /// The entry after which they were compared.
        index: Index,
    },
    /// The state of this node differs from that of a voter, and no majority agrees with either of the two.
    /// Until a later comparison decides, the node keeps its state, its last snapshot and the log after that
    /// snapshot, and sends no snapshot to others that a majority has not confirmed.
    Disputed {
        /// The entry after which they were compared.
        index: Index,
    },
    /// A write to the disk of this peer does not complete, so the peer counts towards no majority.
    HungDisk(NodeId),
    /// The certificate of this node, or one in its chain, has expired.
    CertificateExpired,
    /// The voters that still have their data are no majority, so the cluster cannot heal.
    LostMajority,
    /// The data directory of this node was deleted, moved or replaced, as the text says. The node stores
    /// nothing until the directory is back. This problem precedes all others.
    LostDirectory(String),
    /// The first node of this new cluster has the only vote, and is down or has lost its directory.
    LostFounder,
}

impl Problem {
    /// Returns true if the problem is that of a peer, and says nothing about the health of the node `own_id`.
    pub fn concerns_peer(&self, own_id: NodeId) -> bool {
        match self {
            Self::Differs { .. } | Self::OtherCluster { .. } | Self::OtherHistory { .. } => true,
            Self::LostData(node) | Self::Diverged(node) | Self::HungDisk(node) => *node != own_id,
            Self::AwaitsNodes(_)
            | Self::AwaitsList(_)
            | Self::NoCluster
            | Self::Unanswered
            | Self::AwaitsMajority
            | Self::AwaitsId(_)
            | Self::SeveralClusters { .. }
            | Self::Unlisted { .. }
            | Self::TooOld { .. }
            | Self::Stalled { .. }
            | Self::LostState
            | Self::LostMajority
            | Self::LostFounder
            | Self::CertificateExpired
            | Self::LostDirectory(_)
            | Self::Outvoted { .. }
            | Self::Quarantined { .. }
            | Self::Disputed { .. } => false,
        }
    }

    /// Returns true if a comparison has shown that the state of this node is wrong, or may be.
    pub const fn distrusts_state(&self) -> bool {
        matches!(self, Self::Outvoted { .. } | Self::Quarantined { .. } | Self::Disputed { .. })
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAJORITY: &str = "which needs a majority of the voters";
        const CAUSES: &str = "look for a command that is not deterministic, a change of the application \
            without a new `VERSION`, or faulty hardware";
        match self {
            Self::AwaitsNodes(nodes) => {
                f.write_str("this node is new, and takes part once it has met all listed nodes")?;
                nodes.iter().try_for_each(|node| write!(f, "; waiting for node {}", node.get()))
            }
            Self::AwaitsList(absent) if absent.is_empty() => {
                f.write_str("this cluster waits for a majority of the list of its first node: see that node")
            }
            Self::AwaitsList(absent) => write!(
                f,
                "this cluster is new or has had only one node, and serves once a majority of its list votes \
                 in it: start voters with empty directories at {}; if those hosts are gone for good, restart \
                 with a shorter list",
                absent.join(", ")
            ),
            Self::NoCluster => f.write_str(
                "this node is empty and waits for its cluster (is the volume mounted?); only if the cluster \
                 is new, run `quorate init --connect HOST:PORT` once, for one of its nodes (in Rust: \
                 `Builder::init`); if its data are lost, restore a backup on one node",
            ),
            Self::Unanswered => f.write_str(
                "no member has accepted this node: check that they run the same application, and that they \
                 can reach its address",
            ),
            Self::AwaitsMajority => write!(f, "waiting for an ID, {MAJORITY}"),
            Self::AwaitsId(loss) => write!(f, "{loss}; waiting for a new ID, {MAJORITY}"),
            Self::SeveralClusters { best, rivals, is_doubtful: true } => write!(
                f,
                "the listed nodes belong to several clusters with data, one at {best} and the others at {}: \
                 decide which one counts, then correct the list, or stop the other nodes and move their \
                 directories away",
                rivals.join(", ")
            ),
            Self::SeveralClusters { best, rivals, is_doubtful: false } => write!(
                f,
                "the listed nodes belong to several clusters: to keep the one at {best}, restart with empty \
                 directories at {}; nobody has written to the clusters there",
                rivals.join(", ")
            ),
            Self::Unlisted { address } => write!(
                f,
                "the node at {address} has called this one, but is not listed: to join its cluster, restart \
                 this node with that address in its list; or else remove the member at this address from \
                 that cluster"
            ),
            Self::OtherCluster { address, cluster } => write!(
                f,
                "the node at {address} belongs to another cluster ({:016x}): correct the address, or stop \
                 the nodes of the cluster that should not exist and empty their directories",
                cluster.get()
            ),
            Self::OtherHistory { address } => write!(
                f,
                "the node at {address} has another history, because copies of data directories have run: \
                 stop the nodes whose data should not count, and empty their directories or keep them off \
                 this network"
            ),
            Self::TooOld { address, version } => {
                write!(
                    f,
                    "the node at {address} uses version {version}, or a level of the library, that this \
                     node cannot run: upgrade this node"
                )
            }
            Self::Stalled { stall } => write!(f, "writes fail: {stall}"),
            Self::LostState => f.write_str(
                "the state of this node is missing: it waits for a copy from a voter that has the state; if \
                 none has it, restore a backup",
            ),
            Self::HungDisk(node) => {
                write!(f, "the disk of node {} hangs, or its directory is gone: see that node", node.get())
            }
            Self::CertificateExpired => f.write_str(
                "the certificate of this node, or one in its chain, has expired, so nobody can connect: \
                 replace the files",
            ),
            Self::LostDirectory(cause) => f.write_str(cause),
            Self::LostData(node) => write!(f, "node {} has lost data and does not vote", node.get()),
            Self::LostMajority => f.write_str(
                "the voters that have their data are no majority, so the cluster cannot heal: bring the lost \
                 directories back, or stop all nodes and run `quorate recover`",
            ),
            Self::LostFounder => f.write_str(
                "the first node of this new cluster has the only vote, and is down or has lost its \
                 directory: start it with that directory, or else stop all nodes, move their directories \
                 away, and repeat `init` or `restore`",
            ),
            Self::Diverged(node) => write!(
                f,
                "node {} has acknowledged data that the others have lost: recover from its directory to keep \
                 these, or remove it to keep what the others have done since",
                node.get()
            ),
            Self::Differs { node } => write!(
                f,
                "node {} has other data than this node: a node that differs from a majority gets \
                 a copy by itself; if this lasts, see the status of that node",
                node.get()
            ),
            Self::Outvoted { index } => write!(
                f,
                "the state of this node differs from that of a majority at entry {}: it serves \
                 again once it has a copy; {CAUSES}",
                index.get()
            ),
            Self::Quarantined { index } => write!(
                f,
                "the state of this node differs from that of a majority at entry {}, and a copy \
                 does not help: it only votes until it restarts; {CAUSES}",
                index.get()
            ),
            Self::Disputed { index } => write!(
                f,
                "the replicas differ at entry {}, and no majority agrees: start all voters; if \
                 this lasts, {CAUSES}, and restart all nodes with the corrected program",
                index.get()
            ),
        }
    }
}

/// Why a [`Cluster`](super::Cluster) has stopped. The driver then drops the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The node has a new identity. The driver takes these steps, and then starts the node again:
    ///
    /// 1. Delete the identity file.
    /// 2. Move the log aside, if there is one.
    /// 3. Create an empty log, if the new identity is that of a member.
    /// 4. Write the new identity file.
    ///
    /// Each step has to be durable before the next, so that no crash leaves an earlier ID without its log.
    Restart(IdentityFile),
    /// The data of the node are unusable. If the cluster manages its members, the node asks for a new ID at
    /// its next start.
    Lost(Loss),
    /// The cluster does not admit the node. The node's data are unchanged.
    Rejected(Rejection),
}
