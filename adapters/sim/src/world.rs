//! The simulated cluster and its event loop.

pub(crate) mod aim;
pub(crate) mod clock;
pub(crate) mod coverage;
pub(crate) mod disk_store;
pub(crate) mod driver;
pub(crate) mod exceptions;
pub(crate) mod faults;
pub(crate) mod health;
pub(crate) mod nemesis;
pub(crate) mod replay;
pub(crate) mod rng;
pub(crate) mod script;
pub(crate) mod simulation;
pub(crate) mod snapshot_job;
pub(crate) mod turn;
pub(crate) mod workload;

mod disk;
mod event_queue;
mod network;
mod node;
mod process;

use crate::base::overflow;
use crate::base::{laws, panics, watchdog};
use crate::trace::{Happening, Recorder, Trace, TraceEvent};
use crate::world::aim::Aim;
use crate::world::clock::SkewedClock;
use crate::world::coverage::{Coverage, Fault};
use crate::world::disk_store::Disk;
use crate::world::driver::node_index;
use crate::world::event_queue::{EventQueue, SimEvent};
use crate::world::faults::Faults;
use crate::world::health::Health;
use crate::world::nemesis::SlowDisks;
use crate::world::network::Network;
use crate::world::node::SimNode;
use crate::world::replay::{Harm, Topic};
use crate::world::rng::SimRng;
use crate::world::workload::{At, BrokenInvariant, Check, Workload, WorkloadContext, ensure};
use quorate::{ClusterId, DurableMachine, Instant, NodeId};
use std::ops::Range;

/// The cluster ID in every simulation.
pub(crate) const CLUSTER: ClusterId = ClusterId::new(0x5EED);

/// Limit for the steps of a run. No correct run reaches it.
pub(crate) const MAX_STEPS: u64 = 20_000_000;

/// Interval between two checks of the liveness phase.
const CHECK_INTERVAL_MICROS: u64 = 100_000;

/// A simulated cluster. The same seed, faults and workload give the same run, byte for byte, on every
/// host and in every build.
///
/// A run has two phases. In the first, faults occur and the workload checks its invariants. In the liveness
/// phase the faults stop, for all nodes or for a majority, and the cluster must make progress.
///
/// `examples/simulated_register.rs` contains a machine and its workload. This test runs them with 20 seeds:
///
/// ```
/// # #[path = "../examples/simulated_register.rs"]
/// # mod register;
/// # use register::{Register, RegisterWorkload};
/// use quorate_sim::{Faults, World};
///
/// # fn main() {
/// for seed in 0..20 {
///     let mut world = World::<Register, _>::random(seed, 3, RegisterWorkload::default());
///     let report = world.run().expect("no invariant is broken");
///     assert!(report.events > 0);
/// }
/// # }
/// ```
pub struct World<M: DurableMachine, S> {
    pub(crate) nodes: Vec<SimNode<M>>,
    pub(crate) ids: Vec<NodeId>,
    pub(crate) workload: S,
    pub(crate) context: WorkloadContext<M>,
    pub(crate) environment: Environment,
    pub(crate) hold_filter: Option<crate::world::script::HoldFilter<M>>,
    pub(crate) held_frames: Vec<u32>,
    /// What the workload knows of the faults.
    pub(crate) health: Health,
}

/// Everything but the nodes.
pub(crate) struct Environment {
    pub(crate) seed: u64,
    pub(crate) faults: Faults,
    pub(crate) rng: SimRng,
    pub(crate) queue: EventQueue,
    pub(crate) network: Network,
    /// The clock of each node.
    pub(crate) clocks: Vec<SkewedClock>,
    pub(crate) coverage: Coverage,
    pub(crate) trace: Trace,
    pub(crate) is_healed: bool,
    /// A script completes the snapshot requests.
    pub(crate) holds_snapshot_jobs: bool,
    /// Number of the current partition. Events of earlier partitions are ignored.
    pub(crate) partition_generation: u32,
    /// End of the outage. No other partition replaces it until then.
    pub(crate) outage_until_micros: u64,
    pub(crate) slow_disks: SlowDisks,
    /// The timers of the workload wait during this time.
    pub(crate) idle: Range<u64>,
    /// End of the phase with faults.
    pub(crate) faults_end_micros: u64,
    /// No fault is aimed at a critical moment before this time.
    pub(crate) next_aim_micros: u64,
    pub(crate) aim: Aim,
    /// The steps at which the generators get a new seed, with these seeds. The next one comes last.
    pub(crate) forks: Vec<(u64, u64)>,
    pub(crate) max_steps: u64,
    /// No fork and no limit comes before this step.
    next_stop: u64,
}

impl Environment {
    pub(crate) fn at(&self, node: NodeId) -> At {
        let now = self.queue.now_micros();
        At { now: Instant::from_micros(now), node, clock: self.clocks[node_index(node)].read_if_steady(now) }
    }

    pub(crate) fn read_clock(&self, node: usize) -> Instant {
        self.clocks[node].read(self.queue.now_micros())
    }

    pub(crate) fn hit(&mut self, fault: Fault) {
        self.coverage.hit(fault as usize);
    }

    /// Returns true with the given probability. A probability of zero uses no random number.
    #[track_caller]
    pub(crate) fn happens(&mut self, parts_per_million: u32) -> bool {
        parts_per_million > 0 && self.rng.below(1_000_000) < u64::from(parts_per_million)
    }

    /// Returns true with the given probability, and then records a fault of a node with this effect.
    #[track_caller]
    pub(crate) fn befalls(&mut self, node: usize, parts_per_million: u32, effect: &'static str) -> bool {
        let strikes = self.happens(parts_per_million) && self.rng.strikes(node, Harm::Node(effect));
        if strikes {
            self.trace.fault(Some(node), || effect.into());
        }
        strikes
    }

    fn topic_of(&mut self, event: SimEvent) -> Topic {
        use SimEvent::*;
        match event {
            Arrival { frame } => Topic::Node(self.network.frame(frame).to.into()),
            Wake { node }
            | Poll { node, .. }
            | Synced { node, .. }
            | Receipt { node, .. }
            | SnapshotJob { node, .. }
            | Resume { node, .. }
            | Restart { node } => Topic::Node(node.into()),
            Timer { timer } => Topic::Timer(timer),
            Storm { .. }
            | Nemesis
            | AimedFault { .. }
            | Outage
            | Partition { .. }
            | Unclog { .. }
            | Check => Topic::World,
        }
    }

    /// Tells a replay that the next step begins.
    fn announce_step(&mut self, event: SimEvent) {
        if self.rng.replay.is_some() {
            let topic = self.topic_of(event);
            self.rng.begin_step(self.trace.steps() + 1, self.queue.now_micros(), topic);
        }
    }
}

/// Result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The number of steps: arrivals, timers, syncs and faults.
    pub events: u64,
    /// The time that has passed in the world, including the liveness phase.
    pub simulated: std::time::Duration,
    /// Count of each [`Fault`].
    pub faults: Coverage,
    /// Count of each rare path of the workload.
    pub paths: Coverage,
    /// Hash of all steps. Equal runs have equal digests.
    pub digest: u64,
}

/// A violated invariant, with the place in the run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "failed: {}\n  seen: {detail}\n  seed {seed}, step {step}, after {} us",
    laws::headline(invariant),
    now.as_micros()
)]
#[non_exhaustive]
pub struct Violation {
    /// Name of the invariant.
    pub invariant: &'static str,
    /// The observation that violates it.
    pub detail: String,
    /// The value of `QUORATE_SEED` or `--seed` that repeats the run.
    pub seed: u64,
    /// Counts from 1, as in a trace. A violation at the first start of a node has step 0.
    pub step: u64,
    /// Simulated time of the violation.
    pub now: Instant,
}

impl<M: DurableMachine + 'static, S: Workload<M>> World<M, S> {
    /// A cluster of `nodes` nodes, with the random faults of the seed.
    ///
    /// # Panics
    /// If `nodes` is 0 or above 64.
    pub fn random(seed: u64, nodes: usize, workload: S) -> Self {
        Self::new(seed, nodes, Faults::random(&mut SimRng::seeded(seed)), workload)
    }

    /// A cluster of `nodes` nodes, with the given faults.
    ///
    /// # Panics
    /// If `nodes` is 0 or above 64.
    pub fn new(seed: u64, nodes: usize, faults: Faults, workload: S) -> Self {
        Self::with_rng(SimRng::for_world(seed), seed, nodes, faults, workload)
    }

    /// A cluster whose random decisions come from `rng` until the liveness phase. A fuzzer can thus control
    /// the faults, but not prevent progress after them. A violation reports `seed`.
    ///
    /// ```
    /// # #[path = "../examples/simulated_register.rs"]
    /// # mod register;
    /// # use register::{Register, RegisterWorkload};
    /// use quorate_sim::{SimRng, Faults, World};
    ///
    /// # fn main() {
    /// let mut rng = SimRng::taped(7, b"bytes that a fuzzer made up".to_vec());
    /// let faults = Faults::random(&mut rng);
    /// let mut world = World::<Register, _>::with_rng(rng, 7, 3, faults, RegisterWorkload::default());
    /// world.run().expect("no invariant is broken");
    /// # }
    /// ```
    ///
    /// # Panics
    /// If `nodes` is 0 or above 64.
    pub fn with_rng(mut rng: SimRng, seed: u64, nodes: usize, faults: Faults, workload: S) -> Self {
        assert!((1..=64).contains(&nodes), "a world has 1 to 64 nodes");
        overflow::warn_unless_checked::<S>();

        let ids: Vec<NodeId> = (1..=nodes as u64).map(NodeId::new).collect();
        let network = Network::new(nodes, &faults.network, &mut rng);
        let context = WorkloadContext::new(rng.split());
        let coverage = Coverage::of(Fault::NAMES);
        let mut environment = Environment {
            seed,
            faults,
            rng,
            queue: EventQueue::default(),
            network,
            clocks: Vec::new(),
            coverage,
            trace: Trace::default(),
            is_healed: false,
            holds_snapshot_jobs: false,
            partition_generation: 0,
            outage_until_micros: 0,
            slow_disks: SlowDisks::default(),
            idle: 0..0,
            faults_end_micros: 0,
            next_aim_micros: 0,
            aim: Aim::default(),
            forks: Vec::new(),
            max_steps: MAX_STEPS,
            next_stop: 0,
        };
        environment.clocks = (0..nodes).map(|_| environment.new_clock()).collect();
        let nodes = ids.iter().map(|&id| SimNode::new(id, workload.settings(id, &ids)));
        Self {
            nodes: nodes.collect(),
            ids,
            workload,
            context,
            environment,
            hold_filter: None,
            held_frames: Vec::new(),
            health: Health::default(),
        }
    }

    /// Records the [events](Self::events) from now on. This changes nothing else in the run.
    pub fn record(&mut self) {
        let Environment { trace, queue, .. } = &mut self.environment;
        let mut recorder = Recorder::default();
        recorder.at(trace.steps(), queue.now_micros());
        for node in self.nodes.iter().filter(|node| node.is_up()).map(|node| node.id.get() as u8) {
            recorder.push(node, Happening::Start);
            recorder.touched.insert(node);
        }
        trace.recorder = Some(Box::new(recorder));
        self.observe();
    }

    /// The events since [`record`](Self::record).
    pub fn events(&self) -> &[TraceEvent] {
        self.environment.trace.recorder.as_ref().map_or(&[], |recorder| &recorder.events)
    }

    /// Runs both phases. A panic of the machine counts as a violation.
    ///
    /// # Errors
    /// An invariant is violated, or the liveness phase exceeds its time limit.
    pub fn run(&mut self) -> Result<Report, Violation> {
        panics::catch(|| self.run_phases()).map_err(|broken| self.violation(broken))?;
        Ok(self.report())
    }

    /// The result up to now.
    pub fn report(&self) -> Report {
        Report {
            events: self.environment.trace.steps(),
            simulated: std::time::Duration::from_micros(self.environment.queue.now_micros()),
            faults: self.environment.coverage.clone(),
            paths: self.workload.coverage(),
            digest: self.environment.trace.digest(),
        }
    }

    /// The workload, for inspection after a run.
    pub const fn workload(&self) -> &S {
        &self.workload
    }

    /// A copy of what is durable on the disk of a node.
    #[must_use]
    pub fn disk(&self, node: NodeId) -> Disk {
        self.nodes[node_index(node)].store.copy()
    }

    pub(crate) fn violation(&mut self, broken: BrokenInvariant) -> Violation {
        let trace = &mut self.environment.trace;
        trace.record(|recorder| recorder.violation(broken.invariant, &broken.detail));
        // A machine that has panicked may do so again.
        let _ = panics::catch(|| {
            self.observe();
            Ok(())
        });
        Violation {
            invariant: broken.invariant,
            detail: broken.detail,
            seed: self.environment.seed,
            step: self.environment.trace.steps(),
            now: Instant::from_micros(self.environment.queue.now_micros()),
        }
    }

    fn run_phases(&mut self) -> Check {
        self.start()?;
        let end = self.start_faults()?;
        while self.step(end)? {}
        self.heal()?;
        self.run_liveness_phase()
    }

    /// Starts all nodes.
    pub(crate) fn start(&mut self) -> Check {
        self.workload.on_start(&self.ids);
        for node in 0..self.nodes.len() {
            self.restore(node)?;
        }
        self.apply_context()?;
        self.observe();
        Ok(())
    }

    /// Starts the clients and the faults. Returns the time at which the faults should stop.
    pub(crate) fn start_faults(&mut self) -> Result<u64, BrokenInvariant> {
        self.workload.on_clients_start(&mut self.context);
        self.apply_context()?;
        Ok(self.start_nemesis())
    }

    /// Records what the last step has changed.
    #[inline]
    pub(crate) fn observe(&mut self) {
        let Self { nodes, workload, environment: Environment { trace, network, .. }, .. } = self;
        trace.record(|recorder| {
            recorder.links(network.cut_links());
            for number in std::mem::take(&mut recorder.touched) {
                let SimNode { id, machine, .. } = &nodes[usize::from(number) - 1];
                if let Some(machine) = machine.as_ref().filter(|_| !recorder.is_full()) {
                    recorder.state(number, workload.view(*id, machine));
                }
            }
            recorder.actors(workload.actors());
        });
    }

    /// Runs until the workload has nothing left to wait for.
    fn run_liveness_phase(&mut self) -> Check {
        let timeout_micros = self.workload.liveness_timeout().as_micros() as u64;
        let mut limit_micros = self.environment.queue.now_micros() + timeout_micros;

        loop {
            self.environment.queue.schedule_after(CHECK_INTERVAL_MICROS, SimEvent::Check);
            let due_micros = self.environment.queue.now_micros() + CHECK_INTERVAL_MICROS;
            while self.step(due_micros)? {}
            // A disk stall can outlast the phase with faults. The timeout counts from its end.
            if self.nodes.iter().any(|node| node.sync_state.stalled_until_micros >= due_micros) {
                limit_micros = due_micros + timeout_micros;
                continue;
            }
            let up = self.nodes.iter().filter_map(|node| Some((node.id, node.machine.as_ref()?)));
            let up: Vec<(NodeId, &M)> = up.collect();
            let now = Instant::from_micros(self.environment.queue.now_micros());
            let Some(missing) = self.workload.check_liveness(now, &up, &mut self.context)? else {
                return Ok(());
            };
            self.apply_context()?;
            ensure(due_micros <= limit_micros, "the cluster makes progress after the faults", || missing)?;
        }
    }

    /// Handles the next event up to `limit_micros`. Returns `false` if there is none.
    pub(crate) fn step(&mut self, limit_micros: u64) -> Result<bool, BrokenInvariant> {
        let Some(event) = self.environment.queue.next(limit_micros) else { return Ok(false) };
        self.environment.announce_step(event);
        if let SimEvent::Wake { node } = event
            && !self.is_due(node.into())
        {
            return Ok(true);
        }
        self.environment.trace.step(self.environment.queue.now_micros());
        if self.environment.trace.steps().is_multiple_of(16) {
            watchdog::note_progress();
        }
        if self.environment.trace.steps() >= self.environment.next_stop {
            self.on_stop()?;
        }
        self.handle_event(event)?;
        if event.changes_faults() {
            self.update_health();
        }
        self.apply_context()?;
        if let Some(node) = self.workload.take_critical_node() {
            self.on_critical_moment(node_index(node));
        }
        self.observe();
        Ok(true)
    }

    #[cold]
    fn on_stop(&mut self) -> Check {
        let Environment { trace, forks, max_steps, next_stop, rng, .. } = &mut self.environment;
        while let Some((_, seed)) = forks.pop_if(|(step, _)| *step <= trace.steps()) {
            rng.reseed(seed);
            self.context.rng = rng.split();
        }
        *next_stop = forks.last().map_or(*max_steps, |(step, _)| *step.min(max_steps));
        ensure(trace.steps() < *max_steps, laws::BOUNDED_STEPS, || "too many steps".into())
    }

    fn handle_event(&mut self, event: SimEvent) -> Check {
        match event {
            SimEvent::Arrival { frame } => self.on_arrival(frame),
            SimEvent::Wake { node } => self.on_wake(node.into()),
            SimEvent::Poll { node, incarnation } => self.on_poll_due(node.into(), incarnation),
            SimEvent::Synced { node, incarnation, last_write } => {
                self.on_synced(node.into(), incarnation, last_write)
            }
            SimEvent::Receipt { node, incarnation } => self.on_receipt(node.into(), incarnation),
            SimEvent::SnapshotJob { node, incarnation } => {
                self.on_snapshot_job_done(node.into(), incarnation)
            }
            SimEvent::Resume { node, incarnation } => self.on_resume(node.into(), incarnation),
            SimEvent::Restart { node } => self.on_restart(node.into()),
            SimEvent::Storm { left } => self.on_storm(left),
            SimEvent::Timer { .. }
                if self.environment.idle.contains(&self.environment.queue.now_micros()) =>
            {
                self.environment.queue.schedule_at(self.environment.idle.end, event);
                Ok(())
            }
            SimEvent::Timer { timer } => {
                let now = Instant::from_micros(self.environment.queue.now_micros());
                self.workload.on_timer(now, timer, &mut self.context)
            }
            SimEvent::Nemesis => self.on_nemesis(),
            SimEvent::AimedFault { node } => self.on_aimed_fault(node.into()),
            SimEvent::Outage => self.on_outage(),
            SimEvent::Partition { generation, flaps_left } => {
                self.on_partition_change(generation, flaps_left);
                Ok(())
            }
            SimEvent::Unclog { link } => {
                self.environment.network.unclog(link, &mut self.environment.queue);
                Ok(())
            }
            SimEvent::Check => Ok(()),
        }
    }

    /// Carries out the commands of the workload, and those that follow from them.
    pub(crate) fn apply_context(&mut self) -> Check {
        loop {
            for (after, timer) in self.context.timers.drain(..) {
                self.environment.queue.schedule_after(after, SimEvent::Timer { timer });
            }
            while let Some(node) = self.context.retired.pop() {
                self.retire(node_index(node))?;
            }
            while let Some(node) = self.context.copies.pop() {
                self.workload.on_disk_copied(node, self.nodes[node_index(node)].store.copy());
            }
            while let Some((node, duration)) = self.context.full_disks.pop() {
                let until = &mut self.nodes[node_index(node)].sync_state.full_until_micros;
                *until = (self.environment.queue.now_micros() + duration.as_micros() as u64).max(*until);
                self.update_health();
            }
            while let Some((node, delay)) = self.context.restarts.pop() {
                self.crash(node_index(node))?;
                self.schedule_restart(node_index(node), delay.as_micros() as u64);
            }
            if let Some((node, call)) = self.context.calls.pop_front() {
                self.on_call(node, &call)?;
                continue;
            }
            if let Some(node) = self.context.turns.pop_front() {
                self.on_turn(node)?;
                continue;
            }
            let Some(ask) = self.context.requests.pop_front() else { return Ok(()) };
            self.on_request(ask)?;
        }
    }
}

impl Environment {
    /// Creates the clock of a process that starts, with a random offset and drift.
    pub(crate) fn new_clock(&mut self) -> SkewedClock {
        let bound = self.faults.max_drift_ppm;
        let drift = self.rng.below(u64::from(bound) * 2 + 1) as i32 - bound as i32;
        if drift != 0 {
            self.hit(Fault::ClockDrifted);
        }
        SkewedClock::new(self.queue.now_micros(), self.rng.below(1_000_000_000), drift)
    }
}
