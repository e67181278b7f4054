//! Passes the events of a machine on to the tasks that wait for them.

use super::machine::MachineEvent;
use super::waits::{Reader, Topic, WaitEvent};
use super::{Node, Unavailable};
use quorate::cluster::{self, Digest, Fact};
use quorate::lock_service::Notification as LockNotification;
use quorate::raft::Status;
use quorate::transaction::{Event, Ticket};
use quorate::{ClusterId, GroupId, Index, NodeId, replicated};
use quorate_kv::digest::StateDigest;
use quorate_kv::keyspace;
use quorate_kv::numbering::Numbering;
use quorate_kv::service::Notification;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What the events have shown so far.
#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) status: Arc<cluster::Status>,
    standing: Standing,
    /// The latest leader of each group.
    leaders: BTreeMap<GroupId, NodeId>,
    pub(crate) leader_changes: u64,
    pub(crate) expired_sessions: u64,
    /// The numbering of the cluster, once this node is a member.
    pub(super) numbering: Numbering,
    /// About the highest index that the log of a group has reached.
    pub(super) last_index: Option<Index>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    WithoutId,
    Member(ClusterId, NodeId),
    /// The node has stopped, or given up its data. No client of it sees the state go back.
    Ended,
}

impl View {
    pub(crate) const fn id(&self) -> Result<NodeId, Unavailable> {
        match self.standing {
            Standing::WithoutId => Err(Unavailable::NotMember),
            Standing::Member(_, id) => Ok(id),
            Standing::Ended => Err(Unavailable::Stopped),
        }
    }

    /// Returns true if the machine takes commands of this version.
    pub(super) fn accepts(&self, version: u8) -> bool {
        self.id().is_ok() && version <= self.status.version
    }
}

impl Node {
    pub(crate) fn on_event(&self, event: MachineEvent<'_>) {
        match event {
            Event::Ended { ticket, outcome } => self.on_outcome(ticket, outcome),
            Event::Notification { group, notification } => self.on_notification(group, notification),
            Event::HeuristicMixed { group, tx, is_replayed: true, .. } => {
                tracing::info!(%tx, %group, "the log has a heuristic mixed outcome from before this start");
            }
            Event::HeuristicMixed { group, tx, heuristic_commit, is_replayed: false } => {
                let (forced, decided) =
                    if heuristic_commit { ("commit", "abort") } else { ("abort", "commit") };
                tracing::error!(
                    code = "Q403", %tx, %group, forced, decided,
                    "heuristic mixed outcome: a transaction takes effect in part"
                );
            }
            Event::Group(event) => match event.inner {
                // The entries that a snapshot covers are not applied, so their notifications are missing.
                replicated::Event::SnapshotLoaded { .. } => self.waits.notify_everyone(),
                replicated::Event::Status(status) => self.on_group_status(event.group, status),
                replicated::Event::RequestCompleted { .. }
                | replicated::Event::Notification(_)
                | replicated::Event::SnapshotRefused(_)
                | replicated::Event::WriteSnapshot { .. }
                | replicated::Event::LoadSnapshot { .. }
                | replicated::Event::ReadSnapshot { .. }
                | replicated::Event::ReadEntries { .. }
                | replicated::Event::FillAbandoned(_) => {}
            },
        }
    }

    pub(crate) fn on_cluster_event<E>(&self, event: &cluster::Event<'_, E, Ticket>) {
        match event {
            cluster::Event::Status(status) => self.on_status(status),
            cluster::Event::Completed(ticket, result) => self.on_operated(*ticket, result),
            // The next machine has no ID, or another one.
            cluster::Event::Stopped(_) => self.on_status(&cluster::Status::default()),
            cluster::Event::Machine(_)
            | cluster::Event::Table(_)
            | cluster::Event::Dial(_)
            | cluster::Event::Identity(_)
            | cluster::Event::Problem(_) => {}
        }
    }

    pub(crate) fn on_status(&self, status: &cluster::Status) {
        let standing = match status.member {
            None => Standing::WithoutId,
            Some((cluster, id)) if status.groups == self.placement.count() => Standing::Member(cluster, id),
            Some(_) => Standing::Ended,
        };
        let mut view = self.view.lock();
        match (view.status.refuses_data, status.refuses_data) {
            (false, true) => {
                tracing::warn!(code = "Q202", "writes that add data are refused: disks are almost full")
            }
            (true, false) => tracing::info!("writes that add data are accepted again"),
            (true, true) | (false, false) => {}
        }
        view.status = Arc::new(status.clone());
        if view.standing == Standing::WithoutId {
            view.standing = standing;
            view.numbering = status.member.map(|(cluster, _)| Numbering::of(cluster)).unwrap_or_default();
        }
        let has_ended = view.standing != standing || standing == Standing::Ended;
        drop(view);
        if has_ended { self.end() } else { self.waits.notify_all(&Topic::Cluster, WaitEvent::Changed) }
    }

    /// Fails all requests and ends all waits, now and later.
    pub(crate) fn end(&self) {
        self.view.lock().standing = Standing::Ended;
        self.end_requests();
        self.timers.stop();
        self.waits.notify_everyone();
    }

    fn on_notification(&self, group: GroupId, notification: Notification) {
        match notification {
            Notification::Lock(notification) => self.on_lock_notification(group, notification),
            Notification::SagaDropped(saga, uncompensated) => {
                tracing::warn!(code = "Q410", ?saga, ?uncompensated, "a saga was removed before its end");
            }
            Notification::Saga(ready) => self.waits.notify_one(&Topic::Queue(ready.queue)),
            Notification::Keyspace(keyspace::Notification::Published(message)) => {
                self.channels.deliver(&message)
            }
            Notification::Keyspace(keyspace::Notification::Conflicted(keys)) => self.reserve(&keys),
            Notification::Keyspace(keyspace::Notification::Committed(keys)) => self.end_reservations(&keys),
            Notification::Keyspace(keyspace::Notification::ElementsAdded { key }) => {
                let readers = Topic::Key(key.clone(), Reader::Taker)..=Topic::Key(key, Reader::Observer);
                self.waits.notify_range(readers, WaitEvent::Changed);
            }
            Notification::Digest(StateDigest { version, index, digest }) => {
                let digest = Digest { group, index, scheme: version, state: Some(digest), replies: None };
                self.report(Fact::Digest(digest));
            }
        }
    }

    fn on_lock_notification(&self, group: GroupId, notification: LockNotification) {
        if let LockNotification::Expired { .. } = notification {
            self.view.lock().expired_sessions += 1;
        }
        let (session, name, event) = match notification {
            LockNotification::Granted { session, name, token } => (session, name, WaitEvent::Granted(token)),
            LockNotification::TimedOut { session, name } => (session, name, WaitEvent::TimedOut),
            LockNotification::Cancelled { session, name } => (session, name, WaitEvent::Changed),
            LockNotification::Changed { name: Some(name) } => {
                return self.waits.notify_all(&Topic::Holders(name), WaitEvent::Changed);
            }
            LockNotification::Changed { name: None } => {
                return self.waits.notify_range(Topic::all_holders(), WaitEvent::Changed);
            }
            LockNotification::Expired { session } | LockNotification::Closed { session } => {
                return self.waits.notify_range(Topic::grants_of(group, session), WaitEvent::SessionEnded);
            }
        };
        self.waits.notify_all(&Topic::Grant(group, session, Some(name)), event);
    }

    fn on_group_status(&self, group: GroupId, status: Status) {
        let Some(leader) = status.leader else { return };
        let mut view = self.view.lock();
        let previous = view.leaders.insert(group, leader);
        if previous != Some(leader) {
            tracing::info!(%group, %leader, term = status.term.get(), "elected a leader");
            view.leader_changes += u64::from(previous.is_some());
        }
    }
}
