//! The faults of hosts, of their jobs and of their network. All of them end at one time.

use super::host::{Delay, Fuse};
use super::{Fault, SECOND, Site};
use crate::world::nemesis::partition;
use crate::{Check, ProcessFault};
use quorate_driver::Queue;
use std::rc::Rc;

impl Site {
    /// Draws faults, each with its host and its end, and runs `cause` for them.
    pub async fn schedule_faults<F: Future<Output = Check> + 'static>(
        self: &Rc<Self>,
        leader: impl Fn() -> Option<usize>,
        cause: impl Fn(ProcessFault, usize, u64) -> F,
    ) -> Check {
        let mut outage = Some(self.faults.outage.as_micros() as u64).filter(|micros| *micros > 0);
        // Bounded by the time of the faults.
        loop {
            self.tasks.sleep(self.delay(self.faults.interval)).await;
            if self.is_calm() || self.faults.processes.is_empty() {
                return Ok(());
            }
            let outage = outage.take_if(|_| self.below(4) == 0).inspect(|_| self.hit(Fault::Outage));
            let span = outage.or(self.faults.span.map(|span| self.delay(span)));
            let span =
                span.unwrap_or_else(|| 20_000 + self.below(self.choose(&[300_000, SECOND, 4 * SECOND])));
            let at = leader().filter(|_| self.below(2) == 0).unwrap_or_else(|| self.any_host());
            let (kind, until) = (self.choose(&self.faults.processes), self.calm_at.min(self.now() + span));
            if self.strikes(at, kind) {
                self.spawn(cause(kind, at, until));
            }
        }
    }

    /// Causes a fault that needs no knowledge of the program.
    pub async fn cause_on_host(&self, kind: ProcessFault, at: usize, until: u64) {
        use ProcessFault::*;
        let (all, delay) = (0..self.hosts.len(), |most| Delay { micros: self.below(most), until });
        match kind {
            Crash => self.crash_soon(at, until),
            RestartStorm => {
                self.hit(Fault::RestartStorm);
                while self.now() < until && self.below(8) > 0 {
                    self.crash_soon(self.any_host(), 0);
                    self.tasks.sleep(self.below(200_000)).await;
                }
            }
            RestartAll => {
                self.hit(Fault::RestartAll);
                all.for_each(|at| self.crash(at, true, None));
            }
            Pause => {
                self.hit(Fault::Paused);
                let mut host = self.host(at);
                host.paused_until = host.paused_until.max(until);
                host.paused_at.get_or_insert(self.now());
            }
            Slow => {
                self.hit(Fault::Slowed);
                self.host(at).slow = delay(20_000);
            }
            DiskStall | DiskHang => {
                self.hit(Fault::Stalled);
                self.hang(at, Queue::Log, until);
            }
            DiskCrawl => self.host(at).slow_disk = delay(SECOND / 2),
            SlowDisks => all.for_each(|at| self.host(at).slow_disk = delay(SECOND / 4)),
            FarNode => self.host(at).far = delay(450_000),
            Partition | OneWayPartition | BridgePartition | FlappingPartition | QuorumLoss
            | MinorityPartition => {
                let (fault, is_cut) = partition(kind, at, all.len(), self.rng.borrow_mut().next_u64());
                self.hit(fault);
                let on_micros = if kind == FlappingPartition { 20_000 + self.below(150_000) } else { until };
                while self.now() < until {
                    self.cut(&is_cut, until.min(self.now() + on_micros));
                    self.tasks.sleep(2 * on_micros).await;
                }
            }
            LinkClog => {
                self.hit(Fault::Clogged);
                let other = self.any_host();
                self.cut(&|from, to| (from, to) == (at, other), until);
            }
            // A connection loses no single messages, and the clock of a runtime never goes back.
            SelectiveLoss | LargeFrameLoss | ClockJump => {}
            ApplicationHang => self.hang(at, Queue::Application, until),
            SlowApplication => self.host(at).slow_application = delay(30_000),
            ApplicationFailure => self.host(at).process.fuse = Some(Fuse::Failure(self.below(30))),
            SnapshotHang => self.hang(at, Queue::Snapshot, until),
            Shortage => self.host(at).short_until = until,
            FullDisk | Shutdown | DataLoss | Removal => {}
        }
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

    pub(crate) fn hang(&self, at: usize, queue: Queue, until: u64) {
        let mut host = self.host(at);
        let hung_until = host.hung_until.entry(queue).or_default();
        *hung_until = until.max(*hung_until);
    }

    pub(crate) fn cut(&self, is_cut: &dyn Fn(usize, usize) -> bool, until: u64) {
        for from in 0..self.hosts.len() {
            let mut host = self.host(from);
            let links = host.cut_until.iter_mut().enumerate().filter(|(to, _)| is_cut(from, *to));
            links.for_each(|(_, cut_until)| *cut_until = until.max(*cut_until));
        }
    }

    pub fn isolate(&self, at: usize, until: u64) {
        self.cut(&|from, to| (from == at) != (to == at), until);
    }
}
