//! Injects process faults, and ends them at the start of the liveness phase.

use crate::world::coverage::Fault;
use crate::world::driver::{node_id, node_index};
use crate::world::event_queue::SimEvent;
use crate::world::faults::{MicrosRange, ProcessFault};
use crate::world::node::{CrashTrigger, Pace};
use crate::world::replay::{Harm, Topic};
use crate::world::workload::{Check, Workload};
use crate::world::{Environment, World};
use quorate::{DurableMachine, Instant};

/// Shortest time between two aimed faults. Without it, frequent critical moments would stop all progress.
const AIM_INTERVAL_MICROS: u64 = 200_000;

/// The clients are idle in an outage, except for this time after its start and before its end.
const BUSY_OUTAGE_MICROS: u64 = 7_000_000;

/// Marks the start of the liveness phase in a trace.
pub(crate) const HEALED: &str = "the faults stop";

/// A time in which each sync of each disk takes longer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlowDisks {
    pub(crate) until_micros: u64,
    pub(crate) extra_micros: u64,
}

impl SlowDisks {
    /// The extra duration of a sync that starts now.
    pub(crate) const fn at(self, now_micros: u64) -> u64 {
        if now_micros < self.until_micros { self.extra_micros } else { 0 }
    }
}

impl<M: DurableMachine + 'static, S: Workload<M>> World<M, S> {
    /// Schedules the first process fault and the outage. Returns the time at which the faults stop.
    pub(crate) fn start_nemesis(&mut self) -> u64 {
        let Environment { faults, queue, rng, .. } = &mut self.environment;
        rng.turn_to(Topic::World);
        if !faults.processes.is_empty() {
            // A long fault hits a cluster that has settled.
            let first = faults.span.map_or(faults.interval.max.min(100_000), |_| faults.interval.draw(rng));
            queue.schedule_after(first, SimEvent::Nemesis);
        }
        if !faults.outage.is_zero() {
            queue.schedule_after(rng.below(faults.duration.as_micros() as u64), SimEvent::Outage);
        }
        self.environment.faults_end_micros = (faults.duration + faults.outage).as_micros() as u64;
        self.environment.faults_end_micros
    }

    pub(crate) fn on_nemesis(&mut self) -> Check {
        if self.environment.is_healed {
            return Ok(());
        }
        let Environment { faults, queue, rng, .. } = &mut self.environment;
        queue.schedule_after(faults.interval.draw(rng), SimEvent::Nemesis);
        let (fault, victim) = (rng.choose(&faults.processes), self.victim());
        self.inject(fault, victim, None)
    }

    /// Aims a fault at a node: at once, or while the node's next writes and messages are under way.
    pub(crate) fn on_critical_moment(&mut self, node: usize) {
        let environment = &mut self.environment;
        let now = environment.queue.now_micros();
        if environment.is_healed
            || now < environment.next_aim_micros
            || !environment.happens(environment.faults.aimed)
        {
            return;
        }
        environment.next_aim_micros = now + AIM_INTERVAL_MICROS;
        let round_trip = environment.round_trip_micros();
        let delay = environment.rng.below(2) * environment.rng.below(round_trip);
        environment.queue.schedule_after(delay, SimEvent::AimedFault { node: node as u8 });
    }

    pub(crate) fn on_aimed_fault(&mut self, victim: usize) -> Check {
        if self.environment.is_healed {
            return Ok(());
        }
        self.environment.hit(Fault::Aimed);
        let fault = self.environment.rng.choose(&ProcessFault::AIMED);
        self.inject(fault, victim, None)
    }

    pub(crate) fn on_outage(&mut self) -> Check {
        self.environment.hit(Fault::Outage);
        let span = self.environment.faults.outage.as_micros() as u64;
        let (fault, victim) = (self.environment.rng.choose(&ProcessFault::LASTING), self.victim());
        self.inject(fault, victim, Some(span))?;
        let now = self.environment.queue.now_micros();
        self.environment.outage_until_micros = now + span;
        if span > 2 * BUSY_OUTAGE_MICROS {
            self.idle(now + BUSY_OUTAGE_MICROS, now + span - BUSY_OUTAGE_MICROS);
        }
        Ok(())
    }

    /// Holds back the timers of the workload, unless an idle time is under way or ahead.
    fn idle(&mut self, from_micros: u64, until_micros: u64) {
        let Environment { idle, queue, faults_end_micros, .. } = &mut self.environment;
        if idle.end <= queue.now_micros() {
            *idle = from_micros..until_micros.min(*faults_end_micros);
        }
    }

    /// Selects a node for the next fault. Two times in five, it is the workload's preferred victim.
    fn victim(&mut self) -> usize {
        let preferred = self.workload.preferred_victim().filter(|_| self.environment.rng.below(5) < 2);
        preferred.map_or_else(|| self.any_node(), node_index)
    }

    #[track_caller]
    fn any_node(&mut self) -> usize {
        self.environment.rng.below(self.nodes.len() as u64) as usize
    }

    /// Injects a fault. An outage lasts `outage_micros`, and other faults a random time.
    fn inject(&mut self, fault: ProcessFault, victim: usize, outage_micros: Option<u64>) -> Check {
        let now = self.environment.queue.now_micros();
        // Half of the faults end within about an election timeout.
        let longest = self.environment.rng.choose(&[600_000, 4_000_000]);
        let usual = self.environment.faults.span.unwrap_or(MicrosRange::new(10_000, 9_999 + longest));
        let span = outage_micros.unwrap_or(usual.draw(&mut self.environment.rng));
        let is_in_outage = now < self.environment.outage_until_micros;
        // A replay leaves out each crash of these two on its own.
        if !matches!(fault, ProcessFault::RestartStorm | ProcessFault::RestartAll) {
            if !self.environment.rng.strikes(victim, Harm::Process(fault)) {
                return Ok(());
            }
            self.environment.trace.fault(Some(victim), || fault.effect().into());
        }
        match fault {
            ProcessFault::Crash if outage_micros.is_some() || self.environment.faults.span.is_some() => {
                self.crash(victim)?;
                self.schedule_restart(victim, span);
                Ok(())
            }
            ProcessFault::Crash => self.schedule_crash(victim),
            ProcessFault::RestartStorm => {
                self.environment.hit(Fault::RestartStorm);
                let left = 3 + self.environment.rng.below(8) as u8;
                self.on_storm(left)
            }
            ProcessFault::RestartAll => {
                self.environment.hit(Fault::RestartAll);
                (0..self.nodes.len()).try_for_each(|node| self.crash_briefly(node, 500_000))
            }
            ProcessFault::Pause => {
                self.environment.hit(Fault::Paused);
                self.pause(victim, span);
                Ok(())
            }
            ProcessFault::Slow => self.slow(victim),
            ProcessFault::DiskStall => {
                self.stall(victim, span);
                Ok(())
            }
            ProcessFault::DiskHang => self.hang(victim, span),
            ProcessFault::SlowDisks => {
                self.slow_down_disks(span);
                Ok(())
            }
            ProcessFault::LargeFrameLoss => {
                let max_bytes = 10 + self.environment.rng.below(50) as usize;
                self.environment.network.limit_size(victim, max_bytes, now + span);
                Ok(())
            }
            ProcessFault::FarNode => {
                let extra_micros = 50_000 + self.environment.rng.below(400_000);
                self.environment.network.move_away(victim, extra_micros, now + span);
                Ok(())
            }
            ProcessFault::DiskCrawl => {
                let crawl_micros = &mut self.nodes[victim].sync_state.crawl_micros;
                *crawl_micros = if *crawl_micros == 0 { span.min(1_000_000) } else { 0 };
                Ok(())
            }
            ProcessFault::ClockJump => {
                self.environment.hit(Fault::ClockJumped);
                let back = self.environment.rng.below(500_000);
                self.environment.clocks[victim].jump_back(now, back);
                self.nodes[victim].wake_at_micros = None;
                self.schedule_wake(victim);
                Ok(())
            }
            ProcessFault::LinkClog => {
                self.environment.hit(Fault::Clogged);
                let other = self.any_node();
                let link = self.environment.network.clog(victim, other);
                self.environment.queue.schedule_after(span, SimEvent::Unclog { link });
                Ok(())
            }
            ProcessFault::SelectiveLoss => {
                if !is_in_outage {
                    let prefix_len = 1 + self.environment.rng.below(4) as usize;
                    self.environment.network.lose_selectively(prefix_len, now + span);
                }
                Ok(())
            }
            ProcessFault::ApplicationHang
            | ProcessFault::SlowApplication
            | ProcessFault::ApplicationFailure
            | ProcessFault::SnapshotHang
            | ProcessFault::Shortage
            | ProcessFault::FullDisk
            | ProcessFault::Shutdown
            | ProcessFault::DataLoss
            | ProcessFault::LostDirectory
            | ProcessFault::Removal => Ok(()),
            ProcessFault::Partition
            | ProcessFault::MinorityPartition
            | ProcessFault::OneWayPartition
            | ProcessFault::BridgePartition
            | ProcessFault::FlappingPartition
            | ProcessFault::QuorumLoss => {
                if !is_in_outage {
                    self.partition(fault, victim, span);
                }
                Ok(())
            }
        }
    }

    pub(crate) fn stall(&mut self, victim: usize, span_micros: u64) {
        self.environment.hit(Fault::Stalled);
        // A sync that has started still ends after the earlier stall.
        let until = &mut self.nodes[victim].sync_state.stalled_until_micros;
        *until = (self.environment.queue.now_micros() + span_micros).max(*until);
    }

    /// Stalls a disk, and restarts another node or cuts the link between the two.
    fn hang(&mut self, victim: usize, span_micros: u64) -> Check {
        self.stall(victim, span_micros);
        let other = self.any_node();
        if other == victim {
            return Ok(());
        }
        let Environment { rng, queue, network, outage_until_micros, partition_generation, .. } =
            &mut self.environment;
        if rng.below(2) == 0 || queue.now_micros() < *outage_until_micros {
            return self.crash_and_restart(other);
        }
        network.partition(|from, to| [(victim, other), (other, victim)].contains(&(from, to)));
        *partition_generation += 1;
        queue.schedule_after(
            span_micros,
            SimEvent::Partition { generation: *partition_generation, flaps_left: 0 },
        );
        Ok(())
    }

    /// Slows all disks down. The clients write for up to four seconds more, and are idle until `span_micros`
    /// after the end.
    fn slow_down_disks(&mut self, span_micros: u64) {
        let Environment { rng, queue, slow_disks, faults_end_micros, .. } = &mut self.environment;
        let (now, busy_micros) = (queue.now_micros(), span_micros.min(4_000_000));
        let extra_micros = 100_000 + rng.below(busy_micros / 3);
        // The last writes of the clients are slow too.
        let until_micros = (now + busy_micros + 6 * extra_micros).min(*faults_end_micros);
        if slow_disks.until_micros + slow_disks.extra_micros <= now {
            *slow_disks = SlowDisks { until_micros, extra_micros };
            self.idle(now + busy_micros, until_micros + span_micros);
        }
    }

    /// Crashes a node now, at one of its next persistence points, or between two outputs.
    fn schedule_crash(&mut self, victim: usize) -> Check {
        let rng = &mut self.environment.rng;
        let crash_points = &mut self.nodes[victim].crash_points;
        match rng.below(4) {
            0 => return self.crash_and_restart(victim),
            1 => crash_points.trigger = Some(CrashTrigger::Outputs(1 + rng.below(6) as u32)),
            _ => {
                crash_points.trigger =
                    Some(CrashTrigger::PersistencePoint(crash_points.passed + 1 + rng.below(6)))
            }
        }
        Ok(())
    }

    /// Crashes a random node, restarts it within 20 ms, and schedules the next crash of the storm.
    pub(crate) fn on_storm(&mut self, left: u8) -> Check {
        if self.environment.is_healed || left == 0 {
            return Ok(());
        }
        let victim = self.any_node();
        self.crash_briefly(victim, 20_000)?;
        let next = 1 + self.environment.rng.below(60_000);
        self.environment.queue.schedule_after(next, SimEvent::Storm { left: left - 1 });
        Ok(())
    }

    fn crash_briefly(&mut self, node: usize, max_down_micros: u64) -> Check {
        let topic = self.environment.rng.turn_to(Topic::Node(node));
        if self.environment.rng.strikes(node, Harm::Process(ProcessFault::Crash)) {
            self.crash(node)?;
            let down = 1 + self.environment.rng.below(max_down_micros);
            self.schedule_restart(node, down);
        }
        self.environment.rng.turn_to(topic);
        Ok(())
    }

    fn slow(&mut self, victim: usize) -> Check {
        match self.nodes[victim].pace {
            // A second fault of this kind ends the first.
            Pace::Slow { .. } => self.resume(victim),
            Pace::Normal => {
                self.environment.hit(Fault::Slowed);
                let each_micros = 500 + self.environment.rng.below(20_000);
                self.nodes[victim].pace = Pace::Slow { each_micros, busy: false };
                Ok(())
            }
            Pace::Paused => Ok(()),
        }
    }

    fn partition(&mut self, kind: ProcessFault, victim: usize, span_micros: u64) {
        let sides = self.environment.rng.next_u64();
        let (fault, is_cut) = partition(kind, victim, self.nodes.len(), sides);
        self.environment.network.partition(is_cut);
        let flaps_left = if fault == Fault::Flapping { 2 * (2 + (sides % 8) as u8) } else { 0 };
        self.environment.hit(fault);
        self.environment.partition_generation += 1;
        let lasts = if flaps_left > 0 { 20_000 + self.environment.rng.below(150_000) } else { span_micros };
        self.environment.queue.schedule_after(
            lasts,
            SimEvent::Partition { generation: self.environment.partition_generation, flaps_left },
        );
    }

    /// Ends a partition. A flapping partition then isolates the current preferred victim, a few times.
    pub(crate) fn on_partition_change(&mut self, generation: u32, flaps: u8) {
        if generation != self.environment.partition_generation || self.environment.is_healed {
            return;
        }
        let cut = flaps > 0 && flaps % 2 == 1;
        let victim = if cut { self.victim() } else { usize::MAX };
        self.environment.network.partition(|from, to| from == victim || to == victim);
        if let Some(flaps_left) = flaps.checked_sub(1) {
            let lasts = 20_000 + self.environment.rng.below(150_000);
            self.environment.queue.schedule_after(lasts, SimEvent::Partition { generation, flaps_left });
        }
    }

    /// Starts the liveness phase: ends all faults and restarts all nodes, or all but a minority.
    pub(crate) fn heal(&mut self) -> Check {
        self.environment.is_healed = true;
        let Environment { rng, trace, queue, .. } = &self.environment;
        rng.begin_step(trace.steps(), queue.now_micros(), Topic::World);
        self.environment.rng.end_tape();
        self.context.rng.end_tape();
        let faults = &mut self.environment.faults;
        (faults.partial_polls, faults.checkpoints, faults.disk.snapshot_failure) = (0, 0, 0);
        faults.end_slowness();
        self.environment.network.heal(faults.network.latency, &mut self.environment.queue);
        self.environment.trace.fault(None, || HEALED.into());
        let count = self.nodes.len();
        let down = if self.environment.faults.minority_stays_down { (count - 1) / 2 } else { 0 };
        let first = self.any_node();
        let is_chosen = |node: usize| {
            (node + count - first) % count < down
                && self.environment.rng.strikes(node, Harm::Node("goes down for good"))
        };
        let stays_down =
            Vec::from_iter((0..count).map(|node| self.nodes[node].is_retired || is_chosen(node)));
        let stays_down = |node: usize| stays_down[node];
        for node in 0..count {
            if stays_down(node) {
                self.crash(node)?;
                self.nodes[node].restart_is_scheduled = false;
                continue;
            }
            self.nodes[node].crash_points.trigger = None;
            self.nodes[node].sync_state.crawl_micros = 0;
            if self.nodes[node].is_up() {
                self.resume(node)?;
            } else {
                self.nodes[node].pace = Pace::Normal;
                self.schedule_restart(node, 1);
            }
        }
        self.update_health();
        let healthy: Vec<_> = (0..count).filter(|&node| !stays_down(node)).map(node_id).collect();
        self.workload.on_heal(
            Instant::from_micros(self.environment.queue.now_micros()),
            &healthy,
            &mut self.context,
        );
        self.apply_context()?;
        self.observe();
        Ok(())
    }
}

/// Tells whether a link from one node to another is cut.
pub(crate) type Cut = Box<dyn Fn(usize, usize) -> bool>;

/// A partition of `count` nodes. The random bits of `sides` decide its details.
pub(crate) fn partition(kind: ProcessFault, victim: usize, count: usize, sides: u64) -> (Fault, Cut) {
    let side = move |node: usize| sides >> node & 1;
    match kind {
        ProcessFault::OneWayPartition => (
            Fault::OneWay,
            Box::new(move |from, to| if side(0) == 0 { from == victim } else { to == victim }),
        ),
        ProcessFault::BridgePartition => (
            Fault::Bridge,
            Box::new(move |from, to| from != victim && to != victim && side(from) != side(to)),
        ),
        ProcessFault::MinorityPartition => {
            // The victim keeps its next or its previous nodes: as many as fit into a minority, or none.
            let size = if sides.is_multiple_of(4) { 1 } else { ((count - 1) / 2).max(1) };
            let distance =
                move |node| if side(2) == 0 { node + count - victim } else { victim + count - node };
            let is_cut_off = move |node| distance(node) % count < size;
            (Fault::Minority, Box::new(move |from, to| is_cut_off(from) != is_cut_off(to)))
        }
        ProcessFault::QuorumLoss => {
            // Isolates all nodes, or leaves pairs connected if two nodes are no majority.
            let together = usize::from(side(0) == 0 && count > 4);
            (Fault::QuorumLost, Box::new(move |from, to| from >> together != to >> together))
        }
        ProcessFault::FlappingPartition => {
            (Fault::Flapping, Box::new(move |from, to| from == victim || to == victim))
        }
        _ => (Fault::Split, Box::new(move |from, to| side(from) != side(to))),
    }
}
