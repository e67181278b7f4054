//! An operator who runs `init` on one listed host or on several, and again after the loss of a disk. Some
//! hosts have run alone before they get the list.

use super::application::Node;
use super::host::Directory;
use super::operator::LATEST_VERSION;
use super::path::Path;
use super::workload::{Context, Site};
use quorate::cluster::{Identity, IdentityFile, Problem, Stage};
use quorate::{ClusterId, NodeId};
use quorate_sim::{At, Check, Disk, ensure, node_index};
use std::time::Duration;

/// The time after the faults in which the hosts meet, so that their advice agrees.
const ADVICE_TIME: Duration = Duration::from_secs(5);

impl Site {
    /// Gives a host the directory of a new cluster for its next start.
    pub(super) fn initialize(&mut self, node: NodeId) {
        self.found(node, Stage::Initialized);
    }

    /// Gives a host the directory of a node that has served without a list.
    pub(super) fn run_alone(&mut self, node: NodeId) {
        self.hit(Path::RanAlone);
        self.found(node, Stage::Established);
    }

    fn found(&mut self, node: NodeId, stage: Stage) {
        let cluster = ClusterId::new(self.rng.next_u64());
        let id = NodeId::new(1);
        self.given_ids.insert((cluster, id));

        let host = self.host(node);
        let founders = [(id, host.config.node.address.clone())].into();
        let identity = Identity { stage, ..Identity::first(cluster, id, &founders, LATEST_VERSION - 1) };
        let file = Some(IdentityFile::Member(identity));
        host.next_directory = Some((Directory { file, ..Directory::default() }, Disk::default()));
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
        self.used_hosts().into_iter().any(|node| self.is_rival(node))
    }

    /// Checks a cluster that no longer waits for its list.
    pub(super) fn on_established(&mut self, at: At, cluster: ClusterId) -> Check {
        if let Some(first) = self.cluster {
            return ensure(first == cluster, "at most one cluster serves", || {
                format!("host {} serves in {cluster:?}, after {first:?}", at.node)
            });
        }

        self.cluster = Some(cluster);
        let members = self.hosts.iter().filter(|host| host.directory.cluster() == Some(cluster)).count();
        let listed = self.host(at.node).config.list.len();
        ensure(2 * members > listed, "a cluster serves only with a majority of its list", || {
            format!("host {} serves with {members} of {listed} hosts", at.node)
        })
    }

    /// Empties the directories that a status names.
    pub(super) fn follow_advice(
        &mut self,
        waited: Duration,
        machines: &[(NodeId, &Node)],
        context: &mut Context,
    ) -> Check {
        let mut problems = machines.iter().flat_map(|(_, machine)| &machine.status().problems);
        let advice = problems.find(|problem| matches!(problem, Problem::SeveralClusters { .. }));
        let Some(Problem::SeveralClusters { rivals, .. }) = advice else { return Ok(()) };
        if waited < ADVICE_TIME || self.has_followed_advice {
            return Ok(());
        }

        self.has_followed_advice = true;
        self.hit(Path::AdviceFollowed);
        for node in self.used_hosts() {
            if rivals.contains(&self.host(node).config.node.address) {
                ensure(self.is_rival(node), "advice costs no data", || format!("{advice:?}"))?;
                self.empty(node, context);
            }
        }
        Ok(())
    }
}
