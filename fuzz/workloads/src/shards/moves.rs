//! Aims crashes at the moves.

use super::{Path, World, host_of};
use quorate::placement::shards::Phase;
use quorate_node::admin::{Answer, Request};
use quorate_sim::nodes::SECOND;
use quorate_sim::{Check, Fault, ProcessFault};
use std::collections::BTreeMap;
use std::rc::Rc;

impl World {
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
