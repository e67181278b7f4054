//! Brings one resource in line with the coordinator.

use super::branch::{Branch, Demand, Step};
use super::coordinator::{Access, BranchState, Resource};
use super::{
    Command, Coordinator, Decision, Failure, Incarnation, Limits, MAX_BRANCHES, Outcome, Rejection, Report,
    Status,
};
use crate::{ClusterId, Index, Instant, NodeId, TxId, WallTime};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;

/// The pause after a call that has failed, and between two listings for which no commit waits.
const PAUSE: Duration = Duration::from_millis(400);
/// The prepares in progress, and as many decisions. A prepare may wait for the locks that a decision frees.
const MAX_CALLS: usize = 64;
/// The reports in one command.
const MAX_REPORTS: usize = 512;

/// A call to the resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Prepares an encoded write. [`Participant::on_result`] takes the result.
    Prepare(TxId, Bytes),
    /// Stops the prepare in progress, because its transaction is aborted. That prepare still has to return a
    /// result, and an abort follows it.
    Cancel(TxId),
    /// Commits or aborts a transaction, if it is prepared. [`Participant::on_result`] takes the result.
    End(TxId, Decision),
    /// Lists the prepared transactions, for [`Participant::on_listing`].
    List,
}

/// Figures about one resource, since the start of its process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Calls to commit that have succeeded.
    pub commits: u64,
    /// Calls to abort that have succeeded.
    pub aborts: u64,
    /// Calls to commit, abort or list that have failed.
    pub failures: u64,
    /// Its present branches.
    pub unfinished: u64,
    /// Those of them that wait for an operator.
    pub in_doubt: u64,
}

/// The participant of one resource. It stores nothing: after a restart, the coordinator and the resource tell
/// it what is left to do.
///
/// Call [`observe`](Self::observe) after each change of the coordinator, and several times a second. Then
/// make its [`calls`](Self::calls), and submit its [`command`](Self::command), one at a time.
#[derive(Debug)]
pub struct Participant {
    address: String,
    process: u64,
    limits: Limits,
    timeout: Duration,
    last_number: u64,
    /// `None` while the node has no ID.
    incarnation: Option<Incarnation>,
    /// The state of the incarnation at the coordinator and its beginning, if it is registered.
    access: Option<(Access, Instant)>,
    is_closing: bool,
    /// The last entry whose write this incarnation has taken.
    requested_through: Index,
    /// Bounded by the coordinator, like the next three.
    branches: BTreeMap<TxId, Branch>,
    /// The unfinished transactions of all resources, and when each was first seen.
    unfinished: BTreeMap<TxId, Instant>,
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
    /// The end of the last listing, and its error.
    ended_at: Option<Instant>,
    failure: Option<Failure>,
}

impl Participant {
    /// The participant of the resource at `address`. `process` is a random number, which is new at each
    /// start. A transaction is aborted if its votes take a quarter longer than `timeout`, the limit for a
    /// call.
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
            requested_through: Index::default(),
            branches: BTreeMap::new(),
            unfinished: BTreeMap::new(),
            overdue: Vec::new(),
            orphans: BTreeMap::new(),
            found: Vec::new(),
            listing: Listing { is_running: false, ended_at: None, failure: None },
            last_failure: None,
            counters: Counters::default(),
        }
    }

    /// The ID for a new transaction. No log is needed to keep it unique, so a lost one does not repeat it.
    pub const fn next_id(&mut self) -> TxId {
        self.last_number += 1;
        TxId { coordinator: NodeId::new(self.process), number: self.last_number }
    }

    /// Keeps new transactions from the resource, for a shutdown.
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
        if coordinator.outcome(tx).and_then(Outcome::decision).is_some_and(|known| known != decision) {
            return Err(Rejection::Decided);
        }
        if self.orphans.remove(&tx).is_some() {
            self.branches.entry(tx).or_insert(Branch::new(Step::Uncertain));
        }
        let branch = self.branches.get_mut(&tx).ok_or(Rejection::Unknown)?;
        match branch.step {
            Step::Due(made, _) | Step::Ending(made) | Step::Ended(Some(made)) => {
                return if made == decision { Ok(()) } else { Err(Rejection::Decided) };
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

    /// Looks at this node's copy of the coordinator, which may be behind. `member` is the identity of the
    /// node.
    pub fn observe(&mut self, now: Instant, member: Option<(ClusterId, NodeId)>, coordinator: &Coordinator) {
        let incarnation = member.map(|(cluster, node)| Incarnation { cluster, node, process: self.process });
        if incarnation.is_some() && incarnation != self.incarnation {
            (self.incarnation, self.requested_through) = (incarnation, Index::default());
        }
        // Rule xa.session.current: A copy without this incarnation is from the past, or is meant for another
        // process.
        let own = coordinator.resources.iter().find(|resource| Some(resource.incarnation) == incarnation);
        self.access =
            own.map(|own| self.access.filter(|(was, _)| *was == own.access).unwrap_or((own.access, now)));
        let Some(own) = own else { return };

        let seen_at = |tx| (tx, self.unfinished.get(&tx).copied().unwrap_or(now));
        self.unfinished = coordinator.unfinished().into_iter().map(seen_at).collect();
        let late = self
            .unfinished
            .iter()
            .filter(|(_, at)| now.since(**at) >= self.vote_timeout())
            .map(|(tx, _)| *tx);
        self.overdue = late.filter(|tx| coordinator.outcome(*tx) == Some(&Outcome::Undecided)).collect();
        self.observe_branches(now, own, coordinator);
    }

    fn observe_branches(&mut self, now: Instant, own: &Resource, coordinator: &Coordinator) {
        self.branches.values_mut().for_each(|branch| branch.demand = None);
        let (taken_through, mut in_doubt) = (self.requested_through, 0);
        for (&tx, state) in &own.branches {
            let (demand, first_step) = match (state, coordinator.outcome(tx)) {
                // Rule xa.prepare.once: A copy of the coordinator that has gone back repeats no prepare.
                (BranchState::Requested(index, write), _) if *index > taken_through => {
                    self.requested_through = self.requested_through.max(*index);
                    (Demand::Vote, Step::Queued(*index, write.clone()))
                }
                (BranchState::Requested(..), _) => (Demand::Vote, Step::Uncertain),
                (BranchState::Pending, Some(Outcome::Undecided)) => (Demand::Wait, Step::Prepared),
                (BranchState::Pending, outcome) => {
                    (outcome.and_then(Outcome::decision).map_or(Demand::Keep, Demand::Apply), Step::Uncertain)
                }
                (BranchState::Mixed, _) => {
                    in_doubt += 1;
                    continue;
                }
            };
            in_doubt += u64::from(demand == Demand::Keep);
            self.branches.entry(tx).or_insert(Branch::new(first_step)).demand = Some(demand);
        }
        self.branches.retain(|_, branch| branch.demand.is_some() || branch.is_busy());
        self.branches.values_mut().for_each(|branch| branch.follow(now));
        (self.counters.unfinished, self.counters.in_doubt) = (own.branches.len() as u64, in_doubt);
    }

    /// Processes the end of a [`Call::Prepare`] or a [`Call::End`]. A call that has failed may have had its
    /// effect.
    pub fn on_result(&mut self, now: Instant, tx: TxId, result: Result<(), Failure>) {
        let Some(branch) = self.branches.get_mut(&tx) else { return };
        match (&branch.step, result) {
            (Step::Preparing | Step::Cancelling, Ok(())) => branch.step = Step::Prepared,
            (Step::Preparing | Step::Cancelling, Err(failure)) => {
                (branch.step, branch.failure) = (Step::Uncertain, Some(failure))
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
            // A transaction in a single listing may have finished meanwhile.
            self.found = orphans.clone().filter(|tx| self.orphans.contains_key(tx)).copied().collect();
            self.orphans = orphans.map(|tx| (*tx, self.orphans.get(tx).copied().unwrap_or(now))).collect();
        }
        self.counters.failures += u64::from(result.is_err());
        self.listing = Listing { is_running: false, ended_at: Some(now), failure: result.err() };
    }

    /// The calls to begin now, in this order. They may run at the same time.
    pub fn calls(&mut self, now: Instant) -> Vec<Call> {
        let count =
            |counts: fn(&Step) -> bool| self.branches.values().filter(|branch| counts(&branch.step)).count();
        let held = count(|step| !matches!(step, Step::Queued(..) | Step::Ended(_)));
        let room = (self.limits.branches as usize).saturating_sub(held);
        let preparing = count(|step| matches!(step, Step::Preparing | Step::Cancelling));
        let prepares = MAX_CALLS.saturating_sub(preparing).min(room);
        let ends = MAX_CALLS.saturating_sub(count(|step| matches!(step, Step::Ending(_))));
        let (mut queued, mut due) = (Vec::new(), Vec::new());
        for (&tx, Branch { step, .. }) in &mut self.branches {
            match *step {
                Step::Queued(index, ref write) => {
                    queued.push((index, Call::Prepare(tx, write.clone()), step))
                }
                Step::Due(decision, at) if at <= now => due.push((at, tx, decision, step)),
                _ => {}
            }
        }
        // Rule xa.prepare.order: Resources give their room to the oldest transactions, so none waits for
        // another.
        queued.sort_by_key(|(index, ..)| *index);
        due.sort_by_key(|(at, ..)| *at);
        let mut calls = Vec::new();
        for (_, tx, decision, step) in due.into_iter().take(ends) {
            *step = Step::Ending(decision);
            calls.push(Call::End(tx, decision));
        }
        for (_, call, step) in queued.into_iter().take(prepares) {
            *step = Step::Preparing;
            calls.push(call);
        }
        // Rule xa.prepare.cancel: The prepare of an aborted transaction does not keep its locks until it
        // times out.
        calls.extend(self.poll_cancellations());
        calls.extend(self.poll_listing(now));
        calls
    }

    fn poll_cancellations(&mut self) -> Vec<Call> {
        let mut calls = Vec::new();
        for (&tx, branch) in self.branches.iter_mut().filter(|(_, branch)| branch.prepares_in_vain()) {
            branch.step = Step::Cancelling;
            calls.push(Call::Cancel(tx));
        }
        calls
    }

    fn poll_listing(&mut self, now: Instant) -> Option<Call> {
        let Listing { is_running, ended_at, failure } = &mut self.listing;
        let is_urgent = failure.is_none() && self.branches.values().any(Branch::awaits_listing);
        if *is_running || !is_urgent && ended_at.is_some_and(|at| now < at.after(PAUSE)) {
            return None;
        }
        (*is_running, *ended_at) = (true, ended_at.or(Some(now)));
        let prepared = self.branches.values_mut().filter(|branch| branch.step == Step::Prepared);
        prepared.for_each(|branch| branch.step = Step::Checking);
        Some(Call::List)
    }

    /// The next command for the coordinator. It stays due until an observation shows its effect.
    pub fn command(&mut self, now: Instant) -> Option<Command> {
        let incarnation = self.incarnation?;
        let registers = match self.access {
            None => true,
            Some((Access::Open | Access::Silent, _)) if self.is_closing => {
                return Some(Command::Close(incarnation));
            }
            Some((Access::Open, _)) => false,
            Some((Access::Silent, _)) => true,
            // An operator has begun to remove this node, and has not finished.
            Some((Access::Closed, since)) => !self.is_closing && now.since(since) / 6 >= self.timeout,
        };
        if registers {
            return Some(Command::Register(incarnation, self.address.clone(), self.limits));
        }
        let own = self.branches.iter().filter_map(|(tx, branch)| Some((*tx, branch.report()?)));
        let overdue = self.overdue.iter().map(|tx| (*tx, Report::Overdue));
        let found =
            self.found.drain(..).filter(|tx| !self.branches.contains_key(tx)).map(|tx| (tx, Report::Found));
        let reports = Vec::from_iter(own.chain(overdue).chain(found).take(MAX_REPORTS));
        (!reports.is_empty()).then_some(Command::Report(incarnation, reports))
    }

    /// Returns true if the coordinator has this incarnation.
    pub const fn is_registered(&self) -> bool {
        self.access.is_some()
    }

    /// Returns true if the resource takes new transactions.
    pub const fn is_open(&self) -> bool {
        matches!(self.access, Some((Access::Open, _)))
    }

    /// Returns true after [`close`](Self::close), once the resource has applied all decisions, and the recent
    /// transactions of this process have finished everywhere.
    pub fn has_finished(&self, now: Instant) -> bool {
        let is_recent = |(tx, at): (&TxId, &Instant)| {
            tx.coordinator.get() == self.process && now.since(*at) < self.vote_timeout()
        };
        matches!(self.access, Some((Access::Closed, _)))
            && self.branches.values().all(|branch| branch.demand == Some(Demand::Keep))
            && !self.unfinished.iter().any(is_recent)
    }

    /// Returns true if the resource has not applied the decision on a transaction that this participant
    /// knows.
    pub fn is_pending(&self, tx: TxId) -> bool {
        self.branches.get(&tx).is_some_and(|branch| !matches!(branch.step, Step::Ended(_)))
    }

    /// The transactions that wait for an operator or take longer than the timeout, oldest first. They include
    /// those that only the resource knows.
    pub fn in_doubt(&self, now: Instant, wall_time: WallTime, coordinator: &Coordinator) -> Vec<Status> {
        let mut waiting = BTreeMap::new();
        for (&tx, &seen_at) in self.unfinished.iter().chain(&self.orphans) {
            let waited = now.since(seen_at);
            let mut status = coordinator.status(tx, wall_time).unwrap_or(Status {
                id: tx,
                key: None,
                outcome: Outcome::InDoubt,
                age: waited,
                pending: Vec::new(),
                mixed: Vec::new(),
            });
            if (self.orphans.contains_key(&tx) || self.is_pending(tx))
                && !status.pending.contains(&self.address)
            {
                status.pending.push(self.address.clone());
            }
            status.age = status.age.max(waited);
            let is_stuck = coordinator.outcome(tx) == Some(&Outcome::InDoubt) || status.age >= self.timeout;
            if is_stuck && !status.pending.is_empty() || !status.mixed.is_empty() {
                waiting.entry(tx).or_insert(status);
            }
        }
        let mut waiting = Vec::from_iter(waiting.into_values());
        waiting.sort_by_key(|status| core::cmp::Reverse(status.age));
        waiting
    }

    /// The error of the resource, while it cannot list its transactions or apply a decision.
    pub fn failure(&self, now: Instant) -> Option<&str> {
        let hangs = self.listing.ended_at.is_some_and(|at| now.since(at.after(PAUSE)) > self.vote_timeout());
        let failure =
            self.listing.failure.as_ref().or(self.last_failure.as_ref().map(|(_, failure)| failure));
        failure.map(Failure::message).or(hangs.then_some("it does not answer"))
    }

    /// The figures for metrics.
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    /// Longer than a call, so that the caller gets the error of a resource that hangs.
    fn vote_timeout(&self) -> Duration {
        self.timeout.saturating_add(self.timeout / 4)
    }
}
