//! The liveness phase of Raft.

use super::workload::{Machine, Proposals};
use crate::Corner;
use quorate::raft::{Request, Role};
use quorate::{Instant, NodeId, Term};
use quorate_sim::{BrokenInvariant, Check, WorkloadContext, ensure, node_index};
use std::time::Duration;

/// Twenty election timeouts. All nodes must follow the same leader for this long.
const STABLE_FOR: Duration = Duration::from_millis(20 * 300);
/// Ten election timeouts, and time for the effects of earlier faults, such as a stalled disk or a clock
/// that jumped back. After slow times, a node first waits for up to twice the longest election timeout.
const ELECTION_LIMIT: Duration = Duration::from_millis(10 * 300 + 6_000 + 2 * 5_000);
/// Time after the faults in which a late duplicate may still depose a leader.
const LAST_DUPLICATE: Duration = Duration::from_millis(4_500);
/// A leader that all nodes have followed for this long has passed its checks of the quorum.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// Progress of the liveness phase.
#[derive(Clone, Debug)]
pub(super) struct LivenessPhase {
    began: Instant,
    /// The time of the first check without a leader. A stalled disk can outlast the other faults, and the
    /// checks begin only when it works again.
    leaderless_since: Option<Instant>,
    /// The leader that all nodes follow, and the time since when.
    leader: Option<(NodeId, Term, Instant)>,
    had_leader: bool,
    /// The proposal that must be committed.
    command: Option<u64>,
    reads_are_asked: bool,
}

impl LivenessPhase {
    pub(super) const fn new(began: Instant) -> Self {
        Self {
            began,
            leaderless_since: None,
            leader: None,
            had_leader: false,
            command: None,
            reads_are_asked: false,
        }
    }

    /// Requires a stable leader, one new committed proposal, one new read on each node, no pending
    /// requests, and equal states on all nodes.
    pub(super) fn check_liveness(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Machine)],
        workload: &mut Proposals,
        context: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let Some((leader, term)) = self.common_leader(now, machines)? else {
            let roles: Vec<String> =
                machines.iter().map(|(_, machine)| format!("{:?}", machine.status())).collect();
            return Ok(Some(format!("the nodes follow no common leader: {}", roles.join("; "))));
        };
        if !self
            .command
            .is_some_and(|command| workload.applied.commands().any(|reported| reported == command))
        {
            self.propose_unless_accepted(leader, term, workload, context);
            return Ok(Some("the last proposal is not committed".into()));
        }
        if !self.reads_are_asked {
            self.reads_are_asked = true;
            machines.iter().for_each(|&(node, _)| context.submit(node, 0, Request::Read));
            return Ok(Some("reads are pending".into()));
        }
        let owed = workload.count_pending(machines.iter().map(|&(node, _)| node));
        let behind = machines
            .iter()
            .filter(|&&(node, _)| workload.applied.applied(node) < workload.history.committed())
            .count();
        if owed > 0 {
            // A proposal that was lost with its leader completes once another entry is committed at its
            // index. A node that is only behind has to catch up without such help.
            workload.propose(leader, context);
        }
        if owed + behind > 0 {
            return Ok(Some(format!("{owed} pending requests, {behind} nodes behind")));
        }
        let since = self.leader.map_or(now, |(_, _, since)| since);
        Ok((now.since(since) < STABLE_FOR).then(|| "the leader is new".into()))
    }

    /// Proposes a new command, unless the leader has accepted the last one in this term. Its other pending
    /// proposals do not count: one that was lost may lie beyond the end of its log, and wait for new entries.
    fn propose_unless_accepted(
        &mut self,
        leader: NodeId,
        term: Term,
        workload: &mut Proposals,
        context: &mut WorkloadContext<Machine>,
    ) {
        let pending = &workload.pending[node_index(leader)].proposals;
        if pending.iter().any(|&(position, command)| position.term == term && self.command == Some(command)) {
            return;
        }

        if self.command.is_some() && pending.iter().any(|(position, _)| position.term < term) {
            Corner::RetryBehindOldProposal.reach();
        }
        self.command = Some(workload.propose(leader, context));
    }

    /// The leader that all nodes follow and its term, if they agree.
    fn common_leader(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Machine)],
    ) -> Result<Option<(NodeId, Term)>, BrokenInvariant> {
        let first = machines.first().map(|(_, machine)| machine.status());
        let agreed = first.filter(|first| {
            let follows = |(_, machine): &(NodeId, &Machine)| {
                let status = machine.status();
                status.term == first.term && status.leader == first.leader
            };
            let leads = |leader: NodeId| {
                machines.iter().any(|(id, machine)| *id == leader && machine.status().role == Role::Leader)
            };
            machines.iter().all(follows) && first.leader.is_some_and(leads)
        });
        let found = agreed.and_then(|status| Some((status.leader?, status.term)));
        if found.is_none() && !self.had_leader {
            self.check_election(now)?;
        }

        if let Some((leader, term, since)) =
            self.leader.take_if(|(leader, term, _)| found != Some((*leader, *term)))
        {
            let is_settled = now.since(since) > SETTLED_AFTER && now.since(self.began) > LAST_DUPLICATE;
            ensure(!is_settled, "a healthy leader is not deposed", || format!("{leader} led in {term}"))?;
        }
        let Some((leader, term)) = found else { return Ok(None) };
        self.had_leader = true;
        self.leader.get_or_insert((leader, term, now));
        Ok(found)
    }

    /// The nodes have had no common leader since the faults stopped.
    fn check_election(&mut self, now: Instant) -> Check {
        let leaderless_since = *self.leaderless_since.get_or_insert(now);
        ensure(now.since(leaderless_since) < ELECTION_LIMIT, "a leader is elected", || {
            format!("the nodes follow no common leader after {:?}", now.since(self.began))
        })
    }
}
