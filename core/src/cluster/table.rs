//! The table of nodes: the replicated state of a cluster, apart from that of its application.

use super::peers::MAX_ADDRESS_BYTES;
use super::request::Operation;
use crate::codec::{BufferFull, Malformed, Sink, decode_exact, encode};
use crate::{Application, EntryMeta, Index, NodeId, Timestamp};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The maximum number of members of any cluster. In addition, each member may have a replacement that is
/// still joining.
pub(super) const MAX_MEMBERS: usize = 15;
/// The number of removed nodes that the table keeps after they have left both groups.
pub(super) const MAX_REMOVED: usize = 32;

/// What a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The address at which peers reach the node. At most 255 bytes, in a form that the driver understands.
    pub address: String,
    /// The address at which the node serves the clients of the application. May be empty.
    pub client_address: String,
    /// The latest version of the application that the node can run.
    pub version: u8,
}

impl NodeInfo {
    pub(super) const fn fits(&self) -> bool {
        self.address.len() <= MAX_ADDRESS_BYTES && self.client_address.len() <= MAX_ADDRESS_BYTES
    }
}

/// The role that a member should have in both groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Role {
    /// The member votes.
    Voter,
    /// The member replicates the data, and replaces a voter that stays silent for long.
    Spare,
    /// The member replicates the data, and is never promoted to a voter automatically.
    Learner,
}

/// A voter's priority for leadership. A leader hands over to a running voter with a higher priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Leadership {
    /// The voter leads only if no other node can.
    Avoided,
    /// The voter leads if it is elected, and no preferred voter can.
    #[default]
    Normal,
    /// The voter leads whenever it can.
    Preferred,
}

/// Why a node was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Removal {
    /// An operator removed the node.
    Requested,
    /// The node's replacement has all data.
    Replaced,
    /// A spare took the node's place. The removed node's host may return as a spare.
    Silent,
    /// The node vanished while it was joining. Its host may try again.
    Withdrawn,
}

/// A node that is or was a member.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Row {
    /// The node's ID, which is greater than those of all earlier nodes.
    pub id: NodeId,
    /// The node's addresses and version.
    pub node: NodeInfo,
    /// The role that the node has once it has joined.
    pub role: Role,
    /// The node's priority for leadership.
    pub leadership: Leadership,
    /// The process that was granted this ID. The field is set until the node has the data of both groups.
    pub joining: Option<u64>,
    /// The members whose address or data this node has taken over. They leave once this node has all data,
    /// unless they turn out to be running.
    pub replaces: Vec<NodeId>,
    /// A member that an operator has told this node to replace. That member leaves even if it is running.
    pub relieves: Option<NodeId>,
    /// Set once the node has to leave.
    pub removal: Option<Removal>,
}

impl Row {
    pub(super) fn of_founder((&id, address): (&NodeId, &String), version: u8) -> Self {
        Self {
            id,
            node: NodeInfo { address: address.clone(), client_address: String::new(), version },
            role: Role::Voter,
            leadership: Leadership::Normal,
            joining: None,
            replaces: Vec::new(),
            relieves: None,
            removal: None,
        }
    }

    /// The members that leave once this node has all data.
    fn predecessors(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.replaces.clone().into_iter().chain(self.relieves)
    }

    /// Returns true if the node has finished joining, has this role, and is not being removed.
    pub(super) fn is_active(&self, role: Role) -> bool {
        self.role == role && self.joining.is_none() && self.removal.is_none()
    }
}

/// The request of a node without usable data for an ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    pub(super) node: NodeInfo,
    /// The random number that identifies the requesting process.
    pub(super) process: u64,
    /// The ID in the node's unusable data.
    pub(super) previous: Option<NodeId>,
    /// The role with which the node may join as an additional member. `None` if the node may only replace a
    /// member.
    pub(super) as_new: Option<Role>,
    /// The member that the node was told to replace.
    pub(super) relieves: Option<NodeId>,
    pub(super) max_members: usize,
}

/// An entry in the log of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The change, which takes effect as a whole or is rejected.
    pub command: Command,
    /// If set, the command takes effect only as the entry directly after this index. The leader sets it for
    /// the changes that it derives itself, to the last entry that it has applied. An operator's command has
    /// no such condition.
    pub after: Option<Index>,
}

/// Checks that the voters `after` a change have a majority without the `failed` nodes.
pub(super) fn check_majority(
    before: &[NodeId],
    after: &[NodeId],
    failed: &[NodeId],
) -> Result<(), Rejection> {
    let blocking_voter = |voters: &[NodeId]| {
        let mut failed_voters = voters.iter().copied().filter(|id| failed.contains(id));
        let has_majority = 2 * failed_voters.clone().count() < voters.len();
        if has_majority { None } else { failed_voters.next() }
    };

    // A node that hears no majority cannot judge. If it is right, the change does not commit anyway.
    let blocking_voter = blocking_voter(after).filter(|_| blocking_voter(before).is_none());
    // Rule cluster.operation.majority: An operator's change leaves a majority of voters that work.
    if let Some(id) = blocking_voter {
        return Err(Rejection::CostsMajority(id));
    }
    Ok(())
}

/// A change of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Enters the first voters with their addresses, and the first version.
    Found(BTreeMap<NodeId, String>, u8),
    /// A majority of the seed nodes votes, so the new cluster may serve.
    Establish,
    /// Gives a joiner an ID.
    Join(Join),
    /// A joining node has the data of both groups. It gets its role, and its predecessors leave.
    Activate(NodeId),
    /// A node has another address or version.
    Update(NodeId, NodeInfo),
    /// A node that a joiner was going to replace turns out to be running, so it stays.
    Keep(NodeId),
    /// Removes a node.
    Remove(NodeId, Removal),
    /// Changes the role of a node.
    SetRole(NodeId, Role),
    /// Promotes the first node, which is a spare or a learner, to a voter. Removes the second node.
    Replace(NodeId, NodeId, Removal),
    /// Changes a node's priority for leadership.
    SetLeadership(NodeId, Leadership),
    /// Raises the version of the cluster.
    Upgrade(u8),
    /// Deletes the row of a node that has left both groups.
    Forget(NodeId),
    /// The change of an operator, unless it leaves no majority without these nodes, which were down or could
    /// not write. Two concurrent changes may cost the majority although neither does alone.
    Operate(Operation, Vec<NodeId>),
}

/// Why the table was not changed, or why a node is not admitted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Rejection {
    /// The node with this ID is no member.
    NotMember(NodeId),
    /// The node with this ID votes already, or is still joining, so it cannot replace another.
    NotSpare(NodeId),
    /// No voter would be left.
    LastVoter,
    /// The cluster already has this many members, which is its maximum.
    TooManyMembers(usize),
    /// This member does not run, or cannot run the version.
    Outdated(NodeId),
    /// The cluster uses this version, which the node cannot run.
    TooOld(u8),
    /// The node was removed.
    Removed,
    /// A node with the same ID runs at this address.
    Duplicate(String),
    /// The data of the node are unusable, and its cluster has no other node.
    Alone,
    /// No majority has confirmed the change in time. It may still take effect.
    Unconfirmed,
    /// The table has the change, but a group has not applied it in time. It may still complete.
    Incomplete,
    /// This leader sends entries that the node cannot decode.
    Undecodable(NodeId),
    /// After the change, the voters would have no majority without this node, which is down or cannot write.
    CostsMajority(NodeId),
    /// The node belongs to a cluster, by its data or its settings, so it initializes none.
    Initialized,
    /// The node at this address belongs to a cluster or joins one, so this node initializes none.
    ClusterExists(String),
    /// The upgrade was not finished, because some nodes may not be able to follow. No log or message has this
    /// rejection.
    NotUpgraded {
        /// The nodes that run an earlier release.
        outdated: Vec<NodeId>,
        /// The nodes that have not answered.
        silent: Vec<NodeId>,
    },
    /// The nodes at these addresses have not answered, and the others are no majority of the seed nodes. So a
    /// cluster may exist, and the node initializes none. No log or message has this rejection.
    SilentList(Vec<String>),
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotMember(id) => write!(f, "node {} is not a member: see the list of members", id.get()),
            Self::NotSpare(id) => write!(f, "node {} is not a spare that has all data", id.get()),
            Self::Initialized => f.write_str("this node already belongs to a cluster; nothing was changed"),
            Self::ClusterExists(address) => {
                write!(f, "a cluster already exists, with a member at {address}; nothing was changed")
            }
            Self::SilentList(silent) => write!(
                f,
                "a cluster may exist, because a majority of the seed nodes has to answer, and none does at \
                 {}; nothing was changed: start those nodes, or correct their addresses, and try again",
                silent.join(", ")
            ),
            Self::LastVoter => f.write_str("the last voter has to stay: add or promote another node first"),
            Self::CostsMajority(id) => write!(
                f,
                "the change would cost the majority, because node {} is down or its disk hangs: repair or \
                 remove that node first",
                id.get()
            ),
            Self::TooManyMembers(count) => {
                write!(f, "the cluster has {count} members, which is the maximum: remove one first")
            }
            Self::Outdated(id) => {
                write!(f, "node {} is down or runs an earlier release: upgrade or remove it", id.get())
            }
            Self::NotUpgraded { outdated, silent } => {
                for id in outdated {
                    write!(f, "node {} runs an earlier release, ", id.get())?;
                }
                for id in silent {
                    write!(f, "node {} is down, ", id.get())?;
                }
                f.write_str("so nothing was changed: start each member with the new release, and try again")
            }
            Self::TooOld(version) => {
                write!(f, "the cluster uses version {version}, which this node cannot run: upgrade it")
            }
            Self::Removed => f.write_str(
                "this node was removed: let it rejoin with its directory, or let it join with an empty one",
            ),
            Self::Duplicate(address) => write!(
                f,
                "a node with the same ID runs at {address}, so one of the two is a copy: keep the copy off \
                 this network, or let it join with an empty directory"
            ),
            Self::Alone => {
                f.write_str("no other node has the data: recover what is left, or restore a backup")
            }
            Self::Unconfirmed => {
                f.write_str("no majority has confirmed the change, which may still take effect")
            }
            Self::Incomplete => f.write_str(
                "the change has begun and may still complete: keep all members running, and repeat it to \
                 wait longer",
            ),
            Self::Undecodable(leader) => write!(
                f,
                "its leader, node {}, sends commands that this release cannot decode: upgrade it",
                leader.get()
            ),
        }
    }
}

impl core::error::Error for Rejection {}

/// The nodes of a cluster, and the version that it uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub(super) version: u8,
    /// Set by [`Command::Establish`]. A cluster that never had to wait for seed nodes has no such entry.
    pub(super) is_established: bool,
    /// The greatest ID so far.
    pub(super) last_id: NodeId,
    /// Sorted by ID.
    pub(super) rows: Vec<Row>,
    /// The IDs of the removed rows, in the order of their removal.
    pub(super) removed: Vec<NodeId>,
}

impl Table {
    /// The members, and the latest nodes that were removed. Sorted by ID.
    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    pub(super) fn row(&self, id: NodeId) -> Option<&Row> {
        self.rows.iter().find(|row| row.id == id)
    }

    /// The nodes that were not removed.
    pub(super) fn members(&self) -> impl DoubleEndedIterator<Item = &Row> + Clone {
        self.rows.iter().filter(|row| row.removal.is_none())
    }

    pub(super) fn after(&self, command: &Command) -> Result<Self, Rejection> {
        let mut table = self.clone();
        table.change(command)?;
        // Rule cluster.table.voter: The table always has a voter that stays.
        if !table.members().any(|row| row.is_active(Role::Voter)) {
            return Err(Rejection::LastVoter);
        }

        let is_newly_removed = |row: &&Row| row.removal.is_some() && !self.removed.contains(&row.id);
        table.removed.extend(table.rows.iter().filter(is_newly_removed).map(|row| row.id));
        Ok(table)
    }

    /// Applies a command to this table. An error may leave the table partly changed, so `after` calls this on
    /// a copy.
    fn change(&mut self, command: &Command) -> Result<(), Rejection> {
        match *command {
            Command::Found(ref founders, version) => {
                self.rows = founders.iter().map(|founder| Row::of_founder(founder, version)).collect();
                self.last_id = founders.keys().copied().max().unwrap_or_default();
                self.version = version;
            }
            Command::Establish => self.is_established = true,
            Command::Join(ref join) => self.join(join)?,
            Command::Activate(id) => {
                let row = self.member_mut(id)?;
                row.joining = None;
                for replaced in row.predecessors() {
                    if let Ok(predecessor) = self.member_mut(replaced) {
                        predecessor.removal = Some(Removal::Replaced);
                    }
                }
            }
            Command::Update(id, ref node) => {
                let row = self.rows.iter_mut().find(|row| row.id == id);
                row.ok_or(Rejection::NotMember(id))?.node.clone_from(node);
            }
            Command::Keep(id) => {
                for row in &mut self.rows {
                    row.replaces.retain(|predecessor| *predecessor != id);
                }
            }
            Command::Remove(id, removal) => self.member_mut(id)?.removal = Some(removal),
            Command::SetRole(id, role) => self.member_mut(id)?.role = role,
            Command::Replace(spare, replaced, removal) => {
                let row = self.member_mut(spare)?;
                if row.role == Role::Voter || row.joining.is_some() {
                    return Err(Rejection::NotSpare(spare));
                }
                row.role = Role::Voter;
                self.member_mut(replaced)?.removal = Some(removal);
            }
            Command::SetLeadership(id, leadership) => self.member_mut(id)?.leadership = leadership,
            Command::Upgrade(version) => {
                if let Some(row) = self.members().find(|row| row.node.version < version) {
                    return Err(Rejection::Outdated(row.id));
                }
                self.version = self.version.max(version);
            }
            Command::Forget(id) => {
                self.rows.retain(|row| row.id != id);
                self.removed.retain(|removed| *removed != id);
            }
            Command::Operate(operation, ref failed) => {
                let before = self.voter_ids();
                self.operate(operation)?;
                // Rule cluster.operation.concurrent: The majority is checked in the order of the log.
                check_majority(&before, &self.voter_ids(), failed)?;
            }
        }
        Ok(())
    }

    fn operate(&mut self, operation: Operation) -> Result<(), Rejection> {
        self.change(&match operation {
            Operation::Remove(id) => Command::Remove(id, Removal::Requested),
            Operation::SetRole(id, role) => Command::SetRole(id, role),
            Operation::Replace { spare, replaced } => Command::Replace(spare, replaced, Removal::Requested),
            Operation::SetLeadership(id, leadership) => Command::SetLeadership(id, leadership),
            Operation::Upgrade(version) => Command::Upgrade(version),
            Operation::Init => return Err(Rejection::Initialized),
        })
    }

    /// Gives a joiner the next ID, and adds its row. The active members that the joiner replaces are not
    /// removed before [`Command::Activate`].
    fn join(&mut self, join: &Join) -> Result<(), Rejection> {
        // Rule cluster.join.version: A node joins only if it can run the version of the cluster.
        if join.node.version < self.version {
            return Err(Rejection::TooOld(self.version));
        }
        if let Some(relieved) = join.relieves.filter(|relieved| *relieved > self.last_id) {
            return Err(Rejection::NotMember(relieved));
        }

        // Rule cluster.join.id: Each joiner gets an ID that no node has had.
        self.last_id = self.last_id.next();
        let mut new_row = self.row_for(join)?;

        // If the joiner replaces a node that is itself still joining, that node is an earlier attempt of the
        // same host to join, and is removed.
        for row in &mut self.rows {
            if row.joining.is_some() && new_row.replaces.contains(&row.id) {
                row.removal.get_or_insert(Removal::Withdrawn);
            }
        }
        let is_member = |id: &NodeId| self.members().any(|row| row.id == *id);
        new_row.replaces.retain(is_member);
        new_row.relieves.take_if(|id| !is_member(id));

        let leaving: BTreeSet<_> = self.members().chain([&new_row]).flat_map(Row::predecessors).collect();
        let staying_count = self.members().filter(|row| !leaving.contains(&row.id)).count();
        let is_additional = new_row.predecessors().next().is_none();
        if (is_additional && staying_count >= join.max_members) || self.members().count() >= 2 * MAX_MEMBERS {
            return Err(Rejection::TooManyMembers(staying_count));
        }

        self.rows.push(new_row);
        Ok(())
    }

    /// Builds the row for a joiner under `last_id`. If the joiner has a predecessor, it inherits the
    /// predecessor's priority and the members that the predecessor was to replace.
    fn row_for(&self, join: &Join) -> Result<Row, Rejection> {
        let (predecessor, role) = self.predecessor_and_role(join)?;
        let replaces = predecessor.into_iter().flat_map(|old| old.replaces.iter().copied().chain([old.id]));

        Ok(Row {
            id: self.last_id,
            node: join.node.clone(),
            role,
            leadership: predecessor.map(|old| old.leadership).unwrap_or_default(),
            joining: Some(join.process),
            replaces: replaces.collect(),
            relieves: join.relieves.or(predecessor.and_then(|old| old.relieves)),
            removal: None,
        })
    }

    /// Returns the row from which a joiner inherits, if any, and the joiner's role. The candidates, in this
    /// order, are a member at the joiner's address, the member whose data the joiner has, and the last
    /// removed node with the joiner's address or data.
    fn predecessor_and_role(&self, join: &Join) -> Result<(Option<&Row>, Role), Rejection> {
        let has_same_address = |row: &&Row| row.node.address == join.node.address;
        let is_same_host = |row: &&Row| has_same_address(row) || Some(row.id) == join.previous;
        let matching_member =
            self.members().rfind(has_same_address).or_else(|| self.members().find(is_same_host));

        // The joiner's data are merely an old copy if its host has since become a member under a later ID.
        let is_old_copy =
            |row: &&Row| matching_member.is_some_and(|later| later.id > row.id && later.joining.is_none());
        let row_of_data = join.previous.and_then(|id| self.row(id)).filter(|row| !is_old_copy(row));
        // Rule cluster.join.dismissed: A node that an operator has removed does not return as the replacement
        // of another member at its address.
        if join.as_new.is_none() && row_of_data.is_some_and(|row| row.removal == Some(Removal::Requested)) {
            return Err(Rejection::Removed);
        }

        // The latest removal need not have the greatest ID: a member outlasts a replacement whose joining is
        // cancelled.
        let removed_rows = self.removed.iter().filter_map(|id| self.row(*id));
        let last_removed = removed_rows.rev().find(is_same_host);

        let predecessor = matching_member.or(last_removed);
        let result = match (predecessor.map(|row| (row.removal, row.role)), join.as_new) {
            // The joiner replaces a member, and takes that member's role. The joiner's settings may still
            // name the role of its first start, which an operator may have changed since.
            (Some((None, role)), _) => (predecessor, role),
            // A spare has taken the vote of this host.
            (Some((Some(Removal::Silent), _)), _) if join.relieves.is_none() => (predecessor, Role::Spare),
            // An empty node inherits nothing from any other removed node.
            (_, Some(role)) if join.previous.is_none() => (None, role),
            (Some((Some(Removal::Withdrawn), role)), _) => (predecessor, role),
            (_, Some(role)) => (None, role),
            // Rule cluster.join.removed: A node that was removed returns with its data only if it may rejoin.
            (_, None) => {
                return Err(Rejection::Removed);
            }
        };
        Ok(result)
    }

    /// Returns true if a node that was replaced would become an additional member, in the place of an empty
    /// node that has tried to join at its address. Stored logs have such joins, so they still take effect.
    pub(super) fn readmits_replaced(&self, join: &Join) -> bool {
        let row_of_data = join.previous.and_then(|id| self.row(id));
        let was_replaced = row_of_data.is_some_and(|row| row.removal == Some(Removal::Replaced));
        let Ok((Some(predecessor), _)) = self.predecessor_and_role(join) else { return false };

        let succeeds_member = predecessor.predecessors().any(|id| self.members().any(|row| row.id == id));
        // A host whose vote a spare has taken may return with any data.
        let was_silent =
            |row: &Row| row.node.address == join.node.address && row.removal == Some(Removal::Silent);
        let may_return = join.as_new.is_some() || succeeds_member || self.rows.iter().any(was_silent);
        was_replaced && predecessor.joining.is_some() && !may_return
    }

    fn voter_ids(&self) -> Vec<NodeId> {
        self.rows.iter().filter(|row| row.is_active(Role::Voter)).map(|row| row.id).collect()
    }

    fn member_mut(&mut self, id: NodeId) -> Result<&mut Row, Rejection> {
        self.rows.iter_mut().find(|row| row.id == id && row.removal.is_none()).ok_or(Rejection::NotMember(id))
    }
}

impl Application for Table {
    const USES_WALL_TIME: bool = false;
    type Command = Proposal;
    type Reply = Result<(), Rejection>;
    type Query = ();
    type QueryReply = ();
    type Notification = ();

    fn apply(&mut self, entry: EntryMeta, Proposal { command, after }: &Proposal) -> Self::Reply {
        // A leader derives a change from one version of the table, and the change may be wrong for any other
        // version. So the change is skipped if another entry came in between. Each new leader appends an
        // entry, so the late proposals of a deposed leader are always skipped.
        // Rule cluster.table.assumed: A correction takes effect only directly after the entry that it
        // assumes.
        if after.is_none_or(|after| after.next() == entry.index.to_log()) {
            *self = self.after(command)?;
        }
        Ok(())
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(self, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        *self = decode_exact(bytes)?;
        Ok(())
    }
}
