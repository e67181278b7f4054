//! Passes the events of a machine on to the tasks that wait for them.

use super::machine::MachineEvent;
use super::waits::{Reader, Topic, WaitEvent};
use super::{Node, Unavailable};
use quorate::cluster::{self, Digest, Fact};
use quorate::lock_service::Notification as LockNotification;
use quorate::raft::Status;
use quorate::replicated::{Event, Ticket};
use quorate::{ClusterId, Index, NodeId};
use quorate_kv::digest::StateDigest;
use quorate_kv::keyspace;
use quorate_kv::numbering::Numbering;
use quorate_kv::service::Notification;
use quorate_node::problem::{Kind, incident};
use std::sync::Arc;

/// The state of the node and its cluster, according to the events so far.
#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) status: Arc<cluster::Status>,
    membership: Membership,
    /// This process has belonged to a cluster that waited for its list.
    pub(crate) has_seen_bootstrap: bool,
    leader: Option<NodeId>,
    pub(crate) leader_changes: u64,
    pub(crate) expired_sessions: u64,
    /// Translates session numbers and tokens between the tables and clients. It is set when this node becomes
    /// a member.
    pub(super) numbering: Numbering,
    /// Approximately the highest index that this node has applied.
    pub(super) last_index: Option<Index>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Membership {
    #[default]
    WithoutId,
    Member(ClusterId, NodeId),
    /// The node has stopped, or has discarded its data. This state is final, so that no client sees the data
    /// roll back.
    Ended,
}

impl View {
    pub(crate) const fn id(&self) -> Result<NodeId, Unavailable> {
        match self.membership {
            Membership::WithoutId => Err(Unavailable::NotMember),
            Membership::Member(_, id) => Ok(id),
            Membership::Ended => Err(Unavailable::Stopped),
        }
    }

    pub(super) fn accepts(&self, version: u8) -> bool {
        self.id().is_ok() && !self.status.awaits_list && version <= self.status.version
    }
}

impl Node {
    pub(crate) fn on_event(&self, event: MachineEvent) {
        #[deny(clippy::wildcard_enum_match_arm)]
        match event {
            Event::RequestCompleted { ticket, outcome } => self.on_outcome(ticket, outcome),
            Event::Notification(notification) => self.on_notification(notification),
            // The entries that a snapshot covers are never applied here, so they produce no notifications.
            // All waiting tasks therefore have to query the state again.
            Event::SnapshotLoaded { .. } => self.waits.notify_everyone(),
            Event::Status(status) => self.on_raft_status(status),
            Event::Emitted { .. }
            | Event::SnapshotRefused(_)
            | Event::CatchUpAbandoned(_)
            | Event::Removed => {}
            _ => {}
        }
    }

    pub(crate) fn on_cluster_event<E>(&self, event: &cluster::Event<'_, E, Ticket>) {
        match event {
            cluster::Event::Status(status) => self.on_status(status),
            cluster::Event::Completed(ticket, result) => self.on_operated(*ticket, result),
            // The node continues without an ID or under a new ID, so this frontend loses its membership.
            cluster::Event::Stopped(_) => self.on_status(&cluster::Status::default()),
            cluster::Event::Machine(_)
            | cluster::Event::Table(_)
            | cluster::Event::Dial(_)
            | cluster::Event::Identity(_)
            | cluster::Event::Problem(_) => {}
        }
    }

    /// Stores a new status of the cluster, and wakes the tasks that wait for it. Ends the frontend if the
    /// node has lost or changed its ID.
    pub(crate) fn on_status(&self, status: &cluster::Status) {
        let membership = match status.member {
            None => Membership::WithoutId,
            Some((cluster, id)) => Membership::Member(cluster, id),
        };

        let mut view = self.view.lock();
        view.status = Arc::new(status.clone());
        view.has_seen_bootstrap |= status.awaits_list;
        if view.membership == Membership::WithoutId {
            view.membership = membership;
            view.numbering = status.member.map(|(cluster, _)| Numbering::of(cluster)).unwrap_or_default();
        }
        // A frontend serves under one ID only.
        let must_end = view.membership != membership;
        drop(view);

        if must_end { self.end() } else { self.waits.notify_all(&Topic::Cluster, WaitEvent::Changed) }
    }

    /// Fails all requests and ends all waits, including future ones.
    pub(crate) fn end(&self) {
        self.view.lock().membership = Membership::Ended;
        self.end_requests();
        self.timers.stop();
        self.waits.notify_everyone();
    }

    fn on_notification(&self, notification: Notification) {
        match notification {
            Notification::Lock(notification) => self.on_lock_notification(notification),
            Notification::SagaDropped(saga, uncompensated) => {
                incident!(
                    self.problems,
                    Kind::DroppedSaga,
                    ?saga,
                    ?uncompensated,
                    "a saga was removed before its end"
                );
            }
            Notification::Saga(ready) => self.waits.notify_one(&Topic::Queue(ready.queue)),
            Notification::Keyspace(keyspace::Notification::Published(message)) => {
                self.channels.deliver(&message)
            }
            Notification::Keyspace(keyspace::Notification::Conflicted(keys)) => self.reserve(&keys),
            Notification::Keyspace(keyspace::Notification::Committed(keys)) => {
                self.shorten_reservations(&keys)
            }
            Notification::Keyspace(keyspace::Notification::ElementsAdded { key }) => {
                let readers = Topic::Key(key.clone(), Reader::Taker)..=Topic::Key(key, Reader::Observer);
                self.waits.notify_range(readers, WaitEvent::Changed);
            }
            Notification::Digest(StateDigest { version, index, digest }) => {
                let digest = Digest { index, scheme: version.into(), state: Some(digest), replies: None };
                self.report(Fact::Digest(digest));
            }
        }
    }

    fn on_lock_notification(&self, notification: LockNotification) {
        if let LockNotification::Expired { .. } = notification {
            self.view.lock().expired_sessions += 1;
        }

        #[deny(clippy::wildcard_enum_match_arm)]
        match notification {
            LockNotification::Granted { session, name, token } => {
                self.waits.notify_all(&Topic::Grant(session, Some(name)), WaitEvent::Granted(token));
            }
            LockNotification::TimedOut { session, name } => {
                self.waits.notify_all(&Topic::Grant(session, Some(name)), WaitEvent::TimedOut);
            }
            LockNotification::Cancelled { session, name } => {
                self.waits.notify_all(&Topic::Grant(session, Some(name)), WaitEvent::Changed);
            }
            LockNotification::Changed { name } => match name {
                Some(name) => self.waits.notify_all(&Topic::Holders(name), WaitEvent::Changed),
                None => self.waits.notify_range(Topic::all_holders(), WaitEvent::Changed),
            },
            LockNotification::Expired { session } | LockNotification::Closed { session } => {
                self.waits.notify_range(Topic::grants_of(session), WaitEvent::SessionEnded);
            }
            _ => {}
        }
    }

    /// Logs and counts the changes of the leader.
    fn on_raft_status(&self, status: Status) {
        let Some(leader) = status.leader else { return };

        let mut view = self.view.lock();
        let previous = view.leader.replace(leader);
        if previous != Some(leader) {
            tracing::info!(%leader, term = status.term.get(), "elected a leader");
            if previous.is_some() {
                view.leader_changes += 1;
            }
        }
    }
}
