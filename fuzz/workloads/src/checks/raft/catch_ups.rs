//! A leader whose log is on the disk completes each snapshot transfer, or reports that it abandons it.

use crate::Corner;
use quorate::raft::{AbandonedCatchUp, Status};
use quorate::{Application, Index, Instant, NodeId, Replicated, SnapshotId, Space, Term};
use quorate_sim::{At, Check, ensure};
use std::collections::BTreeMap;
use std::time::Duration;

/// A transfer may end without a report after it has not advanced for this long. A leader waits much longer
/// for a silent follower.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// The times after which a leader quiesces without a follower. It then gives up that follower's transfer, by
/// the rule `quiesce.catch-up`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QuiescenceTimeouts {
    /// The time without a reply after which the follower may count as absent.
    pub(crate) absence: Duration,
    /// The time for which the leader has to be idle.
    pub(crate) idle: Duration,
}

/// A leader has applied all entries up to `last`, and has appended no other.
#[derive(Clone, Copy, Debug)]
struct Idle {
    last: Index,
    /// The time on the leader's clock at which that began.
    since: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Transfer {
    term: Term,
    /// The snapshot, and the bytes that the follower has stored.
    progress: (SnapshotId, u64),
    advanced_at: Instant,
    /// The leader's state at its last step, if it was idle.
    idle: Option<Idle>,
    /// Since `advanced_at`, the leader has been idle for long enough to quiesce without the follower.
    may_have_quiesced: bool,
}

impl Transfer {
    /// Notes a step of the leader. `idle_at` is the leader's last entry, if that is applied.
    fn on_step(&mut self, at: At, idle_at: Option<Index>, timeouts: QuiescenceTimeouts) {
        let Some(clock) = at.clock else { return };
        let before = self.idle;
        let continued = before.filter(|idle| Some(idle.last) == idle_at);
        self.idle = continued.or(idle_at.map(|last| Idle { last, since: clock }));

        // The leader may quiesce and wake up in one step, so its state before the step counts too.
        let has_idled = before.or(self.idle).is_some_and(|idle| clock.since(idle.since) >= timeouts.idle);
        let is_absent = at.now.since(self.advanced_at) >= timeouts.absence;
        self.may_have_quiesced |= has_idled && is_absent;
    }

    fn may_end(&self, now: Instant) -> bool {
        self.may_have_quiesced || now.since(self.advanced_at) >= TRANSFER_TIMEOUT
    }
}

/// The transfers of one group that have begun, by leader and follower.
#[derive(Clone, Debug, Default)]
pub(crate) struct CatchUps(BTreeMap<(NodeId, NodeId), Transfer>);

impl CatchUps {
    pub(crate) fn on_abandoned(&mut self, at: At, abandoned: AbandonedCatchUp) {
        self.0.remove(&(at.node, abandoned.node));
    }

    /// Checks the transfers of a node. `quiescence` is `None` for a group that never quiesces.
    pub(crate) fn after_step<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        &mut self,
        at: At,
        machine: &Replicated<A, S, SESSIONS, REPLIES>,
        quiescence: Option<QuiescenceTimeouts>,
    ) -> Check {
        let Status { term, applied, last, .. } = machine.status();
        for follower in machine.followers().filter(|_| machine.disk_usage().is_some()) {
            let mut before = self.0.remove(&(at.node, follower.id)).filter(|before| {
                let is_done = follower.matched >= before.progress.0.last_included.index;
                before.term == term && !is_done
            });
            if let Some(transfer) = &mut before
                && let Some(timeouts) = quiescence
            {
                transfer.on_step(at, (applied == last).then_some(last), timeouts);
            }

            let sent = follower.snapshot.map(|(snapshot, _)| snapshot);
            if let Some(ended) = before.filter(|before| sent != Some(before.progress.0)) {
                ensure(ended.may_end(at.now), "a transfer does not begin again within the limit", || {
                    format!("{} sent {ended:?} to {}, and now {sent:?}", at.node, follower.id)
                })?;
                Corner::TransferExpired.reach();
            }

            let Some(progress) = follower.snapshot.filter(|(_, bytes)| *bytes > 0) else { continue };
            let advanced =
                Transfer { term, progress, advanced_at: at.now, idle: None, may_have_quiesced: false };
            let transfer = before.filter(|before| before.progress == progress).unwrap_or(advanced);
            self.0.insert((at.node, follower.id), transfer);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::Position;

    /// A transfer that has not advanced for two seconds. Each 100 ms, the leader was idle at `idle_at(step)`.
    fn stalled(idle_at: fn(u64) -> Option<u64>) -> Transfer {
        let timeouts =
            QuiescenceTimeouts { absence: Duration::from_secs(1), idle: Duration::from_millis(250) };
        let mut transfer = Transfer {
            term: Term::new(1),
            progress: (SnapshotId::new(Position::ORIGIN, 100), 10),
            advanced_at: Instant::default(),
            idle: None,
            may_have_quiesced: false,
        };

        for step in 1..=20 {
            let now = Instant::from_micros(step * 100_000);
            let at = At { now, node: NodeId::new(1), clock: Some(now) };
            transfer.on_step(at, idle_at(step).map(Index::new), timeouts);
        }
        transfer
    }

    #[test]
    fn only_an_idle_leader_may_give_up_a_transfer_early() {
        let now = Instant::from_micros(2_000_000);
        assert!(stalled(|step| (step < 15).then_some(7)).may_end(now));

        assert!(!stalled(|_| None).may_end(now), "the leader always had entries to apply");
        assert!(!stalled(Some).may_end(now), "the leader was idle only between two commands");
        assert!(!stalled(|step| (step < 8).then_some(7)).may_end(now), "the follower was not absent yet");
    }
}
