//! Replicas that differ: a command that is not deterministic, and states that are altered, on any number of
//! nodes at once. The program is then corrected and restarted.
//!
//! The probe keeps the real state intact, and adds the host's `alteration` to its digest. Snapshots carry the
//! alteration with them, as they would carry a real difference.

use super::{Cluster, Path, SECOND};
use crate::checks::application::Checkable;
use crate::nodes::host::Skew;
use crate::{Check, ensure, excused};
use quorate::cluster::Problem;
use std::rc::Rc;

/// The time in which comparisons find a difference.
const DETECTION_MICROS: u64 = 90 * SECOND;
const POLL_MICROS: u64 = SECOND / 50;

/// The way in which a replica is made to differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// A command has another reply, another effect, or both.
    Reply,
    Effect,
    ReplyAndEffect,
    /// The state changes without a command.
    Alteration,
}

impl<S: Checkable> Cluster<S> {
    /// Some of three or more replicas differ. Each keeps its ID, and all have the right state in the end.
    pub(super) async fn try_differences(self: &Rc<Self>) -> Check {
        let count = self.hosts.len();
        if count < 3 {
            return Ok(());
        }
        let (victim, others_in_three) = (self.any_host(), self.below(3));
        let kinds = [Fault::Reply, Fault::Effect, Fault::ReplyAndEffect, Fault::Alteration];
        let draw = |at| (at == victim || self.below(3) < others_in_three).then(|| self.choose(&kinds));
        let faults = Vec::from_iter((0..count).map(draw));
        let right_states = faults.iter().filter(|fault| matches!(fault, None | Some(Fault::Reply))).count();
        self.trace.borrow_mut().fault(None, || format!("replicas differ: {faults:?}"));

        if right_states > count / 2 {
            self.try_outvoted_replica(victim, &faults).await?;
        } else if S::IS_DURABLE || self.has_long_log() {
            self.try_dispute(&faults).await?;
        }

        for at in 0..count {
            self.crash(at, self.below(2) == 0, None);
        }
        self.heal().await?;
        self.await_right_states().await
    }

    /// A majority has the right state. The victim notices that it differs, and serves nothing from a wrong
    /// state afterwards, even if it restarts or differs again.
    async fn try_outvoted_replica(self: &Rc<Self>, victim: usize, faults: &[Option<Fault>]) -> Check {
        for _ in 0..1 + self.below(2) {
            let (restores, limit) = (self.host(victim).process.restores, self.now() + DETECTION_MICROS);
            // If no majority agrees in a reply, the next comparison may confirm all states before a dispute.
            let sees_other_reply =
                || faults[victim] == Some(Fault::Reply) && self.has_problem(victim, is_of_peer);
            let has_noticed = || {
                self.differs(victim) || self.host(victim).process.restores > restores || sees_other_reply()
            };
            while !has_noticed() && self.now() < limit {
                self.inject(faults).await?;
                self.wait_until(SECOND, has_noticed).await;
            }
            ensure(has_noticed(), "a replica that differs is noticed", || format!("n{}", victim + 1))?;
            self.reach(Path::Differed);

            let restarts = self.differs(victim) && self.below(2) == 0;
            if restarts {
                // The verdict is durable by then.
                self.tasks.sleep(SECOND / 10).await;
                self.crash(victim, false, None);
            }
            self.check_silence(victim).await?;
            if restarts {
                break;
            }
        }
        Ok(())
    }

    /// No majority has one state. No node is healthy, and none replaces its state or its last snapshot.
    async fn try_dispute(self: &Rc<Self>, faults: &[Option<Fault>]) -> Check {
        let hosts = || 0..self.hosts.len();
        let restores = || Vec::from_iter(hosts().map(|at| self.host(at).process.restores));
        let before = restores();

        self.inject(faults).await?;
        if !S::IS_DURABLE {
            // A snapshot is due before the next regular comparison.
            self.send_commands(self.any_host(), self.settings.snapshot_entries)?;
        }
        self.wait_until(DETECTION_MICROS, || hosts().all(|at| self.differs(at))).await;
        for at in hosts() {
            let node = self.running(at)?;
            let is_reported = self.differs(at) && node.health().await.is_err();
            ensure(is_reported, "health fails without a majority that agrees", || node.status().to_string())?;
        }
        self.reach(Path::Disputed);

        self.tasks.sleep(3 * self.settings.timeout_micros).await;
        ensure(restores() == before, "no state is replaced without a majority that agrees", || {
            format!("{faults:?}")
        })?;

        // No replay corrects a state on disk, so the operator does.
        for at in hosts().filter(|_| S::IS_DURABLE) {
            self.host(at).alteration = 0;
        }
        Ok(())
    }

    /// Sends two commands, of which the first has the faults. So the last reply before a comparison is right.
    async fn inject(&self, faults: &[Option<Fault>]) -> Check {
        let command = self.history.borrow().sent_at.len() as u64 + 1;
        for (at, fault) in faults.iter().enumerate() {
            let alters_reply = matches!(fault, Some(Fault::Reply | Fault::ReplyAndEffect));
            let alters_state = matches!(fault, Some(Fault::Effect | Fault::ReplyAndEffect));
            self.host(at).process.skew = Some(Skew { command, alters_reply, alters_state });
            if *fault == Some(Fault::Alteration) {
                self.alter_state(at);
            }
        }

        let at = self.any_host();
        let Some(node) = self.node(at) else { return Ok(()) };
        let (first, second) =
            futures_util::future::join(self.command(at, &node), self.command(at, &node)).await;
        first.and(second).map(drop)
    }

    /// A node that has given a wrong reply without being outvoted stops at its next replay. Returns true if
    /// that explains the error. The operator then lets the node forget its earlier results.
    pub(super) fn accept_other_replies(&self, at: usize, error: &impl ToString) -> bool {
        let mut host = self.host(at);
        let is_explained = host.has_skewed_reply && error.to_string().contains("now gives other replies");
        if is_explained {
            host.has_skewed_reply = false;
            std::fs::remove_file(host.directory.join("replay.hashes")).expect("the node has read that file");
        }
        excused(is_explained, "wrong reply: the replay stops the node")
    }

    /// No two hosts get the same alteration, so a majority that agrees is right.
    pub(super) fn alter_state(&self, at: usize) {
        self.host(at).alteration = at as u64 + 1;
    }

    /// Checks for a while that a node which has noticed its difference answers no read from a wrong state.
    async fn check_silence(&self, at: usize) -> Check {
        let until = self.now() + 2 * self.settings.timeout_micros;
        while self.now() < until {
            if let Some(node) = self.node(at) {
                let is_wrong = node.read_stale(|_| ()).await.is_ok() && self.host(at).alteration != 0;
                ensure(!is_wrong, "a replica that differs serves no reads", || node.status().to_string())?;
            }
            self.tasks.sleep(POLL_MICROS).await;
        }
        Ok(())
    }

    /// A node that has not noticed its difference before its restart does so afterwards.
    async fn await_right_states(&self) -> Check {
        let altered = || (0..self.hosts.len()).find(|at| self.host(*at).alteration != 0);
        self.wait_until(DETECTION_MICROS, || altered().is_none()).await;
        ensure(altered().is_none(), "a corrected program restores the right state", || {
            format!("{:?}", altered().map(|at| (at + 1, self.node(at).map(|node| node.status()))))
        })
    }

    /// A full log is replaced by a snapshot even if that may be wrong, and no replay helps afterwards.
    fn has_long_log(&self) -> bool {
        let snapshot_bytes = self.settings.snapshot_entries * (self.settings.command_bytes + 64);
        self.settings.log_bytes >= 16 * snapshot_bytes as u64
    }

    fn differs(&self, at: usize) -> bool {
        self.has_problem(at, Problem::distrusts_state)
    }

    fn has_problem(&self, at: usize, is_match: fn(&Problem) -> bool) -> bool {
        self.node(at).is_some_and(|node| node.status().problems.iter().any(is_match))
    }

    async fn wait_until(&self, micros: u64, holds: impl Fn() -> bool) {
        let limit = self.now() + micros;
        while !holds() && self.now() < limit {
            self.tasks.sleep(POLL_MICROS).await;
        }
    }
}

const fn is_of_peer(problem: &Problem) -> bool {
    matches!(problem, Problem::Differs { .. })
}
