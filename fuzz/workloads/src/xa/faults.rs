//! The faults of databases, of logs and of members, beside those of the hosts.

use super::{Bank, Path, SECOND};
use futures_util::future::join;
use quorate_disk::memory::MemoryDisk;
use quorate_sim::{Check, ProcessFault, ensure};
use std::rc::Rc;
use std::sync::Arc;

/// After the faults. A joiner that has died keeps its place for 20 s.
const HEALING_MICROS: u64 = 40 * SECOND;

impl Bank {
    pub(super) async fn cause_faults(self: Rc<Self>) -> Check {
        let of_hosts =
            self.schedule_faults(|| self.leader(), |kind, at, until| Rc::clone(&self).cause(kind, at, until));
        join(of_hosts, self.disturb_databases()).await.0
    }

    async fn disturb_databases(&self) {
        let pause = self.choose(&[SECOND / 2, 3 * SECOND]);
        while !self.is_calm() && !self.faults.processes.is_empty() {
            let (at, kind) = (self.any_host(), self.below(3) as usize);
            let until =
                self.calm_at.min(self.now() + self.below(self.choose(&[100_000, 3 * self.timeout_micros])));
            match self.below(10) {
                0..3 => self.database(at).hangs_until[kind] = until,
                3..5 => self.database(at).fails_until[kind] = until,
                5..8 => self.database(at).is_unsure_until[kind] = until,
                8 => self.database(at).fails_until = [until; 3],
                _ => self.lose_prepared(at),
            }
            self.tasks.sleep(self.below(pause)).await;
        }
    }

    async fn cause(self: Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> Check {
        match kind {
            ProcessFault::Shutdown => self.shut_down(at).await,
            ProcessFault::DataLoss | ProcessFault::Removal => {
                if self.hosts.len() > 1 && self.is_whole() && !self.is_changing.replace(true) {
                    self.change_node(at).await?;
                    self.is_changing.set(false);
                }
            }
            _ => self.cause_on_host(kind, at, until).await,
        }
        Ok(())
    }

    pub(super) async fn shut_down(&self, at: usize) {
        let Some(node) = self.node(at) else { return };
        self.host(at).process.is_shutting_down = true;
        if self.below(4) > 0 {
            return drop(node.shutdown().await);
        }
        // A shutdown goes on without its caller.
        self.tasks.within(1 + self.below(2_000), node.shutdown()).await;
        let limit = self.calm_at.saturating_sub(self.now()) + HEALING_MICROS;
        let has_stopped = self.tasks.within(limit, node.stopped()).await.is_some();
        self.expect(ensure(has_stopped, "a shutdown outlives its future", || format!("n{}", at + 1)));
    }

    /// Takes the data or the address of a node, and waits until the cluster has healed.
    pub(super) async fn change_node(&self, at: usize) -> Check {
        let copy = self.host(at).disk.after_process_death();
        match self.below(5) {
            0 | 1 => {
                self.reach(Path::DiskEmptied);
                for _ in 0..=self.below(3) {
                    self.replace_disk(at, MemoryDisk::new()).await;
                    self.tasks.sleep(self.below(3 * SECOND / 2)).await;
                    // Three voters with a fourth that is not replaced yet cannot lose another.
                    if self.hosts.len() > 2 {
                        break;
                    }
                }
            }
            2 | 3 => {
                self.reach(Path::DiskPutBack);
                self.tasks.sleep(self.below(SECOND)).await;
                // Of three voters, an old copy that no peer can notice may lose entries: see `cluster.md`.
                match self.below(3) {
                    0 if self.hosts.len() == 2 => {}
                    1 if self.hosts.len() == 2 => self.replace_disk(1 - at, MemoryDisk::new()).await,
                    _ => self.stop_briefly(at).await,
                }
                self.heal().await?;
                self.replace_disk(at, copy).await;
            }
            _ => {
                self.reach(Path::Moved);
                self.stop_briefly(at).await;
                self.host(at).moves += 1;
            }
        }
        self.heal().await
    }

    pub(super) async fn replace_disk(&self, at: usize, disk: Arc<MemoryDisk>) {
        self.stop_briefly(at).await;
        self.host(at).disk = disk;
    }

    /// Returns while the host has no process.
    async fn stop_briefly(&self, at: usize) {
        while self.node(at).is_some() {
            self.crash(at, false, Some(self.now() + 1_000));
            self.tasks.sleep(1).await;
        }
    }

    /// Waits until each node is an active member that has all entries.
    pub(super) async fn heal(&self) -> Check {
        let limit = self.calm_at.saturating_sub(self.now()) + HEALING_MICROS;
        let has_healed = async || {
            for at in self.all() {
                let Some(node) = self.node(at).filter(|_| self.is_whole()) else { return false };
                let address = self.address(at);
                let session = node.replica().read(move |it| it.registration(&address)).await;
                let has_started =
                    self.tasks.within(SECOND, node.ready()).await.is_some_and(|ready| ready.is_ok());
                if !has_started
                    || !session.is_ok_and(|it| it.is_some())
                    || self.host(at).process.is_shutting_down
                {
                    return false;
                }
            }
            self.is_whole()
        };
        self.soon(limit, "the cluster heals", has_healed).await
    }
}
