//! Checks the timing of one Raft group against the health of its nodes: nothing happens too early or too
//! late.

use crate::checks::timeouts::RunningTime;
use quorate::raft::{Config, FollowerStatus, Role, Stall, Status};
use quorate::{Application, Index, Instant, NodeId, Replicated, Space, Term};
use quorate_sim::{At, Availability, Check, Health, ensure, node_index};
use std::collections::BTreeSet;
use std::time::Duration;

/// After this time no sample of an earlier fault counts: the longest election timeout, and the decay of the
/// round trip.
const STABLE: Duration = Duration::from_secs(8);
/// After this time the estimates of a leader follow its own heartbeats.
const SETTLED: Duration = Duration::from_secs(3);
/// Time that late wake-ups and the interval of the heartbeats may add to a wait.
const SLACK: Duration = Duration::from_millis(200);
/// Shortest election timeouts after which an acknowledgement is overdue.
const OVERDUE: u32 = 7;

/// What the checks need of a node at the end of a step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    pub(crate) status: Status,
    pub(crate) timeout: Duration,
    pub(crate) stall: Option<Stall>,
    pub(crate) is_transferring: bool,
    /// On a leader: a sum that changes with each progress of a follower, and the longest round trip.
    pub(crate) followers: (u64, Duration),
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
            followers: Self::of_followers(machine.followers()),
        }
    }

    pub(crate) fn of_followers(followers: impl Iterator<Item = FollowerStatus>) -> (u64, Duration) {
        followers.fold((0, Duration::ZERO), |(sum, farthest), follower| {
            let progress = follower.matched.get() + follower.snapshot.map_or(0, |(_, bytes)| bytes);
            (sum + progress, farthest.max(follower.round_trip.unwrap_or_default()))
        })
    }
}

/// A wait of a leader, in its running time.
#[derive(Clone, Copy, Debug, Default)]
struct Wait {
    began: Duration,
    began_at: Instant,
    longest_timeout: Duration,
}

#[derive(Clone, Debug, Default)]
struct NodeTiming {
    /// The limits of its election timeout.
    shortest: Duration,
    longest: Duration,
    last: Option<Observation>,
    /// The time since which it has the same leader and term.
    steady_since: Instant,
    /// The last two times at which it applied entries.
    applied_at: [Instant; 2],
    /// The time at which [`Self::has_synced`] last became true.
    synced_since: Instant,
    /// The last time at which it was transferring its leadership.
    transferred_at: Instant,
    running_time: RunningTime,
    wait: Wait,
    /// Its leader has failed. By this time it has to notice.
    notices_by: Option<Instant>,
}

impl NodeTiming {
    /// Returns true if the node has applied entries twice, recently and under its present leader. It has then
    /// timed two syncs.
    fn has_synced(&self, now: Instant) -> bool {
        now.since(self.applied_at[0]) < SETTLED && self.applied_at[0] > self.steady_since
    }

    fn on_applied(&mut self, now: Instant) {
        if !self.has_synced(now) {
            self.synced_since = now;
        }
        self.applied_at = [self.applied_at[1], now];
    }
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
    health: Health,
    /// `None` once the clients have stopped.
    availability: Option<Availability>,
    writes: u64,
}

impl TimingChecker {
    /// Starts the checks for nodes with these settings, whose clients pause for up to `pause`. A script or a
    /// search has no clients, and no checks.
    pub(crate) fn start<S: Space>(&mut self, configs: &[Config<S>], voters: &[NodeId], pause: Duration) {
        let node = |config: &Config<S>| NodeTiming {
            shortest: config.election_timeout,
            longest: config.max_election_timeout,
            ..NodeTiming::default()
        };
        self.nodes = configs.iter().map(node).collect();
        (self.voters, self.voters_since) = (voters.to_vec(), Some(Instant::default()));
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
            (self.voters, self.voters_since) = (voters, Some(now));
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

    /// Forgets a node. If it has led for long without faults, its followers have a time limit.
    pub(crate) fn on_crash(&mut self, at: At) {
        for index in 0..self.nodes.len() {
            let Some(Observation { status, .. }) = self.nodes[index].last else { continue };
            let is_stable = self.is_stable(at.now, &[status.id, at.node], STABLE + SLACK);
            let node = &self.nodes[index];
            let is_settled = at.now.since(node.steady_since) >= STABLE;
            if status.leader == Some(at.node) && status.id != at.node && is_stable && is_settled {
                let wait = self.round_trip() + 2 * self.longest_stable_timeout(node) + SLACK;
                self.nodes[index].notices_by = Some(at.now.after(wait));
            }
        }
        if let Some(node) = self.nodes.get_mut(node_index(at.node)) {
            *node = NodeTiming { shortest: node.shortest, longest: node.longest, ..NodeTiming::default() };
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
        if before.status.applied != seen.status.applied {
            node.on_applied(at.now);
        }
        let is_same = (before.status.leader, before.status.term) == (seen.status.leader, seen.status.term);
        self.check_fail_over(at, is_same)?;
        // A follower may postpone its own election for another one.
        if matches!(seen.status.role, Role::PreCandidate | Role::Candidate) {
            self.nodes.iter_mut().for_each(|node| node.notices_by = None);
        }
        if is_same {
            self.check_timeout(at, &seen)?;
        } else {
            self.check_change(at, &before, &seen)?;
            self.nodes[node_index(at.node)].steady_since = at.now;
        }
        if seen.is_transferring && !before.is_transferring {
            self.check_transfer(at)?;
        }
        self.check_wait(at, &before, &seen)?;
        self.availability.iter_mut().for_each(|availability| availability.on_election_timeout(seen.timeout));
        let Some(availability) = &self.availability else { return Ok(()) };
        match self.voters_since {
            Some(_) => availability.check(at.now, &[&self.voters]),
            None => availability.check(at.now, &[&self.voters, &self.all_nodes()]),
        }
    }

    /// A follower leaves a leader that has crashed, however slow the cluster was earlier.
    fn check_fail_over(&mut self, at: At, has_same_leader: bool) -> Check {
        let is_healthy = self.is_healthy(at, STABLE);
        let node = &mut self.nodes[node_index(at.node)];
        let Some(limit) = node.notices_by else { return Ok(()) };
        node.notices_by.take_if(|_| !has_same_leader || !is_healthy);
        ensure(at.now <= limit || !is_healthy, "a follower misses its leader in time", || {
            format!("{} is {:?} late", at.node, at.now.since(limit))
        })
    }

    /// The election timeout follows the present speed of a majority.
    fn check_timeout(&self, at: At, seen: &Observation) -> Check {
        let node = &self.nodes[node_index(at.node)];
        let Some(leader) = seen.status.leader.filter(|_| self.voters.len() > 1) else { return Ok(()) };
        // Only heartbeats bring the timeout up to date. A follower whose leader has stepped down gets none,
        // and keeps its last timeout until its election timer expires.
        if !self.leads(leader, seen.status.term) {
            return Ok(());
        }

        // A sync counts from the next heartbeat on. Before that, a node that was idle has only old samples.
        let has_synced =
            node.has_synced(at.now) && at.now.since(node.synced_since) >= SLACK + self.round_trip();
        let (round_trip, sync) = (self.health.round_trip.min, self.health.sync.min * u64::from(has_synced));
        let least = Duration::from_micros((3 * round_trip + 2 * sync) * 99 / 100).min(node.longest);
        let most = self.longest_stable_timeout(node);
        // A link that releases its frames delivers them faster than any other.
        let are_all_stable =
            || self.health.connected_since(&self.voters).is_some_and(|since| since.after(STABLE) <= at.now);
        let is_right = (seen.timeout <= most && (seen.timeout >= least || !are_all_stable()))
            || at.now.since(node.steady_since) < SETTLED + 2 * self.round_trip()
            || !self.is_stable(at.now, &[at.node, leader], STABLE);
        ensure(is_right, "the election timeout follows the majority", || {
            format!("{} has {:?}, outside of {least:?} to {most:?}", at.node, seen.timeout)
        })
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

    /// A leader that waits for its disk or for its followers says so, and steps down in time.
    fn check_wait(&mut self, at: At, before: &Observation, seen: &Observation) -> Check {
        let Status { role, commit, applied, last, term, .. } = seen.status;
        let node = &mut self.nodes[node_index(at.node)];
        let now = node.running_time.advance(at);
        let progress = |seen: &Observation| -> (bool, Index, u64) {
            let is_disk = seen.status.applied < seen.status.commit;
            (is_disk, seen.status.applied, if is_disk { 0 } else { seen.followers.0 })
        };
        let is_waiting = role == Role::Leader && applied < last && before.status.applied < before.status.last;
        if !is_waiting
            || before.status.role != role
            || before.status.term != term
            || progress(before) != progress(seen)
        {
            node.wait = Wait { began: now, began_at: at.now, longest_timeout: Duration::ZERO };
        }
        node.wait.longest_timeout = node.wait.longest_timeout.max(seen.timeout).max(3 * seen.followers.1);
        let (node, sync) = (&self.nodes[node_index(at.node)], Duration::from_micros(self.health.sync.max));
        let (waited, timeout) = (now - node.wait.began, node.wait.longest_timeout + 2 * sync);
        if let Some(stall @ (Stall::Disk | Stall::NoQuorum)) = seen.stall {
            let is_stable =
                self.is_stable(at.now, &[at.node], STABLE) && OVERDUE * node.shortest > 3 * timeout;
            ensure(!is_stable, "a healthy node reports no stall", || {
                format!("{} reports {stall:?}", at.node)
            })?;
        }
        // Waits are counted in heartbeats, and late wake-ups stretch them.
        let limit = match applied < commit {
            true => (4 * timeout + 4 * sync) * 3 / 2 + 2 * SLACK,
            false => (OVERDUE * node.shortest + timeout + 2 * sync) * 3 / 2 + 2 * SLACK,
        };
        if waited <= limit || !self.is_guarded {
            return Ok(());
        }
        let others: Vec<_> = self.voters.iter().copied().filter(|voter| *voter != at.node).collect();
        let since = self.health.best_since(&mut Vec::new(), &others, self.voters.len() / 2 + 1);
        let has_majority = since
            .zip(self.voters_since)
            .is_some_and(|(since, voters)| since.max(voters).after(SETTLED) <= node.wait.began_at);
        // A leader waits longer if it has not committed yet, or has last heard of slow syncs.
        let has_applied = |node: &NodeTiming| {
            node.applied_at[1].after(SETTLED) >= self.nodes[node_index(at.node)].wait.began_at
        };
        let is_fresh = |voter: &NodeId| {
            let node = &self.nodes[node_index(*voter)];
            let since = self.health.healthy_since(*voter);
            has_applied(node) && since.is_some_and(|since| since.after(SETTLED) <= node.applied_at[1])
        };
        let is_usual =
            applied < commit || node.applied_at[0] > node.steady_since && self.voters.iter().all(is_fresh);
        ensure(!has_majority || !is_usual, "a leader that cannot commit steps down", || {
            format!("{} has waited for {waited:?}, more than {limit:?}, with {:?}", at.node, seen.status)
        })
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
    }

    /// Returns true if a node has been healthy for `span`.
    pub(crate) fn is_healthy(&self, at: At, span: Duration) -> bool {
        self.health.healthy_since(at.node).is_some_and(|since| since.after(span) <= at.now)
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.health.round_trip.max)
    }

    /// Three round trips and two syncs, on a clock that drifts.
    fn longest_stable_timeout(&self, node: &NodeTiming) -> Duration {
        let micros = (3 * self.health.round_trip.max + 2 * self.health.sync.max) * 101 / 100;
        Duration::from_micros(micros).max(node.shortest)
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
    const FOLLOWS_MAJORITY: Option<&str> = Some("the election timeout follows the majority");
    const SERVES: Option<&str> = Some("a healthy majority serves");

    fn instant(millis: u64) -> Instant {
        Instant::from_micros(millis * 1_000)
    }

    /// Checks three voters, of which the first `healthy` have no fault. Node 1 leads, and node 2 follows it.
    fn checker(healthy: usize, sync_micros: u64, pause: Duration) -> TimingChecker {
        let mut checker = TimingChecker::default();
        let sync = MicrosRange::new(sync_micros, sync_micros);
        checker.on_health(&Health::without_faults(healthy, MicrosRange::new(1_000, 1_000), sync));
        checker.start(&VOTERS.map(|id| Config::<Fixed<3, 8>>::new(id, &VOTERS)), &VOTERS, pause);
        checker.on_voters(instant(0), TERM, VOTERS.to_vec());

        let mut leader = follower(SHORTEST, 0);
        leader.status.id = VOTERS[0];
        leader.status.role = Role::Leader;
        assert_eq!(violation(&mut checker, 0, leader), None);
        assert_eq!(violation(&mut checker, 0, follower(SHORTEST, 0)), None);
        checker
    }

    fn follower(timeout: Duration, applied: u64) -> Observation {
        let applied = Index::new(applied);
        let status = Status {
            id: VOTERS[1],
            role: Role::Follower,
            term: TERM,
            leader: Some(VOTERS[0]),
            commit: applied,
            applied,
            last: applied,
        };
        let followers = (0, Duration::ZERO);
        Observation { status, timeout, stall: None, is_transferring: false, followers }
    }

    fn violation(checker: &mut TimingChecker, millis: u64, seen: Observation) -> Option<&'static str> {
        let at = At { now: instant(millis), node: seen.status.id, clock: Some(instant(millis)) };
        checker.after_step(at, seen).err().map(|broken| broken.invariant)
    }

    #[test]
    fn long_timeout_is_a_violation_only_while_the_leader_leads() {
        let mut led = checker(3, 1_000, Duration::from_secs(60));
        let mut abandoned = led.clone();
        assert_eq!(violation(&mut led, 9_000, follower(LONGEST, 0)), FOLLOWS_MAJORITY);

        let mut former_leader = follower(SHORTEST, 0);
        former_leader.status.id = VOTERS[0];
        former_leader.status.leader = None;
        assert_eq!(violation(&mut abandoned, 1_000, former_leader), None);
        assert_eq!(violation(&mut abandoned, 9_000, follower(LONGEST, 0)), None);
    }

    #[test]
    fn slow_syncs_have_to_count_after_the_next_heartbeat() {
        let mut checker = checker(3, 230_000, Duration::from_secs(60));
        assert_eq!(violation(&mut checker, 9_000, follower(SHORTEST, 1)), None);
        assert_eq!(violation(&mut checker, 9_030, follower(SHORTEST, 2)), None);

        // Further entries do not postpone the check.
        assert_eq!(violation(&mut checker, 9_200, follower(SHORTEST, 3)), None);
        assert_eq!(violation(&mut checker, 9_240, follower(SHORTEST, 4)), FOLLOWS_MAJORITY);
    }

    #[test]
    fn reversed_change_excuses_an_outage_only_if_one_of_its_voters_was_faulty() {
        for (healthy, expected) in [(2, None), (3, SERVES)] {
            let mut checker = checker(healthy, 1_000, Duration::ZERO);
            checker.on_joint_voters(VOTERS);
            checker.on_voters(instant(9_000), TERM, VOTERS.to_vec());

            assert_eq!(violation(&mut checker, 9_000, follower(SHORTEST, 0)), expected);
            assert_eq!(violation(&mut checker, 30_000, follower(SHORTEST, 0)), SERVES);
        }
    }

    #[test]
    fn change_that_only_a_follower_holds_excuses_no_outage() {
        let mut checker = checker(2, 1_000, Duration::ZERO);
        checker.on_voters_changing();
        checker.on_voters(instant(9_000), TERM, VOTERS.to_vec());
        assert_eq!(violation(&mut checker, 9_000, follower(SHORTEST, 0)), SERVES);
    }
}
