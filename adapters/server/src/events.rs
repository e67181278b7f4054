//! Events of a node that are not the reply to a request.

use crate::channels::Channels;
use crate::machine::MachineEvent;
use crate::placement::{GROUPS, group_index};
use crate::sagas::ReadyQueues;
use crate::waiters::Waiters;
use quorate::cluster::Digest;
use quorate::raft::Status;
use quorate::transaction::Event;
use quorate::{GroupId, NodeId, lock_service, replicated};
use quorate_kv::digest::StateDigest;
use quorate_kv::service::Notification;
use quorate_tokio::Counter;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Passes events on to those who wait for them. Logs and counts the others.
pub(crate) struct EventHandler {
    pub(crate) listeners: Arc<Listeners>,
    pub(crate) digests: mpsc::Sender<Digest>,
    /// The latest leader of each group.
    pub(crate) leaders: BTreeMap<GroupId, NodeId>,
}

/// The clients of a node that wait for events, and the numbers of events since its start.
#[derive(Debug)]
pub(crate) struct Listeners {
    /// Indexed by group, for any number of groups: a node without data does not know it.
    pub(crate) waiters: Vec<Arc<Waiters>>,
    pub(crate) ready_queues: Arc<ReadyQueues>,
    pub(crate) channels: Arc<Channels>,
    pub(crate) leader_changes: Counter,
    pub(crate) expired_sessions: Counter,
}

impl Default for Listeners {
    fn default() -> Self {
        let (ready_queues, channels, leader_changes, expired_sessions) = Default::default();
        let waiters = (0..GROUPS).map(|_| Arc::default()).collect();
        Self { waiters, ready_queues, channels, leader_changes, expired_sessions }
    }
}

impl EventHandler {
    pub(crate) fn handle(&mut self, event: MachineEvent<'_>) {
        match event {
            Event::Notification { group, notification: Notification::Lock(notification) } => {
                if let lock_service::Notification::Expired { .. } = notification {
                    self.listeners.expired_sessions.add(1);
                }
                self.waiters(group).into_iter().for_each(|waiters| waiters.notify(&notification));
            }
            Event::Notification { notification: Notification::Saga(ready), .. } => {
                self.listeners.ready_queues.notify(&ready.queue);
            }
            Event::Notification { notification: Notification::Keyspace(notification), .. } => {
                self.listeners.channels.notify(&notification);
            }
            Event::Notification {
                group,
                notification: Notification::Digest(StateDigest { version, index, digest }),
            } => {
                // A comparison may be skipped.
                let _ = self.digests.try_send(Digest { group, index, scheme: version, hash: digest });
            }
            Event::HeuristicMixed { group, tx, heuristic_commit } => {
                let (forced, decided) =
                    if heuristic_commit { ("commit", "abort") } else { ("abort", "commit") };
                tracing::error!(code = "Q403", %tx, %group, forced, decided, "heuristic mixed outcome: a transaction takes effect in part");
            }
            Event::Group(event) => match event.inner {
                replicated::Event::SnapshotLoaded { .. } => {
                    self.waiters(event.group).into_iter().for_each(|waiters| waiters.recheck_all());
                }
                replicated::Event::Status(status) => self.on_status(event.group, status),
                replicated::Event::RequestCompleted { .. }
                | replicated::Event::Notification(_)
                | replicated::Event::SnapshotRefused(_)
                | replicated::Event::WriteSnapshot { .. }
                | replicated::Event::LoadSnapshot { .. }
                | replicated::Event::ReadSnapshot { .. } => {}
            },
            Event::Ended { .. } => {}
        }
    }

    fn on_status(&mut self, group: GroupId, status: Status) {
        let Some(leader) = status.leader else { return };
        let previous = self.leaders.insert(group, leader);
        if previous != Some(leader) {
            tracing::info!(%group, %leader, term = status.term.get(), "elected a leader");
            self.listeners.leader_changes.add(usize::from(previous.is_some()));
        }
    }

    fn waiters(&self, group: GroupId) -> Option<&Waiters> {
        self.listeners.waiters.get(group_index(group)).map(|waiters| &**waiters)
    }
}
