//! Processes: start, crash, pause and resume.

use crate::trace::Happening;
use crate::world::World;
use crate::world::coverage::Fault;
use crate::world::disk_store::{Disk, SimDisk};
use crate::world::event_queue::SimEvent;
use crate::world::node::{Deferred, Pace};
use crate::world::replay::Topic;
use crate::world::workload::{BrokenInvariant, Check, SubmitResult, SubmittedRequest, Workload};
use quorate::{DurableMachine, StoredState};

impl<M: DurableMachine + 'static, S: Workload<M>> World<M, S> {
    /// Starts a node from its disk.
    pub(crate) fn restore(&mut self, index: usize) -> Check {
        let Self { nodes, environment, workload, .. } = self;
        let node = &mut nodes[index];
        let at = environment.at(node.id);
        environment.rng.turn_to(Topic::Node(index));
        let mut disk = Disk(std::mem::take(&mut node.store));
        let starts = workload.prepare_start(at, &mut node.settings, &mut disk);
        (node.sync_state.last_covered_write, node.store) = (disk.0.last_write(), disk.0);
        node.restart_is_scheduled = false;
        if !starts {
            return Ok(());
        }
        let (records, snapshots) = node.store.durable();
        let mut records = records.peekable();
        let has_records = records.peek().is_some();
        environment.aim.counts.restarts_with_records += u64::from(has_records);

        let seed = environment.rng.next_u64();
        let now = environment.read_clock(index);
        let mistakes = workload.wrong_settings(&node.settings, !snapshots.is_empty());
        if has_records && let Some(wrong) = mistakes.get(seed as usize % (mistakes.len() + 1)) {
            let stored = StoredState { records: node.store.durable().0, snapshots: &snapshots };
            let is_refused = M::restore(wrong, seed, now, stored).is_err_and(|error| !error.is_damaged());
            crate::ensure(is_refused, "a store refuses other settings", || at.node.to_string())?;
        }

        let stored = StoredState { records, snapshots: &snapshots };
        let mut machine = M::restore(&node.settings, seed, now, stored).map_err(|fault| {
            BrokenInvariant::new("a node restores from its disk", format!("{}: {fault}", at.node))
        })?;
        // A simulated host has no time of day.
        machine.set_wall_time(quorate::WallTime::UNIX_EPOCH);
        environment.trace.note(index, || Happening::Start);
        workload.on_restored(at, &machine)?;
        node.machine = Some(machine);
        self.update_health();
        self.drain(index)
    }

    pub(crate) fn on_restart(&mut self, node: usize) -> Check {
        if self.nodes[node].is_up() || !self.nodes[node].restart_is_scheduled {
            return Ok(());
        }
        if self.environment.rng.below(2) == 0 {
            self.environment.clocks[node] = self.environment.new_clock();
        }
        self.on_critical_moment(node);
        self.restore(node)
    }

    /// Crashes a node and schedules its restart.
    pub(crate) fn crash_and_restart(&mut self, node: usize) -> Check {
        self.crash(node)?;
        let down = match self.environment.rng.below(4) {
            0 => 1 + self.environment.rng.below(1_000),
            1 | 2 => 1_000 + self.environment.rng.below(300_000),
            _ => 100_000 + self.environment.rng.below(2_000_000),
        };
        self.schedule_restart(node, down);
        Ok(())
    }

    /// Schedules the restart of a stopped node.
    pub(crate) fn schedule_restart(&mut self, node: usize, delay_micros: u64) {
        if self.nodes[node].is_retired {
            return;
        }
        self.nodes[node].restart_is_scheduled = true;
        self.environment.queue.schedule_after(delay_micros, SimEvent::Restart { node: node as u8 });
    }

    /// Crashes a node. It keeps synced records, and a random prefix of the unsynced ones if the faults
    /// include that.
    pub(crate) fn crash(&mut self, index: usize) -> Check {
        let (node, disk) = (&self.nodes[index], self.environment.faults.disk);
        if !node.is_up() {
            return Ok(());
        }
        let torn = disk.keeps_unsynced_prefix && !disk.loses_synced_writes;
        let kept =
            if torn { self.environment.rng.below(node.store.unsynced() as u64 + 1) as usize } else { 0 };
        self.crash_keeping(index, kept)
    }

    /// Crashes a running node. It keeps this many of its unsynced records.
    pub(crate) fn crash_keeping(&mut self, index: usize, kept: usize) -> Check {
        let Self { nodes, environment, workload, context, .. } = self;
        let node = &mut nodes[index];
        let at = environment.at(node.id);
        if kept > 0 {
            environment.trace.note(index, || Happening::Durable { count: kept });
            workload.on_durable(at, kept)?;
        }
        let lost = node.store.crash(kept);
        environment.hit(Fault::Crash);
        if lost > 0 {
            environment.hit(Fault::RecordsLost);
        }
        if lost > 0 && kept > 0 {
            environment.hit(Fault::TornTail);
        }
        environment.trace.note(index, || Happening::Crash { lost });
        for item in node.crash() {
            match item {
                Deferred::Event(SimEvent::Arrival { frame }) => {
                    environment.discard_frame(frame, "the node is down")
                }
                Deferred::Event(_) | Deferred::Turn => {}
                Deferred::Request(SubmittedRequest { tag, .. }) => {
                    workload.on_submitted(at, tag, SubmitResult::Unreachable, context)?
                }
            }
        }
        workload.on_crash(at, context)?;
        self.update_health();
        Ok(())
    }

    /// Stops a node for good, with an empty disk.
    pub(crate) fn retire(&mut self, index: usize) -> Check {
        self.crash(index)?;
        let node = &mut self.nodes[index];
        (node.store, node.is_retired, node.restart_is_scheduled) = (SimDisk::default(), true, false);
        self.environment.trace.fault(Some(index), || "is retired".into());
        Ok(())
    }

    /// Pauses a node for the given duration.
    pub(crate) fn pause(&mut self, index: usize, duration_micros: u64) {
        let node = &mut self.nodes[index];
        if node.is_up() && node.pace == Pace::Normal {
            node.pace = Pace::Paused;
            self.environment.trace.note(index, || Happening::Pause);
            self.environment.queue.schedule_after(
                duration_micros,
                SimEvent::Resume { node: index as u8, incarnation: node.incarnation },
            );
        }
    }

    /// Ends a pause, or the processing time of an input on a slow node.
    pub(crate) fn on_resume(&mut self, index: usize, incarnation: u32) -> Check {
        let node = &mut self.nodes[index];
        if node.incarnation != incarnation {
            return Ok(());
        }
        match &mut node.pace {
            Pace::Normal => Ok(()),
            Pace::Paused => self.resume(index),
            Pace::Slow { busy, .. } => {
                *busy = false;
                self.drain_inbox(index)
            }
        }
    }

    /// Resumes a node at normal speed.
    pub(crate) fn resume(&mut self, index: usize) -> Check {
        if std::mem::replace(&mut self.nodes[index].pace, Pace::Normal) == Pace::Paused {
            self.environment.trace.note(index, || Happening::Resume);
        }
        self.update_health();
        if self.environment.faults.max_batch_micros > 0 {
            self.reorder_senders(index);
        }
        self.drain_inbox(index)?;
        self.schedule_wake(index);
        Ok(())
    }

    /// Sorts the inbox as a driver finds it that reads one connection after the other. Each keeps its order.
    fn reorder_senders(&mut self, index: usize) {
        let Self { nodes, environment, .. } = self;
        let ranks: Vec<u64> = (0..=nodes.len()).map(|_| environment.rng.below(256)).collect();
        nodes[index].inbox.make_contiguous().sort_by_key(|item| match item {
            Deferred::Event(SimEvent::Arrival { frame }) => {
                ranks[usize::from(environment.network.frame(*frame).from) + 1]
            }
            Deferred::Event(_) | Deferred::Request(_) | Deferred::Turn => ranks[0],
        });
    }

    /// Passes the waiting inputs to the machine in order, until the node is busy again.
    fn drain_inbox(&mut self, index: usize) -> Check {
        while !self.nodes[index].is_busy()
            && let Some(item) = self.nodes[index].inbox.pop_front()
        {
            match item {
                Deferred::Request(ask) => self.on_request(ask)?,
                Deferred::Turn => self.on_turn(self.nodes[index].id)?,
                Deferred::Event(SimEvent::Arrival { frame }) => self.on_arrival(frame)?,
                Deferred::Event(SimEvent::Receipt { node, incarnation }) => {
                    self.on_receipt(node.into(), incarnation)?
                }
                Deferred::Event(SimEvent::SnapshotJob { node, incarnation }) => {
                    self.on_snapshot_job_done(node.into(), incarnation)?
                }
                Deferred::Event(SimEvent::Poll { node, incarnation }) => {
                    self.on_poll_due(node.into(), incarnation)?
                }
                Deferred::Event(other) => unreachable!("{other:?} does not wait for a node"),
            }
        }
        Ok(())
    }
}
