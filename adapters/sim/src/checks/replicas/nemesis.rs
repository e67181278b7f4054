//! The faults that need knowledge of replicas.

use super::{Cluster, Path};
use crate::checks::application::Checkable;
use crate::nodes::host::{Loss, StateFiles};
use crate::nodes::{Harness, Program, SECOND, address_of};
use crate::{Check, ProcessFault, ensure};
use futures_util::future::join;
use quorate::cluster::{Fact, NodeState};
use quorate_disk::DataDirectory;
use quorate_disk::memory::MemoryDisk;
use quorate_node::Queue;
use std::rc::Rc;

impl<S: Checkable> Cluster<S> {
    pub(super) async fn cause_fault(self: &Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> Check {
        use ProcessFault::*;
        let has_lease = self.settings.leases.drift_percent.is_some() && self.leader() == Some(at);
        if has_lease && matches!(kind, Pause | MinorityPartition) {
            // Only its clock can tell this leader that it has a successor.
            self.isolate(at, self.faults_end_at.min(until + 50_000));
            self.spawn(Rc::clone(self).read_after_successor(at));
        }
        match kind {
            DataLoss | Removal if !self.may_lose_data() => {}
            DataLoss => self.lose_data(at, until).await,
            Removal => self.remove(at).await,
            LostDirectory => {
                let (caused, noticed) =
                    join(self.cause_on_host(kind, at, until), self.check_noticed(at, until)).await;
                caused.and(noticed)?;
            }
            _ => self.cause_on_host(kind, at, until).await?,
        }
        Ok(())
    }

    /// Checks that a node reports the loss of its directory after two seconds, unless a fault holds it back.
    async fn check_noticed(&self, at: usize, until: u64) -> Check {
        let lost_at = self.now();
        let Some(node) = self.node(at).filter(|_| until > lost_at + 2 * SECOND) else { return Ok(()) };
        self.tasks.sleep(2 * SECOND).await;

        let host = self.host(at);
        let delays = [host.paused_until, host.short_until, host.slow.until, host.slow_disk.until];
        let was_held =
            delays.iter().chain(host.hung_until.get(&Queue::Log)).any(|until| *until + SECOND > lost_at);
        let has_same_process = host.process.started_at < lost_at && host.process.waker.is_some();
        if was_held || !has_same_process || host.process.is_shutting_down || !host.disk.is_lost() {
            return Ok(());
        }

        self.reach(Path::DirectoryLost);
        let status = node.node().status();
        let has_noticed = status.lost_directory().is_some() && !status.can_serve();
        // A node that gives up its ID has no status until its next machine.
        let has_no_machine = status.member.is_none() || host.loss.is_some();
        ensure(has_noticed || has_no_machine, "a node notices a lost directory", || format!("n{}", at + 1))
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
        let is_damaged = host.state.is_damaged;
        host.loss.take_if(|loss| match *loss {
            Loss::State(last) => synced >= last && !is_damaged,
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
            if self.below(2) == 0 {
                self.reach(Path::DamagedWhileHung);
                self.hang(at, Queue::Log, until);
            }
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
        } else if way == 2 {
            self.host(at).state.is_damaged = true;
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
