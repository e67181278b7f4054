//! The faults of hosts, of their jobs and of their network. All of them end at one time.

use super::host::{Delay, Fuse};
use super::{Fault, Program, SECOND, Site};
use crate::world::nemesis::partition;
use crate::{BrokenInvariant, Check, ProcessFault, ensure, excused};
use quorate_disk::DataDirectory;
use quorate_node::Queue;
use std::rc::Rc;
use std::sync::Arc;

/// A shutdown waits for releases, for answers, and four times for the disk.
pub const SHUTDOWN_MICROS: u64 = 31 * SECOND;
/// A log relies on a check of its location for less than this time.
const LOCATION_MICROS: u64 = 20_000;

/// Draws faults, each with its host and its end, and lets the program cause them.
pub(super) async fn schedule<P: Program>(program: Rc<P>) -> Check {
    let faults = &program.faults;
    let mut outage = Some(faults.outage.as_micros() as u64).filter(|micros| *micros > 0);
    // Bounded by the time of the faults.
    loop {
        program.tasks.sleep(program.delay(faults.interval)).await;
        if program.is_liveness_phase() || faults.processes.is_empty() {
            return Ok(());
        }

        let span = program.draw_span(&mut outage);
        let until = program.faults_end_at.min(program.now() + span);
        let at = program.leader().filter(|_| program.below(2) == 0).unwrap_or_else(|| program.any_host());
        let kind = program.choose(&faults.processes);
        if program.strikes(at, kind) {
            let this = Rc::clone(&program);
            program.spawn(async move { this.cause(kind, at, until).await });
        }
    }
}

pub(super) async fn cause<P: Program>(program: &P, kind: ProcessFault, at: usize, until: u64) -> Check {
    use ProcessFault::*;
    let site: &Site = program;
    let delay = |most| Delay { micros: site.below(most), until };
    match kind {
        Crash => site.crash_soon(at, until),
        RestartStorm => {
            site.hit(Fault::RestartStorm);
            while site.now() < until && site.below(8) > 0 {
                site.crash_soon(site.any_host(), 0);
                site.tasks.sleep(site.below(200_000)).await;
            }
        }
        RestartAll => {
            site.hit(Fault::RestartAll);
            for at in site.all() {
                site.crash(at, true, None);
            }
        }
        Shutdown => _ = shut_down(program, at).await?,
        Pause => {
            site.hit(Fault::Paused);
            let mut host = site.host(at);
            host.paused_until = host.paused_until.max(until);
            host.paused_at.get_or_insert(site.now());
        }
        Slow => {
            site.hit(Fault::Slowed);
            site.host(at).slow = delay(20_000);
        }
        DiskStall | DiskHang => {
            site.hit(Fault::Stalled);
            site.hang(at, Queue::Log, until);
        }
        DiskCrawl => site.host(at).slow_disk = delay(SECOND / 2),
        SlowDisks => {
            for at in site.all() {
                site.host(at).slow_disk = delay(SECOND / 4);
            }
        }
        FullDisk => site.fill_disk(at, until).await,
        LostDirectory => site.lose_directory(at, until).await?,
        FarNode => site.host(at).far = delay(450_000),
        Partition | OneWayPartition | BridgePartition | FlappingPartition | QuorumLoss
        | MinorityPartition => site.partition(kind, at, until).await,
        LinkClog => {
            site.hit(Fault::Clogged);
            let other = site.any_host();
            site.cut(&|from, to| (from, to) == (at, other), until);
        }
        ApplicationHang => site.hang(at, Queue::Application, until),
        SlowApplication => site.host(at).slow_application = delay(30_000),
        ApplicationFailure => site.host(at).process.fuse = Some(Fuse::Failure(site.below(30))),
        SnapshotHang => site.hang(at, Queue::Snapshot, until),
        Shortage => site.host(at).short_until = until,
        // A connection loses no single messages, and the clock of a runtime never goes back.
        SelectiveLoss | LargeFrameLoss | ClockJump => {}
        // See `Program::cause`.
        DataLoss | Removal => {}
    }
    Ok(())
}

pub(super) async fn shut_down<P: Program>(program: &P, at: usize) -> Result<bool, BrokenInvariant> {
    let Some(node) = program.node(at) else { return Ok(false) };
    let began = program.now();
    program.host(at).process.is_shutting_down = true;

    let result = program.tasks.within(SHUTDOWN_MICROS, P::shutdown(&node)).await;
    let was_paused = program.host(at).paused_until > began;
    let is_in_time = result.is_some() || excused(was_paused, "pause: a shutdown is late");
    ensure(is_in_time, "a shutdown ends in time", || format!("n{}", at + 1))?;
    Ok(matches!(result, Some(Ok(()))))
}

impl Site {
    /// The duration of the next fault. One fault of a run may be its long outage.
    fn draw_span(&self, outage: &mut Option<u64>) -> u64 {
        if let Some(micros) = outage.take_if(|_| self.below(4) == 0) {
            self.hit(Fault::Outage);
            return micros;
        }
        match self.faults.span {
            Some(span) => self.delay(span),
            None => 20_000 + self.below(self.choose(&[300_000, SECOND, 4 * SECOND])),
        }
    }

    /// Cancels the faults that wait for a later operation of a disk or call of an application.
    pub(super) fn disarm_faults(&self) {
        for at in self.all() {
            let mut host = self.host(at);
            host.process.fuse = None;
            host.process.last_operation = None;
            for disk in host.volumes.values().chain([&host.disk]) {
                disk.inject_fault(None);
            }
        }
    }

    async fn partition(&self, kind: ProcessFault, at: usize, until: u64) {
        let (fault, is_cut) = partition(kind, at, self.hosts.len(), self.rng.borrow_mut().next_u64());
        self.hit(fault);

        let is_flapping = kind == ProcessFault::FlappingPartition;
        let on_micros = if is_flapping { 20_000 + self.below(150_000) } else { until };
        while self.now() < until {
            self.cut(&is_cut, until.min(self.now() + on_micros));
            self.tasks.sleep(2 * on_micros).await;
        }
    }

    async fn fill_disk(&self, at: usize, until: u64) {
        if self.now() < self.host(at).full_until {
            return;
        }
        let capacity = self.host(at).disk.used_bytes() + self.below(64 << 10);
        self.host(at).disk.set_capacity(Some(capacity));
        self.host(at).full_until = until + 1;
        self.tasks.sleep_until(until).await;

        if self.below(2) == 0 && !self.is_liveness_phase() {
            self.crash(at, false, None);
        }
        self.host(at).disk.set_capacity(None);
    }

    /// The directory is back at the time `until`, or for the next process.
    async fn lose_directory(&self, at: usize, until: u64) -> Check {
        let disk = Arc::clone(&self.host(at).disk);
        if self.host(at).process.waker.is_none() || disk.is_lost() {
            return Ok(());
        }

        disk.set_lost(true);
        self.host(at).process.has_lost_directory = true;
        self.tasks.sleep_until(until.min(self.now() + LOCATION_MICROS)).await;
        let written_bytes = disk.written_bytes();
        self.tasks.sleep_until(until).await;
        disk.set_lost(false);

        let has_written = disk.written_bytes() > written_bytes;
        ensure(!has_written, "a node writes nothing into a lost directory", || format!("n{}", at + 1))
    }

    /// Crashes a host at once, or in the midst of one of its next jobs.
    fn crash_soon(&self, at: usize, restart_at: u64) {
        self.hit(Fault::Crash);
        match self.below(4) {
            _ if self.host(at).process.waker.is_none() => {}
            0 => self.cut_power_after(at, self.below(self.choose(&[3, 30])) as usize),
            1 => self.host(at).process.fuse = Some(Fuse::Crash(self.below(self.choose(&[8, 80])))),
            way => self.crash(at, way == 2, Some(restart_at).filter(|at| *at > self.now())),
        }
    }

    /// Lets no job of a queue begin on a host before the time `until`.
    pub fn hang(&self, at: usize, queue: Queue, until: u64) {
        let mut host = self.host(at);
        let hung_until = host.hung_until.entry(queue).or_default();
        *hung_until = until.max(*hung_until);
    }

    /// Cuts each link for which `is_cut(from, to)` holds, until a time.
    pub fn cut(&self, is_cut: &dyn Fn(usize, usize) -> bool, until: u64) {
        for from in 0..self.hosts.len() {
            let mut host = self.host(from);
            let links = host.cut_until.iter_mut().enumerate().filter(|(to, _)| is_cut(from, *to));
            links.for_each(|(_, cut_until)| *cut_until = until.max(*cut_until));
        }
    }

    /// Cuts all links from and to a host until a time.
    pub fn isolate(&self, at: usize, until: u64) {
        self.cut(&|from, to| (from == at) != (to == at), until);
    }
}
