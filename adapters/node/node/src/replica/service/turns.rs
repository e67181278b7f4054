//! Nodes take turns to copy a costly state, so that the others serve meanwhile.
//!
//! A node enters a queue through the log, so all nodes see the same order. The first node has its turn until
//! its copy is written or checked. A place in the queue is a lease, which a node that has stopped loses.
//!
//! A node that restarts or loads a snapshot has missed requests. So places are numbered, and each renewal
//! repeats its number. Otherwise two nodes could each see the other one first, and wait for it.
//!
//! No safety rests on turns. A node copies its state out of turn if it needs the space, if the log does not
//! commit its request, or if it has waited for too long.
//!
//! ```text
//!  Idle --> Queued --> HandingOver --> Copying --> Idle
//! ```

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate::cluster::{self, Cluster};
use quorate::exactly_once::sequencer::{Comparison, Operation, TurnRequest};
use quorate::{Index, Instant, Machine, NodeId};

use super::StateService;
use super::snapshots::BackupReply;
use crate::error::Error;
use crate::replica::SnapshotCost;
use crate::replica::applier::worker::{Purpose, Task, Turn};
use crate::replica::types::cluster::{has_difference, lacks_majority, needs_space, propose, voters};
use crate::replica::types::log::CommandLog;

/// The time for which a request keeps the place of its node.
const LEASE: Duration = Duration::from_secs(3);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for a turn, and the longest turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);
/// A leader that finds no successor in this time pauses nevertheless. It still replicates the log.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that the nodes which hash for a comparison get to enter the queue before the spared node.
const HEAD_START: Duration = Duration::from_millis(500);
/// The most copies that wait for a turn. Further backups are refused.
const MAX_WANTED: usize = 8;
/// The number of each place whose node has begun its copy. Several have it if one could not wait.
const BEGUN: u64 = 0;

#[derive(Default)]
pub(super) struct Turns {
    /// Ordered by number, then by node. No node is listed twice.
    queue: Vec<Place>,
    /// The copies that this node has yet to make. Each gets a turn of its own.
    wanted: VecDeque<(Wanted, SnapshotCost)>,
    stage: Stage,
    renew_at: Instant,
    /// The last command before the previous snapshot.
    last_command: Index,
    /// This node stays out of the queue until this time.
    enter_at: Instant,
    /// A comparison came while no node had a turn, and the check of the encoding has yet to follow.
    is_check_due: bool,
}

struct Place {
    node: NodeId,
    number: u64,
    expires_at: Instant,
}

enum Wanted {
    Snapshot,
    Backup(BackupReply),
    Check,
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    /// The node has a place only once the log has delivered its request.
    Queued {
        since: Instant,
        has_place: bool,
    },
    HandingOver {
        until: Instant,
    },
    Copying {
        until: Instant,
        turn: Weak<()>,
    },
}

impl Turns {
    /// Handles a request that the log has delivered.
    pub(super) fn on_request(&mut self, now: Instant, request: TurnRequest, own_id: NodeId) {
        match request {
            TurnRequest::Enter(node) => {
                let next_number = self.queue.last().map_or(BEGUN, |last| last.number).saturating_add(1);
                self.set_place(now, node, self.number_of(node).unwrap_or(next_number));
            }
            TurnRequest::Renew(node, number) => self.set_place(now, node, number),
            TurnRequest::Leave(node) => self.queue.retain(|place| place.node != node),
        }

        if let Stage::Queued { has_place, .. } = &mut self.stage {
            *has_place |= request == TurnRequest::Enter(own_id);
        }
    }

    fn set_place(&mut self, now: Instant, node: NodeId, number: u64) {
        self.queue.retain(|place| place.node != node);
        self.queue.push(Place { node, number, expires_at: now.after(LEASE) });
        self.queue.sort_by_key(|place| (place.number, place.node));
    }

    fn number_of(&self, node: NodeId) -> Option<u64> {
        self.queue.iter().find(|place| place.node == node).map(|place| place.number)
    }

    /// The request with which this node gets its place, or keeps it.
    fn next_request(&self, own_id: NodeId) -> TurnRequest {
        match (&self.stage, self.number_of(own_id)) {
            (Stage::HandingOver { .. } | Stage::Copying { .. }, _) => TurnRequest::Renew(own_id, BEGUN),
            // The queue may still list the place of the previous turn.
            (Stage::Queued { has_place: false, .. }, _) | (_, None) => TurnRequest::Enter(own_id),
            (_, Some(number)) => TurnRequest::Renew(own_id, number),
        }
    }

    /// Handles a comparison in the log, and returns what it may cover. The node that it spares must not
    /// pause for a turn while the others hash.
    pub(super) fn on_comparison(&mut self, now: Instant, asked: Comparison, own_id: NodeId) -> Comparison {
        self.is_check_due = !self.is_taken();
        let Comparison::Sparing(spared) = asked else { return asked };
        match self.queue.first() {
            Some(first) if self.number_of(spared) == Some(first.number) => return Comparison::Replies,
            None if spared == own_id => self.enter_at = now.after(HEAD_START),
            Some(_) | None => {}
        }
        asked
    }

    /// Asks for a turn to check the encoding after a comparison, unless a copy has just checked it or is
    /// about to. A cheap state is checked without a turn.
    pub(super) fn want_check(&mut self, cost: SnapshotCost) {
        let is_due = std::mem::take(&mut self.is_check_due);
        if is_due && cost != SnapshotCost::Low && !self.is_active() {
            self.wanted.push_back((Wanted::Check, cost));
        }
    }

    /// Drops all work for a machine that has stopped.
    pub(super) fn abandon(&mut self, error: &Error) {
        for (wanted, _) in std::mem::take(self).wanted {
            if let Wanted::Backup(reply) = wanted {
                reply.answer(Err(error.clone()));
            }
        }
    }

    /// Returns true if this node has a turn, or waits for one.
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Idle) || !self.wanted.is_empty()
    }

    /// Returns true if any node has a turn.
    pub(super) const fn is_taken(&self) -> bool {
        !self.queue.is_empty()
    }
}

impl StateService {
    pub(super) fn wait_for_turn(&mut self, purpose: Purpose, cost: SnapshotCost) {
        let is_idle = self.turns.last_command == self.log.last_command && !self.turns.is_active();
        let wanted = &mut self.turns.wanted;
        match purpose {
            // Turns add entries to the log. If few entries make a snapshot due, the turns of an idle cluster
            // would cause each other forever.
            Purpose::Snapshot if cost == SnapshotCost::Background && is_idle => {
                let needs_state = true;
                self.copy_for_snapshot(needs_state, Some(Turn { cost, _presence: Arc::default() }));
            }
            Purpose::Snapshot => {
                self.turns.last_command = self.log.last_command;
                self.snapshots.postpone();
                // A snapshot checks the encoding too, but only a check ends the report of an earlier error.
                if self.checks.encoding_error.is_none() {
                    wanted.retain(|(wanted, _)| !matches!(wanted, Wanted::Check));
                }
                wanted.push_back((Wanted::Snapshot, cost));
            }
            Purpose::Backup(backup) if wanted.len() >= MAX_WANTED => {
                backup.reply.answer(Err(Error::overloaded()));
            }
            Purpose::Backup(backup) => wanted.push_back((Wanted::Backup(backup.reply), cost)),
        }
    }

    /// Takes the next step towards a turn, or out of it.
    pub(super) fn take_turn(&mut self, machine: &mut Cluster<CommandLog>) {
        let now = self.now;
        let own_id = self.log.own_id();
        // A node that has stopped loses its turn.
        self.turns.queue.retain(|place| now < place.expires_at);

        // A node enters the queue while it still hashes, so that the spared node waits behind it.
        if self.applier.backlog.is_in_long_pause() {
            self.turns.want_check(SnapshotCost::LongPause);
        }

        let must_yield = now < self.turns.enter_at && !needs_space(machine);
        match self.turns.stage {
            Stage::Idle if self.turns.wanted.is_empty() || must_yield => return,
            Stage::Queued { .. } if must_yield => return self.leave_queue(machine),
            Stage::Idle => {
                self.turns.stage = Stage::Queued { since: now, has_place: false };
                self.turns.renew_at = now;
            }
            Stage::Queued { since, has_place } if self.has_wait_ended(machine, since, has_place) => {
                self.begin_turn(machine);
            }
            Stage::HandingOver { until }
                if now >= until || self.log.leader.is_some_and(|id| id != own_id) =>
            {
                self.begin_copy();
            }
            Stage::Copying { until, ref turn } if now >= until || turn.strong_count() == 0 => {
                return self.leave_queue(machine);
            }
            Stage::Queued { .. } | Stage::HandingOver { .. } | Stage::Copying { .. } => {}
        }

        if now >= self.turns.renew_at {
            self.turns.renew_at = now.after(RENEWAL_INTERVAL);
            propose(machine, now, Operation::Turn(self.turns.next_request(own_id)));
        }
    }

    fn leave_queue(&mut self, machine: &mut Cluster<CommandLog>) {
        self.turns.stage = Stage::Idle;
        propose(machine, self.now, Operation::Turn(TurnRequest::Leave(self.log.own_id())));
    }

    fn has_wait_ended(&self, machine: &Cluster<CommandLog>, since: Instant, has_place: bool) -> bool {
        // A node waits for the nodes that have asked before it.
        let is_first = self.turns.queue.first().is_none_or(|first| first.node == self.log.own_id());
        let timeout = if has_place { TURN_TIMEOUT } else { LEASE };
        let is_hopeless = self.now.since(since) >= timeout || lacks_majority(machine.status());
        (has_place && is_first) || is_hopeless || needs_space(machine)
    }

    fn begin_turn(&mut self, machine: &mut Cluster<CommandLog>) {
        // The others cannot tell from the queue that this node does not wait.
        if needs_space(machine) {
            self.turns.renew_at = self.now;
        }

        let is_long = matches!(self.turns.wanted.front(), Some((_, SnapshotCost::LongPause)));
        let has_successor = self.log.serving_voters(machine.status()).next().is_some();
        // A leader stays for a follower that needs its snapshot.
        let must_lead = !has_successor || machine.machine().is_some_and(CommandLog::owes_snapshot);

        // A leader hands over before a long pause.
        if is_long && self.log.is_leader() && !must_lead {
            // The machine refuses this request while an earlier handover continues.
            let _ = machine.request(self.now, cluster::Request::HandOver);
            self.turns.stage = Stage::HandingOver { until: self.now.after(HAND_OVER_TIMEOUT) };
        } else {
            self.begin_copy();
        }
    }

    fn begin_copy(&mut self) {
        let Some((wanted, cost)) = self.turns.wanted.pop_front() else {
            unreachable!("a turn is for a copy")
        };
        let presence = Arc::default();
        self.turns.stage =
            Stage::Copying { until: self.now.after(TURN_TIMEOUT), turn: Arc::downgrade(&presence) };

        let turn = Turn { cost, _presence: presence };
        match wanted {
            Wanted::Snapshot => {
                let needs_state = true;
                self.copy_for_snapshot(needs_state, Some(turn));
            }
            Wanted::Backup(reply) => self.snapshots.backups.push((reply, Some(turn))),
            Wanted::Check => self.applier.backlog.add_task(self.now, Task::CopyForCheck(turn)),
        }
    }

    /// Returns true if clients should use another node, because this one is in a long pause and that one is
    /// not.
    pub(super) fn sends_clients_away(&self) -> bool {
        let has_turn = matches!(self.turns.stage, Stage::Copying { .. });
        self.applier.backlog.is_in_long_pause()
            && self.health.has_serving_peer
            && (has_turn || self.comparisons.spares_a_node)
    }

    /// Chooses the peer that serves while the others hash their states, preferably the leader. Replicas hash
    /// after the same entry, so they cannot take turns at that. No peer is spared if a quorum needs its
    /// digest, or if replicas differ.
    pub(super) fn peer_to_spare(&self, status: &cluster::Status) -> Option<NodeId> {
        // This node hashes in the place of the peer that is spared.
        let is_voter = voters(status).any(|node| node.row.id == self.log.own_id());
        let hashing = (self.log.serving_voters(status).count() + usize::from(is_voter)).saturating_sub(1);
        if hashing <= voters(status).count() / 2 || has_difference(status) {
            return None;
        }

        self.log.serving_voters(status).map(|node| node.row.id).max_by_key(|id| Some(*id) == self.log.leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_comparison_relies_on_a_node_that_pauses_out_of_turn() {
        let now = Instant::default();
        let [first, hurried, other] = [1, 2, 3].map(NodeId::new);
        let mut turns = Turns::default();
        for node in [first, other, hurried] {
            turns.on_request(now, TurnRequest::Enter(node), other);
        }

        let pausing = Turns { stage: Stage::HandingOver { until: now }, ..Turns::default() };
        for node in [first, hurried] {
            turns.on_request(now, pausing.next_request(node), other);
        }
        let covered =
            [first, hurried, other].map(|node| turns.on_comparison(now, Comparison::Sparing(node), other));
        assert_eq!(covered, [Comparison::Replies, Comparison::Replies, Comparison::Sparing(other)]);
    }

    #[test]
    fn nodes_that_have_seen_different_orders_agree_after_a_renewal() {
        let now = Instant::default();
        let [a, b] = [1, 2].map(NodeId::new);
        let mut nodes = [(a, b), (b, a)].map(|(own_id, other)| {
            let mut turns = Turns::default();
            turns.on_request(now, TurnRequest::Enter(other), own_id);
            turns.on_request(now, TurnRequest::Enter(own_id), own_id);
            (own_id, turns)
        });

        for request in nodes.each_ref().map(|(own_id, turns)| turns.next_request(*own_id)) {
            for (own_id, turns) in &mut nodes {
                turns.on_request(now, request, *own_id);
            }
        }
        assert_eq!(nodes.map(|(_, turns)| turns.queue[0].node), [a, a]);
    }
}
