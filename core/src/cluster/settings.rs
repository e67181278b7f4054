//! How a node is started, and what it stores about itself.

use super::level::Level;
use super::peers::{MAX_ADDRESS_BYTES, MAX_PEERS};
use super::table::{MAX_MEMBERS, NodeInfo, Role};
use crate::{ClusterId, HostedMachine, NodeId, RestoreError, Space, raft, replicated};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The ID of the node that `init` makes.
pub(super) const FOUNDER: NodeId = NodeId::new(1);

/// The settings of a [`Cluster`](super::Cluster) around the machine `M`.
#[derive(Debug)]
#[non_exhaustive]
pub struct Settings<M: HostedMachine> {
    /// Fixed, or managed by the cluster.
    pub members: Members,
    /// The content of the identity file. `None` if the file is missing or unreadable.
    pub identity: Option<IdentityFile>,
    /// The store cannot read its log, or lacks the log that the identity file names. The store then passes no
    /// records.
    pub is_log_damaged: bool,
    /// The settings of the machine, before `configure`.
    pub machine: M::Settings,
    /// Adapts the settings of the machine to the ID of this node and to the first voters.
    pub configure: fn(&M::Settings, &Identity) -> M::Settings,
    /// Returns the first version of the application that knows a request. The node refuses the request until
    /// the cluster uses that version.
    pub version_of: fn(&M::Request) -> u8,
}

impl<M: HostedMachine> Settings<M> {
    /// Settings for nodes with fixed IDs. A [voter](crate::Membership) that has lost its data stops, and does
    /// not start again.
    pub fn fixed(
        cluster: ClusterId,
        id: NodeId,
        peers: BTreeMap<NodeId, String>,
        machine: M::Settings,
    ) -> Self {
        Self::new(Members::Fixed { cluster, id, peers }, machine, |machine, _| machine.clone())
    }

    /// Settings for a cluster that manages its members. The ID and the voters in `machine` are replaced.
    pub fn managed(config: Config, machine: M::Settings) -> Self
    where
        M::Settings: Configure,
    {
        Self::new(Members::Managed(config), machine, Configure::for_node)
    }

    fn new(
        members: Members,
        machine: M::Settings,
        configure: fn(&M::Settings, &Identity) -> M::Settings,
    ) -> Self {
        Self { members, identity: None, is_log_damaged: false, machine, configure, version_of: |_| 0 }
    }
}

impl<M: HostedMachine> Clone for Settings<M> {
    fn clone(&self) -> Self {
        Self {
            members: self.members.clone(),
            identity: self.identity.clone(),
            machine: self.machine.clone(),
            ..*self
        }
    }
}

/// How a node learns which other nodes there are.
#[derive(Clone, Debug)]
pub enum Members {
    /// The IDs never change, so any machine can run on them. There is no table and no identity file. A
    /// [voter](crate::Membership) with new storage waits until all its peers have answered.
    Fixed {
        /// The ID of the cluster, which must be the same on all nodes.
        cluster: ClusterId,
        /// This node.
        id: NodeId,
        /// The addresses of the other nodes. An entry for this node is ignored.
        peers: BTreeMap<NodeId, String>,
    },
    /// The table lists the members. The machine has to be a Raft group whose members can change.
    Managed(Config),
}

impl Members {
    pub(super) fn check(&self) -> Result<(), RestoreError> {
        let problem = match self {
            Self::Fixed { peers, .. } => (peers.len() > MAX_PEERS).then_some("there are more than 128 nodes"),
            Self::Managed(config) => config.problem(),
        };
        problem.map_or(Ok(()), |problem| Err(RestoreError::InvalidSettings(problem)))
    }
}

/// The settings of a node whose cluster manages its members. All may change between two starts.
#[derive(Clone, Debug)]
pub struct Config {
    /// The addresses and the version of this node.
    pub node: NodeInfo,
    /// The *seed nodes*: addresses of nodes of the cluster, with or without this one. An empty node joins the
    /// cluster that answers at them, and replaces the member at its own address if there is one. A new
    /// cluster first serves when a majority of these nodes votes in it, and so does a node that has always
    /// run alone.
    pub list: Vec<String>,
    /// If set, an empty node joins no other cluster.
    pub cluster: Option<ClusterId>,
    /// The role in which this node joins as an additional member.
    pub role: Role,
    /// A member that leaves once this node has joined with an empty directory, and has the data.
    pub replaces: Option<NodeId>,
    /// A cluster with this many members admits a node only as a replacement. The maximum is 15. If all
    /// members may be replaced at once, the value must also be at most half the [`Space::PEERS`] of the
    /// machine.
    pub max_members: usize,
    /// A spare replaces a voter that has been silent for this long.
    pub replace_after: Duration,
    /// A node that is started after its removal joins as a new member, instead of stopping. The node discards
    /// its old data to do so. A node that is removed while it runs always stops.
    pub rejoins: bool,
    /// The shortest election timeout of the table's group.
    pub election_timeout: Duration,
    /// The latest level that this node supports. Simulations lower it, to run as an earlier release.
    #[doc(hidden)]
    pub level: Level,
    /// The highest level at which a cluster starts if this node founds it. A shard has to suit all hosts.
    #[doc(hidden)]
    pub founding_level: Level,
}

impl Config {
    /// Defaults for a node that its peers reach at `address`.
    pub fn new(address: impl Into<String>) -> Self {
        Self {
            node: NodeInfo { address: address.into(), client_address: String::new(), version: 1 },
            list: Vec::new(),
            cluster: None,
            role: Role::Voter,
            replaces: None,
            max_members: 9,
            replace_after: Duration::from_secs(600),
            rejoins: false,
            election_timeout: Duration::from_millis(300),
            level: Level::LATEST,
            founding_level: Level::LATEST,
        }
    }

    /// Returns true if this node is one of its own seed nodes.
    pub(super) fn is_listed(&self) -> bool {
        self.list.contains(&self.node.address)
    }

    /// The addresses of the seed nodes, without that of this node.
    pub(super) fn other_addresses(&self) -> impl Iterator<Item = &String> {
        self.list.iter().filter(|address| **address != self.node.address)
    }

    /// The first invalid setting, if any.
    fn problem(&self) -> Option<&'static str> {
        let mut addresses = self.list.iter().chain([&self.node.address]);
        if addresses.any(|address| !(1..=MAX_ADDRESS_BYTES).contains(&address.len())) || !self.node.fits() {
            return Some("an address is empty or has more than 255 bytes");
        }
        if !(1..=MAX_MEMBERS).contains(&self.max_members) {
            return Some("`max_members` is not between 1 and 15");
        }
        None
    }
}

/// The content of the identity file, which a store keeps beside the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum IdentityFile {
    /// The node has no log.
    Empty,
    /// The node has a log. The log holds a copy of the identity, from which a lost identity file is written
    /// again.
    Member(Identity),
}

/// The place of a data directory in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Identity {
    /// A random number that is drawn when the cluster is bootstrapped.
    pub cluster: ClusterId,
    /// This node. No other directory gets this ID.
    pub id: NodeId,
    /// The version of the application that the cluster uses, as far as this node knows.
    pub version: u8,
    /// The progress of the cluster's bootstrap, as far as this node knows.
    pub stage: Stage,
    /// The first voters, with their addresses at the bootstrap. Empty if this node has joined later.
    pub founders: BTreeMap<NodeId, String>,
    /// The latest addresses of the other nodes.
    pub contacts: Vec<String>,
}

/// The progress of a cluster's bootstrap. A cluster in a later stage has more data to lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Stage {
    /// The cluster is empty, and waits for a majority of its [seed nodes](Config::list). Until it has a
    /// second voter, it yields to a seed node's cluster that has data, or to another empty one.
    Initialized,
    /// The cluster has the data of a backup, of survivors or of a node that has run alone, and waits for a
    /// majority of its seed nodes.
    Restored,
    /// The wait is over. Only a node that has never had a peer waits again, if it gets seed nodes.
    Established,
}

impl Identity {
    /// Bootstraps a cluster. Call this for each of `nodes`, and store each result once, in a new
    /// directory. Choose a random `cluster`. A single founder waits for a majority of its seed nodes, and
    /// several founders need only a majority among themselves. The cluster has the [`Level`] of the release
    /// that first runs a founder.
    pub fn first(cluster: ClusterId, id: NodeId, nodes: &BTreeMap<NodeId, String>, version: u8) -> Self {
        let others = nodes.iter().filter(|(other, _)| **other != id);
        let contacts = others.map(|(_, address)| address.clone()).collect();
        let stage = if nodes.len() == 1 { Stage::Initialized } else { Stage::Established };
        Self { cluster, id, version, stage, founders: nodes.clone(), contacts }
    }

    pub(super) fn is_founder(&self) -> bool {
        !self.founders.is_empty()
    }
}

/// Settings of a machine that can be adapted to a node.
pub trait Configure {
    /// Returns these settings with the ID of this node and the cluster's first voters. A node that has joined
    /// later starts without voters.
    #[must_use]
    fn for_node(&self, identity: &Identity) -> Self;
}

impl<S: Space> Configure for raft::Config<S> {
    fn for_node(&self, identity: &Identity) -> Self {
        let founders = Vec::from_iter(identity.founders.keys().copied());
        let Self { id, voters, .. } = Self::new(identity.id, &founders);
        // A node has two groups, and serves until it has left both. It may then return under a new ID.
        Self { id, voters, joins: founders.is_empty(), detects_removal: false, ..self.clone() }
    }
}

impl<S: Space> Configure for replicated::Settings<S> {
    fn for_node(&self, identity: &Identity) -> Self {
        Self { raft: self.raft.for_node(identity), ..self.clone() }
    }
}
