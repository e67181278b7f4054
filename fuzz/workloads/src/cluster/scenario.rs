//! A last fault for a cluster that has settled. Without other faults, the machine has to react, and not only
//! to do no harm.

use super::application::Node;
use super::host::{Host, Skew};
use super::operator::Mishap;
use super::path::Path;
use super::scaling::Scaling;
use super::workload::{Context, Site};
use quorate::cluster::{DiskSpace, Fact, NodeState, Operation, Problem, Removal, Request, Role};
use quorate::{Instant, NodeId};
use quorate_sim::{At, BrokenInvariant, ensure, node_index};
use std::collections::BTreeMap;
use std::time::Duration;

/// The time in which empty nodes would have bootstrapped a cluster.
const BOOTSTRAP_TIME: Duration = Duration::from_secs(2);
/// A node that has just started refuses peers that have moved for this long.
const START_TIME: Duration = Duration::from_secs(2);
/// Links stay cut, and copies run, for longer than a node takes to act on what it misses or hears.
const FAULT_TIME: Duration = Duration::from_secs(7);
/// No scenario begins later after the faults, because the cluster has to settle again.
const LATEST_BEGIN: Duration = Duration::from_secs(35);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    NotBegun,
    /// A voter is off until a spare has replaced it.
    Silence(NodeId),
    /// The same, until the table's leader proposes that. The leader is cut off then, and the voter returns.
    LateReturn(NodeId),
    /// A voter with this ID is cut off until it has been removed.
    Absence(NodeId, NodeId),
    /// The disk of a voter is copied. The copy then starts at another address, while the other host restarts
    /// and hears only the copy for a moment.
    Duplicate(NodeId, NodeId),
    /// A drill runs at the addresses of the originals. The copy of this voter then returns during a power
    /// cut.
    Accusation(NodeId),
    /// Links stay cut until the first time, and copies run until the second one.
    Until(Instant, Instant),
    /// These hosts compute wrong digests until the first one has noticed. The members without a vote are off
    /// meanwhile.
    WrongStates(NodeId, BTreeMap<NodeId, Skew>),
    /// Disks are almost full since this time. The nodes have to refuse data, or not.
    FullDisks(Instant, bool),
    /// A script has run `init` for this host after the loss of its disk, which had this ID.
    Initialized(NodeId, NodeId),
    /// All directories are empty since this time.
    AllEmpty(Instant),
    /// Hosts are added, removed and added again by changes of one list.
    Scaling(Scaling),
    /// The cluster is idle since this time. Then this voter restarts, and reaches no peer.
    Idle(NodeId, Instant),
    Alone(NodeId, Instant),
    /// The cluster has to settle again.
    Over,
}

/// The links that a scenario cuts, in both directions.
#[derive(Debug, Default)]
pub(super) struct Cut {
    links: Vec<[NodeId; 2]>,
    ended_at: Option<Instant>,
}

impl Cut {
    pub(super) fn intact_since(&self, from: NodeId, to: NodeId) -> Option<Instant> {
        let is_cut = self.links.contains(&[from, to]) || self.links.contains(&[to, from]);
        if is_cut { self.ended_at } else { Some(Instant::default()) }
    }
}

impl Site {
    /// Draws a scenario that suits a settled cluster. Returns false if there is none.
    pub(super) fn begin_scenario(&mut self, now: Instant, machine: &Node, context: &mut Context) -> bool {
        let with_role = |role| {
            let rows = machine.status().nodes.iter().map(|node| &node.row);
            let rows = rows.filter(|row| row.role == role && row.removal.is_none());
            Vec::from_iter(rows.filter_map(|row| self.host_of(row.id)))
        };
        let (voters, spares, used) = (with_role(Role::Voter), with_role(Role::Spare), self.used_hosts());
        self.scenario = Scenario::Over;
        let is_late = self.healed_at.is_some_and(|at| now.since(at) > LATEST_BEGIN);
        let is_intact = |node: &NodeId| self.hosts[node_index(*node)].directory.is_intact();
        if is_late || !used.iter().all(is_intact) {
            return false;
        }
        // Scaling takes longer than the other scenarios.
        let is_early = self.healed_at.is_some_and(|at| now.since(at) < LATEST_BEGIN / 2);
        let should_scale = is_early && !self.has_spares && (voters.len() < 3 || context.rng.below(4) == 0);
        if should_scale {
            return self.begin_scaling(now, context);
        }
        if voters.len() < 3 {
            return false;
        }
        let victim = context.rng.choose(&voters);
        let others: Vec<_> = used.iter().copied().filter(|node| *node != victim).collect();
        let Host { config, .. } = &self.hosts[node_index(victim)];
        let (replaces_soon, rejoins) = (config.replace_after < FAULT_TIME, config.rejoins);
        self.scenario = match context.rng.below(12) {
            0..=2 if replaces_soon && !spares.is_empty() => {
                self.cut.links.push([self.table_leader, victim]);
                Scenario::Until(now.after(FAULT_TIME), now.after(FAULT_TIME))
            }
            draw if replaces_soon && !spares.is_empty() => {
                self.switch_off(&[victim], context);
                if draw < 6 { Scenario::Silence(victim) } else { Scenario::LateReturn(victim) }
            }
            8..=11 if rejoins => {
                let Some(id) = self.dismiss(victim) else { return false };
                self.isolate(victim);
                Scenario::Absence(victim, id)
            }
            5 => {
                self.host(victim).backup = None;
                context.copy_disk(victim);
                Scenario::Duplicate(victim, context.rng.choose(&others))
            }
            6 => {
                self.begin_drill(context);
                self.drill.is_in_place = true;
                Scenario::Accusation(victim)
            }
            7 | 8 if replaces_soon && !self.has_spares && self.hosts.iter().any(Host::is_free) => {
                self.grow(Role::Spare, None, context);
                Scenario::NotBegun
            }
            0 | 1 => {
                self.switch_off(
                    &Vec::from_iter(used.into_iter().filter(|node| !voters.contains(node))),
                    context,
                );
                let mut skews = BTreeMap::new();
                for voter in voters {
                    if voter == victim || context.rng.below(3) == 0 {
                        skews.insert(voter, context.rng.choose(&Skew::ALL));
                    }
                }
                Scenario::WrongStates(victim, skews)
            }
            2 | 3 => {
                let full: Vec<_> = used.into_iter().filter(|_| context.rng.below(2) == 0).collect();
                for node in &full {
                    context.submit(*node, 0, Request::Fact(Fact::DiskSpace(DiskSpace::default())));
                }
                let with_space = voters.iter().filter(|voter| !full.contains(voter)).count();
                Scenario::FullDisks(now, 2 * with_space <= voters.len())
            }
            4 => {
                self.limit.is_exceeded = true;
                for node in used {
                    self.empty(node, context);
                }
                Scenario::AllEmpty(now)
            }
            9 | 10 => Scenario::Idle(victim, now),
            _ => {
                let Some(id) = self.host(victim).directory.id() else { return false };
                self.limit.lose(id);
                self.host(victim).config.list = self.addresses();
                self.initialize(victim);
                context.restart(victim, Duration::ZERO);
                Scenario::Initialized(victim, id)
            }
        };
        self.hit(Path::Scenario);
        true
    }

    /// Takes the next step of a scenario. Returns what it waits for, or `None` at the end of the run.
    pub(super) fn continue_scenario(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Node)],
        context: &mut Context,
    ) -> Result<Option<String>, BrokenInvariant> {
        let is_over = match self.scenario {
            Scenario::NotBegun | Scenario::Over => true,
            Scenario::Silence(node) | Scenario::LateReturn(node) if self.cut.links.is_empty() => {
                let id = self.hosts[node_index(node)].directory.id();
                id.and_then(|id| self.roster.removed.get(&id)) == Some(&Removal::Silent)
            }
            Scenario::Silence(_) | Scenario::LateReturn(_) => {
                self.switch_on(context);
                self.scenario = Scenario::Until(now.after(FAULT_TIME / 2), now.after(FAULT_TIME));
                false
            }
            Scenario::Absence(node, id) => {
                let asked = Some(self.any_host(context)).filter(|asked| *asked != node);
                asked
                    .into_iter()
                    .for_each(|it| context.submit(it, 0, Request::Operation(Operation::Remove(id))));
                self.limit.is_removed(id)
            }
            Scenario::Duplicate(node, other) => {
                self.start_duplicate(node, now, context);
                context.restart(other, Duration::ZERO);
                self.isolate(other);
                self.scenario = Scenario::Until(now.after(START_TIME / 4), now.after(FAULT_TIME));
                false
            }
            Scenario::Accusation(node) => {
                self.host(node).mishap = Some(Mishap::DrilledCopy);
                self.used_hosts().into_iter().for_each(|node| context.restart(node, Duration::ZERO));
                self.scenario = Scenario::Until(now, now.after(2 * FAULT_TIME));
                false
            }
            Scenario::Until(reconnect_at, end) => {
                self.cut.ended_at = Some(reconnect_at).filter(|at| *at <= now);
                now >= end
            }
            Scenario::WrongStates(node, _) => {
                self.submit_command(node, context);
                let own = machines.iter().filter(|(other, _)| *other == node);
                let has_noticed = own.flat_map(|it| &it.1.status().problems).any(Problem::distrusts_state);
                if has_noticed && context.rng.below(2) == 0 {
                    for node in self.used_hosts() {
                        context.restart(node, Duration::ZERO);
                    }
                }
                has_noticed
            }
            Scenario::FullDisks(since, refuses) if now.since(since) > START_TIME + self.handshake_time() => {
                let wrong = machines.iter().find(|(_, machine)| machine.status().refuses_data != refuses);
                ensure(wrong.is_none(), "data are refused exactly while no majority has space", || {
                    format!("host {:?} does not say {refuses}", wrong.map(|(node, _)| node))
                })?;
                true
            }
            Scenario::FullDisks(..) => false,
            Scenario::Initialized(node, id) => self.host(node).directory.id() > Some(id),
            Scenario::AllEmpty(since) if now.since(since) > BOOTSTRAP_TIME => return Ok(None),
            Scenario::Scaling(ref scaling) => {
                self.continue_scaling(scaling.clone(), now, machines, context)?
            }
            Scenario::Idle(node, since) if now.since(since) > self.handshake_time() => {
                self.isolate(node);
                context.restart(node, START_TIME / 2);
                self.scenario = Scenario::Alone(node, now);
                false
            }
            Scenario::Alone(node, since) if now.since(since) > START_TIME => {
                let own = machines.iter().filter(|(other, _)| *other == node);
                let mut members = own.flat_map(|(_, machine)| &machine.status().nodes);
                let joining = members.find(|member| member.state == NodeState::Joining);
                ensure(joining.is_none(), "a restart shows no established member as joining", || {
                    format!("host {node} shows {joining:?}")
                })?;
                true
            }
            Scenario::AllEmpty(_) | Scenario::Idle(..) | Scenario::Alone(..) => false,
        };
        if is_over {
            self.scenario = Scenario::Over;
            self.cut.ended_at.get_or_insert(now);
            self.dismiss_visitors(context);
            self.switch_on(context);
        }
        Ok(Some(format!("the cluster does not react to {:?}", self.scenario)))
    }

    /// A host has appended a proposal that would remove a member.
    pub(super) fn on_threat(&mut self, at: At) {
        if matches!(self.scenario, Scenario::LateReturn(_)) {
            self.isolate(at.node);
        }
    }

    fn isolate(&mut self, node: NodeId) {
        self.cut.links = self.used_hosts().into_iter().map(|other| [node, other]).collect();
    }

    pub(super) fn switch_on(&mut self, context: &mut Context) {
        for node in self.used_hosts() {
            std::mem::take(&mut self.host(node).is_lost).then(|| context.restart(node, Duration::ZERO));
        }
    }

    pub(super) fn switch_off(&mut self, nodes: &[NodeId], context: &mut Context) {
        for &node in nodes {
            self.host(node).is_lost = true;
            context.restart(node, Duration::ZERO);
        }
    }

    /// Restarts a host with an empty directory.
    pub(super) fn empty(&mut self, node: NodeId, context: &mut Context) {
        let host = self.host(node);
        (host.next_directory, host.is_lost) = (Some(Default::default()), false);
        context.restart(node, Duration::ZERO);
    }
}
