//! States that pretend to be large, so that their nodes take turns to copy them.

use super::programs::Handle;
use super::slow_requests::take_lock;
use super::{Cluster, Path, SECOND};
use crate::checks::application::Checkable;
use crate::{Check, ensure};
use quorate_node::replica::SnapshotCost;

impl<S: Checkable> Cluster<S> {
    /// Makes snapshots costly among the faults of some runs.
    pub(super) fn choose_snapshot_cost(&self) {
        match self.seed % 5 {
            3 => self.snapshot_cost.set(SnapshotCost::Background),
            4 => self.set_long_pauses(SECOND / 10),
            _ => {}
        }
    }

    fn set_long_pauses(&self, micros: u64) {
        self.snapshot_cost.set(SnapshotCost::LongPause);
        self.pause_micros.set(micros);
    }

    /// Lets the running job take the time for a walk through the state.
    pub(super) fn pause(&self, at: usize) {
        self.host(at).process.busy_micros += self.pause_micros.get();
    }

    /// Lets the cluster heal, makes snapshots cheap, and waits for the last turns. Those may change the
    /// leader, which no other scenario expects.
    pub(super) async fn end_turns(&self) -> Check {
        if self.snapshot_cost.get() != SnapshotCost::Low {
            self.heal().await?;
            self.make_snapshots_cheap();
            self.tasks.sleep(2 * SECOND * self.hosts.len() as u64).await;
        }
        Ok(())
    }

    fn make_snapshots_cheap(&self) {
        self.snapshot_cost.set(SnapshotCost::Low);
        self.pause_micros.set(0);
    }

    /// Each node writes a snapshot, and pauses for longer than its timeout. A client hardly waits, no lock is
    /// lost, and no node reports a problem.
    pub(super) async fn try_long_pauses(&self) -> Check {
        let is_fit = self.hosts.len() >= 3 && self.settings.backlog_bytes >= 4 << 10;
        let Some(client) = self.long_timeout_client().filter(|_| is_fit) else { return Ok(()) };
        let node = Handle::clone(&*self.running(self.any_host())?);
        let guards = [take_lock(&node, "node").await?, take_lock(&client, "client").await?];
        // The comparisons of the nodes that have just started may have spared nobody.
        self.tasks.sleep(2 * self.settings.timeout_micros).await;

        let pause_micros = self.settings.timeout_micros * 3 / 2;
        self.set_long_pauses(pause_micros);
        let before = Vec::from_iter(self.all().map(|at| self.snapshot_files(at)));
        let limit = self.now() + 8 * pause_micros * self.hosts.len() as u64;
        while let Some(late) = self.all().find(|at| self.snapshot_files(*at) == before[*at]) {
            ensure(self.now() < limit, "each node gets its turn", || format!("n{}", late + 1))?;

            let answer = self.tasks.within(SECOND, self.send_command(&client)).await.transpose()?;
            ensure(answer == Some(Ok(())), "a client does not wait for a snapshot", || {
                format!("{answer:?}")
            })?;
            for at in self.all() {
                let status = self.running(at)?.status();
                ensure(status.problems.is_empty(), "a snapshot is no problem", || status.to_string())?;
            }
            self.tasks.sleep(SECOND / 10).await;
        }

        let are_held = guards.iter().all(|guard| !guard.remaining().is_zero());
        ensure(are_held, "a snapshot costs no lock", || format!("{guards:?}"))?;
        self.make_snapshots_cheap();
        self.reach(Path::TurnsHidden);
        Ok(())
    }
}
