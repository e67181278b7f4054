//! Simulation of replicated counters: nodes that count, spend a common quota, and say whether they are
//! online.

pub use quorate_support::stock::Command;

use crate::checks::timeouts::check_deadline;
use quorate::crdt::{Actor, Document, Event, Message, Peer, Record, SpendError};
use quorate::space::Heap;
use quorate::{ClusterConfig, Instant, NodeId};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, SimRng, SubmitResult, Workload, WorkloadContext, ensure, paths,
};
use quorate_support::stock::{self, OnlineSet};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Limits of the simulated machine.
pub type Space = Heap<9, 1, 1, 8>;
/// The simulated document.
pub type Stock = stock::Stock<Space>;
/// The simulated machine.
pub type Machine = Peer<Stock, Space>;

/// Elements of the set that belong to no node.
const SHARED: [NodeId; 2] = [NodeId::new(100), NodeId::new(101)];

paths! {
    /// Rare paths that the tests must reach.
    pub enum Path {
        /// A node could not spend, although others had permissions.
        Insufficient = "counters: a node had too few permissions",
        /// Permissions went to another node.
        Transferred = "counters: permissions were transferred",
        /// A command found the queue full.
        Busy = "counters: a command was refused",
        /// A node crashed before the outcome of a command.
        Unknown = "counters: an outcome was lost in a crash",
        /// A peer lacked changes and had others.
        Both = "counters: two nodes lacked changes of each other",
    }
}

/// The least and the greatest sum that is possible after commands with unknown outcomes.
#[derive(Clone, Copy, Debug, Default)]
struct Range {
    least: i64,
    greatest: i64,
}

impl Range {
    fn add(&mut self, change: i64, is_certain: bool) {
        self.least += if is_certain { change } else { change.min(0) };
        self.greatest += if is_certain { change } else { change.max(0) };
    }

    fn contains(self, value: i64) -> bool {
        (self.least..=self.greatest).contains(&value)
    }
}

/// The versions of one actor in the parts of the document.
type OwnVersions = [u64; 3];

fn versions_of(actor: Actor, (count, quota, online): &<Stock as Document>::Versions) -> OwnVersions {
    [count.get(actor), quota.get(actor), online.get(actor)]
}

/// The commands and the disk of one node.
#[derive(Debug, Default)]
struct History {
    actor: Option<Actor>,
    pending: BTreeMap<u64, Command>,
    /// Commands with their certainty: `false` after a crash before the outcome.
    ended: Vec<(Command, bool)>,
    /// The node's own versions in records that are not durable, and in the durable ones.
    written: VecDeque<OwnVersions>,
    durable: OwnVersions,
    /// The set in its records. The versions of a single delta leave out the elements that it does not repeat.
    online: OnlineSet<Space>,
}

/// The addition of a shared element, which no removal can have seen.
#[derive(Clone, Copy, Debug)]
struct SharedAddition {
    node: NodeId,
    ticket: u64,
    is_complete: bool,
}

/// Clients of all nodes.
#[derive(Debug)]
pub struct Clients {
    exchange_interval: Duration,
    /// The shared elements whose last command adds them, and found no removal pending.
    additions: BTreeMap<NodeId, SharedAddition>,
    nodes: BTreeMap<NodeId, History>,
    commands: BTreeMap<u64, Command>,
    last_tag: u64,
    /// The quota if all increments with unknown outcomes took effect.
    greatest_quota: i64,
    is_healed: bool,
    coverage: Coverage,
}

impl Clients {
    /// Creates the workload. The interval of the exchanges depends on the seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            exchange_interval: Duration::from_millis(10 + SimRng::seeded(seed ^ 0xC0).below(200)),
            additions: BTreeMap::new(),
            nodes: BTreeMap::new(),
            commands: BTreeMap::new(),
            last_tag: 0,
            greatest_quota: 0,
            is_healed: false,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    fn history(&mut self, node: NodeId) -> &mut History {
        self.nodes.entry(node).or_default()
    }

    fn random_command(&self, node: NodeId, rng: &mut SimRng) -> Command {
        match rng.below(10) {
            0..=1 => Command::Count(rng.below(200) as i8),
            2..=3 => Command::SetOnline { node: rng.choose(&SHARED), is_online: rng.below(2) == 0 },
            4 => Command::Increment(rng.below(20) as u8),
            5..=7 => Command::Decrement(rng.below(8) as u8),
            8 => Command::SetOnline { node, is_online: rng.below(2) == 0 },
            _ => {
                // The actor of a node is final when its store is not empty.
                let others = self.nodes.values().filter(|history| history.durable != [0; 3]);
                let actors: Vec<Actor> = others.filter_map(|history| history.actor).collect();
                actors
                    .get(rng.below(actors.len() as u64) as usize)
                    .map_or(Command::Count(1), |&to| Command::Share(to))
            }
        }
    }

    /// Checks that the document has all changes. Those of nodes that stay down may be missing.
    fn check_sums(&self, machines: &[(NodeId, &Machine)], document: &Stock) -> Check {
        let (mut count, mut quota) = (Range::default(), Range::default());
        for (node, history) in &self.nodes {
            let is_up = machines.iter().any(|(up, _)| up == node);
            for &(command, is_certain) in &history.ended {
                match command {
                    Command::Count(change) => count.add(change.into(), is_certain && is_up),
                    Command::Increment(amount) => quota.add(amount.into(), is_certain && is_up),
                    Command::Decrement(amount) => quota.add(-i64::from(amount), is_certain && is_up),
                    Command::Transfer(..) | Command::Share(_) | Command::SetOnline { .. } => {}
                }
            }
            let is_presence = |(command, _): &&(Command, bool)| {
                matches!(
                    command,
                    Command::SetOnline { node: of, .. } if of == node
                )
            };
            let last = history.ended.iter().rev().find(is_presence);
            if let Some((Command::SetOnline { is_online, .. }, true)) = last.filter(|_| is_up) {
                ensure(
                    document.online.contains(node) == *is_online,
                    "the last change of a node counts",
                    || format!("{node} should be online: {is_online}"),
                )?;
            }
        }
        for (element, addition) in self.additions.iter().filter(|(_, addition)| addition.is_complete) {
            let is_up = machines.iter().any(|(up, _)| *up == addition.node);
            ensure(
                !is_up || document.online.contains(element),
                "an addition wins over earlier removals",
                || format!("{element} is missing after {addition:?}"),
            )?;
        }
        let permissions: u64 = self
            .nodes
            .values()
            .filter_map(|history| history.actor)
            .map(|actor| document.quota.permissions(actor))
            .sum();
        ensure(permissions == document.quota.value(), "the permissions add up to the quota", || {
            format!("{permissions} permissions for {}", document.quota.value())
        })?;
        ensure(count.contains(document.count.value()), "each change is counted once", || {
            format!("{} is not within {count:?}", document.count.value())
        })?;
        ensure(quota.contains(document.quota.value() as i64), "the quota has all changes", || {
            format!("{} is not within {quota:?}", document.quota.value())
        })
    }
}

impl Workload<Machine> for Clients {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> ClusterConfig<Space> {
        ClusterConfig::new(node, nodes, self.exchange_interval)
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        context.set_timer(Duration::ZERO, 0);
    }

    fn on_timer(&mut self, _: Instant, _: u64, context: &mut WorkloadContext<Machine>) -> Check {
        if !self.is_healed {
            let at = context.rng.below(self.nodes.len() as u64) as usize;
            let node = *self.nodes.keys().nth(at).expect("all nodes have started");
            let command = self.random_command(node, &mut context.rng);
            self.last_tag += 1;
            self.commands.insert(self.last_tag, command);
            context.submit(node, self.last_tag, command);
            let next = Duration::from_micros(context.rng.below(16_000));
            context.set_timer(next, 0);
        }
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        let Some(command) = self.commands.remove(&tag) else { return Ok(()) };
        match answer {
            SubmitResult::Accepted(ticket) => {
                if let Command::Increment(amount) = command {
                    self.greatest_quota += i64::from(amount);
                }
                if let Command::SetOnline { node: element, is_online } = command
                    && SHARED.contains(&element)
                {
                    let removal = Command::SetOnline { node: element, is_online: false };
                    let is_contested = self
                        .nodes
                        .values()
                        .flat_map(|history| history.pending.values())
                        .any(|other| *other == removal);
                    self.additions.remove(&element);
                    if is_online && !is_contested {
                        self.additions
                            .insert(element, SharedAddition { node: at.node, ticket, is_complete: false });
                    }
                }
                self.history(at.node).pending.insert(ticket, command);
            }
            SubmitResult::Refused(_) => self.hit(Path::Busy),
            SubmitResult::Unreachable => {}
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, _: NodeId, message: &Message<Stock>) -> Check {
        let sent = match message {
            Message::Digest(versions) => versions,
            Message::Changes { delta, versions } => {
                if versions.is_some() && delta.versions() != Default::default() {
                    self.hit(Path::Both);
                }
                &delta.versions()
            }
            Message::Survey { .. } | Message::Report { .. } => {
                return Err(BrokenInvariant::new("a document that lists no counter needs no survey", at));
            }
        };
        let history = self.history(at.node);
        let sent = history.actor.map_or([0; 3], |actor| versions_of(actor, sent));
        let is_durable = sent.iter().zip(history.durable).all(|(sent, durable)| *sent <= durable);
        ensure(is_durable, "a change is durable before it is sent", || {
            format!("{} sends {sent:?}, its disk has {:?}", at.node, history.durable)
        })
    }

    fn on_record(&mut self, at: At, record: &Record<Stock>) -> Check {
        let actor = Actor { node: at.node, incarnation: record.incarnation };
        let History { written, online, .. } = self.history(at.node);
        online.merge(&record.delta.online).expect("all elements fit into the set");
        let Stock { count, quota, .. } = &record.delta;
        written.push_back(versions_of(actor, &(count.versions(), quota.versions(), online.versions())));
        Ok(())
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        let History { written, durable, .. } = self.history(at.node);
        for versions in written.drain(..count) {
            durable.iter_mut().zip(versions).for_each(|(durable, version)| *durable = version.max(*durable));
        }
        Ok(())
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<Result<(), SpendError>>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        let Some(command) = self.history(at.node).pending.remove(&event.ticket) else {
            return Err(BrokenInvariant::new("a command has one outcome", format!("{event:?}")));
        };
        let is_ended =
            |addition: &&mut SharedAddition| (addition.node, addition.ticket) == (at.node, event.ticket);
        self.additions.values_mut().filter(is_ended).for_each(|addition| addition.is_complete = true);
        match (event.reply, command) {
            (Ok(()), Command::Decrement(amount)) => self.greatest_quota -= i64::from(amount),
            (Ok(()), Command::Transfer(..) | Command::Share(_)) => self.hit(Path::Transferred),
            (Ok(()), Command::Count(_) | Command::Increment(_) | Command::SetOnline { .. }) => {}
            (Err(SpendError::InsufficientPermissions { .. }), _) => {
                self.hit(Path::Insufficient);
                return Ok(());
            }
            (Err(SpendError::Full), _) => {
                return Err(BrokenInvariant::new("the tables are large enough", format!("{command:?}")));
            }
        }
        self.history(at.node).ended.push((command, true));
        ensure(self.greatest_quota >= 0, "the quota is never overspent", || self.greatest_quota.to_string())
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.additions.retain(|_, addition| addition.node != at.node || addition.is_complete);
        let history = self.history(at.node);
        history.written.clear();
        let lost = std::mem::take(&mut history.pending);
        history.ended.extend(lost.values().map(|&command| (command, false)));
        if !lost.is_empty() {
            self.hit(Path::Unknown);
        }
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Machine) -> Check {
        let history = self.history(at.node);
        history.actor = Some(machine.actor());
        history.online = machine.document().online.delta_since(&Default::default());
        let restored = versions_of(machine.actor(), &machine.document().versions());
        ensure(restored == history.durable, "a node restores its own changes", || {
            format!("{} restores {restored:?}, its disk has {:?}", at.node, history.durable)
        })
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        ensure(machine.counters().full == 0, "the tables are large enough", || at.node.to_string())?;
        let deadline = quorate::Machine::deadline(machine);
        deadline.map_or(Ok(()), |_| check_deadline(at, deadline, self.exchange_interval, "next exchange"))
    }

    fn on_heal(&mut self, _: Instant, _: &[NodeId], _: &mut WorkloadContext<Machine>) {
        self.is_healed = true;
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine)],
        _: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let pending: usize = self.nodes.values().map(|history| history.pending.len()).sum();
        let Some(((_, first), others)) = machines.split_first() else { return Ok(None) };
        let versions = first.document().versions();
        let behind = others.iter().filter(|(_, other)| other.document().versions() != versions).count();
        if behind + pending > 0 {
            return Ok(Some(format!(
                "{behind} nodes differ from the first, {pending} commands have no outcome"
            )));
        }
        let values = |Stock { count, quota, online }: &Stock| {
            (count.value(), quota.value(), online.iter().copied().collect::<BTreeSet<_>>())
        };
        for (node, other) in others {
            let (ours, theirs) = (values(first.document()), values(other.document()));
            ensure(ours == theirs, "replicas with the same versions are equal", || {
                format!("{node} has {theirs:?}, the first node {ours:?}")
            })?;
        }
        machines.iter().try_for_each(|(_, machine)| self.check_sums(machines, machine.document()))?;
        Ok(None)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn requests(&self) -> &'static [&'static str] {
        &["count"]
    }

    fn ask(&mut self, node: NodeId, _: &str, context: &mut WorkloadContext<Machine>) {
        self.last_tag += 1;
        self.commands.insert(self.last_tag, Command::Count(1));
        context.submit(node, self.last_tag, Command::Count(1));
    }

    fn view(&self, _: NodeId, machine: &Machine) -> quorate_sim::NodeView {
        let Stock { count, quota, .. } = machine.document();
        let view = quorate_sim::NodeView::labelled(format!("{} counted", count.value()));
        view.field("count", &count.value()).field("quota", &quota.value()).parts("node", machine)
    }
}
