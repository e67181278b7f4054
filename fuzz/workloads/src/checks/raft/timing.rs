//! Checks one Raft group against the health of its nodes: a healthy majority serves, and a healthy leader
//! stays.

use quorate::raft::{Config, Role, Stall, Status};
use quorate::{Application, Instant, NodeId, Replicated, Space, Term};
use quorate_sim::{At, Availability, Check, Health, ensure, excused, node_index};
use std::collections::BTreeSet;
use std::time::Duration;

/// After this time no sample of an earlier fault counts: the longest election timeout, and the decay of the
/// round trip.
const STABLE: Duration = Duration::from_secs(8);
/// After this time the estimates of a leader follow its own heartbeats.
const SETTLED: Duration = Duration::from_secs(3);
/// Shortest election timeouts after which an acknowledgement is overdue.
const OVERDUE: u32 = 7;

/// What the checks need of a node at the end of a step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub(crate) status: Status,
    pub(crate) timeout: Duration,
    pub(crate) stall: Option<Stall>,
    pub(crate) is_transferring: bool,
}

impl Observation {
    pub(crate) fn of<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        machine: &Replicated<A, S, SESSIONS, REPLIES>,
    ) -> Self {
        Self {
            status: machine.status(),
            timeout: machine.election_timeout(),
            stall: machine.stall(),
            is_transferring: machine.is_transferring(),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct NodeTiming {
    /// Its minimum election timeout.
    shortest: Duration,
    last: Option<Observation>,
    /// The time since which it has the same leader and term.
    steady_since: Instant,
    /// The last time at which it was transferring its leadership.
    transferred_at: Instant,
}

/// The timing of one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct TimingChecker {
    nodes: Vec<NodeTiming>,
    voters: Vec<NodeId>,
    /// The time since which these are the voters. `None` during a change.
    voters_since: Option<Instant>,
    /// All voters of the joint configurations that leaders have had during the pending change.
    joint_voters: BTreeSet<NodeId>,
    /// The last term whose leader had no pending change.
    voters_term: Term,
    /// All nodes use pre-vote and check-quorum. Otherwise a faulty node may disturb the others.
    is_guarded: bool,
    /// The last time at which a leader was asked to transfer its leadership.
    transfer_requested_at: Instant,
    /// The last time at which a log was full, and the workload was idle.
    starved_at: Instant,
    health: Health,
    /// `None` once the clients have stopped.
    availability: Option<Availability>,
    writes: u64,
}

impl TimingChecker {
    /// Starts the checks for nodes with these settings, whose clients pause for up to `pause`. A script or a
    /// search has no clients, and no checks.
    pub(crate) fn start<S: Space>(&mut self, configs: &[Config<S>], voters: &[NodeId], pause: Duration) {
        let node =
            |config: &Config<S>| NodeTiming { shortest: config.election_timeout, ..NodeTiming::default() };
        self.nodes = configs.iter().map(node).collect();
        self.voters = voters.to_vec();
        self.voters_since = Some(Instant::default());
        self.is_guarded = configs.iter().all(|config| config.pre_vote && config.check_quorum);
        let shortest = configs.iter().map(|config| config.election_timeout).max().unwrap_or_default();
        let mut availability = Availability::new(pause + OVERDUE * shortest);
        availability.on_health(&self.health);
        self.availability = self.is_guarded.then_some(availability);
    }

    /// The leader of a term has these voters, and no change is pending.
    pub(crate) fn on_voters(&mut self, now: Instant, term: Term, voters: Vec<NodeId>) {
        let is_new_term = std::mem::replace(&mut self.voters_term, term) != term;
        // A change that was pending until an election may have needed other nodes, even if it is reversed
        // now.
        if voters != self.voters || self.voters_since.is_none() && is_new_term {
            self.availability.iter_mut().for_each(|availability| availability.on_new_voters(now));
        }
        if voters != self.voters || self.voters_since.is_none() {
            self.voters = voters;
            self.voters_since = Some(now);
        }

        // The leader may have reversed its own change. Until then, a commit needed a majority of both sets of
        // voters, so a single faulty voter could prevent it.
        let joint_voters = Vec::from_iter(std::mem::take(&mut self.joint_voters));
        if let Some(availability) = &mut self.availability
            && !joint_voters.is_empty()
        {
            let healthy_since = self.health.connected_since(&joint_voters);
            availability.on_new_voters(healthy_since.map_or(now, |since| since.min(now)));
        }
    }

    /// The leader has a joint configuration, whose two sets have these voters.
    pub(crate) fn on_joint_voters(&mut self, voters: impl IntoIterator<Item = NodeId>) {
        self.joint_voters.extend(voters);
        self.on_voters_changing();
    }

    /// Some node has a pending change of the voters.
    pub(crate) const fn on_voters_changing(&mut self) {
        self.voters_since = None;
    }

    pub(crate) const fn on_transfer_requested(&mut self, now: Instant) {
        self.transfer_requested_at = now;
    }

    /// A log needs compaction. An idle workload requests none, so that node may be unable to store entries.
    pub(crate) fn on_full_log(&mut self, now: Instant) {
        if now < self.health.idle_until {
            self.starved_at = now;
        }
    }

    /// A node knows of this many writes since the start of the run.
    pub(crate) fn on_writes(&mut self, now: Instant, count: u64) {
        if count > self.writes {
            self.writes = count;
            self.availability.iter_mut().for_each(|availability| availability.on_write(now));
        }
    }

    pub(crate) fn on_clients_stopped(&mut self) {
        self.availability = None;
    }

    pub(crate) fn on_crash(&mut self, at: At) {
        if let Some(node) = self.nodes.get_mut(node_index(at.node)) {
            *node = NodeTiming { shortest: node.shortest, ..NodeTiming::default() };
        }
    }

    pub(crate) fn on_health(&mut self, health: &Health) {
        self.availability.iter_mut().for_each(|availability| availability.on_health(health));
        self.health.clone_from(health);
    }

    pub(crate) fn after_step(&mut self, at: At, seen: Observation) -> Check {
        let Some(node) = self.nodes.get_mut(node_index(at.node)) else { return Ok(()) };
        let Some(before) = node.last.replace(seen) else {
            node.steady_since = at.now;
            return Ok(());
        };
        if seen.is_transferring {
            node.transferred_at = at.now;
        }

        if (before.status.leader, before.status.term) != (seen.status.leader, seen.status.term) {
            self.check_change(at, &before, &seen)?;
            self.nodes[node_index(at.node)].steady_since = at.now;
        }
        if seen.is_transferring && !before.is_transferring {
            self.check_transfer(at)?;
        }
        self.check_stall(at, &seen)?;
        self.check_availability(at, &seen)
    }

    fn check_availability(&mut self, at: At, seen: &Observation) -> Check {
        let possible_voters = self.voters_since.is_none().then(|| self.all_nodes());
        let Some(availability) = &mut self.availability else { return Ok(()) };

        availability.on_election_timeout(seen.timeout);
        if seen.status.role == Role::Leader {
            availability.on_leader(at.now, at.node, seen.status.term);
        }

        match possible_voters {
            None => availability.check(at.now, &[&self.voters]),
            Some(nodes) => availability.check(at.now, &[&self.voters, &nodes]),
        }
    }

    /// Neither a healthy leader nor its followers end its term.
    fn check_change(&self, at: At, before: &Observation, seen: &Observation) -> Check {
        let Some(leader) = before.status.leader.filter(|_| self.is_guarded) else { return Ok(()) };
        let (node, led) = (&self.nodes[node_index(at.node)], &self.nodes[node_index(leader)]);
        let span = SETTLED + 2 * before.timeout + 2 * self.round_trip();
        let was_transferring = at.now.since(led.transferred_at.max(self.transfer_requested_at)) < span;
        if at.now.since(node.steady_since) < span || was_transferring {
            return Ok(());
        }
        // A node may have raised its term before a fault cut it off.
        if seen.status.term > before.status.term {
            let since = self.health.connected_since(&self.all_nodes()).zip(self.voters_since);
            let is_stable =
                since.is_some_and(|(since, voters)| at.now.since(since.max(voters)) >= STABLE + span);
            return ensure(!is_stable, "a healthy leader is not deposed", || format!("{leader} has led"));
        }
        let is_stable = self.is_stable(at.now, &[at.node, leader], span);
        if at.node == leader {
            return ensure(!is_stable, "a healthy leader does not step down", || {
                format!("{:?}", before.status)
            });
        }
        let leads = self.leads(leader, seen.status.term);
        let is_needless = is_stable && leads && self.voters.contains(&at.node);
        ensure(!is_needless, "a follower keeps a healthy leader", || format!("{} leaves {leader}", at.node))
    }

    /// A leader with a healthy disk hands over only on request.
    fn check_transfer(&self, at: At) -> Check {
        let is_requested = at.now.since(self.transfer_requested_at) < STABLE;
        ensure(
            is_requested || !self.is_stable(at.now, &[at.node], STABLE),
            "a healthy leader does not hand over",
            || format!("{} starts a transfer", at.node),
        )
    }

    /// A healthy node of a healthy majority reports no stall, unless all links or disks are slow.
    fn check_stall(&self, at: At, seen: &Observation) -> Check {
        let Some(stall @ (Stall::Disk | Stall::NoQuorum)) = seen.stall else { return Ok(()) };

        let round = self.round_trip() + Duration::from_micros(self.health.sync.max);
        let is_fast = round < self.nodes[node_index(at.node)].shortest;
        ensure(
            !is_fast || !self.is_stable(at.now, &[at.node], STABLE),
            "a healthy node reports no stall",
            || format!("{} reports {stall:?}", at.node),
        )
    }

    /// Returns true if a node was the leader of this term at its last step.
    fn leads(&self, node: NodeId, term: Term) -> bool {
        let last = self.nodes[node_index(node)].last;
        last.is_some_and(|seen| seen.status.role == Role::Leader && seen.status.term == term)
    }

    /// Returns true if these nodes, and a majority with them, have been healthy and connected for `span`.
    fn is_stable(&self, now: Instant, nodes: &[NodeId], span: Duration) -> bool {
        let mut chosen = nodes.to_vec();
        chosen.dedup();
        let learners = chosen.iter().filter(|node| !self.voters.contains(node)).count();
        let others: Vec<_> = self.voters.iter().copied().filter(|voter| !chosen.contains(voter)).collect();
        let since = self.health.best_since(&mut chosen, &others, self.voters.len() / 2 + 1 + learners);
        since.zip(self.voters_since).is_some_and(|(since, voters)| since.max(voters).after(span) <= now)
            && !excused(now < self.starved_at.after(span), "idle clients: a full log is not compacted")
    }

    /// Returns true if a node has been healthy for `span`.
    pub(crate) fn is_healthy(&self, at: At, span: Duration) -> bool {
        self.health.healthy_since(at.node).is_some_and(|since| since.after(span) <= at.now)
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.health.round_trip.max)
    }

    fn all_nodes(&self) -> Vec<NodeId> {
        (1..=self.nodes.len() as u64).map(NodeId::new).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::space::Fixed;
    use quorate_sim::MicrosRange;

    const VOTERS: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
    const TERM: Term = Term::new(1);
    const SHORTEST: Duration = Duration::from_millis(300);
    const LONGEST: Duration = Duration::from_secs(5);
    const SERVES: Option<&str> = Some("a healthy majority serves");

    fn instant(millis: u64) -> Instant {
        Instant::from_micros(millis * 1_000)
    }

    /// Checks three voters, of which the first `healthy` have no fault. Node 1 leads, and node 2 follows it.
    fn checker(healthy: usize) -> TimingChecker {
        let mut checker = TimingChecker::default();
        let sync = MicrosRange::new(1_000, 1_000);
        checker.on_health(&Health::without_faults(healthy, MicrosRange::new(1_000, 1_000), sync));
        checker.start(&VOTERS.map(|id| Config::<Fixed<3, 8>>::new(id, &VOTERS)), &VOTERS, Duration::ZERO);
        checker.on_voters(instant(0), TERM, VOTERS.to_vec());

        let mut leader = follower(SHORTEST);
        leader.status.id = VOTERS[0];
        leader.status.role = Role::Leader;
        assert_eq!(violation(&mut checker, 0, leader), None);
        assert_eq!(violation(&mut checker, 0, follower(SHORTEST)), None);
        checker
    }

    fn follower(timeout: Duration) -> Observation {
        let mut status = Status::default();
        status.id = VOTERS[1];
        status.term = TERM;
        status.leader = Some(VOTERS[0]);
        Observation { status, timeout, stall: None, is_transferring: false }
    }

    fn violation(checker: &mut TimingChecker, millis: u64, seen: Observation) -> Option<&'static str> {
        let at = At { now: instant(millis), node: seen.status.id, clock: Some(instant(millis)) };
        checker.after_step(at, seen).err().map(|broken| broken.invariant)
    }

    #[test]
    fn long_timeouts_excuse_no_long_outage() {
        let mut checker = checker(3);
        assert_eq!(violation(&mut checker, 9_000, follower(LONGEST)), None);
        assert_eq!(violation(&mut checker, 13_000, follower(LONGEST)), SERVES);
    }

    #[test]
    fn elections_excuse_an_outage_only_if_a_faulty_node_wins_and_not_for_ever() {
        for (healthy, first_violation) in [(3, 2), (2, 4)] {
            let mut checker = checker(healthy);
            let mut leader = follower(SHORTEST);
            leader.status.id = VOTERS[2];
            leader.status.role = Role::Leader;
            leader.status.leader = None;

            let violated = (0..10).find(|&election| {
                leader.status.term = Term::new(2 + election);
                violation(&mut checker, 3_000 * election, leader) == SERVES
            });
            assert_eq!(violated, Some(first_violation));
        }
    }

    #[test]
    fn reversed_change_excuses_an_outage_only_if_one_of_its_voters_was_faulty() {
        for (healthy, expected) in [(2, None), (3, SERVES)] {
            let mut checker = checker(healthy);
            checker.on_joint_voters(VOTERS);
            checker.on_voters(instant(9_000), TERM, VOTERS.to_vec());

            assert_eq!(violation(&mut checker, 9_000, follower(SHORTEST)), expected);
            assert_eq!(violation(&mut checker, 30_000, follower(SHORTEST)), SERVES);
        }
    }

    #[test]
    fn change_that_only_a_follower_holds_excuses_no_outage() {
        let mut checker = checker(2);
        checker.on_voters_changing();
        checker.on_voters(instant(9_000), TERM, VOTERS.to_vec());
        assert_eq!(violation(&mut checker, 9_000, follower(SHORTEST)), SERVES);
    }
}
