//! Helpers for the workloads of replicated applications.

mod base;
mod groups;
mod modelled;
mod reference;
mod sessions;
mod time;

pub use base::Checked;
pub(crate) use base::{Base, Liveness, ReplicatedClients, repeat_timer, start_timers};
pub(crate) use groups::Group;
pub(crate) use modelled::{ModelledClients, Node, NodeSpace, Replicas};
pub(crate) use reference::{Model, Reference, agree};
pub(crate) use time::{Stamp, fastest_micros};

use crate::checks::raft::History;
use crate::cluster::vary_snapshots;
use quorate::multi_raft::WithGroup;
use quorate::raft::{CommitPropagation, Config, Message, Record, Status};
use quorate::replicated::Settings;
use quorate::{GroupId, NodeId, Rng, Space};
use quorate_sim::{At, BrokenInvariant, Check};
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Random settings. All nodes get the same.
pub(crate) fn random_settings<S: Space>(config: Config<S>, rng: &mut Rng) -> Settings<S> {
    let mut settings = Settings::with_raft(config);
    settings.request_timeout = Duration::from_millis(500 + rng.below(2_000) * (1 + rng.below(3)));
    let millis = 50 + rng.below(1_000);
    settings.tick_interval = Duration::from_millis(millis);
    if millis.is_multiple_of(5) {
        // As on a board, which spares its flash and loses many messages.
        settings.tick_interval = Duration::from_secs(120);
        settings.forward_timeout = Some(Duration::from_millis(20 + millis / 10));
    }
    settings.snapshot_entries = 4 + rng.below(40) as usize;
    vary_snapshots(settings, rng)
}

/// Random limits for the log and its messages. In half of the runs a few entries fill a message, a record and
/// the window of a follower, and some more may fill the log.
pub(crate) fn random_limits<S: Space>(mut config: Config<S>, rng: &mut Rng) -> Config<S> {
    if rng.below(2) == 0 {
        config.append_bytes = 400 + rng.below(400) as usize;
        config.inflight_bytes = 100 + rng.below(2_000);
        config.record_bytes = config.append_bytes + rng.below(200) as usize;
        if rng.below(2) == 0 {
            config.window_bytes = config.append_bytes as u64 * (3 + rng.below(4));
        }
    }
    if rng.below(4) == 0 {
        config.commit_propagation = CommitPropagation::Piggybacked;
    }
    config
}

/// Random settings for the elections of a node. A deposed leader that checks its quorum seldom or never goes
/// on leading its followers beside the new one. Half of the runs keep the settings that ship.
pub(crate) fn random_elections<S: Space>(config: Config<S>, rng: &mut Rng) -> Config<S> {
    if rng.below(2) == 0 {
        return config;
    }
    let is_slow = rng.below(4) == 0 && (rng.next() >> (config.id.get() % 64)).is_multiple_of(2);
    Config {
        election_timeout: Duration::from_millis((250 + rng.below(100)) * if is_slow { 3 } else { 1 }),
        heartbeat_interval: Duration::from_millis(40 + rng.below(40)),
        pre_vote: rng.below(8) > 0,
        check_quorum: rng.below(3) > 0,
        ..config
    }
}

/// One history per Raft group, for groups that share the log of a node.
#[derive(Debug, Default)]
pub(crate) struct GroupHistories {
    /// Indexed by group ID.
    groups: Vec<History>,
    /// Groups of the records that are not durable, by node.
    unsynced: BTreeMap<NodeId, VecDeque<GroupId>>,
    /// The group whose leader faults hit: the last one with a critical moment.
    target: usize,
}

impl GroupHistories {
    pub(crate) fn of(all: impl IntoIterator<Item = History>) -> Self {
        Self { groups: all.into_iter().collect(), unsynced: BTreeMap::new(), target: 0 }
    }

    pub(crate) fn group(&mut self, group: GroupId) -> &mut History {
        &mut self.groups[group.get() as usize]
    }

    /// The latest leader of the group that had the last critical moment.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.groups.get(self.target).and_then(History::leader)
    }

    /// Returns a node that has passed a critical moment in any group.
    pub(crate) fn take_critical_node(&mut self) -> Option<NodeId> {
        let mut groups = self.groups.iter_mut().enumerate();
        let (group, node) =
            groups.find_map(|(group, history)| Some((group, history.take_critical_node()?)))?;
        self.target = group;
        Some(node)
    }

    /// Returns whether the message reveals a new leader of the group, other than its first.
    pub(crate) fn on_sent<C: Serialize>(
        &mut self,
        at: At,
        to: NodeId,
        group: GroupId,
        message: &Message<'_, C>,
    ) -> Result<bool, BrokenInvariant> {
        let history = self.group(group);
        let leaders = history.leader_count();
        history.on_sent(at, to, message)?;
        Ok(history.leader_count() > leaders.max(1))
    }

    pub(crate) fn on_record<C: Serialize>(&mut self, at: At, record: &WithGroup<Record<'_, C>>) -> Check {
        self.unsynced.entry(at.node).or_default().push_back(record.group);
        self.group(record.group).on_record(at, &record.inner)
    }

    pub(crate) fn on_durable(&mut self, at: At, count: usize) -> Check {
        for _ in 0..count {
            let group = self.unsynced.entry(at.node).or_default().pop_front();
            let group =
                group.ok_or_else(|| BrokenInvariant::new("only written records become durable", at.node))?;
            self.group(group).on_durable(at, 1)?;
        }
        Ok(())
    }

    pub(crate) fn on_crash(&mut self, at: At) {
        self.unsynced.remove(&at.node);
        self.groups.iter_mut().for_each(|history| history.on_crash(at));
    }

    pub(crate) fn on_restored(&mut self, at: At, groups: impl Iterator<Item = (GroupId, Status)>) -> Check {
        let mut groups = groups;
        groups.try_for_each(|(group, status)| self.group(group).on_restored(at, &status))
    }
}
