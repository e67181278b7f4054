//! Searches of the schedules of Raft.

use super::workload::{Machine, Proposals};
use quorate::raft::{CommitPropagation, Config, Message, Request, Role, Status};
use quorate::{NodeId, Space};
use quorate_sim::WorkloadContext;
use quorate_sim::explore::{ExploredWorkload, RequestKind};
use std::hash::{Hash, Hasher};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(60 * 60);

/// The settings of Raft in a search.
pub(crate) fn explored_config<S: Space>(config: Config<S>, pre_vote: bool) -> Config<S> {
    Config {
        election_timeout: HOUR,
        heartbeat_interval: HOUR / 2,
        pre_vote,
        check_quorum: pre_vote,
        // No messages that only report a commit index.
        commit_propagation: CommitPropagation::Piggybacked,
        saves_idle_commit: false,
        ..config
    }
}

/// Returns true if a message can have no effect any more on a node with this status.
///
/// Replies of earlier terms are obsolete, and those of the current one unless the node is a candidate or
/// leader. A follower never becomes one in the same term.
pub(crate) fn is_obsolete<C>(status: &Status, message: &Message<'_, C>) -> bool {
    let &Status { term, role, .. } = status;
    let is_over = message.term() < term || (message.term() == term && role == Role::Follower);
    match message {
        // A refused vote ends a transfer of the leadership.
        &Message::RequestVoteReply { granted, .. } => {
            is_over || (granted && message.term() == term && role == Role::Leader)
        }
        Message::AppendEntriesReply { .. }
        | Message::AppendEntriesConflict { .. }
        | Message::HeartbeatReply { .. }
        | Message::RequestSnapshot { .. }
        | Message::InstallSnapshotReply { .. } => is_over,
        Message::HigherTerm { .. } => message.term() <= term,
        Message::ReadIndexReply { .. } | Message::TimeoutNow { .. } => message.term() < term,
        Message::RequestVote { .. }
        | Message::AppendEntries { .. }
        | Message::Heartbeat { .. }
        | Message::InstallSnapshot { .. }
        | Message::ReadIndex { .. }
        | Message::CheckMembership
        | Message::Removed { .. } => false,
    }
}

/// Covers all that the invariants depend on.
impl Hash for Proposals {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.history, &self.applied, &self.pending).hash(hasher);
    }
}

impl ExploredWorkload<Machine> for Proposals {
    const HAS_SYMMETRIC_NODES: bool = true;
    const IGNORED_FIELDS: &'static [&'static str] = &[
        "incarnation",
        "foreign",
        "counters",
        "backlog",
        "stalls",
        "timeout_micros",
        "next_peer",
        "rng",
        "round_trip_micros",
        "stored_commit",
        "timing",
        "sync_micros",
        "sent_commit",
        "awaited",
        "matched_round",
    ];

    fn explored() -> Self {
        let mut explored = Self::scripted();
        explored.is_explored = true;
        explored
    }

    fn with_pre_vote(mut self) -> Self {
        self.has_pre_vote = true;
        self
    }

    fn submit(
        &mut self,
        kind: RequestKind,
        number: u64,
        node: NodeId,
        context: &mut WorkloadContext<Machine>,
    ) -> bool {
        match kind {
            RequestKind::Write => context.submit(node, number, Request::Propose(number)),
            RequestKind::Read => context.submit(node, number, Request::Read),
            RequestKind::Snapshot if self.applied.applied(node) > self.history.snapshot(node) => {
                context.submit(node, 0, self.compaction(node));
            }
            RequestKind::Snapshot => {}
            RequestKind::Transfer => {
                let next = NodeId::new(node.get() % self.nodes.len() as u64 + 1);
                context.call(node, move |raft, now| _ = raft.transfer_leadership(now, next));
            }
            RequestKind::Join
            | RequestKind::Promote
            | RequestKind::Remove
            | RequestKind::Replace
            | RequestKind::Other(_) => {
                return false;
            }
        }
        true
    }

    fn is_obsolete(machine: &Machine, message: &Message<'_, u64>) -> bool {
        is_obsolete(&machine.status(), message)
    }
}
