//! Checks that a healthy majority serves.

use super::application::ReplicatedChain;
use super::harm::votes;
use super::host::{Host, Process};
use super::workload::{Context, Site};
use quorate::cluster::Problem;
use quorate::raft::{Member, MemberRole};
use quorate::{Instant, NodeId};
use quorate_sim::{At, Availability, Check, ensure, excused, node_index};
use std::time::Duration;

/// The time between two checks. A cluster without a write for twice as long gets one through each host.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// The time for which a leader waits for acknowledgements, and that of the handshakes and the probes.
const ALLOWANCE: Duration = Duration::from_secs(4);
/// The time within which a node reports that it has no leader.
const REPORT_TIME: Duration = Duration::from_secs(3);
/// The same for a follower that gets no entries.
const LAG_REPORT_TIME: Duration = Duration::from_secs(6);
/// Stands for a voter that no host has intact.
const NO_HOST: NodeId = NodeId::new(64);

/// The writes to the cluster.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) availability: Availability,
    last_write_at: Instant,
    /// The hosts of each set of voters that may be active.
    quorums: Vec<Vec<NodeId>>,
}

impl Service {
    pub(super) fn new() -> Self {
        Self {
            availability: Availability::new(ALLOWANCE),
            last_write_at: Instant::default(),
            quorums: Vec::new(),
        }
    }

    pub(super) fn on_write(&mut self, now: Instant) {
        self.last_write_at = now;
        self.availability.on_write(now);
    }
}

impl Site {
    pub(super) fn check_service(&mut self, now: Instant, context: &mut Context) -> Check {
        let used = self.used_hosts();
        let mut quorums = self.quorums();
        if self.limit.has_ambiguous_copy {
            // The accused continue once they all hear the claim.
            quorums.push(used.clone());
        }
        if quorums.len() > 1 {
            // All these hosts have to be healthy, which the lost voters of a minority never are.
            let is_minority =
                |set: &[NodeId]| 2 * set.iter().filter(|it| **it == NO_HOST).count() < set.len();
            let sets = quorums.iter_mut().filter(|set| is_minority(set));
            sets.for_each(|set| set.retain(|host| *host != NO_HOST));
        }
        // Those that have heard it may be no majority, and wait for long.
        let is_accuser_gone =
            self.limit.has_ambiguous_copy && self.hosts.iter().all(|host| !host.directory.is_foreign);
        let awaits_list = self.hosts.iter().any(|host| host.process.awaits_list);
        let is_promised = !self.limit.is_exceeded
            && !is_accuser_gone
            && !awaits_list
            && (!self.is_fixed || self.have_all_met);
        let Some(service) = &mut self.service else { return Ok(()) };
        if service.quorums != quorums || quorums.is_empty() || !is_promised {
            service.quorums = quorums;
            service.availability.on_write(now);
        }
        let served =
            service.availability.check(now, &Vec::from_iter(service.quorums.iter().map(Vec::as_slice)));
        if now.since(service.last_write_at) > 2 * PROBE_INTERVAL && self.cluster.is_some() {
            used.iter().for_each(|node| self.submit_command(*node, context));
        }
        if served.is_err() && self.excuses_dispute() { Ok(()) } else { served }
    }

    /// Returns true if only a voter that needs a copy could decide a dispute. The copy would confirm itself,
    /// so the leader withholds it, and an operator has to choose the state.
    pub(super) fn excuses_dispute(&self) -> bool {
        let is_undecidable = self.hosts.iter().any(|host| host.process.withholds_copy);
        excused(is_undecidable, "altered state: a lagging voter gets no copy, and the dispute lasts")
    }

    pub(super) fn note_withheld_copy(&mut self, at: At, machine: &ReplicatedChain, problems: &[Problem]) {
        let Some(&altered_at) = self.altered.values().max() else { return };
        let has_entry = |host| self.hosts[node_index(host)].directory.log.0 >= altered_at;
        let can_decide = |voter: &&Member| {
            !self.altered.contains_key(&voter.id) && self.host_of(voter.id).is_some_and(has_entry)
        };
        let voters = machine.members().iter().filter(votes);
        let has_lagging_voter = voters.clone().any(|voter| !self.host_of(voter.id).is_some_and(has_entry));
        let lacks_majority = 2 * voters.clone().filter(can_decide).count() <= voters.count();

        // The simulator's own record allows the exception. The node's status can only narrow it.
        let is_disputed = problems.iter().any(|problem| matches!(problem, Problem::Disputed { .. }));
        self.host(at.node).process.withholds_copy =
            lacks_majority && has_lagging_voter && is_disputed && machine.owes_snapshot();
    }

    /// Checks that a node says so if it has long known no leader, or has long been behind its leader.
    pub(super) fn check_report(&mut self, at: At, machine: &ReplicatedChain, problems: &[Problem]) -> Check {
        let status = machine.status();
        let leader = status.leader.and_then(|id| self.host_of(id)).map(|it| &self.hosts[node_index(it)]);
        let is_behind = leader.is_some_and(|leader| status.commit < leader.process.commit);
        let Process { leaderless_since, commit, lag, .. } = &mut self.hosts[node_index(at.node)].process;
        *leaderless_since = status.leader.is_none().then(|| leaderless_since.unwrap_or(at.now));
        *commit = status.commit;
        let seen = (status.term, status.commit);
        let earlier = lag.filter(|(earlier, _)| *earlier == seen);
        *lag = is_behind.then(|| earlier.unwrap_or((seen, at.now)));
        let healthy_since = self.health.healthy_since(at.node);
        let is_overdue = |since: Option<Instant>, limit| {
            since.zip(healthy_since).is_some_and(|(one, other)| at.now.since(one.max(other)) > limit)
        };
        let is_overdue = is_overdue(*leaderless_since, REPORT_TIME)
            || is_overdue(lag.map(|(_, since)| since), LAG_REPORT_TIME) && !self.limit.is_exceeded;
        let is_reported = problems.iter().any(|problem| matches!(problem, Problem::Stalled { .. }));
        ensure(is_reported || !is_overdue, "the status names the cause while writes fail", || {
            format!("host {} has {status:?}, and reports {problems:?}", at.node)
        })
    }

    /// The hosts of the committed voters, and of those in any log that goes further.
    fn quorums(&self) -> Vec<Vec<NodeId>> {
        if self.cluster.is_none() {
            return Vec::new();
        }

        let (applied, committed) = &self.roster.members;
        let logs = self.hosts.iter().map(|host| &host.directory.log);
        let pending = logs.filter(|(last, _)| last > applied).map(|(_, members)| members);
        let host = |member: &Member| self.host_of(member.id).filter(|host| self.is_located(*host));
        let mut quorums = Vec::new();
        for members in pending.chain([committed]).filter(|members| !members.is_empty()) {
            for absent in [&[MemberRole::Incoming][..], &[MemberRole::Outgoing, MemberRole::Demoting]] {
                let voters = members.iter().filter(votes).filter(|member| !absent.contains(&member.role));
                quorums.push(voters.map(|voter| host(voter).unwrap_or(NO_HOST)).collect());
            }
        }
        quorums.sort();
        quorums.dedup();
        quorums
    }

    /// Returns true unless a host has moved, and some other one may not know where.
    fn is_located(&self, node: NodeId) -> bool {
        let host = &self.hosts[node_index(node)];
        let knows = |other: &Host| {
            let contacts = other.directory.record.as_ref().map(|record| &record.identity.contacts);
            other.address_id == host.address_id
                || contacts.is_some_and(|it| it.contains(&host.config.node.address))
        };
        !host.has_moved || self.hosts.iter().filter(|other| other.is_in_use).all(knows)
    }
}
