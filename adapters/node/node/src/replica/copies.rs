//! Decides when the application walks its whole state, and what becomes of the result.
//!
//! One walk serves all that is due. At a comparison in the log, one job hashes the state and copies it once:
//! for the check of its encoding, for its size, and for a snapshot that is due. A backup needs no majority,
//! and so gets its copy at any entry. A costly state is copied only in the node's [turn].
//!
//! The inputs are entries, the wishes for snapshots and backups, and the results of jobs. The outputs are
//! proposals to the log, and [work](Output) for the applier and the node.
//!
//! ```text
//!  wanted --> (turn) --+--> comparison: hash and copy --+--> confirmation --> snapshot
//!                      +--> copy --> comparison: hash --+    for a long pause
//!                      +--> copy --> backup, check, or the snapshot of a state on disk
//! ```

mod backup;
mod checks;
mod comparisons;
mod confirmation;
mod size;
mod turn;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::{Cluster, Digest, DiskSpace};
use quorate::exactly_once::sequencer::{Comparison, Entry, TurnRequest};
use quorate::{CommandIndex, Index, Instant, NodeId};

use super::SnapshotCost;
use super::applier::results::ResultsFile;
use super::applier::state_directory::{Copied, Extent};
use super::applier::worker::{Compared, Frozen, Job, Task};
use super::health::NodeView;
use super::types::callers::{Value, downcast};
use super::types::log::CommandLog;
use crate::error::Error;
use crate::node::{Order, Reply};
use crate::storage::Body;
use backup::Backup;
use checks::{Checked, Checks};
use comparisons::Comparisons;
use confirmation::Unconfirmed;
use size::StateSize;
use turn::{Permit, Turn};

/// The time between two looks at the schedule. The cluster wakes an idle node at the same interval.
const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// The most copies that wait for a turn. Further backups are refused.
const MAX_WANTED: usize = 8;

pub(super) struct Copies {
    /// The cost of a copy, as of the last job that has looked.
    cost: SnapshotCost,
    /// The copies that have not begun, oldest first.
    wanted: VecDeque<Purpose>,
    /// The copies that the applier has been asked for, in the order of their results.
    begun: VecDeque<(Purpose, Option<Permit>)>,
    unconfirmed: Option<Unconfirmed>,
    /// The last entry in the head of the snapshot that is due. Its body has to include that entry.
    head: CommandIndex,
    /// The log index of the last command before the last snapshot.
    snapshot_command: Index,
    /// The first entry at which a comparison confirms the last copy that has become a snapshot.
    confirms_from: Index,
    /// The log index of the last comparison that has covered the state.
    compared: Index,
    checked_at: Option<Instant>,
    /// The error of the last check of the encoding.
    encoding_error: Option<Error>,
    step_at: Instant,
    /// The most bytes for the file of a state that has diverged. `None` if no state may be written beside the
    /// storage.
    max_kept_bytes: Option<u64>,

    comparisons: Comparisons,
    turn: Turn,
    checks: Checks,
    size: StateSize,
    outputs: VecDeque<Output>,
}

/// The reason for a copy.
enum Purpose {
    Snapshot {
        extent: Extent,
        /// The snapshot has waited in vain for a comparison.
        has_expired: bool,
        /// The last time at which the replay of the log had work to do.
        progressed_at: Instant,
    },
    Backup(Backup),
    Check,
}

pub(super) enum Output {
    Task(Task),
    Order(Order<Job>),
    /// A digest for the comparison of the replicas.
    Digest(Digest),
}

impl Copies {
    pub(super) fn new(timeout: Duration, has_own_storage: bool) -> Self {
        Self {
            cost: SnapshotCost::Low,
            wanted: VecDeque::new(),
            begun: VecDeque::new(),
            unconfirmed: None,
            head: CommandIndex::default(),
            snapshot_command: Index::default(),
            confirms_from: Index::default(),
            compared: Index::default(),
            checked_at: None,
            encoding_error: None,
            step_at: Instant::default(),
            max_kept_bytes: (!has_own_storage).then_some(u64::MAX),
            comparisons: Comparisons::new(timeout),
            turn: Turn::default(),
            checks: Checks::default(),
            size: StateSize::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Schedules a comparison soon, after a start or a restore.
    pub(super) const fn want_comparison(&mut self, now: Instant) {
        self.comparisons.want_soon(now);
    }

    /// Asks for the body of a snapshot whose head has the entries so far.
    pub(super) fn want_snapshot(&mut self, node: NodeView<'_>, needs_state: bool) {
        let extent = if needs_state { Extent::State } else { Extent::NoState };
        self.head = node.log.delivered.index;
        self.wanted.retain(|wanted| !matches!(wanted, Purpose::Check));

        let purpose = Purpose::Snapshot { extent, has_expired: false, progressed_at: node.now };
        if self.cost == SnapshotCost::Low && !node.applier.backlog.is_state_durable {
            // The state may have grown. Comparisons of nodes without a turn could then pause all nodes.
            self.outputs.push_back(Output::Task(Task::Assess));
            self.begun.push_back((purpose, None));
        } else {
            self.wanted.push_back(purpose);
            self.step_at = node.now;
        }
    }

    pub(super) fn want_backup(&mut self, reply: Reply<Result<Frozen, Error>>) {
        if self.cost != SnapshotCost::Low && self.wanted.len() >= MAX_WANTED {
            reply.answer(Err(Error::overloaded()));
        } else {
            self.wanted.push_back(Purpose::Backup(Backup::new(reply)));
        }
    }

    pub(super) fn want_results_written(&mut self, file: Arc<ResultsFile>) {
        self.checks.add_write(file);
    }

    /// Only a new comparison ends a dispute. A state that differs from a majority is kept in a file, because
    /// a repair or a restart replaces it.
    pub(super) fn on_difference(&mut self, now: Instant, is_disputed: bool) {
        // The state at a start is not the one that an earlier run has found to differ.
        let has_compared = self.compared > Index::default();
        if is_disputed {
            self.comparisons.want_soon(now);
        } else if let Some(max_bytes) = self.max_kept_bytes.filter(|_| has_compared) {
            self.outputs.push_back(Output::Task(Task::Keep { max_bytes }));
        }
    }

    /// The repair of a state needs the space for a snapshot, and perhaps for the state that it restores.
    pub(super) fn on_disk_space(&mut self, space: &DiskSpace) {
        self.max_kept_bytes = self.max_kept_bytes.and(Some(space.free_bytes / 4));
    }

    pub(super) fn on_light_load(&mut self, node: NodeView<'_>, space: &DiskSpace) {
        if self.size.begin_measurement(node, space) {
            self.outputs.push_back(Output::Task(Task::Shrink));
        }
    }

    /// Notes an entry, and narrows its comparison to this node's part.
    pub(super) fn on_entry(&mut self, now: Instant, own_id: NodeId, entry: &mut Entry) {
        if !entry.commands.is_empty() {
            self.size.on_entry(entry);
            self.comparisons.on_changed(now);
        }
        if let Some(comparison) = &mut entry.comparison {
            self.comparisons.on_entry(*comparison);
            // The nodes that hash for the previous comparison may not have said so yet.
            let may_all_be_busy = self.cost == SnapshotCost::LongPause && self.turn.is_yielding(now);
            match *comparison {
                // No node would serve.
                Comparison::Sparing(spared) if may_all_be_busy || self.turn.is_busy(spared) => {
                    *comparison = Comparison::Replies;
                }
                Comparison::Sparing(spared) => {
                    self.turn.on_comparison(now);
                    if spared != own_id {
                        *comparison = Comparison::All;
                    }
                }
                Comparison::All | Comparison::Replies => {}
            }
        }
    }

    pub(super) fn on_turn(&mut self, now: Instant, request: TurnRequest, own_id: NodeId) {
        self.turn.on_request(now, request, own_id);
        self.step_at = now;
    }

    /// Handles the job of a comparison, which has needed the time `took`.
    pub(super) fn on_compared(&mut self, node: NodeView<'_>, compared: Compared, took: Duration) {
        let Compared { digest, frozen, cost, copy } = compared;
        self.cost = cost;
        self.compared = digest.index;

        match frozen {
            Some(hash) => self.outputs.extend(self.checks.add_hash(digest, hash).map(Output::Digest)),
            None if digest.state.is_some() => self.on_hashed(node, digest, took),
            None => {
                self.comparisons.on_spared(node.now);
                self.outputs.push_back(Output::Digest(digest));
            }
        }

        let has_no_copy = self.unconfirmed.as_ref().is_some_and(|snapshot| snapshot.copy.is_none());
        match copy {
            Some(Ok(copy)) => self.on_compared_copy(node, copy, digest.index),
            Some(Err(error)) if self.unconfirmed.is_some() => self.end_snapshot(Err(error)),
            // The state has grown, and needs a copy of its own.
            None if has_no_copy && cost == SnapshotCost::LongPause => self.repeat_snapshot(node.now, false),
            Some(Err(_)) | None => {}
        }
    }

    /// Gives the waiting snapshot the copy from the comparison at `index`, in place of an earlier one.
    fn on_compared_copy(&mut self, node: NodeView<'_>, copy: Copied, index: Index) {
        // The comparison may precede the head of this snapshot.
        let includes_head = copy.applied >= self.head;
        let permit = self.unconfirmed.as_ref().and_then(|snapshot| snapshot.permit.clone());
        if let Some(body) = self.use_copy(node, copy, permit)
            && let Some(snapshot) = self.unconfirmed.as_mut().filter(|_| includes_head)
        {
            snapshot.copy = Some((body, index));
        }
    }

    fn on_hashed(&mut self, node: NodeView<'_>, digest: Digest, took: Duration) {
        let now = node.now;
        self.outputs.push_back(Output::Digest(digest));
        if let Some(snapshot) = &mut self.unconfirmed {
            snapshot.on_hashed(now, took);
        }

        // The job of the comparison has checked only a cheap state.
        let is_check_due = self.checked_at.is_none_or(|at| now.since(at) >= self.comparisons.interval);
        if is_check_due && self.cost != SnapshotCost::Low && !self.has_work() {
            self.wanted.push_back(Purpose::Check);
        }

        self.comparisons.on_hashed(node, digest.index, self.cost, took);
    }

    /// Handles the result of the oldest copy that has begun.
    pub(super) fn on_copied(&mut self, node: NodeView<'_>, copy: io::Result<Copied>) {
        let Some((purpose, permit)) = self.begun.pop_front() else { return };
        // The copy for a check has no body.
        let Some(body) = copy.map(|copy| self.use_copy(node, copy, permit)).transpose() else { return };

        match (purpose, body) {
            // No replay rebuilds a state on disk, so its snapshot needs no confirmation.
            (Purpose::Snapshot { .. }, Ok(body)) if !node.applier.backlog.is_state_durable => {
                let compare_at = node.now.max(self.comparisons.rests_until);
                self.unconfirmed =
                    Some(Unconfirmed::new(compare_at, Some((body, self.compared.next())), None));
            }
            (Purpose::Snapshot { .. }, body) => {
                self.snapshot_command = node.log.last_command;
                self.end_snapshot(body);
            }
            (Purpose::Backup(backup), body) => backup.finish(body),
            (Purpose::Check, _) => {}
        }
    }

    /// Handles the oldest copy that has begun, and for which the job has only found the cost.
    pub(super) fn on_assessed(&mut self, now: Instant, cost: SnapshotCost) {
        self.step_at = now;
        self.cost = cost;
        self.wanted.extend(self.begun.pop_front().map(|(purpose, _)| purpose));
    }

    /// Takes the size and the check from a copy, and returns its body. The turn lasts until both have ended.
    fn use_copy(&mut self, node: NodeView<'_>, copy: Copied, permit: Option<Permit>) -> Option<Body> {
        if let Some(bytes) = copy.size_bytes.filter(|_| copy.applied == node.log.delivered.index) {
            self.size.on_copied(copy.applied, bytes);
        }

        self.checked_at = Some(node.now);
        if let Some(check) = copy.check {
            let permit = permit.clone();
            self.checks.add_encoding_check(Box::new(move || holding(permit, check)));
        }
        copy.body.map(|body| -> Body { Box::new(move |to| holding(permit, || body(to))) })
    }

    pub(super) fn on_measured(&mut self, now: Instant, took: Duration, bytes: Option<u64>) {
        self.size.on_measured(now, took, bytes);
    }

    /// Handles the result of a check. Returns false if it has not concerned the state.
    pub(super) fn on_checked(&mut self, node: NodeView<'_>, result: Value) -> bool {
        let Some(began_at) = self.checks.finish() else { return false };
        match downcast(result) {
            Checked::Digest(digest) => self.on_hashed(node, digest, node.now.since(began_at)),
            Checked::Encoding(result) => {
                self.encoding_error = result.err().map(|invalid| Error::encoding("the state", invalid));
            }
            Checked::Written => return false,
        }
        true
    }

    /// Forgets what was known about a state that has been replaced.
    pub(super) fn on_replaced(&mut self) {
        self.checks.cancel();
        self.encoding_error = None;
        self.checked_at = None;
        self.size = StateSize::default();
    }

    /// Drops all work for a machine that has stopped.
    pub(super) fn on_log_stopped(&mut self, error: &Error, timeout: Duration) {
        self.checks.cancel();
        let checks = std::mem::take(&mut self.checks);
        let stopped =
            std::mem::replace(self, Self { checks, ..Self::new(timeout, self.max_kept_bytes.is_none()) });

        let begun = stopped.begun.into_iter().map(|(purpose, _)| purpose);
        for purpose in begun.chain(stopped.wanted) {
            purpose.fail(error.clone());
        }
    }

    /// Proposes the turns and the comparisons that are due.
    pub(super) fn propose(&mut self, node: NodeView<'_>, machine: &mut Cluster<CommandLog>) {
        if node.now < self.step_at && !self.turn.is_active() && !node.applier.backlog.is_in_long_pause() {
            return;
        }
        self.step_at = node.now.after(STEP_INTERVAL);

        let needs_turn =
            self.wanted.iter().any(|purpose| !is_deferred(node, purpose) && self.needs_turn(node, purpose));
        self.turn.advance(node, needs_turn.then_some(self.cost), machine);
        self.step_at = self.turn.deadline(node.now).map_or(self.step_at, |at| at.min(self.step_at));

        if !self.is_hashing(node) {
            let snapshot_at = self.unconfirmed.as_ref().map(|snapshot| snapshot.compare_at);
            self.comparisons.propose_if_due(node, snapshot_at, self.turn.is_any_busy(), machine);
        }
    }

    /// Begins the copies that may begin, and ends the wait of a snapshot. The machine's outputs have to be
    /// drained, so that the applier has all entries of the head of a backup.
    pub(super) fn advance(&mut self, node: NodeView<'_>, machine: &Cluster<CommandLog>) {
        let is_hashing = self.is_hashing(node);
        if let Some(snapshot) = &mut self.unconfirmed
            && let Some(outcome) = snapshot.outcome(node, is_hashing, machine)
        {
            match (outcome, snapshot.copy.take()) {
                (Ok(()), Some((body, index))) => {
                    self.confirms_from = index;
                    self.snapshot_command = node.log.last_command;
                    self.end_snapshot(Ok(body));
                }
                (Ok(()), None) => self.repeat_snapshot(node.now, true),
                (Err(error), _) => self.end_snapshot(Err(error)),
            }
        }

        let mut permit = self.turn.permit.take();
        for mut purpose in std::mem::take(&mut self.wanted) {
            if let Purpose::Snapshot { progressed_at, .. } = &mut purpose
                && (node.applier.backlog.due_since().is_some() || node.applier.gate.awaits_peers())
            {
                *progressed_at = node.now;
            }

            let needs_turn = self.needs_turn(node, &purpose);
            if is_deferred(node, &purpose) || needs_turn && permit.is_none() {
                self.wanted.push_back(purpose);
            } else {
                self.begin(node, purpose, permit.take_if(|_| needs_turn), machine);
            }
        }

        let snapshot_at = self.unconfirmed.as_ref().map(|snapshot| snapshot.compare_at);
        if let Some(at) = self.comparisons.awaited_at(node, snapshot_at).filter(|_| !is_hashing) {
            self.step_at = self.step_at.min(at);
        }
        self.outputs.extend(self.checks.poll(node.now).map(Output::Order));
    }

    fn begin(
        &mut self,
        node: NodeView<'_>,
        purpose: Purpose,
        permit: Option<Permit>,
        machine: &Cluster<CommandLog>,
    ) {
        match purpose {
            Purpose::Snapshot { extent, has_expired, .. } => {
                let is_awaited = machine.machine().is_some_and(CommandLog::owes_snapshot);
                if is_awaited {
                    self.comparisons.rests_until = node.now;
                }
                if has_expired
                    || node.applier.backlog.is_state_durable
                    || self.cost == SnapshotCost::LongPause
                {
                    return self.copy(extent, purpose, permit);
                }

                let delay =
                    confirmation::delay(node, self.is_snapshot_idle(node) && !is_awaited, permit.is_some());
                let compare_at = node.now.after(delay).max(self.comparisons.rests_until);
                self.unconfirmed = Some(Unconfirmed::new(compare_at, None, permit));
            }
            Purpose::Backup(mut backup) => match backup.begin(node, machine) {
                Ok(()) => self.copy(Extent::State, Purpose::Backup(backup), permit),
                Err(error) => Purpose::Backup(backup).fail(error),
            },
            Purpose::Check => self.copy(Extent::Check, purpose, permit),
        }
    }

    /// Asks for a copy apart from a comparison. The job refuses a state that has become costly meanwhile.
    fn copy(&mut self, extent: Extent, purpose: Purpose, permit: Option<Permit>) {
        let cost = Some(self.cost).filter(|cost| *cost != SnapshotCost::Low && extent != Extent::NoState);
        self.outputs.push_back(Output::Task(Task::Copy { extent, cost }));
        self.begun.push_back((purpose, permit));
    }

    /// Asks for a copy of its own for a snapshot that no comparison has given one.
    fn repeat_snapshot(&mut self, now: Instant, has_expired: bool) {
        self.unconfirmed = None;
        self.wanted.push_front(Purpose::Snapshot {
            extent: Extent::State,
            has_expired,
            progressed_at: Instant::default(),
        });
        self.step_at = now;
    }

    fn end_snapshot(&mut self, body: io::Result<Body>) {
        self.unconfirmed = None;
        self.outputs.push_back(Output::Order(Order::Body(body)));
    }

    pub(super) fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(super) fn deadline(&self, node: NodeView<'_>) -> Option<Instant> {
        (self.has_work() || self.turn.is_active() || node.applier.gate.awaits_peers()).then_some(self.step_at)
    }

    fn has_work(&self) -> bool {
        !self.wanted.is_empty() || !self.begun.is_empty() || self.unconfirmed.is_some()
    }

    /// Returns true while a comparison waits for this node's digest, or a pause delays the next one.
    fn is_hashing(&self, node: NodeView<'_>) -> bool {
        node.applier.backlog.has_comparison()
            || node.applier.backlog.paused_since().is_some()
            || self.checks.is_hashing()
    }

    fn is_snapshot_idle(&self, node: NodeView<'_>) -> bool {
        self.snapshot_command == node.log.last_command
    }

    fn needs_turn(&self, node: NodeView<'_>, purpose: &Purpose) -> bool {
        match (purpose, self.cost) {
            (Purpose::Snapshot { extent: Extent::NoState, .. }, _) | (_, SnapshotCost::Low) => false,
            // The entries of a turn could make the next snapshot due.
            (Purpose::Snapshot { .. }, SnapshotCost::Background) => !self.is_snapshot_idle(node),
            (_, SnapshotCost::Background | SnapshotCost::LongPause) => true,
        }
    }

    /// Returns true if clients should use another node, because this one is in a long pause and that one is
    /// not.
    pub(super) fn sends_clients_away(&self, node: NodeView<'_>) -> bool {
        node.applier.backlog.is_in_long_pause()
            && node.health.has_serving_peer
            && (self.turn.is_held() || self.comparisons.spares_a_node)
    }

    /// The time since which another thread checks or hashes a copy.
    pub(super) fn checking_since(&self) -> Option<Instant> {
        self.checks.running_since()
    }

    /// Returns true if a snapshot needs a copy from the next comparison.
    pub(super) const fn needs_body(&self) -> bool {
        self.unconfirmed.is_some()
    }

    pub(super) const fn confirms_from(&self) -> Index {
        self.confirms_from
    }

    pub(super) const fn encoding_error(&self) -> Option<&Error> {
        self.encoding_error.as_ref()
    }

    pub(super) fn state_bytes(&self) -> Option<u64> {
        self.size.bytes()
    }
}

impl Purpose {
    /// Tells the caller of a backup that it gets none.
    fn fail(self, error: Error) {
        if let Self::Backup(backup) = self {
            backup.reply.answer(Err(error));
        }
    }
}

/// Runs `work`, and only then gives up the turn.
fn holding<T>(_permit: Option<Permit>, work: impl FnOnce() -> T) -> T {
    work()
}

/// Returns true if a snapshot has to wait for the check of the replay. It would replace the log from which a
/// corrected program gets the right state.
fn is_deferred(node: NodeView<'_>, purpose: &Purpose) -> bool {
    // The rest of the log may commit only after this snapshot has made space, or has reached a follower.
    let Purpose::Snapshot { progressed_at, .. } = purpose else { return false };
    node.applier.gate.hides_state() && node.now.since(*progressed_at) < node.health.timeout
}
