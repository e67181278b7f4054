//! The faults that need knowledge of replicas.

use super::{Cluster, SECOND};
use crate::checks::application::Checkable;
use crate::nodes::host::{Loss, StateFiles};
use crate::nodes::network::address_of;
use crate::{Check, ProcessFault, ensure};
use quorate::cluster::{Fact, NodeState};
use quorate_disk::memory::MemoryDisk;
use std::rc::Rc;

/// A shutdown waits for releases, for answers, and four times for the disk.
pub(super) const SHUTDOWN_MICROS: u64 = 31 * SECOND;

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
