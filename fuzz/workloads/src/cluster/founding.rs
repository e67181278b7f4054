//! The first start. An operator runs `init` or `restore` on one listed host or on several, or has `init` in
//! each start script. Some hosts have run alone before they get the list. Disks and hosts fail meanwhile.

use super::application::Node;
use super::host::Directory;
use super::operator::{LATEST_VERSION, Mishap};
use super::path::Path;
use super::workload::{Context, Site};
use quorate::cluster::{Identity, IdentityFile, Problem, Stage};
use quorate::raft::{Content, Entry, MembershipChange};
use quorate::{Batch, ClusterId, Instant, NodeId};
use quorate_sim::{At, Check, Disk, ensure, node_index};
use std::collections::BTreeSet;
use std::time::Duration;

/// The time after the faults in which the hosts meet, so that their advice agrees.
const ADVICE_TIME: Duration = Duration::from_secs(8);

/// What has happened before one cluster was established.
#[derive(Debug, Default)]
pub(super) struct Founding {
    /// Each start of an empty host runs `init`.
    has_script: bool,
    /// The number of disks that may still fail.
    failing_disks: u64,
    /// The clusters that began with data.
    restored: BTreeSet<ClusterId>,
    /// The members whose disks have failed.
    lost: BTreeSet<(ClusterId, NodeId)>,
    /// The members of clusters in which a second node was offered a vote.
    voters: BTreeSet<(ClusterId, NodeId)>,
    /// The first check after the faults. A stalled disk outlasts them, and keeps its host silent until then.
    first_check_at: Option<Instant>,
    /// The operator has followed the advice of a status. Once has to be enough.
    has_followed_advice: bool,
}

impl Site {
    /// Draws how the operator starts the hosts of a new cluster.
    pub(super) fn plan_founding(&mut self, first: &[NodeId]) {
        self.founding.failing_disks = self.rng.choose(&[0, 0, 1, 2]);
        self.founding.has_script = self.rng.below(4) == 0;

        for _ in 0..self.rng.choose(&[1, 1, 1, 2, 5]) {
            let node = self.rng.choose(first);
            let stages = [Stage::Initialized, Stage::Initialized, Stage::Restored, Stage::Established];
            let stage = self.rng.choose(&stages);
            self.found(node, stage);
        }
    }

    /// Gives a host the directory of a new cluster for its next start.
    pub(super) fn initialize(&mut self, node: NodeId) {
        self.found(node, Stage::Initialized);
    }

    fn found(&mut self, node: NodeId, stage: Stage) {
        let cluster = ClusterId::new(self.rng.next_u64());
        let id = NodeId::new(1);
        self.given_ids.insert((cluster, id));
        self.founding.restored.extend((stage != Stage::Initialized).then_some(cluster));
        if stage == Stage::Established {
            self.hit(Path::RanAlone);
        }

        let host = self.host(node);
        let founders = [(id, host.config.node.address.clone())].into();
        let identity = Identity { stage, ..Identity::first(cluster, id, &founders, LATEST_VERSION - 1) };
        let file = Some(IdentityFile::Member(identity));
        host.next_directory = Some((Directory { file, ..Directory::default() }, Disk::default()));
    }

    /// Lets a host fail for long, or lose its disk.
    pub(super) fn disturb_founding(&mut self, context: &mut Context) {
        let node = self.any_host(context);
        match context.rng.below(4) {
            _ if self.cluster.is_some() => {}
            0 => context.restart(node, Duration::from_secs(6)),
            1 | 2 if self.founding.failing_disks > 0 => {
                self.founding.failing_disks -= 1;
                self.host(node).mishap = Some(Mishap::Emptied);
                let down = Duration::from_millis(context.rng.choose(&[1, 1500]));
                context.restart(node, down);
            }
            _ => {}
        }
    }

    /// Replaces the disk of a host if that has failed, and runs its start script.
    pub(super) fn prepare_founding(&mut self, node: NodeId, disk: &mut Disk) {
        let host = &mut self.hosts[node_index(node)];
        if self.cluster.is_some() || !host.is_in_use {
            return;
        }

        if host.mishap.take().is_some() {
            let next = host.next_directory.take().map(|(directory, _)| directory);
            let file =
                host.new_file.take().map(|file| Directory { file: Some(file), ..Directory::default() });
            let directories = [next, file, Some(std::mem::take(&mut host.directory))].into_iter().flatten();
            self.founding.lost.extend(directories.filter_map(|it| it.cluster().zip(it.id())));
            *disk = Disk::default();
            self.hit(Path::DiskLostInBootstrap);
            self.check_founding_limit();
        }

        // A driver restarts its node without the script.
        let host = &self.hosts[node_index(node)];
        let is_empty = host.directory.id().is_none() && host.next_directory.is_none();
        if self.founding.has_script && is_empty && host.new_file.is_none() {
            self.initialize(node);
        }
    }

    /// Notes the votes in the entries that a host appends to the log of either group.
    pub(super) fn note_votes<C: quorate::Command>(&mut self, at: At, entries: &Batch<'_, Entry<C>>) {
        let Some(cluster) = self.host(at.node).directory.cluster() else { return };
        if self.cluster.is_some() {
            return;
        }

        entries.for_each(|entry| {
            if let Content::Membership(change) = entry.content
                && let MembershipChange::AddVoter(id) = change.get()
            {
                self.founding.voters.extend([(cluster, NodeId::new(1)), (cluster, id)]);
            }
        });
        self.check_founding_limit();
    }

    /// A lost voter may be one of two, or the founder, which a joint configuration needs.
    fn check_founding_limit(&mut self) {
        self.limit.is_exceeded |= !self.founding.lost.is_disjoint(&self.founding.voters);
    }

    /// Returns true if a host belongs to a cluster that is not established.
    pub(super) fn is_rival(&self, node: NodeId) -> bool {
        let directory = &self.hosts[node_index(node)].directory;
        !directory.is_foreign && directory.cluster().is_some_and(|own| Some(own) != self.cluster)
    }

    /// Returns true if the checks of the established cluster do not apply to a host.
    pub(super) fn is_outside(&self, node: NodeId) -> bool {
        self.hosts[node_index(node)].directory.is_foreign || self.is_rival(node)
    }

    /// Returns true until one cluster is established, and no host belongs to another.
    pub(super) fn is_founding(&self) -> bool {
        self.cluster.is_none() && !self.is_fixed
            || self.used_hosts().into_iter().any(|node| self.is_rival(node))
    }

    /// Checks a cluster that no longer waits for its list.
    pub(super) fn on_established(&mut self, at: At, cluster: ClusterId) -> Check {
        if let Some(first) = self.cluster {
            return ensure(first == cluster, "at most one cluster serves", || {
                format!("host {} serves in {cluster:?}, after {first:?}", at.node)
            });
        }

        self.cluster = Some(cluster);
        for (_, id) in self.founding.lost.iter().filter(|(of, _)| *of == cluster) {
            self.limit.lose(*id);
        }

        let members = self.hosts.iter().filter(|host| host.directory.cluster() == Some(cluster)).count();
        let listed = self.host(at.node).config.list.len();
        let lost = self.founding.lost.iter().filter(|(of, _)| *of == cluster).count();
        ensure(2 * (members + lost) > listed, "a cluster serves only with a majority of its list", || {
            format!("host {} serves with {members} of {listed} hosts", at.node)
        })
    }

    /// Takes the way out that a status names. Only several clusters with data need one, and a lost founder.
    pub(super) fn follow_advice(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Node)],
        context: &mut Context,
    ) -> Check {
        let first_check_at = *self.founding.first_check_at.get_or_insert(now);
        let elapsed = now.since(first_check_at);
        if elapsed < ADVICE_TIME || self.founding.has_followed_advice || self.limit.is_exceeded {
            return Ok(());
        }

        let problems = Vec::from_iter(machines.iter().flat_map(|(_, machine)| &machine.status().problems));
        let has_lost_founder = self.founding.lost.iter().any(|(_, id)| id.get() == 1);
        let rivals = problems.iter().find_map(|problem| match problem {
            Problem::SeveralClusters { rivals, .. } => Some(rivals),
            _ => None,
        });

        if has_lost_founder && self.cluster.is_none() && self.awaits_founder(&problems) {
            self.hit(Path::FoundedAgain);
            self.founding.has_script = false;
            let hosts = self.used_hosts();
            hosts.iter().for_each(|node| self.empty(*node, context));
            self.found(hosts[0], Stage::Restored);
        } else if let Some(rivals) = rivals.filter(|_| self.has_restored_rival()) {
            self.hit(Path::AdviceFollowed);
            self.founding.has_script = false;
            for node in self.used_hosts() {
                if rivals.contains(&self.host(node).config.node.address) {
                    ensure(self.is_rival(node), "advice costs no data", || format!("{problems:?}"))?;
                    self.empty(node, context);
                }
            }
        } else {
            return Ok(());
        }
        self.founding.has_followed_advice = true;
        Ok(())
    }

    fn awaits_founder(&self, problems: &[&Problem]) -> bool {
        let without_cluster = problems.iter().filter(|problem| ***problem == Problem::NoCluster).count();
        without_cluster == self.used_hosts().len() || problems.contains(&&Problem::LostFounder)
    }

    fn has_restored_rival(&self) -> bool {
        let rivals = self.used_hosts().into_iter().filter(|node| self.is_rival(*node));
        let mut clusters = rivals.filter_map(|node| self.hosts[node_index(node)].directory.cluster());
        clusters.any(|cluster| self.founding.restored.contains(&cluster))
    }
}
