//! Checks the timers of Raft: elections start neither early nor late, and a leader without a quorum steps down.

use super::workload::{Machine, node_index};
use crate::checks::timeouts::{RunningTime, check_deadline};
use crate::world::workload::{At, Check, ensure};
use quorate::raft::{Campaign, Message, Role};
use quorate::{Instant, Machine as _, NodeId, Term};
use std::time::Duration;

/// Time that late wake-ups and pauses may add to the running time of a leader.
const SLACK: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Default)]
struct NodeTimers {
    /// The shortest election timeout of the node, and its longest one since it last did not lead.
    election_timeout: Duration,
    longest_timeout: Duration,
    running_time: RunningTime,
    /// The latest term in which a leader reached the node, and the last time at which it did.
    leader_heard: Option<(Term, Instant)>,
    /// The running time at the last message from each node, or when this node last did not lead.
    heard: Vec<Duration>,
}

/// The timers of all nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct Timers(Vec<NodeTimers>);

impl Timers {
    pub(super) fn of(nodes: usize) -> Self {
        Self(vec![NodeTimers::default(); nodes])
    }

    pub(super) fn on_restored(&mut self, at: At, machine: &Machine) {
        let (election_timeout, heard) =
            (machine.config().election_timeout, vec![Duration::ZERO; self.0.len()]);
        self.0[node_index(at.node)] = NodeTimers { election_timeout, heard, ..NodeTimers::default() };
    }

    pub(super) fn on_delivered(&mut self, at: At, from: NodeId, message: &Message<'_, u64>) {
        let node = &mut self.0[node_index(at.node)];
        node.heard[node_index(from)] = node.running_time.advance(at);
        if let Message::AppendEntries { term, .. }
        | Message::Heartbeat { term, .. }
        | Message::InstallSnapshot { term, .. } = *message
        {
            node.leader_heard = node.leader_heard.max(at.clock.map(|clock| (term, clock)));
        }
    }

    pub(super) fn on_sent(&self, at: At, message: &Message<'_, u64>) -> Check {
        let node = &self.0[node_index(at.node)];
        let (
            &Message::RequestVote { term, campaign: Campaign::PreVote, .. },
            Some((led, heard_at)),
            Some(now),
        ) = (message, node.leader_heard, at.clock)
        else {
            return Ok(());
        };
        let is_early = led.next() == term && now.since(heard_at) < node.election_timeout;
        ensure(!is_early, "no election starts early", || {
            format!("{} heard from the leader of {led} {:?} ago", at.node, now.since(heard_at))
        })
    }

    pub(super) fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        let (node, config) = (&mut self.0[node_index(at.node)], machine.config());
        let now = node.running_time.advance(at);
        let role = machine.status().role;
        let timeout = machine.election_timeout();
        let limits = config.election_timeout..=config.max_election_timeout.max(config.election_timeout);
        ensure(limits.contains(&timeout), "the election timeout is within its limits", || {
            format!("{} has {timeout:?}", at.node)
        })?;
        node.longest_timeout = if role == Role::Leader { node.longest_timeout.max(timeout) } else { timeout };
        match role {
            Role::Follower => check_deadline(at, machine.deadline(), 2 * timeout, "election")?,
            Role::PreCandidate | Role::Candidate | Role::Leader => {
                check_deadline(at, machine.deadline(), config.heartbeat_interval, "next message")?;
            }
        }
        if role != Role::Leader || !config.check_quorum {
            node.heard.fill(now);
        }
        node.heard[node_index(at.node)] = now;
        // The leader looks for a quorum once in each election timeout.
        let active = node.heard.iter().filter(|heard| now - **heard <= 2 * node.longest_timeout + SLACK);
        ensure(active.count() * 2 > node.heard.len(), "a leader without a quorum steps down", || {
            format!("{} leads after {now:?}, and last heard from the nodes after {:?}", at.node, node.heard)
        })
    }
}
