//! Simulation of a counter and a quota whose nodes lose their stores, and sometimes find them again.

use quorate::crdt::{
    Actor, BoundedCounter, Counter, Document, Event, Full, Message, Peer, PnCounter, Record, Standing,
    Versions,
};
use quorate::space::Heap;
use quorate::{ClusterConfig, Instant, NodeId};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Disk, Outcome, SimRng, Simulation, SubmitResult, Workload,
    WorkloadContext, ensure, paths,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Limits of the simulated machine.
pub type Space = Heap<64, 1, 1, 8>;
/// The simulated machine.
pub type Machine<const QUOTA: bool> = Peer<Tally<QUOTA>, Space>;

/// Stores that are replaced in a run. All fit into the tables, since a node may stay away.
const MAX_REPLACEMENTS: usize = 24;

paths! {
    /// Rare paths that the tests must reach.
    pub enum Path {
        /// All nodes agreed on the totals of a lost store.
        Retired = "stores: an actor was retired",
        /// A store came back after its actor was retired.
        Revived = "stores: a retired actor was alive",
        /// A new store reached only peers that knew as little.
        Permanent = "stores: an actor became permanent",
    }
}

/// Runs with a quota if the seed is odd.
pub(super) fn run(simulation: Simulation) -> Outcome {
    match simulation.seed() % 2 {
        0 => simulation.workload(Operator::<false>::new),
        _ => simulation.workload(Operator::<true>::new),
    }
}

/// The document. The counter only counts up, so that a lost count cannot hide a doubled one. Without `QUOTA`,
/// the quota stays empty, and new stores do not wait for all peers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Tally<const QUOTA: bool> {
    count: PnCounter<Space, 128>,
    quota: BoundedCounter<Space, 4_096>,
}

/// A command of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Adds 1 to the counter and to the quota.
    Count,
    /// Spends a permission.
    Spend,
    /// Transfers a permission.
    Give(Actor),
    /// Takes over the permissions of retired actors.
    Inherit,
}

impl<const QUOTA: bool> Document for Tally<QUOTA> {
    type Versions = (Versions<Space>, Versions<Space>);
    type Command = Command;
    /// The command, if it has succeeded.
    type Reply = Option<Command>;

    fn apply(&mut self, actor: Actor, command: Command) -> Option<Command> {
        let has_succeeded = match command {
            Command::Count if !QUOTA => self.count.increment(actor, 1).is_ok(),
            Command::Count => self.count.increment(actor, 1).and(self.quota.increment(actor, 1)).is_ok(),
            Command::Spend => self.quota.decrement(actor, 1).is_ok(),
            Command::Give(to) => self.quota.transfer(actor, to, 1).is_ok(),
            Command::Inherit => self.quota.inherit(actor).is_ok(),
        };
        has_succeeded.then_some(command)
    }

    fn versions(&self) -> Self::Versions {
        (self.count.versions(), self.quota.versions())
    }

    fn delta_since(&self, (count, quota): &Self::Versions) -> Self {
        Self { count: self.count.delta_since(count), quota: self.quota.delta_since(quota) }
    }

    fn merge(&mut self, delta: &Self) -> Result<(), Full> {
        self.count.merge(&delta.count).and(self.quota.merge(&delta.quota))
    }

    fn for_each_counter(&mut self, mut visit: impl FnMut(&mut dyn Counter)) {
        visit(&mut self.count);
        if QUOTA {
            visit(&mut self.quota);
        }
    }
}

/// The history of one store.
#[derive(Debug, Default)]
struct Store {
    /// Its actor in the last record, and its value after the last step.
    actor: Option<Actor>,
    value: i64,
    /// The value that it had at its last message or outcome, which needs a durable state.
    durable_value: i64,
    /// True if it has sent a digest as an ordered actor.
    is_ordered: bool,
    started_at: Option<Instant>,
    /// The counts of each actor in its messages.
    sent: BTreeMap<Actor, u64>,
    /// The round of its survey, the peers that have reported in it, and those of the round before.
    round: u64,
    reporters: [BTreeSet<(NodeId, u32)>; 2],
    /// Acknowledged commands: counts, and those that took a permission.
    counted: u64,
    paid: u64,
}

/// Submits commands, and replaces stores.
#[derive(Debug)]
pub struct Operator<const QUOTA: bool> {
    rng: SimRng,
    exchange_interval: Duration,
    /// Lost stores come back in this run, so changes may be lost.
    finds_stores: bool,
    /// Actors inherit in this run, so the spending of lost stores may be repeated.
    inherits: bool,
    stores: BTreeMap<NodeId, Store>,
    lost: BTreeMap<NodeId, (Store, Disk)>,
    replacements: usize,
    /// The counts that each actor has sent of itself, and those that its peers had when its store was lost.
    published: BTreeMap<Actor, u64>,
    handed_over: BTreeMap<Actor, u64>,
    /// The published actors that no node has retired.
    unretired: Vec<Actor>,
    /// Counts that were accepted, permissions that were spent, and those that an heir may spend again.
    accepted: u64,
    spent: u64,
    forgiven: u64,
    is_healed: bool,
    coverage: Coverage,
}

impl<const QUOTA: bool> Operator<QUOTA> {
    /// Creates the workload. The interval of the exchanges and the fate of lost stores depend on the seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0x5704);
        let kind = rng.below(4);
        Self {
            exchange_interval: Duration::from_millis(20 + rng.below(100)),
            finds_stores: kind == 0,
            inherits: kind == 1,
            rng,
            stores: BTreeMap::new(),
            lost: BTreeMap::new(),
            replacements: 0,
            published: BTreeMap::new(),
            handed_over: BTreeMap::new(),
            unretired: Vec::new(),
            accepted: 0,
            spent: 0,
            forgiven: 0,
            is_healed: false,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    fn store(&mut self, at: At) -> &mut Store {
        self.stores.entry(at.node).or_default()
    }

    fn peers(&self, node: NodeId) -> impl Iterator<Item = &Store> {
        self.stores.iter().filter(move |(id, _)| **id != node).map(|(_, store)| store)
    }

    fn check_survey(&self, at: At, actor: Actor) -> Check {
        let [last, before] = &self.stores[&at.node].reporters;
        let is_surveyed = last.intersection(before).count() + 1 >= self.stores.len();
        ensure(is_surveyed, "the same stores of all peers report twice", || {
            format!("{actor:?}: {before:?}, {last:?}")
        })
    }

    /// Checks the first retirement of an actor.
    fn check_retirement(&self, at: At, actor: Actor) -> Check {
        self.check_survey(at, actor)?;
        let sent = &self.stores[&at.node].sent;
        let is_known = |peer: &Store| !peer.is_ordered || peer.sent.contains_key(&actor);
        let is_agreed = !sent.contains_key(&actor) || self.peers(at.node).all(is_known);
        ensure(is_agreed, "all nodes know an actor before it retires", || format!("{actor:?}"))
    }

    fn check_sums(
        &self,
        machines: &[(NodeId, &Machine<QUOTA>)],
        Tally { count, quota }: &Tally<QUOTA>,
    ) -> Check {
        let stores = || machines.iter().map(|(node, _)| &self.stores[node]);
        let kept = |(actor, counts): (&Actor, &u64)| {
            stores().filter_map(|store| store.sent.get(actor)).max().map(|known| *known.min(counts))
        };
        let least: u64 =
            stores().map(|store| store.counted).chain(self.handed_over.iter().filter_map(kept)).sum();
        let (value, greatest) = (count.value().unsigned_abs(), self.published.values().sum::<u64>());
        ensure(
            self.finds_stores || (least..=greatest).contains(&value),
            "each change is counted once",
            || format!("{value} is not within {least} and {greatest}"),
        )?;
        let spender =
            self.published.keys().find(|&&actor| quota.is_retired(actor) && quota.permissions(actor) > 0);
        ensure(spender.is_none(), "a retired actor has no permissions", || format!("{spender:?}"))?;
        let left: u64 = machines.iter().map(|(_, machine)| quota.permissions(machine.actor())).sum();
        ensure(self.spent + left <= self.accepted + self.forgiven, "the quota is never overspent", || {
            format!("{} are spent and {left} left of {}", self.spent, self.accepted)
        })
    }
}

impl<const QUOTA: bool> Workload<Machine<QUOTA>> for Operator<QUOTA> {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> ClusterConfig<Space> {
        ClusterConfig::new(node, nodes, self.exchange_interval)
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine<QUOTA>>) {
        context.set_timer(Duration::ZERO, 0);
    }

    fn on_timer(&mut self, _: Instant, _: u64, context: &mut WorkloadContext<Machine<QUOTA>>) -> Check {
        if self.is_healed {
            return Ok(());
        }
        let node = self.rng.choose(&Vec::from_iter(self.stores.keys().copied()));
        let actors = Vec::from_iter(self.published.keys().copied());
        let command = match self.rng.below(8) {
            0 if self.inherits => Command::Inherit,
            1 if !actors.is_empty() => Command::Give(self.rng.choose(&actors)),
            2..=4 => Command::Spend,
            _ => Command::Count,
        };
        context.submit(node, u64::from(command == Command::Count), command);
        if self.rng.below(30) == 0 {
            context.restart(node, Duration::from_millis(self.rng.below(100)));
        }
        context.set_timer(Duration::from_micros(self.rng.below(40_000)), 0);
        Ok(())
    }

    fn on_submitted(
        &mut self,
        _: At,
        counts: u64,
        answer: SubmitResult<Machine<QUOTA>>,
        _: &mut WorkloadContext<Machine<QUOTA>>,
    ) -> Check {
        self.accepted += answer.ticket().map_or(0, |_| counts);
        Ok(())
    }

    fn prepare_start(&mut self, at: At, _: &mut ClusterConfig<Space>, disk: &mut Disk) -> bool {
        let is_allowed =
            self.replacements < MAX_REPLACEMENTS && self.peers(at.node).any(|peer| peer.is_ordered);
        if is_allowed && self.rng.below(2) == 0 {
            self.replacements += 1;
            let found = self.lost.remove(&at.node).filter(|_| self.finds_stores && self.rng.below(2) == 0);
            let (next, next_disk) = found.unwrap_or_default();
            let store = std::mem::replace(self.store(at), next);
            if let Some(actor) = store.actor {
                let known = self.peers(at.node).filter_map(|peer| peer.sent.get(&actor).copied()).max();
                self.handed_over.insert(actor, known.unwrap_or(0));
            }
            self.forgiven += if self.inherits { store.paid } else { 0 };
            self.lost.insert(at.node, (store, std::mem::replace(disk, next_disk)));
        }
        true
    }

    fn on_restored(&mut self, at: At, machine: &Machine<QUOTA>) -> Check {
        let store = self.store(at);
        (store.actor, store.started_at) = (Some(machine.actor()), at.clock);
        store.value = machine.document().count.value();
        ensure(store.value >= store.durable_value, "a node restores the counts that it has shown", || {
            format!("{at} has {} after {}", store.value, store.durable_value)
        })
    }

    fn on_sent(&mut self, at: At, _: NodeId, message: &Message<Tally<QUOTA>>) -> Check {
        let store = self.stores.entry(at.node).or_default();
        store.durable_value = store.value;
        let versions = match message {
            Message::Digest((versions, _)) => {
                store.is_ordered = store.actor.map(Standing::of) == Some(Standing::Ordered);
                versions
            }
            Message::Changes { delta: tally, .. } | Message::Report { document: tally, .. } => {
                &tally.count.versions()
            }
            &Message::Survey { round } => {
                if std::mem::replace(&mut store.round, round) != round {
                    store.reporters = [BTreeSet::new(), std::mem::take(&mut store.reporters[0])];
                }
                return Ok(());
            }
        };
        versions.iter().try_for_each(|(actor, counts)| {
            store.sent.insert(actor, counts);
            if store.actor == Some(actor) && self.published.insert(actor, counts).is_none() {
                self.unretired.push(actor);
            }
            ensure(Standing::of(actor) != Standing::Private, "no private actor is sent", || {
                format!("{actor:?}")
            })
        })
    }

    fn on_delivered(&mut self, at: At, from: NodeId, message: &Message<Tally<QUOTA>>) -> Check {
        if let Message::Report { round, incarnation, .. } = *message
            && round == self.store(at).round
        {
            self.store(at).reporters[0].insert((from, incarnation));
        }
        Ok(())
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<Option<Command>>,
        _: &mut WorkloadContext<Machine<QUOTA>>,
    ) -> Check {
        self.spent += u64::from(event.reply == Some(Command::Spend));
        let store = self.store(at);
        store.durable_value = store.value;
        match event.reply {
            Some(Command::Count) => store.counted += 1,
            Some(Command::Spend | Command::Give(_)) => store.paid += 1,
            Some(Command::Inherit) | None => {}
        }
        Ok(())
    }

    fn after_step(&mut self, at: At, machine: &Machine<QUOTA>) -> Check {
        let (actor, Tally { count, .. }) = (machine.actor(), machine.document());
        let store = self.stores.entry(at.node).or_default();
        let allowed = std::mem::replace(&mut store.value, count.value())..=self.accepted as i64;
        ensure(allowed.contains(&store.value), "a node neither drops nor invents counts", || {
            format!("{at} has {}, not {allowed:?}", store.value)
        })?;
        let is_early = QUOTA && Standing::of(actor) == Standing::Private && count.versions().get(actor) > 0;
        ensure(!is_early, "a private actor changes no quota", || format!("{actor:?}"))?;
        ensure(!count.is_retired(actor), "no retired actor continues", || format!("{actor:?}"))
    }

    fn on_record(&mut self, at: At, record: &Record<Tally<QUOTA>>) -> Check {
        let (actor, count) = (Actor { node: at.node, incarnation: record.incarnation }, &record.delta.count);
        let store = self.stores.entry(at.node).or_default();
        if store.actor.replace(actor) != Some(actor) {
            let (is_right, path) = match Standing::of(actor) {
                Standing::Private => (self.finds_stores, Some(Path::Revived)),
                Standing::Ordered => (true, None),
                Standing::Permanent => {
                    let waited = store.started_at.zip(at.clock).map(|(start, clock)| clock.since(start));
                    (waited.is_none_or(|waited| waited >= 10 * self.exchange_interval), Some(Path::Permanent))
                }
            };
            path.into_iter().for_each(|path| self.coverage.hit(path as usize));
            ensure(is_right, "an actor is ordered if it can be", || {
                format!("{at} is {:?}", Standing::of(actor))
            })?;
            if QUOTA && Standing::of(actor) != Standing::Private {
                self.check_survey(at, actor)?;
            }
        }
        for retired in Vec::from_iter(self.unretired.extract_if(.., |actor| count.is_retired(*actor))) {
            self.coverage.hit(Path::Retired as usize);
            if !self.finds_stores {
                self.check_retirement(at, retired)?;
            }
        }
        Ok(())
    }

    fn on_heal(&mut self, _: Instant, _: &[NodeId], _: &mut WorkloadContext<Machine<QUOTA>>) {
        self.is_healed = true;
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine<QUOTA>)],
        _: &mut WorkloadContext<Machine<QUOTA>>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let [(_, first), _, ..] = machines else { return Ok(None) };
        if machines.len() < self.stores.len()
            && machines.iter().any(|(_, machine)| QUOTA && machine.is_waiting())
        {
            return Ok(None);
        }
        let (document, versions) = (first.document(), first.document().versions());
        let values = |Tally { count, quota }: &Tally<QUOTA>| (count.value(), quota.value());
        for (node, machine) in machines {
            if Standing::of(machine.actor()) == Standing::Private || machine.document().versions() != versions
            {
                return Ok(Some(format!("{node} is private, or differs from the first node")));
            }
            ensure(
                values(machine.document()) == values(document),
                "replicas with the same versions are equal",
                || node.to_string(),
            )?;
            let is_due = |(actor, _): (Actor, u64)| {
                actor.node == *node && actor < machine.actor() && Standing::of(actor) == Standing::Ordered
            };
            if machines.len() == self.stores.len() && versions.0.iter().chain(versions.1.iter()).any(is_due) {
                return Ok(Some(format!("{node} has not retired its earlier actors")));
            }
        }
        self.check_sums(machines, document).map(|()| None)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, _: NodeId, machine: &Machine<QUOTA>) -> quorate_sim::NodeView {
        let view = quorate_sim::NodeView::labelled(format!("{} counted", machine.document().count.value()));
        view.field("standing", &Standing::of(machine.actor())).parts("node", machine)
    }
}
