//! The replicated state: resources, their branches, and the outcomes of transactions.

use super::{
    Abort, Begin, Command, Decision, Incarnation, Limits, MAX_BRANCHES, Outcome, Rejection, Reply, Report,
    Status,
};
use crate::{EntryMeta, Index, Position, SnapshotId, State, TxId, WallTime, codec};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The resources of all members, and of former ones.
const MAX_RESOURCES: usize = 32;

/// Collects the votes on transactions, and keeps each decision until all its resources have applied it.
///
/// ```
/// use quorate::xa::{Begin, Command, Coordinator, Limits, Outcome, Report, Incarnation};
/// use quorate::{ClusterId, EntryMeta, NodeId, State, TxId, WallTime};
///
/// let incarnation = Incarnation { cluster: ClusterId::new(1), node: NodeId::new(1), process: 7 };
/// let (mut coordinator, tx) = (Coordinator::default(), TxId { coordinator: NodeId::new(7), number: 1 });
/// for command in [
///     Command::Register(incarnation, "bank:1".into(), Limits { branches: 8, outcomes: 8 }),
///     Command::Begin(Begin { tx, key: None, repeats: None, writes: vec![("bank:1".into(), "+5".into())] }),
///     Command::Report(incarnation, vec![(tx, Report::Prepared)]),
/// ] {
///     assert!(coordinator.apply(EntryMeta::default(), &command).is_ok());
/// }
/// let status = coordinator.status(tx, WallTime::default()).expect("it has begun");
/// assert_eq!((status.outcome, status.pending), (Outcome::Committed, vec!["bank:1".into()]));
/// ```
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Coordinator {
    /// In the order of their latest registration.
    pub(super) resources: Vec<Resource>,
    /// The transactions with a branch, and those in `finished`.
    records: BTreeMap<TxId, Record>,
    /// The latest transactions without a branch, oldest first: those without a key, and those with one.
    finished: [VecDeque<TxId>; 2],
    /// The latest transaction with each key, and the hash of its writes.
    keys: BTreeMap<String, (TxId, u64)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Resource {
    address: String,
    /// Stands for the resource in the hash of a key, so that a repetition finds it after a move.
    first_address: String,
    pub(super) incarnation: Incarnation,
    pub(super) access: Access,
    limits: Limits,
    pub(super) branches: BTreeMap<TxId, BranchState>,
}

/// Whether a resource takes new transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Access {
    Open,
    /// Its node may be down. Transactions would hold their locks in the other resources for nothing.
    Silent,
    /// Its node is about to stop.
    Closed,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum BranchState {
    /// The registered incarnation has to prepare this write, which is from this entry. The transaction is
    /// undecided.
    Requested(Index, Bytes),
    /// The resource may have prepared the transaction, and has to apply its decision.
    Pending,
    /// Waits for an operator.
    Mixed,
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    outcome: Outcome,
    key: Option<String>,
    began_at: WallTime,
    /// The entry that has decided it. Zero if there is none, or if the record is from a snapshot, which
    /// covers only committed entries.
    #[serde(skip)]
    decided_in: Index,
}

impl Record {
    fn new(outcome: Outcome, key: Option<String>, entry: EntryMeta) -> Self {
        Self { outcome, key, began_at: entry.wall_time, decided_in: Index::default() }
    }

    fn decide(&mut self, entry: EntryMeta, outcome: Outcome) {
        self.outcome = outcome;
        self.decided_in = entry.index;
    }
}

impl State for Coordinator {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Reply {
        match command {
            Command::Register(incarnation, address, limits) => {
                self.register(entry, *incarnation, address, *limits)?
            }
            Command::Begin(begin) => return self.begin(entry, begin).map(Some),
            Command::Report(incarnation, reports) => {
                reports.iter().for_each(|(tx, report)| self.on_report(entry, *incarnation, *tx, report));
            }
            Command::Close(incarnation) => {
                let closed =
                    self.resources.iter_mut().filter(|resource| resource.incarnation == *incarnation);
                closed.for_each(|resource| resource.access = Access::Closed);
            }
            Command::Resolve(tx, decision, departed) => self.resolve(entry, *tx, *decision, departed)?,
        }
        Ok(None)
    }
}

impl Coordinator {
    /// Puts each transaction in doubt that an entry after `committed` has decided. A recovery calls it after
    /// it has applied the whole log of a survivor, which is
    /// [known to be committed](crate::replicated::DetachedState::known_commit) only up to there.
    ///
    /// The survivor may be a deposed leader. Its last vote or timeout then decides a transaction in its own
    /// log, while the lost majority has told some resources the opposite.
    pub fn doubt_decisions_after(&mut self, committed: Index) {
        for record in self.records.values_mut() {
            // Rule xa.recovered.tail: Only an entry that is known to be committed decides for a new cluster.
            if record.decided_in > committed {
                record.outcome = Outcome::InDoubt;
            }
        }
    }

    fn register(
        &mut self,
        entry: EntryMeta,
        incarnation: Incarnation,
        address: &str,
        limits: Limits,
    ) -> Result<(), Rejection> {
        // Rule xa.recovered: A cluster from a backup or from survivors may lack the last decisions.
        if self.resources.last().is_some_and(|latest| latest.incarnation.cluster != incarnation.cluster) {
            self.unfinished().into_iter().for_each(|tx| self.decide(entry, tx, Outcome::InDoubt));
            self.resources.iter_mut().for_each(|resource| resource.access = Access::Silent);
        }
        let has_node = |it: &Resource| {
            (it.incarnation.cluster, it.incarnation.node) == (incarnation.cluster, incarnation.node)
        };
        let earlier = self.resources.iter().position(has_node).or_else(|| self.position(address));
        if earlier.is_none() && self.resources.len() >= MAX_RESOURCES {
            let idle = self.resources.iter().position(|it| it.branches.is_empty()).ok_or(Rejection::Full)?;
            self.resources.remove(idle);
        }
        let replaced =
            earlier.and_then(|at| self.resources.get(at)).filter(|it| it.incarnation != incarnation);
        let requested =
            replaced.into_iter().flat_map(|it| it.branches.keys().filter(|tx| it.owes_vote(**tx)));
        // Rule xa.session.once: A new incarnation prepares nothing that an earlier one may have prepared.
        for tx in Vec::from_iter(requested.copied()) {
            self.decide(entry, tx, Outcome::Aborted(Abort::Restarted(address.into())));
        }
        let earlier = earlier.map(|at| self.resources.remove(at));
        let (first_address, branches) =
            earlier.map_or((address.into(), BTreeMap::new()), |it| (it.first_address, it.branches));
        self.resources.push(Resource {
            address: address.into(),
            first_address,
            incarnation,
            access: Access::Open,
            limits,
            branches,
        });
        Ok(())
    }

    fn begin(&mut self, entry: EntryMeta, begin: &Begin) -> Result<TxId, Rejection> {
        let &Begin { tx, ref key, repeats, ref writes } = begin;
        begin.check()?;
        if self.records.contains_key(&tx) {
            return Ok(tx);
        }
        let hash = key.as_ref().map(|_| self.hash_of(writes));
        if let Some(&(earlier, earlier_hash)) = key.as_ref().and_then(|key| self.keys.get(key)) {
            // Rule xa.key.writes: A key stands for one set of writes.
            if hash != Some(earlier_hash) {
                return Err(Rejection::KeyConflict(earlier));
            }
            // Rule xa.key.once: A key begins another transaction only after an abort.
            if !matches!(self.outcome(earlier), Some(Outcome::Aborted(_))) {
                return Ok(earlier);
            }
            // Rule xa.key.late: A delayed command does not commit a key whose abort a later caller has seen.
            if repeats != Some(earlier) {
                return Err(Rejection::Aborted(earlier));
            }
        }
        writes.iter().try_for_each(|(address, _)| self.check_resource(address))?;
        for (address, write) in writes {
            if let Some(resource) = self.position(address).and_then(|at| self.resources.get_mut(at)) {
                resource.branches.insert(tx, BranchState::Requested(entry.index, write.clone()));
            }
        }
        self.keys.extend(key.clone().zip(hash.map(|hash| (tx, hash))));
        self.records.insert(tx, Record::new(Outcome::Undecided, key.clone(), entry));
        Ok(tx)
    }

    fn on_report(&mut self, entry: EntryMeta, incarnation: Incarnation, tx: TxId, report: &Report) {
        let (was_unfinished, is_undecided) =
            (self.is_unfinished(tx), self.outcome(tx) == Some(&Outcome::Undecided));
        let Some(resource) = self.resources.iter_mut().find(|resource| resource.incarnation == incarnation)
        else {
            return;
        };
        let is_pending = !is_undecided && resource.branches.get(&tx) == Some(&BranchState::Pending);
        match report {
            Report::Prepared if resource.owes_vote(tx) => {
                resource.branches.insert(tx, BranchState::Pending);
                // Rule xa.commit.all: A transaction commits only after all its resources have voted yes.
                if !self.resources.iter().any(|resource| resource.owes_vote(tx)) {
                    self.decide(entry, tx, Outcome::Committed);
                }
            }
            Report::Refused(failure) => {
                let reason = Abort::Refused(resource.address.clone(), failure.clone());
                self.decide(entry, tx, Outcome::Aborted(reason));
            }
            Report::Overdue => self.on_overdue(entry, tx),
            Report::Ended if is_pending => {
                resource.branches.remove(&tx);
                self.on_branch_ended(tx);
            }
            Report::Mixed if is_pending => _ = resource.branches.insert(tx, BranchState::Mixed),
            Report::Found if !is_undecided && resource.branches.len() < MAX_BRANCHES => {
                resource.branches.insert(tx, BranchState::Pending);
                if !was_unfinished && self.records.contains_key(&tx) {
                    self.finished.iter_mut().for_each(|finished| finished.retain(|other| *other != tx));
                }
                // Rule xa.orphan: A missing record is no proof of an abort.
                let outcome = Outcome::InDoubt;
                self.records.entry(tx).or_insert(Record::new(outcome, None, entry));
            }
            Report::Prepared | Report::Ended | Report::Mixed | Report::Found => {}
        }
    }

    fn on_overdue(&mut self, entry: EntryMeta, tx: TxId) {
        let mut reason = None;
        for late in self.resources.iter_mut().filter(|resource| resource.owes_vote(tx)) {
            late.access = if late.access == Access::Closed { Access::Closed } else { Access::Silent };
            reason = Some(Abort::TimedOut(late.address.clone()));
        }
        if let Some(reason) = reason {
            self.decide(entry, tx, Outcome::Aborted(reason));
        }
    }

    fn resolve(
        &mut self,
        entry: EntryMeta,
        tx: TxId,
        decision: Decision,
        departed: &[String],
    ) -> Result<(), Rejection> {
        let record = self.records.get_mut(&tx).ok_or(Rejection::Unknown)?;
        match (&record.outcome, decision) {
            (Outcome::InDoubt, Decision::Commit) => record.decide(entry, Outcome::Committed),
            (Outcome::InDoubt, Decision::Abort) => record.decide(entry, Outcome::Aborted(Abort::Resolved)),
            (Outcome::Undecided, Decision::Abort) => {
                self.decide(entry, tx, Outcome::Aborted(Abort::Resolved))
            }
            (Outcome::Undecided, Decision::Commit) => return Err(Rejection::Undecided),
            (Outcome::Committed, Decision::Commit) | (Outcome::Aborted(_), Decision::Abort) => {}
            (Outcome::Committed | Outcome::Aborted(_), _) => return Err(Rejection::Decided),
        }
        if self.is_unfinished(tx) {
            let mut taken = BTreeSet::new();
            for Resource { address, branches, .. } in self.resources.iter_mut().rev() {
                let has_left = !taken.insert(&*address) || departed.contains(address);
                if has_left || branches.get(&tx) == Some(&BranchState::Mixed) {
                    branches.remove(&tx);
                }
            }
            self.on_branch_ended(tx);
        }
        Ok(())
    }

    /// Ends the voting on a transaction.
    fn decide(&mut self, entry: EntryMeta, tx: TxId, outcome: Outcome) {
        let Some(record) = self.records.get_mut(&tx) else { return };
        // Rule xa.decision.final: A decision never changes.
        if record.outcome == Outcome::Undecided {
            record.decide(entry, outcome);
            let branches = self.resources.iter_mut().filter_map(|resource| resource.branches.get_mut(&tx));
            branches.for_each(|branch| *branch = BranchState::Pending);
        }
    }

    /// Counts a transaction as finished after its last branch, and forgets the oldest ones.
    fn on_branch_ended(&mut self, tx: TxId) {
        // Rule xa.decision.kept: A decision is kept until all its resources have applied it.
        if self.is_unfinished(tx) {
            return;
        }
        let [anonymous, keyed] = &mut self.finished;
        let finished =
            if self.records.get(&tx).is_some_and(|it| it.key.is_some()) { keyed } else { anonymous };
        finished.push_back(tx);
        let kept = self.resources.iter().map(|resource| resource.limits.outcomes).max().unwrap_or(0);
        for oldest in finished.drain(..finished.len().saturating_sub(kept as usize)) {
            let Some(key) = self.records.remove(&oldest).and_then(|record| record.key) else { continue };
            // Rule xa.key.latest: A key outlasts its aborted transactions.
            if self.keys.get(&key).is_some_and(|(latest, _)| *latest == oldest) {
                self.keys.remove(&key);
            }
        }
    }

    /// Checks that the resource at an address takes a new transaction.
    ///
    /// # Errors
    /// [`Rejection::Unavailable`] or [`Rejection::Busy`].
    pub fn check_resource(&self, address: &str) -> Result<(), Rejection> {
        // Those that a resource cannot prepare yet wait in the log, so that no node starves the others.
        let limit = |it: &Resource| {
            (it.limits.branches as usize).saturating_mul(self.resources.len()).min(MAX_BRANCHES)
        };
        match self.resource_at(address).filter(|resource| resource.access == Access::Open) {
            Some(open) if open.branches.len() < limit(open) => Ok(()),
            Some(_) => Err(Rejection::Busy(address.into())),
            None => Err(Rejection::Unavailable(address.into())),
        }
    }

    /// The state of a transaction at a time of day. `None` if it has not begun, or is forgotten.
    pub fn status(&self, tx: TxId, now: WallTime) -> Option<Status> {
        let Record { outcome, key, began_at, .. } = self.records.get(&tx)?;
        let (mut pending, mut mixed) = (Vec::new(), Vec::new());
        for Resource { address, branches, .. } in &self.resources {
            match branches.get(&tx) {
                Some(BranchState::Requested(..) | BranchState::Pending) => pending.push(address.clone()),
                Some(BranchState::Mixed) => mixed.push(address.clone()),
                None => {}
            }
        }
        Some(Status {
            id: tx,
            key: key.clone(),
            outcome: outcome.clone(),
            age: now.since(*began_at),
            pending,
            mixed,
        })
    }

    /// The latest transaction with a key.
    pub fn find(&self, key: &str) -> Option<TxId> {
        self.keys.get(key).map(|(tx, _)| *tx)
    }

    /// The incarnation of the resource at an address, and the number of its branches.
    pub fn registration(&self, address: &str) -> Option<(Incarnation, usize)> {
        self.resource_at(address).map(|resource| (resource.incarnation, resource.branches.len()))
    }

    /// The transactions with a branch.
    pub(super) fn unfinished(&self) -> BTreeSet<TxId> {
        self.resources.iter().flat_map(|resource| resource.branches.keys().copied()).collect()
    }

    /// The outcome of a transaction, as in its [`status`](Self::status).
    pub fn outcome(&self, tx: TxId) -> Option<&Outcome> {
        self.records.get(&tx).map(|record| &record.outcome)
    }

    fn hash_of(&self, writes: &[(String, Bytes)]) -> u64 {
        let named =
            writes.iter().map(|(at, write)| (self.resource_at(at).map_or(at, |it| &it.first_address), write));
        let mut bytes = Vec::new();
        let is_encoded = codec::encode(&BTreeSet::from_iter(named), &mut bytes).is_ok();
        assert!(is_encoded, "a vector takes all bytes");
        SnapshotId::of(Position::ORIGIN, &bytes).digest
    }

    fn is_unfinished(&self, tx: TxId) -> bool {
        self.resources.iter().any(|resource| resource.branches.contains_key(&tx))
    }

    fn resource_at(&self, address: &str) -> Option<&Resource> {
        self.resources.get(self.position(address)?)
    }

    /// A node may have moved to the address of another one, so the latest counts.
    fn position(&self, address: &str) -> Option<usize> {
        self.resources.iter().rposition(|resource| resource.address == address)
    }
}

impl Resource {
    fn owes_vote(&self, tx: TxId) -> bool {
        matches!(self.branches.get(&tx), Some(BranchState::Requested(..)))
    }
}
