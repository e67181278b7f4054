//! How a node is started, and what it stores about itself.

use super::peers::{MAX_ADDRESS_BYTES, MAX_PEERS, hash_list};
use super::table::{MAX_MEMBERS, NodeInfo, Role};
use crate::{ClusterId, DurableMachine, NodeId, RestoreError, Space, multi_raft, raft, replicated};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The settings of a [`Cluster`](super::Cluster) around the machine `M`.
#[derive(Debug)]
pub struct Settings<M: DurableMachine> {
    /// Fixed, or managed by the cluster.
    pub members: Members,
    /// The content of the file of identity, if there is one that can be read.
    pub identity: Option<IdentityFile>,
    /// The store cannot read its log, or lacks the log that the file of identity names. It passes no records
    /// then.
    pub is_log_damaged: bool,
    /// The settings of the machine, before `configure`.
    pub machine: M::Settings,
    /// Adapts these to the ID of this node and to the first voters.
    pub configure: fn(&M::Settings, &Identity) -> M::Settings,
    /// Returns the first version of the application that knows a request. The node refuses the request until
    /// the cluster uses that version.
    pub version_of: fn(&M::Request) -> u8,
}

impl<M: DurableMachine> Settings<M> {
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

impl<M: DurableMachine> Clone for Settings<M> {
    fn clone(&self) -> Self {
        let (members, identity, machine) =
            (self.members.clone(), self.identity.clone(), self.machine.clone());
        Self { members, identity, machine, ..*self }
    }
}

/// How a node learns which other nodes there are.
#[derive(Clone, Debug)]
pub enum Members {
    /// The IDs never change, so any machine can run on them. There is no table and no file of identity. A
    /// [voter](crate::Membership) with new storage waits until all its peers have answered.
    Fixed {
        /// The same on all nodes.
        cluster: ClusterId,
        /// This node.
        id: NodeId,
        /// The addresses of the other nodes. An entry for this one is ignored.
        peers: BTreeMap<NodeId, String>,
    },
    /// The table says who they are. The machine consists of Raft groups whose members can change.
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
    /// What the node does without data.
    pub start: Start,
    /// Addresses of nodes that may belong to the cluster. The node tries them until it knows a leader.
    pub seeds: Vec<String>,
    /// The names under which the application looks up the seeds, if it does. The node does not dial them. The
    /// seeds may change with each lookup, so a cluster recognises its empty nodes by these names instead.
    pub lookups: Vec<String>,
    /// The number of groups of a cluster that begins here. Nodes that join learn it.
    pub groups: u64,
    /// The number of members beyond which no node joins, except to replace one. At most 15, and at most half
    /// the [`Space::PEERS`] of the machine if all may be replaced at once.
    pub max_members: usize,
    /// A spare replaces a voter that has been silent for this long.
    pub replace_after: Duration,
    /// A node that is started after its removal joins as a new member, in the place of stopping. It gives up
    /// its old data for that. A node that is removed while it runs stops in either case.
    pub rejoins: bool,
    /// Two listed nodes begin a cluster too, and one of two voters replaces the other if that returns without
    /// its data. **Two empty disks then make a second cluster**, so this is only for an application that
    /// stays safe without its log. It needs a machine with one group.
    pub allows_pair: bool,
    /// The shortest election timeout of the table's group.
    pub election_timeout: Duration,
}

impl Config {
    /// Defaults for a node that its peers reach at `address`.
    pub fn new(address: impl Into<String>, start: Start) -> Self {
        Self {
            node: NodeInfo { address: address.into(), client_address: String::new(), version: 1 },
            start,
            seeds: Vec::new(),
            lookups: Vec::new(),
            groups: 1,
            max_members: 9,
            replace_after: Duration::from_secs(600),
            rejoins: false,
            allows_pair: false,
            election_timeout: Duration::from_millis(300),
        }
    }

    /// The addresses with which the search for the cluster begins.
    pub(super) fn first_contacts(&self) -> impl Iterator<Item = &String> {
        let listed = if let Start::Listed { nodes, .. } = &self.start { Some(nodes.values()) } else { None };
        listed.into_iter().flatten().chain(&self.seeds)
    }

    /// The ID with which this node may become a first voter. It has to run at the address that is listed for
    /// it.
    pub(super) fn founder_id(&self) -> Option<NodeId> {
        let Start::Listed { id, nodes } = &self.start else { return None };
        // Rule cluster.bootstrap.three: Only three or more nodes begin a cluster by themselves.
        let is_enough = nodes.len() >= self.min_founders();
        Some(*id).filter(|id| is_enough && nodes.get(id) == Some(&self.node.address))
    }

    /// The number of listed nodes that begin a cluster by themselves. They begin another one if all lose
    /// their disks, which is too likely for one or two nodes.
    pub(super) const fn min_founders(&self) -> usize {
        if self.allows_pair { 2 } else { 3 }
    }

    /// A hash by which a cluster knows its empty nodes: of the listed nodes, or else of the lookups, or else
    /// of the seeds. `None` if none of these names another node.
    pub(super) fn list_hash(&self) -> Option<u64> {
        match &self.start {
            Start::Listed { nodes, .. } if nodes.len() > 1 => Some(hash_list(nodes.values())),
            Start::Listed { .. } | Start::Wait | Start::Join { .. } => {
                let names_others = |list: &&Vec<String>| list.iter().any(|other| *other != self.node.address);
                [&self.lookups, &self.seeds].into_iter().find(names_others).map(|list| hash_list(list.iter()))
            }
        }
    }

    fn problem(&self) -> Option<&'static str> {
        let mut addresses = self.first_contacts().chain([&self.node.address]);
        if addresses.any(|address| !(1..=MAX_ADDRESS_BYTES).contains(&address.len())) || !self.node.fits() {
            return Some("an address is empty or has more than 255 bytes");
        }
        if !(1..=MAX_MEMBERS).contains(&self.max_members) {
            return Some("`max_members` is not between 1 and 15");
        }
        let Start::Listed { id, nodes } = &self.start else { return None };
        let is_valid_id = |id: &NodeId| (1..=u64::from(u16::MAX)).contains(&id.get());
        if !nodes.contains_key(id) || nodes.len() > self.max_members || !nodes.keys().all(is_valid_id) {
            return Some("the list of nodes lacks this one, is too long, or has an ID outside of 1 to 65535");
        }
        let is_shared = |address| nodes.values().filter(|other| *other == address).count() > 1;
        nodes.values().any(is_shared).then_some("two listed nodes have the same address")
    }
}

/// What a node does without data. In any case, it replaces the member that its cluster has at its address.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Start {
    /// It waits for the cluster that knows its address.
    Wait,
    /// The same, but if three or more nodes are listed and all meet empty, they begin a cluster.
    Listed {
        /// The ID of this node in a new cluster.
        id: NodeId,
        /// The first voters, with their addresses.
        nodes: BTreeMap<NodeId, String>,
    },
    /// It joins as a further member.
    Join {
        /// The only cluster that it joins, if that is known.
        cluster: Option<ClusterId>,
        /// The role that the node gets once it has the data.
        role: Role,
        /// A member that leaves once this node has the data.
        replaces: Option<NodeId>,
    },
}

/// The content of the file of identity, which a store keeps beside the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum IdentityFile {
    /// The node has no log, and may become one of the first voters of a cluster.
    Empty {
        /// A random number. A first voter's ID goes only to the directory that has it.
        nonce: u64,
        /// The hash of the listed addresses. Another list needs another nonce.
        list: u64,
    },
    /// The node has a log. The log has a copy, so a lost file is written again.
    Member(Identity),
}

/// The place of a data directory in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Identity {
    /// A random number that is drawn when the cluster begins.
    pub cluster: ClusterId,
    /// This node. No other directory gets this ID.
    pub id: NodeId,
    /// The number of the machine's Raft groups, which is fixed when the cluster begins.
    pub groups: u64,
    /// The version of the application that the cluster uses, as far as this node knows.
    pub version: u8,
    /// The first voters, if this node is one of them. Empty if it has joined.
    pub founders: Vec<Founder>,
    /// The latest addresses of the other nodes.
    pub contacts: Vec<String>,
}

/// One of the first voters of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Founder {
    /// Its ID in the list of nodes.
    pub id: NodeId,
    /// Its address when the cluster began.
    pub address: String,
    /// Derived from its ID and its [`IdentityFile::Empty`]. `None` if the cluster began by an explicit act.
    pub nonce: Option<u64>,
}

impl Identity {
    /// Begins a cluster by an explicit act. Store the result once, in a new directory, for each of `nodes`.
    /// Choose a random `cluster`.
    pub fn first(
        cluster: ClusterId,
        id: NodeId,
        nodes: &BTreeMap<NodeId, String>,
        groups: u64,
        version: u8,
    ) -> Self {
        let founder = |(&id, address): (_, &String)| Founder { id, address: address.clone(), nonce: None };
        let others = nodes.iter().filter(|(other, _)| **other != id);
        let contacts = others.map(|(_, address)| address.clone()).collect();
        Self { cluster, id, groups, version, founders: nodes.iter().map(founder).collect(), contacts }
    }
}

/// Settings of a machine that can be adapted to a node.
pub trait Configure {
    /// Returns these settings with the ID of this node, and with the first voters unless it has joined.
    #[must_use]
    fn for_node(&self, identity: &Identity) -> Self;
}

impl<S: Space> Configure for raft::Config<S> {
    fn for_node(&self, identity: &Identity) -> Self {
        let founders: Vec<_> = identity.founders.iter().map(|founder| founder.id).collect();
        let Self { id, voters, .. } = Self::new(identity.id, &founders);
        Self { id, voters, joins: founders.is_empty(), ..self.clone() }
    }
}

impl<S: Space> Configure for replicated::Settings<S> {
    fn for_node(&self, identity: &Identity) -> Self {
        Self { raft: self.raft.for_node(identity), ..self.clone() }
    }
}

impl<T: Configure + Clone> Configure for multi_raft::Settings<T> {
    fn for_node(&self, identity: &Identity) -> Self {
        let groups = self.groups.iter().map(|(group, settings)| (*group, settings.for_node(identity)));
        Self { groups: groups.collect(), ..self.clone() }
    }
}
