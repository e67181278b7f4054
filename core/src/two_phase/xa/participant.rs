//! Participant: makes one resource follow the coordinator, and reports on that resource.

use super::branch::{Branch, Demand, Step};
use super::coordinator::{Access, BranchState, Resource};
use super::{
    Command, Coordinator, Decision, Failure, Incarnation, Limits, MAX_BRANCHES, Outcome, Rejection, Report,
    Status,
};
use crate::{ClusterId, CommandIndex, Instant, NodeId, TxId, WallTime};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;

/// The pause before a failed call to the resource is repeated. It is also the interval at which the resource
/// lists its prepared transactions, unless a commit waits for that list.
const PAUSE: Duration = Duration::from_millis(400);
/// Limit on the prepares in progress. Decisions have a separate limit of the same size, because a prepare may
/// wait for the locks that a decision releases.
const MAX_CALLS: usize = 64;
/// Limit on the reports in one command.
const MAX_REPORTS: usize = 512;

/// A call to the resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Prepares an encoded write. Pass the result to [`Participant::on_result`].
    Prepare(TxId, Bytes),
    /// Stops the prepare in progress, because its transaction is aborted. That prepare still has to return a
    /// result, and an abort follows it.
    Cancel(TxId),
    /// Commits or aborts a transaction, if it is prepared. Pass the result to [`Participant::on_result`].
    End(TxId, Decision),
    /// Lists the prepared transactions, for [`Participant::on_listing`].
    List,
}

/// Metrics of one resource. The counts of calls begin at the start of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Calls to commit that have succeeded.
    pub commits: u64,
    /// Calls to abort that have succeeded.
    pub aborts: u64,
    /// Calls to commit, abort or list that have failed.
    pub failures: u64,
    /// Branches that the resource has now.
    pub unfinished: u64,
    /// Transactions that wait for an operator: all that are in doubt, and those that are mixed here.
    pub in_doubt: u64,
}

/// The participant of one resource. The participant stores nothing. After a restart, it derives its remaining
/// work from the coordinator and the resource.
///
/// Call [`observe`](Self::observe) after each change of the coordinator, and several times a second. Then
/// start the [`calls`](Self::calls), and submit the [`command`](Self::command). Submit only one command at a
/// time.
#[derive(Debug)]
pub struct Participant {
    address: String,
    process: u64,
    limits: Limits,
    timeout: Duration,
    last_number: u64,
    /// `None` while the node has no ID.
    incarnation: Option<Incarnation>,
    /// The access that the coordinator shows for this incarnation, and when that value was first seen. `None`
    /// if the incarnation is not registered.
    access: Option<(Access, Instant)>,
    is_closing: bool,
    /// The last log entry whose write this incarnation has queued for a prepare.
    requested_through: CommandIndex,
    /// The transactions at this resource. The coordinator's limits bound the sizes of this map, `unfinished`
    /// and `overdue`.
    branches: BTreeMap<TxId, Branch>,
    /// The unfinished transactions of all resources, and when each was first seen.
    unfinished: BTreeMap<TxId, Instant>,
    /// The undecided transactions whose votes take too long.
    overdue: Vec<TxId>,
    /// The transactions in the last listing that have no branch, and when each was first listed.
    orphans: BTreeMap<TxId, Instant>,
    /// The orphans to report.
    found: Vec<TxId>,
    listing: Listing,
    /// The error of the last commit or abort that has failed.
    last_failure: Option<(TxId, Failure)>,
    counters: Counters,
}

#[derive(Debug)]
struct Listing {
    is_running: bool,
    /// The time at which the last listing ended. Before the first listing has ended, it is the start of that
    /// listing.
    ended_at: Option<Instant>,
    first_ended_at: Option<Instant>,
    /// The error of the last listing.
    failure: Option<Failure>,
}

impl Participant {
    /// Creates the participant of the resource at `address`.
    ///
    /// `process` is a random number, which has to be new at each start. `timeout` is the time limit for a
    /// call. A transaction is aborted if its votes take longer than 1.25 times `timeout`.
    pub fn new(address: String, process: u64, limits: Limits, timeout: Duration) -> Self {
        Self {
            address,
            process,
            limits,
            timeout,
            last_number: 0,
            incarnation: None,
            access: None,
            is_closing: false,
            requested_through: CommandIndex::default(),
            branches: BTreeMap::new(),
            unfinished: BTreeMap::new(),
            overdue: Vec::new(),
            orphans: BTreeMap::new(),
            found: Vec::new(),
            listing: Listing { is_running: false, ended_at: None, first_ended_at: None, failure: None },
            last_failure: None,
            counters: Counters::default(),
        }
    }

    /// Returns the ID for a new transaction. Its uniqueness does not depend on the log, so no ID is reused
    /// after a log is lost.
    pub const fn next_id(&mut self) -> TxId {
        self.last_number += 1;
        TxId { coordinator: NodeId::new(self.process), number: self.last_number }
    }

    /// Stops new transactions at the resource, for a shutdown.
    pub const fn close(&mut self) {
        self.is_closing = true;
    }

    /// Ends a transaction in this resource alone, without the coordinator (*heuristic completion* in XA). If
    /// the coordinator decides otherwise while this process runs, the branch is reported as mixed.
    ///
    /// # Errors
    /// The resource has not prepared the transaction, or the other decision is known.
    pub fn decide(
        &mut self,
        now: Instant,
        tx: TxId,
        decision: Decision,
        coordinator: &Coordinator,
    ) -> Result<(), Rejection> {
        // Rule xa.heuristic.known: An operator cannot contradict a decision that the node has.
        if coordinator.outcome(tx).and_then(Outcome::decision).is_some_and(|recorded| recorded != decision) {
            return Err(Rejection::Decided);
        }

        let was_orphan = self.orphans.remove(&tx).is_some();
        if was_orphan {
            self.branches.entry(tx).or_insert(Branch::new(Step::Uncertain));
        }
        let branch = self.branches.get_mut(&tx).ok_or(Rejection::Unknown)?;
        match branch.step {
            Step::Due(earlier_decision, _)
            | Step::Ending(earlier_decision)
            | Step::Ended(Some(earlier_decision)) => {
                return if earlier_decision == decision { Ok(()) } else { Err(Rejection::Decided) };
            }
            Step::Queued(..) | Step::Preparing | Step::Cancelling | Step::Ended(None) => {
                return Err(Rejection::Unknown);
            }
            Step::Prepared | Step::Checking | Step::Uncertain => branch.step = Step::Due(decision, now),
        }

        if decision == Decision::Abort {
            branch.failure = Some(Failure::new("an operator has aborted it there", None));
        }
        Ok(())
    }

    /// Updates the participant from this node's copy of the coordinator, which may be behind. `member` is the
    /// identity of the node, if it has one.
    pub fn observe(&mut self, now: Instant, member: Option<(ClusterId, NodeId)>, coordinator: &Coordinator) {
        let incarnation = member.map(|(cluster, node)| Incarnation { cluster, node, process: self.process });
        if incarnation.is_some() && incarnation != self.incarnation {
            self.incarnation = incarnation;
            self.requested_through = CommandIndex::default();
        }

        // Rule xa.session.current: A copy without this incarnation is from the past, or is meant for another
        // process.
        let own_resource =
            coordinator.resources.iter().find(|resource| Some(resource.incarnation) == incarnation);
        let Some(own_resource) = own_resource else {
            self.access = None;
            return;
        };
        let has_access_changed = self.access.is_none_or(|(access, _)| access != own_resource.access);
        if has_access_changed {
            self.access = Some((own_resource.access, now));
        }

        let with_seen_at = |tx| (tx, self.unfinished.get(&tx).copied().unwrap_or(now));
        self.unfinished = coordinator.unfinished().into_iter().map(with_seen_at).collect();
        let is_overdue = |&(tx, seen_at): &(&TxId, &Instant)| {
            now.since(*seen_at) >= self.vote_timeout()
                && coordinator.outcome(*tx) == Some(&Outcome::Undecided)
        };
        self.overdue = self.unfinished.iter().filter(is_overdue).map(|(tx, _)| *tx).collect();

        self.observe_branches(now, own_resource, coordinator);
    }

    /// Updates what the coordinator expects of each branch of this resource. Adds the new branches, drops
    /// those that are no longer needed, and advances the others.
    fn observe_branches(&mut self, now: Instant, own_resource: &Resource, coordinator: &Coordinator) {
        for branch in self.branches.values_mut() {
            branch.demand = None;
        }

        let queued_through = self.requested_through;
        let mut in_doubt_count = coordinator.doubts.len() as u64;
        for (&tx, state) in &own_resource.branches {
            // If all resources prepared at once, two transactions could each lock a row at one resource, and
            // wait for each other at another. No database can detect that deadlock. With one order for all,
            // a transaction that waits at a resource holds nothing at a later one, so no cycle spans two.
            // Rule xa.prepare.turn: A resource prepares only after those with lower addresses have voted.
            let is_next_voter = coordinator.next_voter(tx) == Some(own_resource.incarnation);
            let vote_demand = if is_next_voter { Demand::Vote } else { Demand::Defer };

            let (demand, initial_step) = match (state, coordinator.outcome(tx)) {
                // Rule xa.prepare.once: A copy of the coordinator that has gone back repeats no prepare.
                (BranchState::Requested(index, write), _) if *index > queued_through => {
                    self.requested_through = self.requested_through.max(*index);
                    (vote_demand, Step::Queued(*index, write.clone()))
                }
                (BranchState::Requested(..), _) => (vote_demand, Step::Uncertain),
                (BranchState::Pending, Some(Outcome::Undecided)) => (Demand::Wait, Step::Prepared),
                (BranchState::Pending, outcome) => {
                    let decision = outcome.and_then(Outcome::decision);
                    (decision.map_or(Demand::Keep, Demand::Apply), Step::Uncertain)
                }
                (BranchState::Mixed, _) => {
                    in_doubt_count += 1;
                    continue;
                }
            };
            let branch = self.branches.entry(tx).or_insert(Branch::new(initial_step));
            branch.demand = Some(demand);
        }

        self.branches.retain(|_, branch| branch.demand.is_some() || branch.is_busy());
        for branch in self.branches.values_mut() {
            branch.follow(now);
        }

        self.counters.unfinished = own_resource.branches.len() as u64;
        self.counters.in_doubt = in_doubt_count;
    }

    /// Processes the result of a [`Call::Prepare`] or a [`Call::End`]. A call that has failed may still have
    /// taken effect.
    pub fn on_result(&mut self, now: Instant, tx: TxId, result: Result<(), Failure>) {
        let Some(branch) = self.branches.get_mut(&tx) else { return };

        match (&branch.step, result) {
            (Step::Preparing | Step::Cancelling, Ok(())) => branch.step = Step::Prepared,
            (Step::Preparing | Step::Cancelling, Err(failure)) => {
                branch.step = Step::Uncertain;
                branch.failure = Some(failure);
            }
            (&Step::Ending(decision), Ok(())) => {
                branch.step = Step::Ended(Some(decision));
                self.last_failure.take_if(|(failed, _)| *failed == tx);
                match decision {
                    Decision::Commit => self.counters.commits += 1,
                    Decision::Abort => self.counters.aborts += 1,
                }
            }
            (&Step::Ending(decision), Err(failure)) => {
                // Rule xa.decision.repeat: A decision is repeated until the resource has applied it.
                branch.step = Step::Due(decision, now.after(PAUSE));
                self.last_failure = Some((tx, failure));
                self.counters.failures += 1;
            }
            (_, _) => {}
        }

        branch.follow(now);
    }

    /// Processes the end of a [`Call::List`].
    pub fn on_listing(&mut self, now: Instant, result: Result<BTreeSet<TxId>, Failure>) {
        for (tx, branch) in &mut self.branches {
            branch.on_listing(now, result.as_ref().ok().map(|listed| listed.contains(tx)));
        }

        if let Ok(listed) = &result {
            let orphans = listed.iter().filter(|tx| !self.branches.contains_key(tx)).take(MAX_BRANCHES);
            // Report an orphan only after two consecutive listings, because one listing can race with a
            // commit.
            self.found = orphans.clone().filter(|tx| self.orphans.contains_key(tx)).copied().collect();
            self.orphans = orphans.map(|tx| (*tx, self.orphans.get(tx).copied().unwrap_or(now))).collect();
        }

        if result.is_err() {
            self.counters.failures += 1;
        }
        let first_ended_at = self.listing.first_ended_at.or(Some(now));
        self.listing =
            Listing { is_running: false, ended_at: Some(now), first_ended_at, failure: result.err() };
    }

    /// Returns the calls to start now, in this order. They may run concurrently.
    pub fn calls(&mut self, now: Instant) -> Vec<Call> {
        let mut calls = Vec::new();
        self.start_decisions(now, &mut calls);
        self.start_prepares(&mut calls);
        // Rule xa.prepare.cancel: The prepare of an aborted transaction does not keep its locks until it
        // times out.
        self.start_cancellations(&mut calls);
        self.start_listing(now, &mut calls);
        calls
    }

    /// Starts the commits and aborts that are due, those that have been due longest first.
    fn start_decisions(&mut self, now: Instant, calls: &mut Vec<Call>) {
        let decisions_in_progress = self.count_branches(|step| matches!(step, Step::Ending(_)));
        let limit = MAX_CALLS.saturating_sub(decisions_in_progress);

        let mut due_decisions = Vec::new();
        for (&tx, branch) in &self.branches {
            if let Step::Due(_, due_at) = branch.step
                && due_at <= now
            {
                due_decisions.push((due_at, tx));
            }
        }
        due_decisions.sort_by_key(|(due_at, _)| *due_at);

        for (_, tx) in due_decisions.into_iter().take(limit) {
            if let Some(branch) = self.branches.get_mut(&tx)
                && let Step::Due(decision, _) = branch.step
            {
                branch.step = Step::Ending(decision);
                calls.push(Call::End(tx, decision));
            }
        }
    }

    /// Starts the queued prepares that are not deferred, as many as the limits allow.
    fn start_prepares(&mut self, calls: &mut Vec<Call>) {
        let active_count = self.count_branches(|step| !matches!(step, Step::Queued(..) | Step::Ended(_)));
        let free_capacity = (self.limits.branches as usize).saturating_sub(active_count);
        let prepares_in_progress =
            self.count_branches(|step| matches!(step, Step::Preparing | Step::Cancelling));
        let limit = MAX_CALLS.saturating_sub(prepares_in_progress).min(free_capacity);

        let mut queued = Vec::new();
        for (&tx, branch) in &self.branches {
            if let Step::Queued(index, _) = branch.step
                && branch.demand == Some(Demand::Vote)
            {
                queued.push((index, tx));
            }
        }
        // In the order of their IDs, the transactions of one node could starve those of the others.
        // Rule xa.prepare.order: Transactions that wait for capacity are prepared in the order of the log.
        queued.sort_by_key(|(index, _)| *index);

        for (_, tx) in queued.into_iter().take(limit) {
            if let Some(branch) = self.branches.get_mut(&tx)
                && let Step::Queued(_, write) = &branch.step
            {
                calls.push(Call::Prepare(tx, write.clone()));
                branch.step = Step::Preparing;
            }
        }
    }

    fn start_cancellations(&mut self, calls: &mut Vec<Call>) {
        for (&tx, branch) in &mut self.branches {
            if branch.should_cancel_prepare() {
                branch.step = Step::Cancelling;
                calls.push(Call::Cancel(tx));
            }
        }
    }

    /// Asks the resource to list its prepared transactions, once `PAUSE` has passed since the last listing.
    /// The pause is skipped if a commit waits for a listing and the last listing succeeded.
    fn start_listing(&mut self, now: Instant, calls: &mut Vec<Call>) {
        let listing = &mut self.listing;
        let is_urgent = listing.failure.is_none() && self.branches.values().any(Branch::awaits_listing);
        let is_paused = listing.ended_at.is_some_and(|ended_at| now < ended_at.after(PAUSE));
        if listing.is_running || (is_paused && !is_urgent) {
            return;
        }

        listing.is_running = true;
        if listing.ended_at.is_none() {
            // `Self::failure` detects a hanging listing by the time since `ended_at`. Setting the field now
            // lets it detect that the very first listing hangs.
            listing.ended_at = Some(now);
        }
        for branch in self.branches.values_mut() {
            if branch.step == Step::Prepared {
                branch.step = Step::Checking;
            }
        }
        calls.push(Call::List);
    }

    fn count_branches(&self, is_counted: fn(&Step) -> bool) -> usize {
        self.branches.values().filter(|branch| is_counted(&branch.step)).count()
    }

    /// Returns the next command for the coordinator. The same command is returned again until
    /// [`observe`](Self::observe) sees its effect. Only an orphan is reported just once for each listing.
    pub fn command(&mut self, now: Instant) -> Option<Command> {
        let incarnation = self.incarnation?;

        let must_register = match self.access {
            None => true,
            Some((Access::Open | Access::Silent, _)) if self.is_closing => {
                return Some(Command::Close(incarnation));
            }
            Some((Access::Open, _)) => false,
            Some((Access::Silent, _)) => true,
            // An operator has closed the resource to remove this node. If the node is still here after six
            // timeouts, the removal counts as abandoned, and the resource opens again.
            Some((Access::Closed, closed_at)) => !self.is_closing && now.since(closed_at) / 6 >= self.timeout,
        };
        if must_register {
            return Some(Command::Register(incarnation, self.address.clone(), self.limits));
        }

        let branch_reports = self.branches.iter().filter_map(|(tx, branch)| Some((*tx, branch.report()?)));
        let overdue_reports = self.overdue.iter().map(|tx| (*tx, Report::Overdue));
        let orphan_reports =
            self.found.drain(..).filter(|tx| !self.branches.contains_key(tx)).map(|tx| (tx, Report::Found));
        let reports =
            Vec::from_iter(branch_reports.chain(overdue_reports).chain(orphan_reports).take(MAX_REPORTS));
        (!reports.is_empty()).then_some(Command::Report(incarnation, reports))
    }

    /// The address of the resource.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns true if this incarnation is registered with the coordinator.
    pub const fn is_registered(&self) -> bool {
        self.access.is_some()
    }

    /// Returns true if the resource accepts new transactions.
    pub const fn is_open(&self) -> bool {
        matches!(self.access, Some((Access::Open, _)))
    }

    /// Returns true after [`close`](Self::close), once the resource has applied all decisions, and the recent
    /// transactions of this process have finished everywhere.
    pub fn has_finished(&self, now: Instant) -> bool {
        let is_recent = |(tx, seen_at): (&TxId, &Instant)| {
            tx.coordinator.get() == self.process && now.since(*seen_at) < self.vote_timeout()
        };
        matches!(self.access, Some((Access::Closed, _)))
            && self.branches.values().all(|branch| branch.demand == Some(Demand::Keep))
            && !self.unfinished.iter().any(is_recent)
    }

    /// Returns true if this participant has a branch of the transaction, and that branch has not ended at the
    /// resource yet.
    pub fn is_pending(&self, tx: TxId) -> bool {
        self.branches.get(&tx).is_some_and(|branch| !matches!(branch.step, Step::Ended(_)))
    }

    /// Returns true once [`in_doubt`](Self::in_doubt) covers what the resource had prepared before this
    /// process started. That is the case when the coordinator knows all those transactions. Otherwise it
    /// takes the timeout, after which they are listed as orphans, unless the resource keeps failing.
    pub fn has_surveyed_resource(&self, now: Instant) -> bool {
        let is_known = self.is_registered() && self.listing.failure.is_none() && self.orphans.is_empty();
        self.listing.first_ended_at.is_some_and(|ended_at| is_known || now.since(ended_at) >= self.timeout)
    }

    /// Lists the transactions that wait for an operator or take longer than the timeout, oldest first. The
    /// list includes orphans, which only the resource knows.
    pub fn in_doubt(&self, now: Instant, wall_time: WallTime, coordinator: &Coordinator) -> Vec<Status> {
        let mut waiting = BTreeMap::new();
        let doubts = coordinator.doubts.iter().map(|tx| (tx, &now));
        for (&tx, &seen_at) in self.unfinished.iter().chain(&self.orphans).chain(doubts) {
            let waited = now.since(seen_at);
            let mut status = coordinator.status(tx, wall_time).unwrap_or(Status {
                id: tx,
                key: None,
                outcome: Outcome::InDoubt,
                age: waited,
                pending: Vec::new(),
                mixed: Vec::new(),
            });

            let is_pending_here = self.orphans.contains_key(&tx) || self.is_pending(tx);
            if is_pending_here && !status.pending.contains(&self.address) {
                status.pending.push(self.address.clone());
            }
            status.age = status.age.max(waited);

            let is_stuck = status.age >= self.timeout && !status.pending.is_empty();
            // Rule xa.doubt.listed: A doubt blocks its key, so it is listed even if no resource has it.
            let is_in_doubt = coordinator.doubts.contains(&tx);
            if is_in_doubt || is_stuck || !status.mixed.is_empty() {
                waiting.entry(tx).or_insert(status);
            }
        }

        let mut waiting = Vec::from_iter(waiting.into_values());
        waiting.sort_by_key(|status| core::cmp::Reverse(status.age));
        waiting
    }

    /// The error of the resource, while it cannot list its transactions or apply a decision.
    pub fn failure(&self, now: Instant) -> Option<&str> {
        // A listing starts at most `PAUSE` after the previous listing has ended. The resource counts as
        // hanging if that listing takes longer than the vote timeout.
        let hangs = self
            .listing
            .ended_at
            .is_some_and(|ended_at| now.since(ended_at.after(PAUSE)) > self.vote_timeout());
        let failure =
            self.listing.failure.as_ref().or(self.last_failure.as_ref().map(|(_, failure)| failure));
        failure.map(Failure::message).or(hangs.then_some("it does not answer"))
    }

    /// The current metrics.
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    /// Time limit for all votes together. It is longer than the limit for a call, so that a call which hangs
    /// fails first, unless the earlier votes were slow. The caller then gets that resource's error instead of
    /// a plain timeout.
    fn vote_timeout(&self) -> Duration {
        self.timeout.saturating_add(self.timeout / 4)
    }
}
