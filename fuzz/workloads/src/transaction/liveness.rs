//! The liveness phase of transactions between groups.

use super::accounts::BankWriteSet;
use super::operation::{OperationKind, OperationResult};
use super::workload::{Clients, Machine};
use crate::checks::replicated::Liveness;
use quorate::raft::Role;
use quorate::{GroupId, Instant, NodeId};
use quorate_sim::internals::hash_snapshot;
use quorate_sim::{Check, WorkloadContext, ensure};
use std::time::Duration;

/// Maximum duration of a transaction when there are no faults but a slow node.
const MAX_LATENCY: Duration = Duration::from_secs(5);

/// A cluster is fast if a transaction over all groups takes no longer than this.
const FAST_LATENCY: Duration = Duration::from_millis(30);
/// Maximum duration of a few conflicting requests in a fast cluster. It is shorter than the timeouts that
/// would end a deadlock.
const MAX_CONFLICT_LATENCY: Duration = Duration::from_millis(900);

/// The last operations, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Probe {
    /// The earlier operations have yet to end.
    #[default]
    None,
    /// A transfer over all groups, when they are idle.
    Transfer,
    /// A read of all accounts.
    Audit,
    /// Requests that conflict with each other, if the cluster is fast.
    Conflicts,
}

/// Progress of the liveness phase.
#[derive(Debug, Default)]
pub(super) struct LivenessPhase {
    probe: Probe,
    /// The operations of the probe.
    tags: Vec<u64>,
    /// The longest time that a probe has taken.
    latency: Duration,
    /// The number of recoveries before the first probe.
    recoveries: u64,
}

impl Clients {
    /// Requires that all requests are complete, no transaction is in doubt or stored, all replicas are
    /// equal, and all groups are quiescent. Then requires the same after the probes, which must be fast.
    pub(super) fn run_liveness_phase(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Machine)],
        context: &mut WorkloadContext<Machine>,
    ) -> Liveness {
        let Some(mut liveness) = self.liveness.take() else { return Ok(None) };
        let missing = self.advance_probes(&mut liveness, now, machines, context);
        self.liveness = Some(liveness);
        missing
    }

    fn advance_probes(
        &mut self,
        liveness: &mut LivenessPhase,
        now: Instant,
        machines: &[(NodeId, &Machine)],
        context: &mut WorkloadContext<Machine>,
    ) -> Liveness {
        let has_conflicts = liveness.probe == Probe::Conflicts;
        for operation in liveness.tags.iter().map(|tag| &self.operations[tag]) {
            let latency = operation.completed_at.unwrap_or(now).since(operation.invoked_at);
            let limit = if has_conflicts { MAX_CONFLICT_LATENCY } else { MAX_LATENCY };
            ensure(latency < limit, "a transaction without faults is fast", || format!("{operation:?}"))?;
            if operation.result == OperationResult::Pending {
                return Ok(Some(format!("{operation:?}")));
            }
            let has_committed = matches!(operation.result, OperationResult::Succeeded(_));
            ensure(has_committed, "a transaction without faults commits", || format!("{operation:?}"))?;
            liveness.latency = liveness.latency.max(latency);
        }
        let is_fast = self.commits_promptly && liveness.latency <= FAST_LATENCY;
        let tag = self.base.last_tag + 1;
        let (probe, operations) = match liveness.probe {
            Probe::Transfer => (Probe::Audit, vec![self.layout.audit(tag)]),
            Probe::Audit if is_fast => (Probe::Conflicts, self.conflicting_requests()),
            Probe::None | Probe::Audit | Probe::Conflicts => {
                if let Some(missing) = self.unfinished(machines) {
                    return Ok(Some(missing));
                }
                self.check_replicas_equal(machines)?;
                if liveness.probe != Probe::None {
                    let recoveries = self.recoveries - liveness.recoveries;
                    ensure(
                        !has_conflicts || recoveries == 0,
                        "no recovery is needed without faults",
                        || format!("{recoveries} recoveries"),
                    )?;
                    return self.check_all().map(|()| None);
                }
                liveness.recoveries = self.recoveries;
                (Probe::Transfer, vec![self.transfer_to_all_groups(tag, 0)])
            }
        };
        liveness.probe = probe;
        liveness.tags = operations.into_iter().map(|kind| self.probe(now, machines, kind, context)).collect();
        Ok(Some(format!("the probe is pending: {probe:?}")))
    }

    /// Requests with the next tags that all need the first account of each group. Their commit groups differ.
    fn conflicting_requests(&self) -> Vec<OperationKind> {
        let tag = self.base.last_tag + 1;
        let read = |tag| BankWriteSet { tag, deltas: Vec::new(), reads: vec![0] };
        let is_funded =
            |(group, account)| self.write_history.balance(group, account) >= 3 * self.layout.groups as i64;
        let transfers = (0..3).filter(|_| self.layout.accounts_of_all_groups().any(is_funded));
        let mut requests: Vec<_> =
            transfers.map(|turn| self.transfer_to_all_groups(tag + turn, turn)).collect();
        let tag = tag + requests.len() as u64;
        requests.extend([
            self.layout.audit(tag),
            OperationKind::Command(GroupId::new(0), read(tag + 1)),
            OperationKind::Query(GroupId::new(1), vec![0]),
        ]);
        requests
    }

    fn probe(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Machine)],
        ask: OperationKind,
        context: &mut WorkloadContext<Machine>,
    ) -> u64 {
        let at = context.rng.below(machines.len() as u64) as usize;
        self.submit(0, machines[at].0, now, ask, context)
    }

    /// A transfer from the richest account to all other groups, beginning with the group `first`.
    fn transfer_to_all_groups(&self, tag: u64, first: u64) -> OperationKind {
        let groups = self.layout.groups as i64;
        let rich = self
            .layout
            .accounts_of_all_groups()
            .max_by_key(|(group, account)| self.write_history.balance(*group, *account));
        let (from, account) = rich.unwrap_or_default();
        let part = |number| {
            let group = GroupId::new((first + number) % self.layout.groups);
            let deltas = if group == from { vec![(account, 1 - groups)] } else { vec![(0, 1)] };
            (group, BankWriteSet { tag, deltas, reads: Vec::new() })
        };
        OperationKind::Transact((0..self.layout.groups).map(part).collect())
    }

    fn unfinished(&self, machines: &[(NodeId, &Machine)]) -> Option<String> {
        let owed = self.base.pending(machines);
        let coordinated: usize = machines.iter().map(|(_, machine)| machine.transaction_count()).sum();
        let in_doubt = machines.iter().map(|(_, machine)| machine.in_doubt().count()).sum::<usize>();
        let all = || machines.iter().flat_map(|(_, machine)| machine.groups().iter());
        let shards = || all().map(|(_, group)| group.application());
        let busy = shards().filter(|shard| !shard.is_idle() || !shard.application().is_idle()).count();
        let leaders = all().filter(|(_, group)| group.status().role == Role::Leader).count();
        let awake: usize = machines
            .iter()
            .map(|(_, machine)| machine.groups().iter().len() - machine.groups().quiescent_count())
            .sum();
        let done = owed + coordinated + in_doubt + busy + awake == 0 && leaders as u64 == self.layout.groups;
        (!done).then(|| {
            format!(
                "{owed} pending requests, {coordinated} open transactions, {in_doubt} in doubt, \
                 {busy} replicas with locks or prepared transactions, {awake} not quiescent, \
                 {leaders} leaders for {} groups",
                self.layout.groups
            )
        })
    }

    /// All replicas of a group are equal.
    fn check_replicas_equal(&self, machines: &[(NodeId, &Machine)]) -> Check {
        for number in 0..self.layout.groups {
            let group = GroupId::new(number);
            let states = machines.iter().filter_map(|(_, machine)| machine.groups().get(group));
            let mut states = states.map(|member| (member.applied(), hash_snapshot(&member.snapshot())));
            let first = states.next();
            ensure(states.all(|state| Some(state) == first), "all replicas are equal in the end", || {
                group.to_string()
            })?;
        }
        Ok(())
    }
}
