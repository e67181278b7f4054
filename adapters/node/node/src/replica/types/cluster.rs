//! What the parts of a replica read from their cluster, and how they write to its log.

use quorate::cluster::{self, Cluster, DiskState, Level, NodeStatus, Problem, Role, Status};
use quorate::exactly_once::sequencer::{Operation, Sequencer};
use quorate::replicated::{self, Ticket};
use quorate::{ClusterId, CommandIndex, EntryMeta, Index, Instant, Machine, NodeId};

use super::log::CommandLog;
use crate::error::{Error, ErrorKind};

/// What a node knows about its log. A node that loses its data gets a new identity, and a new log.
#[derive(Default)]
pub(crate) struct LogView {
    /// The cluster and the node ID for which the state was opened.
    pub(crate) member: Option<(ClusterId, NodeId)>,
    /// The cluster of `member`. While `member` is `None`, the cluster to which the node has belonged last.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) leader: Option<NodeId>,
    /// An index up to which this node knows all commands to be committed.
    pub(crate) committed: CommandIndex,
    /// The last entry that the log has passed on to the application.
    pub(crate) delivered: EntryMeta,
    /// The log index of the last delivered entry that has a command.
    pub(crate) last_command: Index,
    /// The version that all members have agreed on.
    pub(crate) cluster_version: u8,
    /// The level that this node has recorded.
    pub(crate) level: Level,
    /// See [`Status::awaits_list`].
    pub(crate) awaits_list: bool,
    /// The machine is stopping: it waits for its last disk write, and no longer times requests out.
    pub(crate) is_stopping: bool,
}

impl LogView {
    pub(crate) fn own_id(&self) -> NodeId {
        self.member.map(|(_, id)| id).unwrap_or_default()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leader == Some(self.own_id())
    }

    /// The latest version that this node knows to be active, from the cluster's table or from the log.
    pub(crate) fn active_version(&self) -> u8 {
        self.cluster_version.max(self.delivered.version)
    }

    /// Returns true while reads have to wait for the first entry of a cluster. A new cluster runs its
    /// migrations in that entry. A restored cluster reports an old index until that entry, and no watch could
    /// start from the old index.
    pub(crate) fn awaits_first_entry(&self) -> bool {
        let first_index =
            self.cluster.map(|cluster| cluster.first_index(self.committed.to_log())).unwrap_or_default();
        let awaits_migrations = self.delivered.index == CommandIndex::default() && self.cluster_version > 1;
        // A restored cluster serves no read before its own first entry.
        let awaits_restore = self.delivered.index < CommandIndex::from_log(first_index);
        awaits_migrations || awaits_restore
    }

    /// The other voters that can serve clients.
    pub(crate) fn serving_voters<'s>(
        &self,
        status: &'s Status,
    ) -> impl Iterator<Item = &'s NodeStatus> + use<'s> {
        let own_id = self.own_id();
        voters(status).filter(move |node| node.can_serve && node.row.id != own_id)
    }
}

/// The result of offering a batch to the log.
pub(crate) enum Offer {
    Accepted(Ticket),
    /// The log may accept the batch later.
    Postponed,
    Refused(Error),
}

pub(crate) fn propose(machine: &mut Cluster<CommandLog>, now: Instant, operation: Operation) -> Offer {
    submit(machine, now, replicated::Request::Command(operation))
}

pub(crate) fn submit(
    machine: &mut Cluster<CommandLog>,
    now: Instant,
    request: replicated::Request<Sequencer>,
) -> Offer {
    match machine.request(now, cluster::Request::Machine(request)) {
        Ok(cluster::Ticket::Machine(ticket)) => Offer::Accepted(ticket),
        Ok(_) => unreachable!("the request was for the machine"),
        Err(cluster::Refusal::Machine(refusal)) => match refusal.reason {
            replicated::Reason::Busy | replicated::Reason::SnapshotPending => Offer::Postponed,
            reason => Offer::Refused(Error::new(ErrorKind::Refused, reason)),
        },
        Err(cluster::Refusal::Cluster(refusal)) => match refusal.reason {
            // Only active versions are submitted, but the table of this node may be behind its log.
            cluster::Reason::NotMember | cluster::Reason::Version(_) => Offer::Postponed,
            reason => Offer::Refused(reason.into()),
        },
    }
}

pub(crate) fn has_difference(status: &Status) -> bool {
    status
        .problems
        .iter()
        .any(|problem| matches!(problem, Problem::Differs { .. }) || problem.distrusts_state())
}

/// Returns true if at least half of the voters are silent, so that no comparison can be confirmed. For
/// example, one of two voters has lost its data, and its replacement waits for this very snapshot.
pub(crate) fn lacks_majority(status: &Status) -> bool {
    let silent = voters(status).filter(|node| !node.is_live).count();
    silent > 0 && 2 * silent >= voters(status).count()
}

pub(crate) fn voters(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    let voters = status.nodes.iter().filter(|node| node.is_replica && node.row.role == Role::Voter);
    voters.filter(|node| node.row.joining.is_none())
}

/// Returns true if the log or the disk is so full that a snapshot must not wait.
pub(crate) fn needs_space(machine: &Cluster<CommandLog>) -> bool {
    machine.status().disk != DiskState::Ample || machine.machine().is_some_and(is_log_full)
}

/// Returns true if the log accepts no further command until a snapshot has replaced a part of it.
fn is_log_full(log: &CommandLog) -> bool {
    log.is_log_nearly_full()
        && log.disk_usage().is_none_or(|(used_bytes, limit_bytes)| used_bytes >= limit_bytes)
}
