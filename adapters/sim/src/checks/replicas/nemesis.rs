//! The faults of hosts, of their jobs and of their network. All of them end at one time.

use super::host::{Delay, Fuse, Loss, StateFiles};
use super::network::address_of;
use super::{Cluster, Fault, SECOND, Site};
use crate::checks::application::Checkable;
use crate::world::nemesis::partition;
use crate::{Check, ProcessFault, ensure};
use quorate::cluster::{Fact, NodeState};
use quorate_disk::memory::MemoryDisk;
use quorate_driver::Queue;
use std::rc::Rc;

/// A shutdown waits for releases, for answers, and four times for the disk.
pub(super) const SHUTDOWN_MICROS: u64 = 31 * SECOND;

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

    pub(super) fn hang(&self, at: usize, queue: Queue, until: u64) {
        let mut host = self.host(at);
        let hung_until = host.hung_until.entry(queue).or_default();
        *hung_until = until.max(*hung_until);
    }

    pub(super) fn cut(&self, is_cut: &dyn Fn(usize, usize) -> bool, until: u64) {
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

impl<S: Checkable> Cluster<S> {
    pub(super) async fn cause_faults(self: Rc<Self>) -> Check {
        self.schedule_faults(|| self.leader(), |kind, at, until| Rc::clone(&self).cause(kind, at, until))
            .await
    }

    pub(super) fn leader(&self) -> Option<usize> {
        (0..self.hosts.len()).find(|at| self.node(*at).is_some_and(|node| node.status().is_leader))
    }

    async fn cause(self: Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> Check {
        use ProcessFault::*;
        let has_lease = self.settings.leases.drift_percent.is_some() && self.leader() == Some(at);
        if has_lease && matches!(kind, Pause | MinorityPartition) {
            // Only its clock can tell this leader that it has a successor.
            self.isolate(at, self.calm_at.min(until + 50_000));
            self.spawn(Rc::clone(&self).read_after_successor(at));
        }
        match kind {
            FullDisk => self.fill_disk(at, until).await,
            Shutdown => drop(self.shut_down(at).await?),
            DataLoss | Removal if !self.may_lose_data() => {}
            DataLoss => self.lose_data(at, until).await,
            Removal => self.remove(at).await,
            _ => self.cause_on_host(kind, at, until).await,
        }
        Ok(())
    }

    async fn fill_disk(&self, at: usize, until: u64) {
        let (used, full_until) =
            (self.hosts[at].borrow().disk.used_bytes(), self.hosts[at].borrow().full_until);
        if full_until <= self.now() {
            self.host(at).full_until = until + 1;
            self.host(at).disk.set_capacity(Some(used + self.below(64 << 10)));
            self.tasks.sleep_until(until).await;
            if self.below(2) == 0 && !self.is_calm() {
                self.crash(at, false, None);
            }
            let host = self.host(at);
            host.process
                .crash
                .iter()
                .map(|crash| &crash.disk)
                .chain([&host.disk])
                .for_each(|disk| disk.set_capacity(None));
        }
    }

    /// Returns whether the node has stopped without a problem.
    pub(super) async fn shut_down(&self, at: usize) -> Result<bool, crate::BrokenInvariant> {
        let (Some(node), began) = (self.node(at), self.now()) else { return Ok(false) };
        self.host(at).process.is_shutting_down = true;
        let result = self.tasks.within(SHUTDOWN_MICROS, node.shutdown()).await;
        let was_paused = self.host(at).paused_until > began;
        ensure(result.is_some() || was_paused, "a shutdown ends in time", || format!("n{}", at + 1))?;
        Ok(matches!(result, Some(Ok(()))))
    }

    /// One of three or more voters may lose its data at a time.
    fn may_lose_data(&self) -> bool {
        self.hosts.len() >= 3 && (0..self.hosts.len()).all(|at| self.has_healed(at))
    }

    /// Returns true if a node runs, and sees the nodes of all hosts as its active members.
    pub(super) fn sees_all(&self, at: usize) -> bool {
        let Some(status) = self.node(at).map(|node| node.status()) else { return false };
        let is_active = |other| {
            let id = self.host(other).member.map(|(_, id)| id);
            status.members.iter().any(|member| Some(member.id) == id && member.state == NodeState::Active)
        };
        status.members.len() == self.hosts.len() && (0..self.hosts.len()).all(is_active)
    }

    /// Returns true if a node sees all members, and has recovered from any loss of its data.
    fn has_healed(&self, at: usize) -> bool {
        let is_whole = self.sees_all(at);
        let host = &mut *self.host(at);
        let (member, synced) = (host.member, host.state.synced.1);
        host.loss.take_if(|loss| match *loss {
            Loss::State(last) => synced >= last,
            Loss::Identity(lost) => is_whole && member != lost,
        });
        is_whole && host.loss.is_none()
    }

    /// Deletes the state or all data while the node is down, or damages them while it runs.
    async fn lose_data(self: &Rc<Self>, at: usize, until: u64) {
        let (way, member) = (self.below(if S::IS_DURABLE { 5 } else { 2 }), self.host(at).member);
        let last = self.history.borrow().last();
        self.host(at).loss = Some(if way < 2 { Loss::Identity(member) } else { Loss::State(last) });
        if let Some(node) = self.node(at).filter(|_| way == 0 && self.below(2) == 0) {
            drop(self.send_commands(at, 3));
            self.spawn(Rc::clone(self).read_while_state_is_lost(at, node.clone()));
            self.tasks.sleep(self.below(3_000)).await;
            return node.node().report(Fact::Damage);
        } else if way == 0 {
            let disk = &self.host(at).disk;
            for name in disk.file_names().iter().filter(|name| name.ends_with(".snapshot")) {
                disk.tamper(name, |bytes| bytes.iter_mut().skip(1).step_by(512).for_each(|byte| *byte ^= 1));
            }
            return;
        }
        self.crash(at, false, Some(until.max(self.now() + 2)));
        self.tasks.sleep(1).await;
        let mut host = self.host(at);
        let StateFiles { directory, .. } = std::mem::take(&mut host.state);
        if way == 1 {
            host.disk = MemoryDisk::new();
        }
        let deleted = if way == 1 { Some(host.directory.clone()) } else { directory };
        deleted.into_iter().for_each(|directory| drop(std::fs::remove_dir_all(directory)));
    }

    /// The node joins again when it is restarted.
    async fn remove(&self, at: usize) {
        let (Some(operator), member) = (self.node(self.any_host()), self.host(at).member) else { return };
        self.host(at).loss = Some(Loss::Identity(member));
        if operator
            .remove(&address_of(at).to_string())
            .await
            .is_err_and(|error| !error.may_have_taken_effect())
        {
            self.host(at).loss = None;
        }
    }
}
