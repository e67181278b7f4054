//! Nodes take turns to copy a costly state, so that the others serve meanwhile.
//!
//! A node asks through the log, and gets the turn if no other node is busy at that entry. A busy node says so
//! in each second, and so does a node that pauses without a turn.
//!
//! No safety rests on turns. A node copies its state out of turn if it needs the space, if the log does not
//! commit its request, or if it has waited for too long.
//!
//! ```text
//!  Idle --> Asking --> HandingOver --> Holding --> Idle
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate::cluster::{self, Cluster};
use quorate::exactly_once::sequencer::{Operation, TurnRequest};
use quorate::{Instant, Machine, NodeId};

use crate::replica::SnapshotCost;
use crate::replica::health::NodeView;
use crate::replica::types::cluster::{lacks_majority, needs_space, propose};
use crate::replica::types::log::CommandLog;

/// The time for which a request makes its node count as busy.
const LEASE: Duration = Duration::from_secs(3);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for a turn, and the longest turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);
/// A leader that finds no successor in this time pauses nevertheless. It still replicates the log.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that the nodes which hash for a comparison get to say so, before the spared node takes a turn.
const HEAD_START: Duration = Duration::from_millis(500);
/// A free turn goes to the node that has waited longest: each one asks after this fraction of the time that
/// its wait has left.
const ASK_DIVISOR: u32 = 200;
/// A leader counts as having waited this much less, because its turn costs a handover.
const LEADER_HANDICAP: Duration = Duration::from_secs(10);
/// The number in the renewal of a busy node. Other numbers come from waiting nodes of the first release.
const BUSY: u64 = 0;

/// The permission to make a costly copy. The turn ends when the last clone is dropped.
pub(super) type Permit = Arc<()>;

#[derive(Default)]
pub(super) struct Turn {
    /// The busy nodes, with the ends of their leases.
    busy: BTreeMap<NodeId, Instant>,
    stage: Stage,
    /// The permit of a turn that no copy has taken yet.
    pub(super) permit: Option<Permit>,
    /// The log may list this node as busy.
    is_announced: bool,
    /// At the last step, another node was busy.
    was_blocked: bool,
    ask_at: Instant,
    renew_at: Instant,
    /// This node takes no turn before this time.
    yields_until: Instant,
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    Asking {
        since: Instant,
        /// The last time at which the node had a reason to wait.
        blocked_at: Instant,
        is_granted: bool,
    },
    HandingOver {
        until: Instant,
    },
    Holding {
        until: Instant,
        permit: Weak<()>,
    },
}

impl Turn {
    /// Handles a request that the log has delivered.
    pub(super) fn on_request(&mut self, now: Instant, request: TurnRequest, own_id: NodeId) {
        match request {
            TurnRequest::Enter(node) if self.is_free_for(node) => {
                self.busy.insert(node, now.after(LEASE));
                if let Stage::Asking { is_granted, .. } = &mut self.stage {
                    *is_granted |= node == own_id && now >= self.yields_until;
                }
            }
            TurnRequest::Renew(node, BUSY) => {
                self.busy.insert(node, now.after(LEASE));
            }
            TurnRequest::Leave(node) => {
                self.busy.remove(&node);
            }
            TurnRequest::Enter(_) | TurnRequest::Renew(..) => {}
        }
    }

    /// A comparison relies on one node to serve while the others hash. All nodes yield alike, or the others
    /// would take each turn before that one.
    pub(super) fn on_comparison(&mut self, now: Instant) {
        self.yields_until = now.after(HEAD_START);
    }

    /// Takes the next step towards a turn for the copy whose cost is `wanted`, or out of the present turn.
    pub(super) fn advance(
        &mut self,
        node: NodeView<'_>,
        wanted: Option<SnapshotCost>,
        machine: &mut Cluster<CommandLog>,
    ) {
        let NodeView { now, log, .. } = node;
        self.busy.retain(|_, expires_at| now < *expires_at);
        let is_blocked = self.is_yielding(now) || !self.is_free_for(log.own_id());

        match &mut self.stage {
            Stage::Idle if wanted.is_some() && !self.is_announced => {
                self.stage = Stage::Asking { since: now, blocked_at: now, is_granted: false };
                self.ask_at = now.after(ask_delay(node, now, machine));
            }
            Stage::Asking { since, blocked_at, is_granted } => {
                if is_blocked || self.was_blocked {
                    *blocked_at = now;
                    self.ask_at = now.after(ask_delay(node, *since, machine));
                }
                let has_waited = now.since(*since) >= TURN_TIMEOUT || now.since(*blocked_at) >= LEASE;
                if *is_granted || has_waited || lacks_majority(machine.status()) || needs_space(machine) {
                    self.begin(node, wanted, machine);
                }
            }
            Stage::HandingOver { until } if now >= *until || log.leader.is_some() && !log.is_leader() => {
                self.hold(now)
            }
            Stage::Holding { until, permit } if now >= *until || permit.strong_count() == 0 => {
                self.stage = Stage::Idle
            }
            Stage::Idle | Stage::HandingOver { .. } | Stage::Holding { .. } => {}
        }
        self.was_blocked = is_blocked;
        self.announce(node, is_blocked, machine);
    }

    fn begin(&mut self, node: NodeView<'_>, cost: Option<SnapshotCost>, machine: &mut Cluster<CommandLog>) {
        let has_successor = node.log.serving_voters(machine.status()).next().is_some();
        // A leader stays for a follower that needs its snapshot.
        let must_lead = !has_successor || machine.machine().is_some_and(CommandLog::owes_snapshot);

        if cost == Some(SnapshotCost::LongPause) && node.log.is_leader() && !must_lead {
            // The machine refuses this request while an earlier handover continues.
            let _ = machine.request(node.now, cluster::Request::HandOver);
            self.stage = Stage::HandingOver { until: node.now.after(HAND_OVER_TIMEOUT) };
        } else {
            self.hold(node.now);
        }
    }

    fn hold(&mut self, now: Instant) {
        let permit = Arc::downgrade(self.permit.insert(Permit::default()));
        self.stage = Stage::Holding { until: now.after(TURN_TIMEOUT), permit };
    }

    /// Tells the other nodes that this one asks for a turn, is busy, or has finished.
    fn announce(&mut self, node: NodeView<'_>, is_blocked: bool, machine: &mut Cluster<CommandLog>) {
        let own_id = node.log.own_id();
        let is_busy = matches!(self.stage, Stage::HandingOver { .. } | Stage::Holding { .. })
            || node.applier.backlog.is_in_long_pause();
        let may_ask = matches!(self.stage, Stage::Asking { .. }) && !is_blocked;

        let request = if is_busy && (!self.is_announced || node.now >= self.renew_at) {
            self.renew_at = node.now.after(RENEWAL_INTERVAL);
            TurnRequest::Renew(own_id, BUSY)
        } else if !is_busy && self.is_announced {
            TurnRequest::Leave(own_id)
        } else if !is_busy && may_ask && node.now >= self.ask_at {
            self.ask_at = node.now.after(RENEWAL_INTERVAL);
            TurnRequest::Enter(own_id)
        } else {
            return;
        };
        self.is_announced = is_busy;
        propose(machine, node.now, Operation::Turn(request));
    }

    fn is_free_for(&self, node: NodeId) -> bool {
        self.busy.keys().all(|busy| *busy == node)
    }

    pub(super) fn is_busy(&self, node: NodeId) -> bool {
        self.busy.contains_key(&node)
    }

    /// Returns true shortly after a comparison that has spared a node.
    pub(super) fn is_yielding(&self, now: Instant) -> bool {
        now < self.yields_until
    }

    pub(super) fn is_any_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    /// The time at which this node asks for the turn, if that is after `now`.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        let may_ask = matches!(self.stage, Stage::Asking { .. }) && !self.was_blocked;
        (may_ask && now < self.ask_at).then_some(self.ask_at)
    }

    pub(super) const fn is_held(&self) -> bool {
        matches!(self.stage, Stage::Holding { .. })
    }

    pub(super) const fn is_active(&self) -> bool {
        self.is_announced || !matches!(self.stage, Stage::Idle)
    }
}

/// The time that a node which has waited since `since` leaves to the others, before it asks for a free turn.
fn ask_delay(node: NodeView<'_>, since: Instant, machine: &Cluster<CommandLog>) -> Duration {
    if machine.machine().is_some_and(CommandLog::owes_snapshot) {
        return Duration::ZERO;
    }
    let handicap = if node.log.is_leader() { LEADER_HANDICAP } else { Duration::ZERO };
    (TURN_TIMEOUT + handicap).saturating_sub(node.now.since(since)) / ASK_DIVISOR
}
