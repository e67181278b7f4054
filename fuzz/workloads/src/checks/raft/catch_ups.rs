//! A leader whose log is on the disk completes each snapshot transfer, or reports that it abandons it.

use crate::Corner;
use quorate::raft::AbandonedCatchUp;
use quorate::{Application, Instant, NodeId, Replicated, SnapshotId, Space, Term};
use quorate_sim::{At, Check, ensure};
use std::collections::BTreeMap;
use std::time::Duration;

/// A transfer may end without a report after it has not advanced for this long. A leader waits much longer
/// for a silent follower.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
struct Transfer {
    term: Term,
    /// The snapshot, and the bytes that the follower has stored.
    progress: (SnapshotId, u64),
    advanced_at: Instant,
}

/// The transfers that have begun, by leader and follower.
#[derive(Clone, Debug, Default)]
pub(crate) struct CatchUps(BTreeMap<(NodeId, NodeId), Transfer>);

impl CatchUps {
    pub(crate) fn on_abandoned(&mut self, at: At, abandoned: AbandonedCatchUp) {
        self.0.remove(&(at.node, abandoned.node));
    }

    /// Checks the transfers of a node.
    pub(crate) fn after_step<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        &mut self,
        at: At,
        machine: &Replicated<A, S, SESSIONS, REPLIES>,
    ) -> Check {
        let term = machine.status().term;
        for follower in machine.followers().filter(|_| machine.disk_usage().is_some()) {
            let before = self.0.remove(&(at.node, follower.id)).filter(|before| {
                let is_done = follower.matched >= before.progress.0.last_included.index;
                before.term == term && !is_done
            });

            let sent = follower.snapshot.map(|(snapshot, _)| snapshot);
            if let Some(ended) = before.filter(|before| sent != Some(before.progress.0)) {
                let has_expired = at.now.since(ended.advanced_at) >= TRANSFER_TIMEOUT;
                ensure(has_expired, "a transfer does not begin again within the limit", || {
                    format!("{} sent {ended:?} to {}, and now {sent:?}", at.node, follower.id)
                })?;
                Corner::TransferExpired.reach();
            }

            let Some(progress) = follower.snapshot.filter(|(_, bytes)| *bytes > 0) else { continue };
            let advanced = Transfer { term, progress, advanced_at: at.now };
            let transfer = before.filter(|before| before.progress == progress).unwrap_or(advanced);
            self.0.insert((at.node, follower.id), transfer);
        }
        Ok(())
    }
}
