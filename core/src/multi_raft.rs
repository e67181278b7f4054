//! Many Raft groups on one node, with one connection to each peer, one log on disk and one sync for all.
//!
//! Each group is a machine of its own, with its own log and leader. [`MultiRaft`] is the machine that
//! contains them.
//!
//! **Guarantees.** A group behaves as if it were alone on the node. An idle group adds no work when the node
//! is polled, is woken or receives a message. Groups with outputs wait in a queue, and take turns of one
//! output each. Groups with a timer are kept in an ordered set.
//!
//! If all nodes of a group agree that there is nothing to do, the group becomes *quiescent*: it sends no
//! messages and sets no timers. One short [`Message::Heartbeat`] per peer, and its answer, cover all
//! quiescent groups.
//!
//! **Assumes** what its groups assume. Each follower receives one entry in a [`Message::Quiesce`] whenever a
//! group becomes quiescent.
//!
//! ```text
//!             idle for a while, and all followers have replied: Quiesce to each follower
//!          +-----------------------------------------------------------------------------+
//!          |                                                                             v
//!        Active                                                                      Quiescent    leader
//!        Active <------------------------------------------------------------------- Quiescent    follower
//!          |       a request, a message, no heartbeat, or one of a new incarnation       ^
//!          +-----------------------------------------------------------------------------+
//!             Quiesce from the leader, and the follower is in the same state
//! ```
//!
//! # Why quiescence is safe
//!
//! A quiescent group does not lose track of time, because each call passes the current time. Only the group's
//! timers stop, and they restart when the group wakes up. Raft's safety does not depend on timers
//! ([`raft`](crate::raft)). Raft's other guarantees hold as follows:
//!
//! - *Reads.* A read index needs a heartbeat round that starts after the request. The request wakes the
//!   leader, and the round wakes the followers. A leader that was deposed while quiescent learns of the new
//!   term in that round.
//! - *Check quorum* (thesis 6.2). A leader that wakes up has an election timeout to hear from a quorum, or it
//!   steps down. A leader quiesces only if a quorum is present, and wakes up when a follower is absent.
//! - *Leader stickiness* (thesis 4.2.3). A request for votes wakes the nodes that it reaches. They refuse
//!   until their leader has been silent for an election timeout.
//! - *Time in the log* follows the leader's clock. A group whose application waits for a time does not
//!   quiesce, because only new entries bring the time to the application.
//!
//! Quiescence cannot leave a group without a leader. A follower stays quiescent only while the leader's node
//! sends heartbeats. The heartbeats must carry an unchanged incarnation, and must count at least as many
//! quiescent groups as the follower's node has under that leader. If they do not, the follower's election
//! timer resumes. A follower that misses a `Quiesce`, or that restarts, starts an election, and its vote
//! request wakes the leader.
//!
//! A node that leaves messages unanswered for twice the liveness timeout is *absent*. Groups quiesce without
//! an absent node, and wake up when it returns. Heartbeats are still sent to an absent node, so that its
//! first answer shows that it is back.
//!
//! **Leases** for reads expire while a group is quiescent, because the heartbeats of nodes do not renew
//! them. The first read after a lease has expired waits for a heartbeat round.
//!
//! # Preferred leaders
//!
//! A leader that is not the preferred leader of its group transfers its leadership as soon as the preferred
//! node accepts the leader's entries ([`Raft::transfer_leadership`](crate::Raft::transfer_leadership)). A
//! failed transfer is retried ten seconds later, and a quiescent group wakes up for the retry. The successor
//! of the preferred leader also waits ten seconds, because the preferred node may be shutting down.
//!
//! **Not included:** groups cannot be added or removed while the node runs.

mod durable_machine;
mod group_machine;
pub(crate) mod output;
mod peer;
mod quiescence;

pub use crate::raft::QuiescentState;
pub use durable_machine::{Settings, decode_record};
pub use group_machine::GroupMachine;
pub use output::{Message, WithGroup};
pub use quiescence::QuiescentGroup;

use crate::raft::Member;
use crate::{GroupId, Input, Instant, Machine, NodeId, Output, Receipt, SplitPoll, WallTime};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use durable_machine::Timing;
use peer::Peer;
use quiescence::Quiescence;

/// A request to a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request<R> {
    /// A group that this node hosts.
    pub group: GroupId,
    /// Passed to the machine of that group. An accepted request wakes the group.
    pub request: R,
}

/// A refused request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal<R, F> {
    /// This node does not host the group. Returns the request.
    NotHosted(Request<R>),
    /// The group refused.
    RefusedByGroup {
        /// The group that the request has named.
        group: GroupId,
        /// The group's refusal.
        refusal: F,
    },
}

/// Inputs that the node dropped, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Messages and snapshot results for groups that this node does not host.
    pub not_hosted: u64,
    /// Heartbeats and quiesce messages from nodes that did not fit into the list of peers.
    pub unknown_nodes: u64,
    /// Receipts of another machine, or of an earlier incarnation of this one.
    pub foreign_receipts: u64,
}

/// The groups of one node.
#[derive(Debug)]
pub struct MultiRaft<M> {
    id: NodeId,
    now: Instant,
    /// The time of day, which is passed to each group along with that group's next input.
    wall_time: WallTime,
    timing: Timing,
    incarnation: u64,
    /// Sorted by ID.
    groups: Vec<Group<M>>,
    /// The index of the group that a receipt belongs to, by the incarnation in the receipt.
    groups_by_incarnation: BTreeMap<u64, usize>,

    /// The indexes of the groups that may have outputs, each once, in the order of their turns.
    ready: VecDeque<usize>,
    /// At most one timer for each group, at its deadline or earlier.
    timers: BTreeSet<(Instant, usize)>,

    /// Sorted by ID.
    peers: Vec<Peer>,
    quiescent_count: usize,
    /// The time of the next heartbeats.
    heartbeat_at: Instant,
    /// Some peer may be owed a heartbeat or a quiesce message.
    has_peer_messages: bool,
    /// The index in `peers` of the peer to which the next heartbeat or quiesce message is sent.
    next_peer: usize,
    /// The content of the quiesce message that is being sent.
    quiesce_batch: Vec<QuiescentGroup>,
    counters: Counters,
}

/// One group on this node. The bit sets of a group have one bit for each position in [`GroupMachine::peers`].
#[derive(Debug)]
struct Group<M> {
    id: GroupId,
    machine: M,
    /// The group is in `ready`.
    is_queued: bool,
    /// The time of the group's entry in `timers`.
    wake_at: Option<Instant>,
    quiescence: Quiescence,
    preferred_leader: Option<NodeId>,
    /// The earliest time of the next leadership transfer.
    next_transfer_at: Instant,
    last_leader: Option<NodeId>,
    /// The peers that have not sent a message in this group since the last message to them.
    awaiting_reply: u64,
    /// The peers that are owed a quiesce message for this group.
    quiesce_pending: u64,
    /// The peers that were absent, or were not members, when the group became quiescent.
    absent_peers: u64,
    /// Until this time, the group neither quiesces nor transfers its leadership, because its members are
    /// being changed.
    steered_until: Instant,
}

impl<M: GroupMachine> Group<M> {
    fn new(id: GroupId, machine: M) -> Self {
        Self {
            id,
            machine,
            is_queued: false,
            wake_at: None,
            quiescence: Quiescence::Active,
            preferred_leader: None,
            next_transfer_at: Instant::default(),
            last_leader: None,
            awaiting_reply: 0,
            quiesce_pending: 0,
            absent_peers: 0,
            steered_until: Instant::default(),
        }
    }

    /// The time of the next input that the group needs.
    fn deadline(&self) -> Option<Instant> {
        // Rule groups.quiesce.timer: A quiescent group needs no timer.
        if let Quiescence::Quiescent { state } = self.quiescence {
            let is_leader = state.leader == self.machine.node();
            // Rule groups.transfer.retry: A quiescent group wakes up for a leadership transfer.
            let wants_transfer = is_leader && self.transfer_target(self.absent_peers).is_some();
            return wants_transfer.then_some(self.next_transfer_at);
        }

        self.machine.deadline()
    }

    /// The preferred leader, if that is another node, is known to the group, and is not in the bit set
    /// `absent_peers`.
    fn transfer_target(&self, absent_peers: u64) -> Option<NodeId> {
        let preferred = self.preferred_leader?;
        let is_eligible = preferred != self.machine.node() && self.peer_bit(preferred) & !absent_peers != 0;
        is_eligible.then_some(preferred)
    }

    /// Records the current leader. If the preferred leader has just been replaced, postpones the transfer
    /// back to it.
    fn note_leader(&mut self, now: Instant) {
        let Some(leader) = self.machine.leader() else { return };
        let previous = self.last_leader.replace(leader);
        // The preferred leader may have handed over because it is shutting down.
        // Rule groups.transfer.successor: The successor of the preferred leader keeps the leadership for a
        // while.
        if previous.is_some_and(|previous| previous != leader) && previous == self.preferred_leader {
            self.next_transfer_at = now.after_micros(quiescence::TRANSFER_RETRY_MICROS);
        }
    }

    /// The nodes that the group knows, each with the mask of its bit in the group's bit sets.
    fn peers(&self) -> impl Iterator<Item = (u64, &Member)> {
        (0..u64::BITS).map(|index| 1 << index).zip(self.machine.peers())
    }

    /// The bit of a node in this group's bit sets, or 0 if the group does not know the node.
    fn peer_bit(&self, node: NodeId) -> u64 {
        self.peers().find(|(_, peer)| peer.id == node).map_or(0, |(bit, _)| bit)
    }

    /// Returns true if `node` was absent, or was not a member, when the group became quiescent.
    fn has_quiesced_without(&self, node: NodeId) -> bool {
        self.peer_bit(node) & self.absent_peers != 0
    }

    /// Returns true if `node` was a member, and was not absent, when the group became quiescent.
    fn has_quiesced_with(&self, node: NodeId) -> bool {
        self.peer_bit(node) & !self.absent_peers != 0
    }
}

impl<M: GroupMachine> MultiRaft<M> {
    /// The incarnation of this node.
    pub(crate) const fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The machine of a group.
    pub fn get(&self, group: GroupId) -> Option<&M> {
        self.groups.get(self.index_of(group)?).map(|group| &group.machine)
    }

    /// The groups, sorted by ID.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (GroupId, &M)> {
        self.groups.iter().map(|group| (group.id, &group.machine))
    }

    /// Takes the machines of all groups out of a node that has stopped.
    pub fn into_groups(self) -> impl Iterator<Item = (GroupId, M)> {
        self.groups.into_iter().map(|group| (group.id, group.machine))
    }

    /// Returns whether a group is quiescent on this node: it sends no messages and sets no timers.
    pub fn is_quiescent(&self, group: GroupId) -> bool {
        let group = self.index_of(group).and_then(|index| self.groups.get(index));
        group.is_some_and(|group| matches!(group.quiescence, Quiescence::Quiescent { .. }))
    }

    /// The number of quiescent groups on this node.
    pub const fn quiescent_count(&self) -> usize {
        self.quiescent_count
    }

    /// The peers that have not answered this node's messages, each with the time since the first unanswered
    /// message.
    pub fn silent_peers(&self) -> impl Iterator<Item = (NodeId, core::time::Duration)> {
        let silent = self.peers.iter().filter_map(|peer| Some((peer.id, peer.unresponsive_since?)));
        silent.map(|(id, since)| (id, self.now.since(since)))
    }

    /// Inputs that the node dropped. Groups have counters of their own.
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    /// Transfers the leadership of all groups that this node leads to `to`, or to any other node. Groups for
    /// which `to` is not ready keep their leader. Without `to`, this node [resigns](crate::Raft::resign) in
    /// all groups.
    pub fn transfer_leaderships(&mut self, now: Instant, to: Option<NodeId>) {
        self.advance_clock(now);

        for index in 0..self.groups.len() {
            let is_led = |group: &Group<M>| group.machine.leader() == Some(self.id);
            if self.groups.get(index).is_some_and(is_led) {
                self.wake_and_queue(index);
            }
            let Some(group) = self.groups.get_mut(index) else { continue };
            match to {
                Some(to) => {
                    group.machine.transfer_leadership(now, to);
                }
                None => group.machine.resign(now),
            }
        }
        self.assert_invariants();
    }

    fn index_of(&self, group: GroupId) -> Option<usize> {
        self.groups.binary_search_by_key(&group, |group| group.id).ok()
    }

    /// Advances `self.now`, which never goes back even if the driver's clock does.
    fn advance_clock(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// Wakes a group that is about to receive an input, and queues the group to be polled for outputs.
    /// Returns the group's machine.
    fn wake_and_queue(&mut self, index: usize) -> Option<&mut M> {
        self.wake(index);
        self.enqueue(index);
        self.groups.get_mut(index).map(|group| &mut group.machine)
    }

    /// Queues a group to be polled for outputs, unless it is queued already. Also passes the current time of
    /// day to the group.
    fn enqueue(&mut self, index: usize) {
        let Some(group) = self.groups.get_mut(index) else { return };
        group.machine.on_wall_time(self.wall_time);

        if !group.is_queued {
            group.is_queued = true;
            self.ready.push_back(index);
        }
    }

    /// Runs when a group has no more outputs. The group may now transfer its leadership, or quiesce.
    fn on_group_idle(&mut self, index: usize) {
        let Some(group) = self.groups.get_mut(index) else { return };
        group.is_queued = false;
        group.note_leader(self.now);

        let is_changing_members = self.now < group.steered_until;
        if !is_changing_members {
            let is_transferring = self.try_transfer(index);
            if !is_transferring {
                self.try_quiesce(index);
            }
        }

        self.assert_group_invariants(index);
        self.set_timer(index);
    }

    /// Sets the timer of a group to the group's deadline. An existing timer that fires earlier is left in
    /// place, because `on_wake` sets a timer again if it has fired too early.
    fn set_timer(&mut self, index: usize) {
        let Some(group) = self.groups.get_mut(index) else { return };
        let deadline = group.deadline();

        // Rule groups.timer: A timer is set again if the deadline has moved to an earlier time.
        if let Some(timer) = group.wake_at {
            if deadline.is_some_and(|deadline| deadline >= timer) {
                return;
            }
            self.timers.remove(&(timer, index));
        }

        group.wake_at = deadline;
        if let Some(deadline) = deadline {
            self.timers.insert((deadline, index));
        }
    }

    /// Passes a message to its group, and wakes the group if it is quiescent. Drops the message if this node
    /// does not host the group, or if a quiescent group does not need it.
    fn on_message(&mut self, from: NodeId, group: GroupId, message: M::Message<'_>) {
        self.on_peer_alive(from);
        let Some(index) = self.index_of(group) else {
            self.counters.not_hosted += 1;
            return;
        };

        if let Some(group) = self.groups.get_mut(index) {
            group.awaiting_reply &= !group.peer_bit(from);
            // Rule groups.quiesce.replies: Replies to the last heartbeats of a group do not wake it.
            // If these replies woke the group, it would never stay quiescent on a link with a long round
            // trip, where some replies are always in flight.
            if matches!(group.quiescence, Quiescence::Quiescent { .. }) && !group.machine.wakes(&message) {
                return;
            }
        }

        let now = self.now;
        if let Some(machine) = self.wake_and_queue(index) {
            machine.handle(now, Input::Message { from, message });
        }
    }

    fn on_saved(&mut self, receipt: Receipt) {
        let Some(&index) = self.groups_by_incarnation.get(&receipt.incarnation()) else {
            self.counters.foreign_receipts += 1;
            return;
        };

        // A receipt does not wake its group. A quiescent group writes only checkpoints, and nothing depends
        // on their receipts.
        self.enqueue(index);
        if let Some(group) = self.groups.get_mut(index) {
            group.machine.handle(self.now, Input::Saved(receipt));
        }
    }

    /// Handles the expired timers: wakes each group whose deadline has passed, and sets the timers of the
    /// others again. Then handles the heartbeats between nodes.
    fn on_wake(&mut self) {
        let now = self.now;
        while let Some(&(due_at, index)) = self.timers.first()
            && due_at <= now
        {
            self.timers.pop_first();
            let Some(group) = self.groups.get_mut(index) else { continue };
            group.wake_at = None;

            let was_early = group.deadline().is_none_or(|deadline| deadline > now);
            if was_early {
                self.set_timer(index);
                continue;
            }
            // No new timer is set here. `on_group_idle` sets one after the group's last output.
            if let Some(machine) = self.wake_and_queue(index) {
                machine.handle(now, Input::Wake);
            }
        }

        self.on_tick();
    }

    /// Checks the node after each input, in constant time.
    fn assert_invariants(&self) {
        let groups = self.groups.len();
        assert!(self.ready.len() <= groups, "a group is queued at most once");
        assert!(self.timers.len() <= groups, "a group has at most one timer");
        assert!(self.quiescent_count <= groups, "a group is counted as quiescent at most once");
    }

    /// Checks the counts of quiescent groups and the pending messages of all peers. Runs whenever a group
    /// quiesces or wakes up, and after the timers have been handled.
    fn assert_peer_invariants(&self) {
        let quiescent_led: usize = self.peers.iter().map(|peer| peer.quiescent_led).sum();
        assert!(quiescent_led <= self.quiescent_count, "a quiescent group has one leader");
        for peer in &self.peers {
            let led_here = self.quiescent_count - quiescent_led;
            assert!(
                peer.quiescent_followed <= led_here,
                "a peer follows only in groups that this node leads"
            );
            assert!(
                peer.quiesce_pending.len() <= self.groups.len(),
                "a group is announced at most once to a peer"
            );
            let is_due = peer.owes_heartbeat || !peer.quiesce_pending.is_empty();
            assert!(self.has_peer_messages || !is_due, "a message that is due is sent");
        }
    }

    /// Checks a group that has no outputs.
    fn assert_group_invariants(&self, index: usize) {
        let Some(group) = self.groups.get(index) else { return };
        let Quiescence::Quiescent { state } = group.quiescence else { return };

        let current = group.machine.quiescent_state(&|node| group.has_quiesced_without(node));
        assert!(current.is_some(), "a quiescent group knows its leader and has applied its log");
        assert!(current == Some(state), "a quiescent group does not change");
    }
}

impl<M: GroupMachine> Machine for MultiRaft<M> {
    type Request = Request<M::Request>;
    type Ticket = (GroupId, M::Ticket);
    type Refusal = Refusal<M::Request, M::Refusal>;
    type Message<'a>
        = Message<'a, M::Message<'a>>
    where
        M: 'a;
    type Record<'a>
        = WithGroup<M::Record<'a>>
    where
        M: 'a;
    type Event<'a>
        = WithGroup<M::Event<'a>>
    where
        M: 'a;

    fn request(&mut self, now: Instant, request: Self::Request) -> Result<Self::Ticket, Self::Refusal> {
        self.advance_clock(now);
        let now = self.now;
        let id = request.group;
        let Some(index) = self.index_of(id) else { return Err(Refusal::NotHosted(request)) };

        // Rule groups.reject: A rejected request does not wake its group.
        let Some(group) = self.groups.get_mut(index) else { return Err(Refusal::NotHosted(request)) };
        let ticket = group
            .machine
            .request(now, request.request)
            .map_err(|refusal| Refusal::RefusedByGroup { group: id, refusal })?;
        // Rule groups.wake: A request wakes its group.
        self.wake_and_queue(index);

        self.assert_invariants();
        Ok((id, ticket))
    }

    fn handle(&mut self, now: Instant, input: Input<Self::Message<'_>>) {
        self.advance_clock(now);
        match input {
            Input::Message { from, message: Message::Group { group, message } } => {
                self.on_message(from, group, message);
            }
            Input::Message { from, message: Message::Heartbeat { incarnation, quiescent_count } } => {
                self.on_heartbeat(from, incarnation, quiescent_count);
            }
            Input::Message { from, message: Message::Quiesce { incarnation, groups } } => {
                self.on_quiesce(from, incarnation, groups)
            }
            Input::Saved(receipt) => self.on_saved(receipt),
            Input::Wake => self.on_wake(),
        }
        self.assert_invariants();
    }

    fn poll(&mut self) -> Option<Output<Self::Message<'_>, Self::Record<'_>, Self::Event<'_>>> {
        let plan = self.plan_output()?;
        Some(self.build_output(plan))
    }

    fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.first().map(|&(due_at, _)| due_at);
        let queued_deadline = self.ready.iter().filter_map(|&index| self.groups.get(index)?.deadline()).min();
        // A queued group may have no entry in `timers` yet, because its timer is set only after its last
        // output. So the deadlines of the queued groups are included directly.
        // Rule groups.deadline: Groups with input since the last poll count towards the deadline.
        [timer, queued_deadline, self.next_heartbeat_at(), self.next_liveness_timeout_at()]
            .into_iter()
            .flatten()
            .min()
    }
}
