//! The faults of databases, of logs and of members, beside those of the hosts.

use super::{Bank, Path, SECOND};
use quorate_sim::nodes::{Disk, Harness};
use quorate_sim::{Check, ProcessFault, ensure};
use std::rc::Rc;

/// After the faults. A joiner that has died keeps its place for 20 s.
const HEALING_MICROS: u64 = 40 * SECOND;

impl Bank {
    pub(super) async fn disturb_databases(self: Rc<Self>) -> Check {
        let pause = self.choose(&[SECOND / 2, 3 * SECOND]);
        while !self.is_liveness_phase() && !self.faults.processes.is_empty() {
            let (at, kind) = (self.any_host(), self.below(3) as usize);
            let until = self
                .faults_end_at
                .min(self.now() + self.below(self.choose(&[100_000, 3 * self.timeout_micros])));
            match self.below(10) {
                0..3 => self.database(at).hangs_until[kind] = until,
                3..5 => self.database(at).fails_until[kind] = until,
                5..8 => self.database(at).is_unsure_until[kind] = until,
                8 => self.database(at).fails_until = [until; 3],
                _ => self.lose_prepared(at),
            }
            self.tasks.sleep(self.below(pause)).await;
        }
        Ok(())
    }

    pub(super) async fn cause_fault(self: &Rc<Self>, kind: ProcessFault, at: usize, until: u64) -> Check {
        match kind {
            ProcessFault::Shutdown => self.request_shutdown(at).await?,
            ProcessFault::DataLoss | ProcessFault::Removal => {
                if self.hosts.len() > 1 && self.is_whole() && !self.is_changing.replace(true) {
                    self.change_node(at).await?;
                    self.is_changing.set(false);
                }
            }
            _ => self.cause_on_host(kind, at, until).await?,
        }
        Ok(())
    }

    /// Shuts a node down. Now and then the caller gives up, and the shutdown has to continue without it.
    pub(super) async fn request_shutdown(&self, at: usize) -> Check {
        if self.below(4) > 0 {
            return self.shut_down(at).await.map(drop);
        }
        let Some(node) = self.node(at) else { return Ok(()) };
        self.host(at).process.is_shutting_down = true;
        self.tasks.within(1 + self.below(2_000), node.shutdown()).await;
        let limit = self.faults_end_at.saturating_sub(self.now()) + HEALING_MICROS;
        let has_stopped = self.tasks.within(limit, node.stopped()).await.is_some();
        ensure(has_stopped, "a shutdown outlives its future", || format!("n{}", at + 1))
    }

    /// Takes the data or the address of a node, and waits until the cluster has healed.
    pub(super) async fn change_node(self: &Rc<Self>, at: usize) -> Check {
        let copy = self.host(at).disk.after_process_death();
        let can_heal = self.hosts.len() > 2;
        match self.below(5) {
            0 | 1 if can_heal => {
                self.reach(Path::DiskEmptied);
                self.restart_with(at, Disk::default())?;
                self.tasks.sleep(self.below(3 * SECOND / 2)).await;
            }
            2 | 3 if can_heal => {
                self.reach(Path::DiskPutBack);
                self.tasks.sleep(self.below(SECOND)).await;
                // An old copy that no peer can notice may lose entries: see `cluster.md`.
                self.stop(at);
                self.start(at)?;
                self.heal().await?;
                self.restart_with(at, copy)?;
            }
            _ => {
                self.reach(Path::Moved);
                self.stop(at);
                self.host(at).moves += 1;
                self.start(at)?;
            }
        }
        self.heal().await
    }

    /// Waits until each node is an active member that has all entries.
    pub(super) async fn heal(&self) -> Check {
        let limit = self.faults_end_at.saturating_sub(self.now()) + HEALING_MICROS;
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
