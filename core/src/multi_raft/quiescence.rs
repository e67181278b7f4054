//! Quiescence: which groups are quiescent, and what wakes them. The module above explains why it is safe.

use super::peer::Peer;
use super::{Group, GroupMachine, MultiRaft, QuiescentState};
use crate::raft::Member;
use crate::{Batch, GroupId, Instant, NodeId, Position, Term};

/// The number of heartbeats in a row that may report fewer quiescent groups than the follower has. One that
/// wakes up is missing from the count until the message that wakes the follower arrives, or is repeated.
const MAX_COUNT_MISMATCHES: u32 = 4;

/// The number of nodes, former members included, for which a node keeps state.
const MAX_PEERS: usize = 256;

/// The pause between two attempts to transfer the leadership of a group.
pub(super) const TRANSFER_RETRY_MICROS: u64 = 10_000_000;

/// The quiescence of a group on this node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Quiescence {
    /// The group has something to do, or may have.
    Active,
    /// This node leads the group, which has been in this state, with nothing to do, since then.
    Idle { state: QuiescentState, since: Instant },
    /// The leader is quiescent in this state. This node follows once it reaches the same state.
    Requested { state: QuiescentState },
    /// The group needs neither time nor messages.
    Quiescent { state: QuiescentState },
}

/// A quiescent group and the state of its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(from = "QuiescentGroupFields", into = "QuiescentGroupFields")]
pub struct QuiescentGroup {
    /// A group that the sender leads.
    pub group: GroupId,
    /// The leader's term.
    pub term: Term,
    /// The leader's last entry. A follower quiesces only if its log ends there too.
    pub last: Position,
}

/// The fields on the wire. The last one is reserved: senders leave it out, and receivers ignore it.
type QuiescentGroupFields = (GroupId, Term, Position, Option<NodeId>);

impl From<QuiescentGroupFields> for QuiescentGroup {
    fn from((group, term, last, _): QuiescentGroupFields) -> Self {
        Self { group, term, last }
    }
}

impl From<QuiescentGroup> for QuiescentGroupFields {
    fn from(QuiescentGroup { group, term, last }: QuiescentGroup) -> Self {
        (group, term, last, None)
    }
}

impl<M: GroupMachine> MultiRaft<M> {
    /// Transfers the leadership of an active group to its preferred leader. Returns whether the transfer
    /// started.
    pub(super) fn try_transfer(&mut self, at: usize) -> bool {
        let (now, absence_micros) = (self.now, self.timing.absence_timeout_micros());
        let Some(group) = self.groups.get_mut(at) else { return false };
        // Rule groups.transfer.pause: A failed leadership transfer is not tried again at once.
        let is_due = group.next_transfer_at <= now;
        let is_quiescent = matches!(group.quiescence, Quiescence::Quiescent { .. });
        let Some(to) = group.transfer_target(0).filter(|_| is_due && !is_quiescent) else { return false };
        // Rule groups.transfer.absent: Leadership is not transferred to an absent node.
        let is_absent = self.peers.iter().any(|peer| peer.id == to && peer.is_absent(now, absence_micros));
        if is_absent || !group.machine.transfer_leadership(now, to) {
            return false;
        }
        group.next_transfer_at = now.after_micros(TRANSFER_RETRY_MICROS);
        self.enqueue(at);
        true
    }

    /// Makes a group quiescent if it has nothing to do, and its leader agrees.
    pub(super) fn try_quiesce(&mut self, at: usize) {
        let (id, now, idle_timeout_micros) = (self.id, self.now, self.timing.idle_timeout_micros);
        let Some(group) = self.groups.get_mut(at) else { return };
        if let Quiescence::Quiescent { .. } = group.quiescence {
            return;
        }
        let (peers, absence_micros) = (&self.peers, self.timing.absence_timeout_micros());
        let absent = |node| peers.iter().any(|peer| peer.id == node && peer.is_absent(now, absence_micros));
        let current = group.machine.quiescent_state(&absent);
        let before = core::mem::replace(&mut group.quiescence, Quiescence::Active);
        match (current, before) {
            // Rule groups.quiesce.state: A follower quiesces only in the same state as its leader.
            (Some(state), Quiescence::Requested { state: requested }) if state == requested => {
                self.quiesce(at, state, 0);
            }
            (Some(state), Quiescence::Idle { state: idle, since }) if state == idle => {
                // Rule groups.quiesce.members: A node that has left a group does not keep it awake.
                let is_absent = |peer: &Member| absent(peer.id) || !peer.role.is_member();
                let absent_voters =
                    group.peers().filter(|(_, peer)| is_absent(peer)).fold(0, |all, (bit, _)| all | bit);
                // Rule groups.quiesce.absent: An absent node does not keep a group awake.
                // A reply that is still on its way would wake the group at once.
                let all_answered = group.awaiting_reply & !absent_voters == 0;
                // Rule groups.quiesce.ready: A group quiesces after a pause, if all peers have replied.
                if now >= since.after_micros(idle_timeout_micros) && all_answered {
                    self.quiesce(at, state, absent_voters);
                } else {
                    group.quiescence = before;
                }
            }
            (Some(state), Quiescence::Active | Quiescence::Idle { .. }) if state.leader == id => {
                group.quiescence = Quiescence::Idle { state, since: now };
            }
            // The leader sends no more heartbeats, although this follower still has work. Resuming wakes the
            // leader.
            (_, Quiescence::Requested { state }) if group.machine.leader() == Some(state.leader) => {
                group.machine.resume(now, now);
                self.enqueue(at);
            }
            (Some(_) | None, _) => {}
        }
    }

    fn quiesce(&mut self, at: usize, state: QuiescentState, absent_voters: u64) {
        let Some(group) = self.groups.get_mut(at) else { return };
        group.machine.shrink_to_fit();
        // That drops the entries before the snapshot, so a snapshot may be due now for a follower that lacks
        // them.
        if group.machine.quiescent_state(&|node| group.voter_bit(node) & absent_voters != 0) != Some(state) {
            return self.enqueue(at);
        }
        group.quiescence = Quiescence::Quiescent { state };
        group.absent_voters = absent_voters;
        // Rule groups.transfer.due: A group that becomes quiescent does not extend the pause before its next
        // transfer.
        if group.next_transfer_at <= self.now {
            group.next_transfer_at = self.now.after_micros(TRANSFER_RETRY_MICROS);
        }
        if self.quiescent_count == 0 {
            self.heartbeat_at = self.now.after_micros(self.timing.heartbeat_micros);
        }
        self.quiescent_count += 1;
        for peer in self.peers.iter_mut() {
            // Rule groups.quiesce.without: An absent node is not asked to quiesce.
            let bit = group.voter_bit(peer.id) & !absent_voters;
            if state.leader == peer.id {
                peer.quiescent_led += 1;
            } else if state.leader == self.id && bit != 0 {
                peer.quiescent_followed += 1;
                if group.quiesce_pending & bit == 0 {
                    group.quiesce_pending |= bit;
                    peer.quiesce_pending.push(at); // each group once
                }
            }
        }
        self.has_peer_messages = true;
        self.assert_peer_invariants();
    }

    /// Wakes a group if it is quiescent.
    pub(super) fn wake(&mut self, at: usize) {
        let Some(group) = self.groups.get_mut(at) else { return };
        let Quiescence::Quiescent { state } = group.quiescence else { return };
        group.quiescence = Quiescence::Active;
        self.quiescent_count -= 1;
        let mut leader_heard_at = self.now;
        for peer in self.peers.iter_mut() {
            if state.leader == peer.id {
                peer.quiescent_led -= 1;
                // Rule groups.silent.timeout: The silence of the leader's node counts towards the election
                // timeout.
                if peer.is_silent(self.now, self.timing.liveness_timeout_micros) {
                    leader_heard_at = peer.last_heard_at;
                }
            } else if state.leader == self.id {
                peer.quiescent_followed -= usize::from(group.voter_bit(peer.id) & !group.absent_voters != 0);
            }
        }
        // Rule groups.resume: The timers of a group restart when it wakes up.
        group.machine.resume(self.now, leader_heard_at);
        self.enqueue(at);
        self.assert_peer_invariants();
    }

    /// Notes a message to a node, which has to answer in time.
    pub(super) fn on_message_sent(&mut self, to: NodeId) {
        let now = self.now;
        if let Some(peer) = self.find_or_add_peer(to).and_then(|at| self.peers.get_mut(at)) {
            peer.unresponsive_since.get_or_insert(now);
        }
    }

    /// The index of a node among the peers. A new one is added. If there are too many, it replaces one that
    /// is not a member of any group.
    fn find_or_add_peer(&mut self, id: NodeId) -> Option<usize> {
        let find = |peers: &[Peer]| peers.binary_search_by_key(&id, |peer| peer.id);
        if let Ok(at) = find(&self.peers) {
            return Some(at);
        }
        if self.peers.len() >= MAX_PEERS {
            let groups = &self.groups;
            let is_replaceable = |peer: &Peer| {
                peer.quiescent_led == 0 && peer.quiesce_pending.is_empty() && !is_member(groups, peer.id)
            };
            let former = self.peers.iter().position(is_replaceable)?;
            self.peers.remove(former);
        }
        let at = find(&self.peers).unwrap_or_else(|at| at);
        self.peers.insert(at, Peer::new(id, self.now));
        Some(at)
    }

    /// Notes a message from a node.
    pub(super) fn on_peer_alive(&mut self, from: NodeId) {
        let found = self.peers.binary_search_by_key(&from, |peer| peer.id).ok();
        let Some(peer) = found.and_then(|at| self.peers.get_mut(at)) else { return };
        let was_absent = peer.is_absent(self.now, self.timing.absence_timeout_micros());
        peer.unresponsive_since = None;
        // Rule groups.return: A node that returns wakes the groups that quiesced without it.
        if was_absent {
            // Its log may be behind, and it may still believe that it leads.
            self.wake_if(|group, _| group.absent_voters & group.voter_bit(from) != 0);
        }
    }

    /// Wakes the quiescent groups that `should_wake` selects by group and leader.
    fn wake_if(&mut self, should_wake: impl Fn(&Group<M>, NodeId) -> bool) {
        for at in 0..self.groups.len() {
            if let Some(group) = self.groups.get(at)
                && let Quiescence::Quiescent { state } = group.quiescence
                && should_wake(group, state.leader)
            {
                self.wake(at);
            }
        }
    }

    /// Schedules heartbeats, and wakes the groups of silent nodes.
    pub(super) fn on_tick(&mut self) {
        let (now, own_id, absence_micros) = (self.now, self.id, self.timing.absence_timeout_micros());
        let is_heartbeat_due = now >= self.heartbeat_at;
        if is_heartbeat_due {
            self.heartbeat_at = now.after_micros(self.timing.heartbeat_micros);
        }
        for at in 0..self.peers.len() {
            let Some(peer) = self.peers.get_mut(at) else { return };
            let id = peer.id;
            // Rule groups.absent.former: A node that has left all groups is not absent.
            if peer.is_absent(now, absence_micros) && !is_member(&self.groups, id) {
                peer.unresponsive_since = None;
            }
            let (is_absent, follows) = (peer.is_absent(now, absence_micros), peer.quiescent_followed > 0);
            // Rule groups.heartbeat: A node sends heartbeats only to the followers of its quiescent groups,
            // and to absent nodes, which answer when they return.
            if is_heartbeat_due && (follows || is_absent) {
                peer.owes_heartbeat = true;
                self.has_peer_messages = true;
            }
            let is_silent = peer.is_silent(now, self.timing.liveness_timeout_micros);
            // Rule groups.silent: A group wakes up when the node of its leader is silent.
            if peer.quiescent_led > 0 && is_silent {
                self.wake_if(|_, leader| leader == id);
            }
            // Rule groups.absent: A group wakes up when a follower is absent. Its leader may have lost the
            // quorum.
            if follows && is_absent {
                self.wake_if(|group, leader| {
                    leader == own_id && group.voter_bit(id) & !group.absent_voters != 0
                });
            }
        }
        self.assert_peer_invariants();
    }

    /// The time of the next heartbeat, if any is due.
    pub(super) fn next_heartbeat_at(&self) -> Option<Instant> {
        let absence_micros = self.timing.absence_timeout_micros();
        let due_at = |peer: &Peer| {
            let absent_at = peer.unresponsive_since.map(|since| since.after_micros(absence_micros));
            let due_at = if peer.quiescent_followed > 0 { Some(self.heartbeat_at) } else { absent_at };
            due_at.map(|at| at.max(self.heartbeat_at))
        };
        self.peers.iter().filter_map(due_at).min()
    }

    /// The time at which the first leader's node is silent, unless it sends a heartbeat.
    pub(super) fn next_liveness_timeout_at(&self) -> Option<Instant> {
        let leaders = self.peers.iter().filter(|peer| peer.quiescent_led > 0);
        leaders.map(|peer| peer.last_heard_at.after_micros(self.timing.liveness_timeout_micros)).min()
    }

    /// Notes the incarnation of a node, and returns its index among the peers.
    fn on_peer_incarnation(&mut self, from: NodeId, incarnation: u64) -> Option<usize> {
        // Rule groups.new: A new member hears from leaders before it knows any member.
        let found = self.find_or_add_peer(from);
        self.on_peer_alive(from);
        let Some(peer) = found.and_then(|at| self.peers.get_mut(at)) else {
            self.counters.unknown_nodes += 1;
            return None;
        };
        peer.last_heard_at = self.now;
        let before = peer.incarnation.replace(incarnation);
        // Rule groups.restart: A node that restarts wakes the groups that it led.
        if before.is_some_and(|before| before != incarnation) {
            // After a restart it leads no group, and knows no leader.
            let id = self.id;
            // Rule groups.restart.follower: A node that restarts also wakes the groups that it followed.
            self.wake_if(|group, leader| leader == from || leader == id && group.voter_bit(from) != 0);
        }
        found
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, incarnation: u64, quiescent_count: u64) {
        let Some(peer) = self.on_peer_incarnation(from, incarnation).and_then(|at| self.peers.get_mut(at))
        else {
            return;
        };
        // Rule groups.answer: A node answers heartbeats, unless it sends some itself.
        if quiescent_count > 0 && peer.quiescent_followed == 0 {
            peer.owes_heartbeat = true;
            self.has_peer_messages = true;
        }
        if quiescent_count >= peer.quiescent_led as u64 {
            peer.count_mismatches = 0;
            return;
        }
        peer.count_mismatches += 1;
        // Rule groups.mismatch: A leader that repeatedly counts fewer quiescent groups wakes them; once is
        // not enough.
        if peer.count_mismatches > MAX_COUNT_MISMATCHES {
            peer.count_mismatches = 0;
            self.wake_if(|_, leader| leader == from);
        }
    }

    /// The leader of these groups is quiescent in them.
    pub(super) fn on_quiesce(&mut self, from: NodeId, incarnation: u64, groups: Batch<'_, QuiescentGroup>) {
        if self.on_peer_incarnation(from, incarnation).is_none() {
            return;
        }
        groups.for_each(|&QuiescentGroup { group, term, last }| {
            let Some(at) = self.index_of(group) else {
                self.counters.not_hosted += 1;
                return;
            };
            let requested = QuiescentState { leader: from, term, last };
            let Some(group) = self.groups.get_mut(at) else { return };
            match group.quiescence {
                Quiescence::Quiescent { state } if state == requested => {}
                // Two nodes claim to lead the group, and one of them is wrong.
                Quiescence::Quiescent { .. } => self.wake(at),
                Quiescence::Active | Quiescence::Idle { .. } | Quiescence::Requested { .. } => {
                    group.quiescence = Quiescence::Requested { state: requested };
                    // The group may have outputs left. It quiesces after the last one.
                    self.enqueue(at);
                }
            }
        });
    }
}

/// Returns whether a node is a member of any group.
fn is_member<M: GroupMachine>(groups: &[Group<M>], id: NodeId) -> bool {
    groups.iter().flat_map(Group::peers).any(|(_, peer)| peer.id == id && peer.role.is_member())
}
