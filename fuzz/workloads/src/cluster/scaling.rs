//! Hosts that share one list, as the pods of a set do. The list grows, shrinks, and grows again.

use super::application::Node;
use super::operator::LATEST_VERSION;
use super::path::Path;
use super::scenario::Scenario;
use super::workload::{Context, Site};
use quorate::cluster::{NodeState, Operation, Request};
use quorate::{Instant, NodeId};
use quorate_sim::{BrokenInvariant, ensure, node_id, node_index};
use std::time::Duration;

/// The time in which a restarted pod asks for an ID.
const REACTION_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scaling {
    stage: Stage,
    /// The last time at which the stage had not reached its members.
    unsettled_at: Instant,
    old_pods: Vec<NodeId>,
    new_pods: Vec<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// Only the new pods have the long list.
    Growing,
    /// All pods have the long list. The new pods, which have these IDs, are removed and keep restarting.
    Removing(Vec<NodeId>),
    /// The new pods are off, and the old pods have the short list.
    Shrunk,
    /// The new pods have returned with empty directories.
    Regrowing,
}

impl Site {
    /// Starts up to two hosts that have never run, with a list of all hosts. Returns the new hosts.
    pub(super) fn grow_by_list(&mut self, context: &mut Context) -> Vec<NodeId> {
        let is_new = |node: &NodeId| {
            let host = &self.hosts[node_index(*node)];
            host.is_free() && !host.is_dismissed && !host.has_moved
        };
        let pods: Vec<_> = (0..self.hosts.len()).map(node_id).filter(is_new).take(2).collect();

        for &pod in &pods {
            let host = self.host(pod);
            host.is_in_use = true;
            host.config.rejoins = false;
            host.config.node.version = LATEST_VERSION;
        }
        self.restart_with_list(&pods, &self.used_hosts(), context);
        pods
    }

    /// Returns false if no host is left to add.
    pub(super) fn begin_scaling(&mut self, now: Instant, context: &mut Context) -> bool {
        let old_pods = self.used_hosts();
        let new_pods = self.grow_by_list(context);
        if new_pods.is_empty() {
            return false;
        }

        self.scenario =
            Scenario::Scaling(Scaling { stage: Stage::Growing, unsettled_at: now, old_pods, new_pods });
        true
    }

    /// Takes the next step. Returns true after the last one.
    pub(super) fn continue_scaling(
        &mut self,
        mut scaling: Scaling,
        now: Instant,
        machines: &[(NodeId, &Node)],
        context: &mut Context,
    ) -> Result<bool, BrokenInvariant> {
        self.restart_rejected(&scaling.new_pods, context);
        if let Stage::Removing(ids) = &scaling.stage {
            for id in ids.iter().filter(|id| !self.roster.removed.contains_key(id)) {
                context.submit(scaling.old_pods[0], 0, Request::Operation(Operation::Remove(*id)));
            }
            let mut pod_ids = scaling.new_pods.iter().filter_map(|pod| self.host(*pod).directory.id());
            let new_id = pod_ids.find(|id| !ids.contains(id));
            ensure(new_id.is_none(), "a removed node stays out", || format!("a pod returns as {new_id:?}"))?;
        }

        let (members, wait) = match scaling.stage {
            Stage::Growing | Stage::Regrowing => (self.used_hosts(), Duration::ZERO),
            Stage::Removing(_) | Stage::Shrunk => (scaling.old_pods.clone(), REACTION_TIME),
        };
        if !are_only_members(&members, machines) {
            scaling.unsettled_at = now;
        } else if now.since(scaling.unsettled_at) >= wait {
            let Some(stage) = self.begin_next_stage(&scaling, context) else { return Ok(true) };
            scaling.stage = stage;
            scaling.unsettled_at = now;
        }

        self.scenario = Scenario::Scaling(scaling);
        Ok(false)
    }

    /// Returns `None` after the last stage, or if the limit allows no removal.
    fn begin_next_stage(&mut self, scaling: &Scaling, context: &mut Context) -> Option<Stage> {
        let Scaling { stage, old_pods, new_pods, .. } = scaling;
        match stage {
            Stage::Growing => {
                self.restart_with_list(old_pods, &self.used_hosts(), context);
                let ids: Option<_> = new_pods.iter().map(|pod| self.dismiss(*pod)).collect();
                ids.map(Stage::Removing)
            }
            Stage::Removing(_) => {
                self.switch_off(new_pods, context);
                self.restart_with_list(old_pods, old_pods, context);
                Some(Stage::Shrunk)
            }
            Stage::Shrunk => {
                for pod in new_pods {
                    self.empty(*pod, context);
                }
                Some(Stage::Regrowing)
            }
            Stage::Regrowing => {
                self.hit(Path::Scaled);
                None
            }
        }
    }

    /// Restarts the pods that have stopped.
    fn restart_rejected(&mut self, pods: &[NodeId], context: &mut Context) {
        for &pod in pods {
            let rejection = self.host(pod).rejection.take();
            if rejection.is_some() && !self.host(pod).is_lost {
                context.restart(pod, Duration::ZERO);
            }
        }
    }

    fn restart_with_list(&mut self, pods: &[NodeId], listed: &[NodeId], context: &mut Context) {
        let list: Vec<_> = listed.iter().map(|node| self.host(*node).config.node.address.clone()).collect();
        for &pod in pods {
            self.host(pod).config.list.clone_from(&list);
            context.restart(pod, Duration::ZERO);
        }
    }
}

/// Returns true if each of `hosts` serves, and sees as many active members and no others.
fn are_only_members(hosts: &[NodeId], machines: &[(NodeId, &Node)]) -> bool {
    let is_settled = |machine: &Node| {
        let states = machine.status().nodes.iter().map(|node| node.state);
        let states = states.filter(|state| *state != NodeState::Removed);
        machine.status().can_serve() && states.eq(hosts.iter().map(|_| NodeState::Active))
    };
    hosts.iter().all(|host| machines.iter().any(|(node, machine)| node == host && is_settled(machine)))
}
