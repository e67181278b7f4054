//! The replicated state: resources, their branches, and the outcomes of transactions.

use super::{
    Abort, Begin, Command, Decision, Incarnation, Limits, MAX_BRANCHES, Outcome, Rejection, Reply, Report,
    Status,
};
use crate::base::decision::is_in_doubt;
use crate::{CommandIndex, EntryMeta, NodeId, Position, SnapshotId, State, TxId, WallTime, codec};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Limit on the resources of current and former members together.
const MAX_RESOURCES: usize = 32;
/// With this many doubts, a further orphan is not recorded. Only its own node lists it then.
const MAX_DOUBTS: usize = MAX_RESOURCES * MAX_BRANCHES;
/// Callers share a mark until this many keys follow it, because each mark takes the place of a key.
const MAX_KEYS_PER_MARK: usize = 64;

/// Collects the votes on transactions, and keeps each decision until all its resources have applied it.
///
/// ```
/// use quorate::two_phase::xa::{Begin, Command, Coordinator, Limits, Outcome, Report, Incarnation};
/// use quorate::{ClusterId, EntryMeta, NodeId, State, TxId, WallTime};
///
/// let incarnation = Incarnation { cluster: ClusterId::new(1), node: NodeId::new(1), process: 7 };
/// let mut coordinator = Coordinator::default();
/// let tx = TxId { coordinator: NodeId::new(7), number: 1 };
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
    /// The transactions with a branch, and those in `doubts` and `finished`.
    records: BTreeMap<TxId, Record>,
    /// The most recently finished transactions, oldest first. The first queue has those without a key, and
    /// the second those with one. The second also has the [marks](Command::Mark), which have no records.
    finished: [VecDeque<TxId>; 2],
    /// The latest transaction with each key, and the hash of its writes.
    keys: BTreeMap<String, (TxId, u64)>,
    /// The transactions in doubt, with or without a branch.
    pub(super) doubts: BTreeSet<TxId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Resource {
    address: String,
    /// The address at the first registration. The hash of a transaction's writes uses this address, so that a
    /// retry still matches after the node has moved.
    first_address: String,
    pub(super) incarnation: Incarnation,
    pub(super) access: Access,
    limits: Limits,
    pub(super) branches: BTreeMap<TxId, BranchState>,
}

/// Whether a resource accepts new transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Access {
    Open,
    /// The resource accepts no new transactions, because its node may be down. A new transaction would
    /// probably time out, and hold locks in the other resources until the timeout.
    Silent,
    /// The node is about to stop.
    Closed,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum BranchState {
    /// The transaction is undecided, and the registered incarnation has to prepare this write in its turn.
    /// The index is that of the log entry which began the transaction.
    Requested(CommandIndex, Bytes),
    /// The resource may have prepared the transaction, and has to apply its decision.
    Pending,
    /// The resource has lost the transaction or contradicted its decision, and waits for an operator.
    Mixed,
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    outcome: Outcome,
    key: Option<String>,
    began_at: WallTime,
    /// The index of the entry that decided the transaction, or zero if there is none. Snapshots omit the
    /// index: it serves to find uncommitted decisions, and a snapshot covers only committed entries.
    #[serde(skip)]
    decided_in: CommandIndex,
}

impl Record {
    fn new(outcome: Outcome, key: Option<String>, entry: EntryMeta) -> Self {
        Self { outcome, key, began_at: entry.wall_time, decided_in: CommandIndex::default() }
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
            Command::BeginSince(begin, mark) => return self.begin_since(entry, begin, *mark).map(Some),
            Command::Mark => return Ok(Some(self.mark(entry))),
            Command::Report(incarnation, reports) => {
                for (tx, report) in reports {
                    self.on_report(entry, *incarnation, *tx, report);
                }
            }
            Command::Close(incarnation) => {
                for resource in &mut self.resources {
                    if resource.incarnation == *incarnation {
                        resource.access = Access::Closed;
                    }
                }
            }
            Command::Resolve(tx, decision, departed) => self.resolve(entry, *tx, *decision, departed)?,
        }
        Ok(None)
    }
}

impl Coordinator {
    /// Prepares the state for a new cluster: puts each transaction [in doubt](Decision), unless an entry up
    /// to `committed` has decided it. A restore or a recovery calls this before the first new entry, with the
    /// index up to which the old log is known to be committed.
    pub fn doubt_decisions_after(&mut self, committed: CommandIndex) {
        for (tx, record) in &mut self.records {
            if is_in_doubt(record.outcome.decision().map(|_| record.decided_in), committed) {
                record.outcome = Outcome::InDoubt;
                self.doubts.insert(*tx);
            }
        }

        // A mark has no record. It goes too, because the old cluster may have committed keys after it.
        for finished in &mut self.finished {
            finished.retain(|tx| self.records.contains_key(tx) && !self.doubts.contains(tx));
        }

        // The participants of the old cluster are gone, and no vote is needed any more.
        for resource in &mut self.resources {
            resource.access = Access::Silent;
            for branch in resource.branches.values_mut() {
                if matches!(branch, BranchState::Requested(..)) {
                    *branch = BranchState::Pending;
                }
            }
        }
    }

    /// Registers an incarnation as the participant of the resource at `address`. If the node or the address
    /// was registered before, the incarnation takes over that resource's branches, and the transactions in
    /// which a different, earlier incarnation has not voted are aborted.
    fn register(
        &mut self,
        entry: EntryMeta,
        incarnation: Incarnation,
        address: &str,
        limits: Limits,
    ) -> Result<(), Rejection> {
        let is_same_node = |resource: &Resource| {
            resource.incarnation.cluster == incarnation.cluster
                && resource.incarnation.node == incarnation.node
        };
        let previous_position =
            self.resources.iter().position(is_same_node).or_else(|| self.position(address));
        if previous_position.is_none() && self.resources.len() >= MAX_RESOURCES {
            let idle_position = self.resources.iter().position(|resource| resource.branches.is_empty());
            self.resources.remove(idle_position.ok_or(Rejection::Full)?);
        }

        // Rule xa.session.once: A new incarnation prepares nothing that an earlier one may have prepared.
        if let Some(replaced) = previous_position.and_then(|position| self.resources.get(position))
            && replaced.incarnation != incarnation
        {
            let awaiting_vote: Vec<_> =
                replaced.branches.keys().copied().filter(|tx| replaced.owes_vote(*tx)).collect();
            for tx in awaiting_vote {
                self.decide(entry, tx, Outcome::Aborted(Abort::Restarted(address.into())));
            }
        }

        let (first_address, branches) = match previous_position {
            Some(position) => {
                let resource = self.resources.remove(position);
                (resource.first_address, resource.branches)
            }
            None => (address.into(), BTreeMap::new()),
        };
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

    /// Starts a transaction, and asks each of its resources to prepare a write. Returns the ID of the
    /// transaction that carries the writes, which is an earlier transaction if the command repeats an ID or a
    /// key.
    fn begin(&mut self, entry: EntryMeta, begin: &Begin) -> Result<TxId, Rejection> {
        let &Begin { tx, ref key, repeats, ref writes } = begin;
        begin.check()?;
        if self.records.contains_key(&tx) {
            return Ok(tx);
        }

        let hash = if key.is_some() { Some(self.hash_of(writes)) } else { None };
        if let Some(&(earlier_tx, earlier_hash)) = key.as_ref().and_then(|key| self.keys.get(key)) {
            // Rule xa.key.writes: A key stands for one set of writes.
            if hash != Some(earlier_hash) {
                return Err(Rejection::KeyConflict(earlier_tx));
            }
            // Rule xa.key.once: A key begins another transaction only after an abort.
            if !matches!(self.outcome(earlier_tx), Some(Outcome::Aborted(_))) {
                return Ok(earlier_tx);
            }
            // Rule xa.key.late: A delayed command does not commit a key whose abort a later caller has seen.
            if repeats != Some(earlier_tx) {
                return Err(Rejection::Aborted(earlier_tx));
            }
        }

        for (address, _) in writes {
            self.check_resource(address)?;
        }

        for (address, write) in writes {
            if let Some(resource) =
                self.position(address).and_then(|position| self.resources.get_mut(position))
            {
                resource.branches.insert(tx, BranchState::Requested(entry.index, write.clone()));
            }
        }
        if let Some(key) = key
            && let Some(hash) = hash
        {
            self.keys.insert(key.clone(), (tx, hash));
        }
        self.records.insert(tx, Record::new(Outcome::Undecided, key.clone(), entry));
        Ok(tx)
    }

    /// Returns a mark among the latest finished transactions with keys, and adds one if there is none.
    fn mark(&mut self, entry: EntryMeta) -> TxId {
        let shared_by = (self.max_outcomes() / 16).clamp(1, MAX_KEYS_PER_MARK);
        let [_, keyed] = &mut self.finished;
        if let Some(mark) = keyed.iter().rev().take(shared_by).find(|tx| !self.records.contains_key(tx)) {
            return *mark;
        }

        let mark = id_of_mark(entry.index);
        keyed.push_back(mark);
        mark
    }

    fn begin_since(
        &mut self,
        entry: EntryMeta,
        begin: &Begin,
        mark: CommandIndex,
    ) -> Result<TxId, Rejection> {
        let [_, keyed] = &self.finished;
        let is_known = begin.key.as_ref().is_some_and(|key| self.keys.contains_key(key));
        // Keys are forgotten in the order of this queue, so none that follows a mark is forgotten before it.
        if !is_known && !keyed.iter().rev().any(|tx| *tx == id_of_mark(mark)) {
            return Err(Rejection::Unknown);
        }
        self.begin(entry, begin)
    }

    /// Applies a participant's report about one transaction. The report is ignored unless its incarnation is
    /// registered.
    fn on_report(&mut self, entry: EntryMeta, incarnation: Incarnation, tx: TxId, report: &Report) {
        let was_unfinished = self.is_unfinished(tx);
        let is_undecided = self.outcome(tx) == Some(&Outcome::Undecided);
        let Some(resource) = self.resources.iter_mut().find(|resource| resource.incarnation == incarnation)
        else {
            return;
        };
        let must_apply_decision = !is_undecided && resource.branches.get(&tx) == Some(&BranchState::Pending);
        let is_known = self.records.contains_key(&tx);
        let has_capacity =
            resource.branches.len() < MAX_BRANCHES && (is_known || self.doubts.len() < MAX_DOUBTS);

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
            Report::Ended if must_apply_decision => {
                resource.branches.remove(&tx);
                self.on_branch_ended(tx);
            }
            Report::Mixed if must_apply_decision => {
                resource.branches.insert(tx, BranchState::Mixed);
            }
            Report::Found if !is_undecided && has_capacity => {
                resource.branches.insert(tx, BranchState::Pending);
                if !was_unfinished && is_known {
                    // The transaction has a branch again, so its record must not be evicted.
                    for finished in &mut self.finished {
                        finished.retain(|listed| *listed != tx);
                    }
                }

                // A transaction without a record is put in doubt. Its record may have been in a lost log, and
                // other resources may have committed the transaction.
                // Rule xa.orphan: A missing record is no proof of an abort.
                let outcome = Outcome::InDoubt;
                if !is_known {
                    self.records.insert(tx, Record::new(outcome, None, entry));
                    self.doubts.insert(tx);
                }
            }
            Report::Prepared | Report::Ended | Report::Mixed | Report::Found => {}
        }
    }

    /// Aborts a transaction whose votes have timed out. The resource whose vote is next accepts no new
    /// transactions until it registers again.
    fn on_overdue(&mut self, entry: EntryMeta, tx: TxId) {
        let next_voter = self.next_voter(tx);
        let late_resource =
            self.resources.iter_mut().find(|resource| Some(resource.incarnation) == next_voter);
        let Some(late_resource) = late_resource else { return };
        if late_resource.access != Access::Closed {
            late_resource.access = Access::Silent;
        }

        let reason = Abort::TimedOut(late_resource.address.clone());
        self.decide(entry, tx, Outcome::Aborted(reason));
    }

    /// Applies an operator's decision, unless it contradicts the recorded one or commits before all votes are
    /// in. Then abandons the transaction's mixed branches, and its branches at the `departed` addresses.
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

        let was_in_doubt = self.doubts.remove(&tx);
        if was_in_doubt || self.is_unfinished(tx) {
            // Several resources may have registered at one address. All but the latest of them are treated as
            // departed.
            let mut seen_addresses = BTreeSet::new();
            for Resource { address, branches, .. } in self.resources.iter_mut().rev() {
                let is_latest = seen_addresses.insert(&*address);
                let has_left = !is_latest || departed.contains(address);
                if has_left || branches.get(&tx) == Some(&BranchState::Mixed) {
                    branches.remove(&tx);
                }
            }
            self.on_branch_ended(tx);
        }
        Ok(())
    }

    /// Records the outcome of an undecided transaction, and ends the voting at all its resources. Does
    /// nothing unless the transaction is `Undecided`.
    fn decide(&mut self, entry: EntryMeta, tx: TxId, outcome: Outcome) {
        let Some(record) = self.records.get_mut(&tx) else { return };
        // Rule xa.decision.final: A decision never changes.
        if record.outcome == Outcome::Undecided {
            record.decide(entry, outcome);
            for resource in &mut self.resources {
                if let Some(branch) = resource.branches.get_mut(&tx) {
                    *branch = BranchState::Pending;
                }
            }
        }
    }

    /// Marks a transaction as finished once it is decided and its last branch has ended. Evicts the oldest
    /// finished transactions beyond the limit.
    fn on_branch_ended(&mut self, tx: TxId) {
        // Rule xa.decision.kept: A decision is kept until all its resources have applied it.
        if self.is_unfinished(tx) {
            return;
        }
        // Rule xa.doubt.kept: A doubt is kept until it is decided. Otherwise its key could commit twice.
        if self.doubts.contains(&tx) {
            return;
        }

        let limit = self.max_outcomes();
        let [anonymous, keyed] = &mut self.finished;
        let has_key = self.records.get(&tx).is_some_and(|record| record.key.is_some());
        let finished = if has_key { keyed } else { anonymous };
        finished.push_back(tx);

        let excess = finished.len().saturating_sub(limit);
        for oldest in finished.drain(..excess) {
            let Some(key) = self.records.remove(&oldest).and_then(|record| record.key) else { continue };
            // The key may belong to a retry by now. If the key were forgotten with the older transaction, the
            // same writes could commit twice.
            // Rule xa.key.latest: A key outlasts its aborted transactions.
            if self.keys.get(&key).is_some_and(|(latest, _)| *latest == oldest) {
                self.keys.remove(&key);
            }
        }
    }

    /// Checks that the resource at an address accepts a new transaction.
    ///
    /// # Errors
    /// [`Rejection::Unavailable`] or [`Rejection::Busy`].
    pub fn check_resource(&self, address: &str) -> Result<(), Rejection> {
        // The coordinator accepts more transactions than the resource prepares at a time. The excess waits in
        // the order of the log, so that no node starves the others.
        let limit = |resource: &Resource| {
            (resource.limits.branches as usize).saturating_mul(self.resources.len()).min(MAX_BRANCHES)
        };
        match self.resource_at(address).filter(|resource| resource.access == Access::Open) {
            Some(resource) if resource.branches.len() < limit(resource) => Ok(()),
            Some(_) => Err(Rejection::Busy(address.into())),
            None => Err(Rejection::Unavailable(address.into())),
        }
    }

    /// The status of a transaction, with its age at `now`. Returns `None` if the transaction has not begun,
    /// or has been forgotten.
    pub fn status(&self, tx: TxId, now: WallTime) -> Option<Status> {
        let Record { outcome, key, began_at, .. } = self.records.get(&tx)?;

        let mut pending = Vec::new();
        let mut mixed = Vec::new();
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

    /// The command that undoes a later [`Command::Close`] of the resource at an address. `None` if there is
    /// no such resource, or if it is closed already.
    pub fn reopening(&self, address: &str) -> Option<Command> {
        let resource = self.resource_at(address).filter(|resource| resource.access != Access::Closed)?;
        Some(Command::Register(resource.incarnation, address.into(), resource.limits))
    }

    /// The transactions that still have a branch at some resource.
    pub(super) fn unfinished(&self) -> BTreeSet<TxId> {
        self.resources.iter().flat_map(|resource| resource.branches.keys().copied()).collect()
    }

    /// The incarnation that has to prepare a transaction now: of the resources that have not voted, the one
    /// with the lowest address. Returns `None` once the voting has ended.
    pub(super) fn next_voter(&self, tx: TxId) -> Option<Incarnation> {
        let voters = self.resources.iter().filter(|resource| resource.owes_vote(tx));
        voters.min_by_key(|resource| &resource.address).map(|resource| resource.incarnation)
    }

    /// The outcome of a transaction, as in its [`status`](Self::status).
    pub fn outcome(&self, tx: TxId) -> Option<&Outcome> {
        self.records.get(&tx).map(|record| &record.outcome)
    }

    /// Hashes the writes of a transaction, to recognise a retry with the same key. Each resource is named by
    /// its first address, so that the hash stays the same after a node has moved.
    fn hash_of(&self, writes: &[(String, Bytes)]) -> u64 {
        let writes_by_first_address = writes.iter().map(|(address, write)| {
            let first_address = self.resource_at(address).map_or(address, |resource| &resource.first_address);
            (first_address, write)
        });

        let mut bytes = Vec::new();
        let is_encoded = codec::encode(&BTreeSet::from_iter(writes_by_first_address), &mut bytes).is_ok();
        assert!(is_encoded, "a vector takes all bytes");
        SnapshotId::of(Position::ORIGIN, &bytes).digest
    }

    fn max_outcomes(&self) -> usize {
        self.resources.iter().map(|resource| resource.limits.outcomes as usize).max().unwrap_or(0)
    }

    fn is_unfinished(&self, tx: TxId) -> bool {
        self.resources.iter().any(|resource| resource.branches.contains_key(&tx))
    }

    fn resource_at(&self, address: &str) -> Option<&Resource> {
        self.resources.get(self.position(address)?)
    }

    /// Finds the resource at an address. A node may have moved to the former address of another node, so the
    /// resource that has registered last is returned.
    fn position(&self, address: &str) -> Option<usize> {
        self.resources.iter().rposition(|resource| resource.address == address)
    }
}

/// The ID that stands for a mark among those of transactions, which have a random coordinator.
const fn id_of_mark(mark: CommandIndex) -> TxId {
    TxId { coordinator: NodeId::new(0), number: mark.get() }
}

impl Resource {
    fn owes_vote(&self, tx: TxId) -> bool {
        matches!(self.branches.get(&tx), Some(BranchState::Requested(..)))
    }
}
