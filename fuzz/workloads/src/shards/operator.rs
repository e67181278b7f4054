//! Adds and drains machines among the faults, and aims crashes at the moves.

use super::{FOUNDERS, Path, World, address, host_of};
use quorate::placement::shards::Phase;
use quorate_node::admin::{Answer, Request};
use quorate_sim::nodes::{Program, SECOND};
use quorate_sim::{Check, Fault, ProcessFault};
use std::collections::BTreeMap;
use std::rc::Rc;

impl World {
    pub(super) async fn add_and_drain(self: Rc<Self>) -> Check {
        let mut pause = 2 * SECOND;
        self.enable([FOUNDERS.end]);

        // Bounded by the time of the faults.
        loop {
            self.tasks.sleep(1 + self.below(pause)).await;
            if self.is_liveness_phase() {
                return Ok(());
            }

            let at = self.any_host();
            if !self.is_enabled(at) {
                self.enable([at]);
                // Moves begin only some time after the last machine has joined.
                pause = self.choose(&[SECOND, 10 * SECOND]);
                continue;
            }
            // Two founders stay, because an emptied founder knows only the addresses of the other two.
            let is_needed = FOUNDERS.contains(&at)
                && FOUNDERS.into_iter().any(|other| other != at && self.drained.borrow().contains(&other));
            if !is_needed && let Some(machine) = self.node(self.any_host()) {
                self.drained.borrow_mut().insert(at);
                self.tasks.within(SECOND, machine.drain([address(at)])).await;
            }
        }
    }

    /// Crashes the source, the target or one of the two leaders when a move enters a phase.
    pub(super) async fn crash_moves(self: Rc<Self>) -> Check {
        let mut phases = BTreeMap::new();
        while !self.is_liveness_phase() {
            self.tasks.sleep(SECOND / 10).await;
            let Some(status) = self.current_status() else { continue };

            for moving in &status.moves {
                let previous = phases.insert(moving.shard, moving.phase);
                if previous == Some(moving.phase) || !self.happens(500_000) {
                    continue;
                }

                let victim = match self.below(4) {
                    0 => moving.from.clone(),
                    1 => Some(moving.to.clone()),
                    2 => status.shards[moving.shard].leader.clone(),
                    _ => self
                        .tasks
                        .within(SECOND / 2, self.assignment_leader(host_of(&moving.to)))
                        .await
                        .flatten(),
                };
                if let Some(victim) = victim {
                    self.crash_in(moving.phase, host_of(&victim));
                }
            }
        }
        Ok(())
    }

    fn crash_in(&self, phase: Phase, at: usize) {
        if !self.strikes(at, ProcessFault::Crash) {
            return;
        }

        self.hit(Fault::Crash);
        self.reach(match phase {
            Phase::Starting => Path::CrashWhileStarting,
            Phase::Copying => Path::CrashWhileCopying,
            Phase::Removing => Path::CrashWhileRemoving,
        });
        // A joining member is withdrawn after 20 s.
        let downtime = self.below(self.choose(&[SECOND, 4 * SECOND, 30 * SECOND]));
        self.crash(at, self.below(2) == 0, Some(self.faults_end_at.min(self.now() + downtime)));
    }

    async fn assignment_leader(&self, asked: usize) -> Option<String> {
        let Answer::Status(cluster) = self.operate(asked, Request::Status).await.ok()? else { return None };
        let leader = cluster.members.iter().find_map(|member| member.report.as_ref()?.log?.leader)?;
        cluster.members.into_iter().find(|member| member.id == leader)?.address
    }
}
