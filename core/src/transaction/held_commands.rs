//! Commands that a node holds back while other commands for the same keys are in a group's wait queue.
//!
//! A queued command takes several log entries, and queued commands with the same key run one after the other.
//! If new commands kept joining the queue, the queue would never drain under load. So a node holds back a
//! command while it sees other commands queued for one of the same keys. When the queue has drained, the node
//! sends all held commands at once, and each command needs only one entry.
//!
//! Queued transactions and queries do not hold back commands, because a steady stream of transactions and
//! queries would starve the commands.

use super::{
    GroupRequest, MAX_PENDING_BYTES, QUEUE_TIMEOUT, RESEND_DELAY, Ticket, TransactionManager, Transactional,
    visit_keys,
};
use crate::codec::{encoded_bytes, round_trip};
use crate::{GroupId, Instant, Space, replicated};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Commands that this node holds back for one group.
#[derive(Debug)]
pub(super) struct HeldCommands<A: Transactional<Query: Clone>> {
    /// In the order in which they were requested.
    commands: Vec<HeldCommand<A>>,
    /// All keys of the commands.
    keys: BTreeSet<Box<[u8]>>,
    /// Total encoded size of the commands.
    bytes: usize,
}

#[derive(Debug)]
struct HeldCommand<A: Transactional<Query: Clone>> {
    ticket: Ticket,
    request: GroupRequest<A>,
    requested_at: Instant,
}

impl<A: Transactional<Query: Clone>> Default for HeldCommands<A> {
    fn default() -> Self {
        Self { commands: Vec::new(), keys: BTreeSet::new(), bytes: 0 }
    }
}

impl<A: Transactional<Query: Clone>> HeldCommands<A> {
    fn push(&mut self, command: HeldCommand<A>) {
        visit_keys(&command.request, &mut |key, _| {
            self.keys.insert(Box::from(key));
        });
        if let replicated::Request::Command(command) = &command.request {
            self.bytes = self.bytes.saturating_add(encoded_bytes(command));
        }
        self.commands.push(command);
    }
}

impl<A, S, const SESSIONS: usize, const REPLIES: usize> TransactionManager<A, S, SESSIONS, REPLIES>
where
    A: Transactional<Query: Clone>,
    S: Space,
{
    /// Returns whether this node has to hold a command back. That is the case if another command for one of
    /// its keys is queued in the group, or is already held back by this node.
    pub(super) fn must_hold(&self, group: GroupId, request: &GroupRequest<A>) -> bool {
        let replicated::Request::Command(command) = request else { return false };
        let Some(machine) = self.groups.get(group) else { return false };
        let participant = machine.application();
        let held_back = self.held_commands.get(&group);

        let mut must_hold = false;
        visit_keys(request, &mut |key, _| {
            // Rule transaction.hold.order: A command does not overtake an earlier command from the same node.
            must_hold = must_hold || held_back.is_some_and(|held_back| held_back.keys.contains(key));
            // Rule transaction.hold: A command does not join the queue behind other commands.
            must_hold = must_hold || participant.has_queued_command(key);
        });

        // An invalid command is not held back, so that the group refuses it at once.
        must_hold && encoded_bytes(command) <= machine.max_command_bytes() && round_trip(command).is_ok()
    }

    /// Returns whether this node can hold back no more commands for a group.
    pub(super) fn is_held_full(&self, group: GroupId) -> bool {
        self.held_commands.get(&group).is_some_and(|held| held.bytes >= MAX_PENDING_BYTES)
    }

    /// Holds a command back on this node, and returns the client's ticket for it.
    pub(super) fn hold(&mut self, group: GroupId, request: GroupRequest<A>) -> Ticket {
        self.last_task_id += 1;
        let ticket = Ticket::Held(self.last_task_id);

        self.counters.commands_held += 1;
        self.queued_requests.insert(ticket);
        self.push_held(group, HeldCommand { ticket, request, requested_at: self.now });
        ticket
    }

    fn push_held(&mut self, group: GroupId, command: HeldCommand<A>) {
        self.held_commands.entry(group).or_default().push(command);
        if self.held_due_at.is_none() {
            self.held_due_at = Some(self.now.after(RESEND_DELAY));
        }
    }

    /// Retries the commands that this node holds back for a group. Each command is sent, is held back again,
    /// or fails if it has waited for `QUEUE_TIMEOUT`.
    pub(super) fn send_held(&mut self, group: GroupId) {
        let Some(held_back) = self.held_commands.remove(&group) else { return };

        for HeldCommand { ticket, request, requested_at } in held_back.commands {
            if self.now.since(requested_at) >= QUEUE_TIMEOUT {
                self.report_lock_timeout(ticket);
                continue;
            }
            if self.must_hold(group, &request) {
                self.push_held(group, HeldCommand { ticket, request, requested_at });
                continue;
            }

            match self.send_request(group, request) {
                Ok(group_ticket) => {
                    self.held_tickets.insert(group_ticket, ticket);
                }
                Err((request, _)) => self.push_held(group, HeldCommand { ticket, request, requested_at }),
            }
        }
    }

    /// Retries the held commands of all groups. This covers commands for which a group had no capacity, and
    /// those whose `LocksReleased` notification was skipped by a snapshot.
    pub(super) fn send_all_held(&mut self) {
        self.held_due_at = None;
        let groups: Vec<_> = self.held_commands.keys().copied().collect();
        for group in groups {
            self.send_held(group);
        }
    }
}
