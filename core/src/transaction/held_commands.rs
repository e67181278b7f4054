//! Commands that wait at their node while others are queued in the group.
//!
//! A queued command takes several log entries, and queued commands with the same key run one after the other.
//! If new commands joined them, the queue would last as long as the load. So a node holds back a command
//! while others are queued for one of its keys, as far as it knows. Then it sends all of them at once, and
//! each takes one entry. Transactions and queries in the queue hold back nothing, because new ones could
//! follow them without end.

use super::{
    GroupRequest, MAX_PENDING_BYTES, QUEUE_TIMEOUT, TASK_POLL_INTERVAL, Ticket, TransactionManager,
    Transactional, visit_keys,
};
use crate::codec::{encoded_bytes, round_trip};
use crate::{GroupId, Instant, Space, replicated};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Commands of this node for one group.
#[derive(Debug)]
pub(super) struct HeldCommands<A: Transactional<Query: Clone>> {
    /// In the order in which they were requested.
    commands: Vec<HeldCommand<A>>,
    keys: BTreeSet<Box<[u8]>>,
    /// Size of the commands.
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
    /// Returns whether a command has to wait: for one that is queued in the group, or for an earlier one that
    /// this node holds back.
    pub(super) fn must_hold(&self, group: GroupId, request: &GroupRequest<A>) -> bool {
        let (replicated::Request::Command(command), Some(machine)) = (request, self.groups.get(group)) else {
            return false;
        };
        let (participant, held) = (machine.application(), self.held_commands.get(&group));
        let mut must_hold = false;
        visit_keys(request, &mut |key, _| {
            // Rule transaction.hold.order: A command does not overtake an earlier one of its node.
            must_hold = must_hold || held.is_some_and(|held| held.keys.contains(key));
            // Rule transaction.hold: A command does not join the queue behind other commands.
            must_hold = must_hold || participant.has_queued_command(key);
        });
        // The group refuses an invalid command at once.
        must_hold && encoded_bytes(command) <= machine.max_command_bytes() && round_trip(command).is_ok()
    }

    /// Returns whether this node can hold back no more commands for a group.
    pub(super) fn is_held_full(&self, group: GroupId) -> bool {
        self.held_commands.get(&group).is_some_and(|held| held.bytes >= MAX_PENDING_BYTES)
    }

    pub(super) fn hold(&mut self, group: GroupId, request: GroupRequest<A>) -> Ticket {
        self.last_task_id += 1;
        let ticket = Ticket::Held(self.last_task_id);
        self.counters.commands_held += 1;
        self.queued_requests.insert(ticket);
        self.hold_again(group, HeldCommand { ticket, request, requested_at: self.now });
        ticket
    }

    fn hold_again(&mut self, group: GroupId, command: HeldCommand<A>) {
        self.held_commands.entry(group).or_default().push(command);
        self.held_due_at = self.held_due_at.or(Some(self.now.after(TASK_POLL_INTERVAL / 10)));
    }

    /// Sends the held commands of a group that need not wait any more.
    pub(super) fn send_held(&mut self, group: GroupId) {
        let held = self.held_commands.remove(&group);
        for HeldCommand { ticket, request, requested_at } in held.into_iter().flat_map(|held| held.commands) {
            if self.now.since(requested_at) >= QUEUE_TIMEOUT {
                self.report_lock_timeout(ticket);
                continue;
            }
            let must_hold = self.must_hold(group, &request);
            let sent = if must_hold {
                Err(request)
            } else {
                self.send_request(group, request).map_err(|(request, _)| request)
            };
            match sent {
                Ok(sent) => {
                    self.held_tickets.insert(sent, ticket);
                }
                Err(request) => self.hold_again(group, HeldCommand { ticket, request, requested_at }),
            }
        }
    }

    /// Sends the commands for which a group had no capacity, or whose notification was lost with a snapshot.
    pub(super) fn send_all_held(&mut self) {
        self.held_due_at = None;
        let groups: Vec<_> = self.held_commands.keys().copied().collect();
        groups.into_iter().for_each(|group| self.send_held(group));
    }
}
