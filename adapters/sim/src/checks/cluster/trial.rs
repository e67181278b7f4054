//! A last fault for a cluster that has settled. Without other faults, the machine has to react, and not only to
//! do no harm.

use super::application::Shape;
use super::host::Host;
use super::path::Path;
use super::workload::{Context, Site};
use crate::world::driver::node_index;
use crate::world::workload::{BrokenInvariant, ensure};
use quorate::cluster::{Cluster, DiskSpace, Fact, Loss, Problem, Removal, Request, Role, Start};
use quorate::{Instant, NodeId};
use std::time::Duration;

/// The time in which empty nodes would have begun a cluster.
const BOOTSTRAP_TIME: Duration = Duration::from_secs(2);
/// A node that has just started refuses peers that have moved for this long.
const START_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Trial {
    NotBegun,
    /// A voter is off until a spare has replaced it.
    Silence(NodeId),
    /// A host computes wrong digests until it has given up this ID. The members without a vote are off meanwhile.
    WrongState(NodeId, NodeId),
    /// Disks are almost full since this time. The nodes have to refuse data, or not.
    FullDisks(Instant, bool),
    /// A host is empty and waits, because only one member runs. Then all others are emptied too.
    Witness(NodeId),
    AllEmpty(Instant),
    /// The cluster has to settle again.
    Over,
}

impl<M: Shape> Site<M> {
    /// Draws a trial that suits a settled cluster. Returns false if there is none.
    pub(super) fn begin_trial(
        &mut self,
        now: Instant,
        machine: &Cluster<M>,
        context: &mut Context<M>,
    ) -> bool {
        let with_role = |role| {
            let rows = machine.status().nodes.iter().map(|node| &node.row);
            let rows = rows.filter(|row| row.role == role && row.removal.is_none());
            Vec::from_iter(rows.filter_map(|row| self.host_of(row.id)))
        };
        let (voters, spares, used) = (with_role(Role::Voter), with_role(Role::Spare), self.used_hosts());
        self.trial = Trial::Over;
        if voters.len() < 3 || used.iter().any(|node| !self.hosts[node_index(*node)].directory.is_intact()) {
            return false;
        }
        let victim = context.rng.choose(&voters);
        let Host { config, .. } = &self.hosts[node_index(victim)];
        let is_listed = |node: &NodeId| {
            let host = &self.hosts[node_index(*node)];
            !host.has_moved
                && matches!(&host.config.start, Start::Listed { nodes, .. } if nodes.len() == used.len())
        };
        self.trial = match context.rng.below(8) {
            _ if !spares.is_empty() && config.replace_after <= Duration::from_secs(3) => {
                self.switch_off(&[victim], context);
                Trial::Silence(victim)
            }
            0 | 1 => {
                self.switch_off(
                    &Vec::from_iter(used.into_iter().filter(|node| !voters.contains(node))),
                    context,
                );
                self.host(victim).directory.differs = true;
                Trial::WrongState(victim, self.host(victim).directory.id().unwrap_or_default())
            }
            2 | 3 => {
                let full: Vec<_> = used.into_iter().filter(|_| context.rng.below(2) == 0).collect();
                for node in &full {
                    context.submit(*node, 0, Request::Fact(Fact::DiskSpace(DiskSpace::default())));
                }
                let with_space = voters.iter().filter(|voter| !full.contains(voter)).count();
                Trial::FullDisks(now, 2 * with_space <= voters.len())
            }
            4 if used.iter().all(is_listed) => {
                let others: Vec<_> = used.into_iter().filter(|node| *node != victim).collect();
                self.limit.is_exceeded = true;
                self.switch_off(&others[1..], context);
                self.empty(victim, context);
                Trial::Witness(victim)
            }
            _ => return false,
        };
        self.hit(Path::Trial);
        true
    }

    /// Takes the next step of a trial. Returns what it waits for, or `None` at the end of the run.
    pub(super) fn continue_trial(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Cluster<M>)],
        context: &mut Context<M>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let is_over = match self.trial {
            Trial::NotBegun | Trial::Over => true,
            Trial::Silence(node) => {
                let id = self.hosts[node_index(node)].directory.id();
                id.and_then(|id| self.roster.removed.get(&id)) == Some(&Removal::Silent)
            }
            Trial::WrongState(node, id) => {
                self.submit_command(node, Default::default(), context);
                self.host(node).directory.id() != Some(id)
            }
            Trial::FullDisks(since, refuses) if now.since(since) > START_TIME + self.handshake_time() => {
                let wrong = machines.iter().find(|(_, machine)| machine.status().refuses_data != refuses);
                ensure(wrong.is_none(), "data are refused exactly while no majority has space", || {
                    format!("host {:?} does not say {refuses}", wrong.map(|(node, _)| node))
                })?;
                true
            }
            Trial::FullDisks(..) => false,
            Trial::Witness(witness) => {
                let mut problems =
                    machines.iter().filter(|(node, _)| *node == witness).map(|it| &it.1.status().problems);
                if problems.any(|problems| problems.contains(&Problem::AwaitsId(Loss::Empty))) {
                    let others = self.used_hosts().into_iter().filter(|node| *node != witness);
                    others.for_each(|node| self.empty(node, context));
                    self.trial = Trial::AllEmpty(now);
                }
                false
            }
            Trial::AllEmpty(since) if now.since(since) > BOOTSTRAP_TIME => return Ok(None),
            Trial::AllEmpty(_) => false,
        };
        if is_over {
            self.trial = Trial::Over;
            for node in self.used_hosts() {
                std::mem::take(&mut self.host(node).is_lost).then(|| context.restart(node, Duration::ZERO));
            }
        }
        Ok(Some(format!("the cluster does not react to {:?}", self.trial)))
    }

    fn switch_off(&mut self, nodes: &[NodeId], context: &mut Context<M>) {
        for &node in nodes {
            self.host(node).is_lost = true;
            context.restart(node, Duration::ZERO);
        }
    }

    /// Restarts a host with an empty directory.
    pub(super) fn empty(&mut self, node: NodeId, context: &mut Context<M>) {
        let host = self.host(node);
        (host.next_directory, host.is_lost) = (Some(Default::default()), false);
        context.restart(node, Duration::ZERO);
    }
}
