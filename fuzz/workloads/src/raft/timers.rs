//! Checks the timers of Raft: elections start neither early nor late, a leader without a quorum steps down,
//! and one that makes progress does not.

use super::workload::Machine;
use crate::checks::timeouts::{RunningTime, check_deadline};
use quorate::raft::{Campaign, Message, Role};
use quorate::{Index, Instant, Machine as _, NodeId, Term};
use quorate_sim::{At, Check, ensure, node_index};
use std::time::Duration;

/// Time that late wake-ups and pauses may add to the running time of a leader.
const SLACK: Duration = Duration::from_millis(500);
/// A leader that has stalled campaigns again within this time, since it may be the only node that can win.
const LONGEST_ABSTENTION: Duration = Duration::from_secs(10);
/// The same limit in minimum election timeouts, for nodes whose timers are far slower than the default.
const LONGEST_ABSTENTION_TIMEOUTS: u32 = 7;

/// What a leader knows of a follower, with the times on its own clock.
#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    replied_at: Instant,
    /// Its last entry, and the bytes of its snapshot.
    stored: (Index, u64),
    /// The last time at which it stored more, or had all entries.
    progressed_at: Instant,
}

#[derive(Clone, Debug, Default)]
struct NodeTimers {
    /// The term in which it led at its last step, and its followers then.
    led: Option<(Term, Vec<Follower>)>,
    /// The time of the last reply to a heartbeat from each node, and the term of the reply.
    replies: Vec<(Term, Instant)>,
    /// It has stepped down, and has not heard of another leader since.
    has_stepped_down: bool,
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
        let replies = vec![Default::default(); self.0.len()];
        self.0[node_index(at.node)] =
            NodeTimers { election_timeout, heard, replies, ..NodeTimers::default() };
    }

    pub(super) fn on_delivered(&mut self, at: At, from: NodeId, message: &Message<'_, u64>) {
        let node = &mut self.0[node_index(at.node)];
        node.heard[node_index(from)] = node.running_time.advance(at);
        if let (&Message::HeartbeatReply { term, .. }, Some(clock)) = (message, at.clock) {
            node.replies[node_index(from)] = (term, clock);
        }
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

    /// `is_healthy` tells whether the disk of the node can be a reason to step down.
    pub(super) fn after_step(&mut self, at: At, machine: &Machine, is_healthy: bool) -> Check {
        let (node, config) = (&mut self.0[node_index(at.node)], machine.config());
        node.check_step_down(at, machine, is_healthy)?;
        let now = node.running_time.advance(at);
        let role = machine.status().role;
        let timeout = machine.election_timeout();
        let limits = config.election_timeout..=config.max_election_timeout.max(config.election_timeout);
        ensure(limits.contains(&timeout), "the election timeout is within its limits", || {
            format!("{} has {timeout:?}", at.node)
        })?;
        node.longest_timeout = if role == Role::Leader { node.longest_timeout.max(timeout) } else { timeout };
        node.has_stepped_down &= machine.status().leader.is_none();
        match role {
            Role::Follower if node.has_stepped_down => {
                let limit = LONGEST_ABSTENTION.max(LONGEST_ABSTENTION_TIMEOUTS * config.election_timeout);
                check_deadline(at, machine.deadline(), limit, "election after a stall")?;
            }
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

impl NodeTimers {
    /// A leader stays while a quorum replies and stores entries, however slowly.
    fn check_step_down(&mut self, at: At, machine: &Machine, is_healthy: bool) -> Check {
        let (status, led) = (machine.status(), self.led.take());
        let Some(now) = at.clock else { return Ok(()) };
        let followers = led.filter(|(term, _)| *term == status.term).map(|(_, followers)| followers);
        if status.role == Role::Leader {
            let elected = Follower { progressed_at: now, ..Follower::default() };
            let mut followers = followers.unwrap_or_else(|| vec![elected; self.replies.len()]);
            for seen in machine.followers() {
                let (follower, reply) =
                    (&mut followers[node_index(seen.id)], self.replies[node_index(seen.id)]);
                let stored = (seen.matched, seen.snapshot.map_or(0, |(_, bytes)| bytes));
                if stored > follower.stored || seen.matched == status.last {
                    follower.progressed_at = now;
                }
                follower.stored = stored;
                follower.replied_at = if reply.0 == status.term { reply.1 } else { Instant::default() };
            }
            self.led = Some((status.term, followers));
            return Ok(());
        }
        let Some(followers) = followers else { return Ok(()) };
        self.has_stepped_down = true;
        let replies = |follower: &&Follower| {
            follower.replied_at > Instant::default() && now.since(follower.replied_at) < self.election_timeout
        };
        let works = |follower: &&Follower| now.since(follower.progressed_at) < 7 * self.election_timeout;
        let is_quorum = |count: usize| (count + 1) * 2 > followers.len();
        let is_needless = is_healthy && is_quorum(followers.iter().filter(replies).filter(works).count());
        ensure(!is_needless, "a leader that makes progress stays", || {
            format!("{} had {followers:?}", at.node)
        })
    }
}
