//! Outputs of a replicated application, derived from its state.

use super::pending::PendingChange;
use super::{Failure, LogOperation, Outcome, RefusedSnapshot, Replicated, StampedOperation, Ticket};
use crate::application::Application;
use crate::batch::Batch;
use crate::raft::output::{EventPlan, RaftPlan};
use crate::raft::{self, AbandonedCatchUp, Status};
use crate::space::{Profile, Standard, Window};
use crate::{
    GroupId, Index, NodeId, Output, OutputOf, OwnedEvents, Position, SnapshotRequest, Space, SplitPoll,
};
use core::fmt;

/// A message between peers.
#[derive(Debug)]
pub enum Message<'a, C, P: Profile = Standard> {
    /// A message of Raft.
    Raft(raft::Message<'a, StampedOperation<C, P>>),
    /// Operations that were requested on the sender, for the leader's log.
    Forward {
        /// The version of the application that has to be active before the operations are applied. 0 if the
        /// sender requires none.
        version: u8,
        /// The operations, in the order of the sender's session. Without any, the sender asks to learn of the
        /// next commits at once.
        operations: Batch<'a, LogOperation<C>>,
    },
    /// Follows forwarded operations that have made no progress, and asks the leader where its log ends.
    Flush {
        /// Identifies the request.
        id: u64,
    },
    /// Reply to [`Flush`](Self::Flush).
    FlushReply {
        /// The ID of the request.
        id: u64,
        /// The leader's last entry. An operation that was sent before the `Flush` is either at or before this
        /// index, or was not appended.
        last: Index,
    },
}

/// An event for the application.
#[non_exhaustive]
pub enum Event<A: Application> {
    /// A request has completed.
    RequestCompleted {
        /// Identifies the request.
        ticket: Ticket,
        /// Reported once, and only on the node that has accepted the request.
        outcome: Outcome<A>,
    },
    /// The application has emitted a notification. Every node reports it.
    Notification(A::Notification),
    /// The application has returned an event from [`take_events`](crate::State::take_events). Every node
    /// reports it before it applies the next entry. A restarted node applies the entries after its snapshot
    /// again, and repeats their events.
    #[cfg(feature = "alloc")]
    Emitted {
        /// The entry that has caused the event. Store it with an effect that must not be repeated.
        index: crate::CommandIndex,
        /// The key and the value.
        event: crate::Event,
    },
    /// The state was loaded from a snapshot. This node skips the notifications and events of all entries that
    /// the snapshot covers. A client that waits for one must query the state instead.
    SnapshotLoaded {
        /// The last entry that the state covers.
        last_included: Position,
    },
    /// A snapshot was due, but could not have been read back. The node keeps its log, and refuses commands
    /// once the log is full. Correct the encoding and restart the node.
    SnapshotRefused(RefusedSnapshot),
    /// The role, the term, the leader or the [version](Replicated::version) changed.
    Status(Status),
    /// The catch-up of a follower was abandoned, and has to restart with a new snapshot.
    CatchUpAbandoned(AbandonedCatchUp),
    /// This node [was removed](Replicated::is_removed) from its cluster, and all of its requests have
    /// completed. The loop can end. Each later start reports this again.
    Removed,
}

impl<A: Application> fmt::Debug for Event<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RequestCompleted { ticket, outcome } => {
                write!(f, "RequestCompleted({ticket:?}, {outcome:?})")
            }
            Self::Notification(notification) => write!(f, "Notification({notification:?})"),
            #[cfg(feature = "alloc")]
            Self::Emitted { index, event } => write!(f, "Emitted({index:?}, {event:?})"),
            Self::SnapshotLoaded { last_included } => write!(f, "SnapshotLoaded({last_included})"),
            Self::SnapshotRefused(refused) => write!(f, "SnapshotRefused({refused:?})"),
            Self::Status(status) => write!(f, "{status:?}"),
            Self::CatchUpAbandoned(abandoned) => write!(f, "{abandoned:?}"),
            Self::Removed => f.write_str("Removed"),
        }
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> OwnedEvents
    for Replicated<A, S, SESSIONS, REPLIES>
{
    type OwnedEvent = Event<A>;

    fn into_owned(event: Event<A>) -> Event<A> {
        event
    }
}

/// The next action, without borrowed contents.
pub enum ReplicatedPlan<A: Application> {
    Raft(RaftPlan),
    Forward {
        to: NodeId,
        from: usize,
        until: usize,
    },
    Flush {
        to: NodeId,
        id: u64,
    },
    FlushReply {
        to: NodeId,
        id: u64,
    },
    RequestCompleted {
        ticket: Ticket,
        outcome: Outcome<A>,
    },
    Notification(A::Notification),
    #[cfg(feature = "alloc")]
    Emitted(crate::Event),
    SnapshotLoaded,
    SnapshotRefused(RefusedSnapshot),
    Removed,
    WriteSnapshot,
    ReadEntries(Index),
    CatchUpAbandoned(AbandonedCatchUp),
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize> SplitPoll
    for Replicated<A, S, SESSIONS, REPLIES>
{
    type Plan = ReplicatedPlan<A>;

    fn plan_output(&mut self) -> Option<ReplicatedPlan<A>> {
        self.update_route();
        self.propose_due();

        // Each iteration applies one entry, and only after all outputs of the previous entry were returned.
        loop {
            if let Some(plan) = self.plan_raft() {
                return Some(plan);
            }
            if let Some(plan) = self.plan_forward() {
                return Some(plan);
            }
            if let Some(plan) = self.plan_notice_request() {
                return Some(plan);
            }
            if self.is_snapshot_loaded {
                self.is_snapshot_loaded = false;
                return Some(ReplicatedPlan::SnapshotLoaded);
            }
            if let Some(plan) = self.plan_announcement() {
                // A client on any node may wait for it.
                if A::NOTIFIES_CLIENTS {
                    self.raft.announce_commit_to_all();
                }
                return Some(plan);
            }
            if let Some((ticket, outcome)) = self.pending_commands.take_completed() {
                return Some(ReplicatedPlan::RequestCompleted { ticket, outcome: outcome.into() });
            }

            let has_progressed = self.apply_next() || self.resend_if_lost();
            if !has_progressed {
                break;
            }

            if Self::DEFERS {
                self.propose_urgent();
            }
            // Commands may have become sendable: the entry has opened their session, or they were lost.
            self.propose_pending();
        }

        self.plan_flush()
            .or_else(|| self.plan_change_outcome())
            .or_else(|| self.plan_query_reply())
            .or_else(|| self.plan_removal())
            .or_else(|| self.plan_expired())
            .or_else(|| {
                if self.raft.is_log_on_disk() { self.plan_log_on_disk() } else { self.plan_write_snapshot() }
            })
    }

    fn build_output(&self, plan: ReplicatedPlan<A>) -> OutputOf<'_, Self> {
        match plan {
            ReplicatedPlan::Raft(plan) => match self.raft.build_output(plan) {
                Output::Save(write) => Output::Save(write),
                Output::Send { to, message } => Output::Send { to, message: Message::Raft(message) },
                Output::Snapshot(request) => Output::Snapshot(request),
                // `plan_raft` consumes all other events.
                Output::Event(_) => Output::Event(Event::Status(self.status())),
            },
            ReplicatedPlan::Forward { to, from, until } => {
                // A request for commit notices has no operations, and so requires no version.
                let version = if S::IS_ON_HEAP && from == until { 0 } else { self.required_version.latest };
                let operations = self.pending_commands.operations(from, until);
                Output::Send { to, message: Message::Forward { version, operations } }
            }
            ReplicatedPlan::Flush { to, id } => Output::Send { to, message: Message::Flush { id } },
            ReplicatedPlan::FlushReply { to, id } => {
                Output::Send { to, message: Message::FlushReply { id, last: self.raft.last_entry().index } }
            }
            ReplicatedPlan::RequestCompleted { ticket, outcome } => {
                Output::Event(Event::RequestCompleted { ticket, outcome })
            }
            ReplicatedPlan::Notification(notification) => Output::Event(Event::Notification(notification)),
            #[cfg(feature = "alloc")]
            ReplicatedPlan::Emitted(event) => Output::Event(Event::Emitted {
                index: crate::CommandIndex::from_log(self.applied.index),
                event,
            }),
            ReplicatedPlan::ReadEntries(first) => {
                Output::Snapshot(SnapshotRequest::ReadEntries { group: GroupId::default(), first })
            }
            ReplicatedPlan::CatchUpAbandoned(abandoned) => Output::Event(Event::CatchUpAbandoned(abandoned)),
            ReplicatedPlan::SnapshotLoaded => {
                Output::Event(Event::SnapshotLoaded { last_included: self.applied })
            }
            ReplicatedPlan::SnapshotRefused(refused) => Output::Event(Event::SnapshotRefused(refused)),
            ReplicatedPlan::Removed => Output::Event(Event::Removed),
            ReplicatedPlan::WriteSnapshot => Output::Snapshot(SnapshotRequest::Write {
                group: GroupId::default(),
                last_included: self.applied,
            }),
        }
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The next action of Raft, except events that this layer handles itself.
    pub(super) fn plan_raft(&mut self) -> Option<ReplicatedPlan<A>> {
        loop {
            let plan = self.raft.plan_output()?;
            match plan {
                RaftPlan::Event(EventPlan::Committed { to, .. }) => self.commit_index = to,
                RaftPlan::Event(EventPlan::Readable(read_index)) => self.confirmed.push(read_index),
                RaftPlan::Save(_) | RaftPlan::Send { .. } | RaftPlan::Snapshot(_) | RaftPlan::Event(_) => {
                    return Some(ReplicatedPlan::Raft(plan));
                }
            }
        }
    }

    /// The next event or notification of the last applied entry.
    fn plan_announcement(&mut self) -> Option<ReplicatedPlan<A>> {
        #[cfg(feature = "alloc")]
        if let Some(event) = self.emitted.pop_front() {
            return Some(ReplicatedPlan::Emitted(event));
        }
        self.application.next_notification().map(ReplicatedPlan::Notification)
    }

    /// The reply to the oldest query, once the state includes its read index.
    fn plan_query_reply(&mut self) -> Option<ReplicatedPlan<A>> {
        if !S::READS {
            return None;
        }

        let oldest = self.pending_queries.get(0)?;
        self.confirmed.poll(oldest.read_ticket, self.applied.index)?;

        let ticket = oldest.ticket;
        let reply = self.application.query(self.clock.estimate(self.now), &oldest.query);
        self.pending_queries.pop_front();
        Some(ReplicatedPlan::RequestCompleted { ticket, outcome: Outcome::Queried(reply) })
    }

    fn plan_expired(&mut self) -> Option<ReplicatedPlan<A>> {
        if !S::FORWARDING && !S::READS {
            return None;
        }

        let ticket = self.expire_request()?;
        Some(ReplicatedPlan::RequestCompleted { ticket, outcome: Outcome::Failed(Failure::TimedOut) })
    }

    /// The outcome of the pending membership change, once it is known. A change fails with `TimedOut` if it
    /// was not applied in time, and also if another entry has replaced it.
    fn plan_change_outcome(&mut self) -> Option<ReplicatedPlan<A>> {
        if !S::MEMBERSHIP_CHANGES {
            return None;
        }
        let PendingChange { ticket, requested_at, entry } = self.pending_change?;

        let outcome = if self.applied.index < entry.index {
            if self.now < requested_at.after(self.limits.request_timeout) {
                return None;
            }
            Outcome::Failed(Failure::TimedOut)
        } else if self.raft.contains(entry) {
            Outcome::MembersChanged
        } else {
            Outcome::Failed(Failure::TimedOut)
        };

        self.pending_change = None;
        Some(ReplicatedPlan::RequestCompleted { ticket, outcome })
    }
}
