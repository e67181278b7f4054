//! The part of a node that runs a [`StateMachine`](super::StateMachine). It submits requests to the log,
//! turns the entries of the log into jobs, and notices an application that hangs.
//!
//! ```text
//!  handles ----------> admission --> log --> backlog --> worker
//!  clients --> calls ----^                      |
//!                                               +--> replies, events, snapshots, health
//! ```

mod admission;
mod calls;
mod checks;
mod clients;
mod comparisons;
mod health;
mod history;
mod lock_waits;
mod repair;
mod replay;
pub(super) mod request;
mod schemas;
mod snapshots;
mod state_size;
mod turns;

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate::cluster::{self, Cluster, DiskSpace, Fact};
use quorate::codec::Malformed;
use quorate::exactly_once::KeyLimits;
use quorate::exactly_once::sequencer::{Delivery, Entry};
use quorate::{
    ClusterId, CommandIndex, EntryMeta, Index, Instant, Machine, NodeId, Timestamp, WallTime, replicated,
};
use quorate_disk::Anchor;
use tracing::warn;

use super::applier::backlog::Backlog;
use super::applier::state_type::StateType;
use super::applier::worker::{Done, Handler, Job, Outcome, Purpose, Task, downcast};
use super::types::log::{self, CommandLog, last_committed_command};
use super::types::schema::NodeTypes;
use super::types::updates::Publisher;
use crate::backup::WriteEmptyState;
use crate::error::{Error, ErrorKind};
use crate::limits::Limits;
use crate::network::{ClientConnections, ConnectionId};
use crate::node::{Conditions, Event, Order, Service, StopReason, earliest};
use crate::start::directory::state_directory;
use crate::storage::StoredBody;
use admission::Admission;
use calls::ReplyBudget;
use checks::Checks;
use clients::Clients;
use comparisons::Comparisons;
use health::Health;
use history::History;
use lock_waits::LockWaits;
use repair::Difference;
use replay::{EarlierResults, Replaying, ResultWrites};
use request::Request;
use schemas::Recording;
use snapshots::Snapshots;
use state_size::StateSize;
use turns::Turns;

pub(super) use admission::MAX_WAITERS;

/// The latest possible time. Passing it as the current time expires all waits.
const END_OF_TIME: Instant = Instant::from_micros(u64::MAX);
/// The timeout is divided into this many periods. A node has at most as many commands in progress as its
/// application applies in one period.
const PERIODS_PER_TIMEOUT: u32 = 5;

/// The [`Service`] of a replica. It is the same type for all applications.
pub struct StateService {
    config: Config,
    phase: Phase,
    now: Instant,
    log: LogView,

    // Requests on their way into the log, and callers that wait for something else.
    admission: Admission,
    clients: Clients,
    lock_waits: LockWaits,
    history: History,

    // Work for the application.
    backlog: Backlog,
    orders: VecDeque<Order<Job>>,
    reply_budget: ReplyBudget,
    snapshots: Snapshots,
    turns: Turns,

    // Checks of the state and of the node.
    comparisons: Comparisons,
    checks: Checks,
    earlier_results: EarlierResults,
    difference: Option<Difference>,
    health: Health,
}

/// The settings of the service.
pub(super) struct Config {
    pub(super) state_type: StateType,
    pub(super) types: NodeTypes,
    /// The data directory.
    pub(super) directory: Anchor,
    pub(super) timeout: Duration,
    pub(super) clients: ClientAccess,
    /// See [`Limits::client_bytes`].
    pub(super) client_bytes: usize,
    pub(super) keys: KeyLimits,
    /// The queries that clients may send, by name.
    pub(super) queries: BTreeMap<&'static str, Handler>,
}

/// What clients outside the cluster may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientAccess {
    None,
    ReadOnly,
    /// Reads and locks, but no commands.
    Locks,
    Full,
}

/// The life cycle of the service. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Running,
    /// The service refuses new requests, and finishes those that the log has accepted.
    ShuttingDown,
    /// The last machine has stopped. The only work left is to close the state.
    Ended,
}

/// What the service knows about the log. A node that loses its data gets a new identity, and a new log.
#[derive(Default)]
struct LogView {
    /// The cluster and the node ID for which the state was opened.
    member: Option<(ClusterId, NodeId)>,
    /// The cluster of `member`. While `member` is `None`, the cluster to which the node has belonged last.
    cluster: Option<ClusterId>,
    leader: Option<NodeId>,
    /// An index up to which this node knows all commands to be committed.
    committed: CommandIndex,
    /// The last entry that the log has passed on to the application.
    delivered: EntryMeta,
    /// The log index of the last delivered entry that has a command.
    last_command: Index,
    /// The version that all members have agreed on.
    cluster_version: u8,
    recording: Recording,
    replaying: Replaying,
    result_writes: ResultWrites,
    /// See [`cluster::Status::awaits_list`].
    awaits_list: bool,
    /// The cluster time at which the application has work to do.
    state_deadline: Option<Timestamp>,
    /// The time of day at which the application has work to do.
    wall_deadline: Option<WallTime>,
    state_size: StateSize,
    /// Facts about the state, such as digests. The next step passes them to the machine.
    facts: Vec<Fact>,
    /// The node waits for a copy of the state.
    lacks_state: bool,
    /// The machine is stopping: it waits for its last disk write, and no longer times requests out.
    is_stopping: bool,
}

impl LogView {
    fn own_id(&self) -> NodeId {
        self.member.map(|(_, id)| id).unwrap_or_default()
    }
}

impl StateService {
    pub(super) fn new(config: Config, limits: &Limits, publisher: Publisher) -> Self {
        let period = config.timeout / PERIODS_PER_TIMEOUT;
        Self {
            phase: Phase::Running,
            now: Instant::default(),
            log: LogView::default(),
            admission: Admission::default(),
            clients: Clients::default(),
            lock_waits: LockWaits::default(),
            history: History::new(limits.event_bytes, config.state_type.release),
            backlog: Backlog::new(
                config.state_type,
                config.types.digest_scheme(),
                period,
                limits.backlog_bytes,
            )
            .within(config.directory.clone()),
            orders: VecDeque::new(),
            reply_budget: ReplyBudget::default(),
            snapshots: Snapshots::default(),
            turns: Turns::default(),
            comparisons: Comparisons::new(config.timeout),
            checks: Checks::default(),
            earlier_results: EarlierResults::read(config.directory.path()),
            difference: None,
            health: Health::new(publisher),
            config,
        }
    }

    /// Opens the state once the node has an identity.
    fn open_state(&mut self, machine: &Cluster<CommandLog>) {
        // The status of a machine that has stopped may still name its identity.
        let Some(log) = machine.machine().filter(|_| self.log.member.is_none()) else { return };
        let Some(member @ (cluster, _)) = machine.status().member else { return };

        if self.log.cluster.is_some_and(|previous| previous != cluster) {
            let error = Error::new(ErrorKind::Unavailable, "this node has joined another cluster");
            self.admission.fail_queued(&error);
        }
        self.log.cluster = Some(cluster);
        self.log.member = Some(member);

        self.comparisons.on_opened(self.now);
        let directory = state_directory(self.config.directory.path(), member);
        let replay = self.begin_replay(member, log, &machine.status().problems);
        self.backlog.add_task(self.now, Task::Open(directory, Box::new(replay)));
    }

    /// Handles an output of the log: an entry to apply, a loaded snapshot, or the end of a wait for a lock.
    fn on_delivery(&mut self, delivery: Delivery) {
        match delivery {
            Delivery::Entry(entry) => self.on_entry(entry),
            Delivery::Snapshot(last) => {
                self.log.delivered = last;
                self.comparisons.on_opened(self.now);
                // The snapshot may have skipped the grant of a lock, so all waiting holders have to ask
                // again.
                self.lock_waits.expire(END_OF_TIME);
                if let Some(body) = self.snapshots.loading.take() {
                    self.load_body(last.index, body);
                }
            }
            Delivery::WaitEnded(session, outcome) => self.lock_waits.on_ended(session, outcome),
            Delivery::Schemas(schemas) => self.on_schemas(*schemas),
            Delivery::Turn(request) => self.turns.on_request(self.now, request, self.log.own_id()),
        }
    }

    /// Queues an entry for the application, and updates the schedule of comparisons.
    fn on_entry(&mut self, mut entry: Entry) {
        if self.awaits_first_entry() {
            // Queued reads may have waited for this entry.
            self.admission.retry();
        }
        self.log.delivered = entry.last();
        self.log.state_size.on_entry(&entry);
        self.log.replaying.on_entry(&entry);

        if !entry.commands.is_empty() {
            self.log.last_command = entry.log_index;
            self.comparisons.on_command(self.now);
        } else if let Some(asked) = entry.comparison {
            let asked = self.turns.on_comparison(self.now, asked, self.log.own_id());
            entry.comparison = Some(self.comparisons.on_compared(self.now, asked, self.log.own_id()));
            self.snapshots.on_comparison(self.now);
        }
        self.backlog.add_entry(self.now, entry);
    }

    /// Publishes the applied index, the changes and the events of a finished job. This runs before any caller
    /// of the job is answered, so a caller that has its reply also sees these effects through the handles.
    fn publish_effects(&mut self, done: &mut Done, took: Duration) {
        let Done { worker, effects, .. } = done;
        let publisher = &self.health.publisher;
        if effects.commands > 0 {
            if self.difference.is_some() || self.log.replaying.is_unchecked() {
                publisher.on_skipped();
            } else {
                publisher.on_changes(|| worker.commands.changes());
            }
        }
        if effects.commands > 0 || effects.hashing.is_some() {
            self.log.result_writes.on_change();
        }
        publisher.on_applied(worker.applied());
        self.history.on_applied(worker.applied(), std::mem::take(&mut effects.events), effects.gap);

        self.log.state_deadline = worker.deadline;
        self.log.wall_deadline = worker.wall_deadline;
        if let Some(hashing) = effects.hashing.take() {
            self.on_hashing(hashing, took);
        }
        if let Some(check) = effects.encoding_check.take() {
            self.checks.add_encoding_check(check);
        }
        self.log.facts.extend(effects.digests.drain(..).map(Fact::Digest));
    }

    fn on_job_outcome(&mut self, outcome: Outcome) -> Result<(), StopReason> {
        match outcome {
            Outcome::Unchanged | Outcome::Postponed(_) | Outcome::Read(_) | Outcome::Shrunk(_) => {}
            Outcome::Replaced => self.on_state_replaced(),
            Outcome::Repaired => {
                self.set_difference(None);
                self.on_state_replaced();
            }
            Outcome::Lost => self.on_state_lost(),
            Outcome::Unreadable(error) if error.is_damaged() => {
                warn!(code = "Q401", "this node has lost data: {error}");
                self.log.facts.push(Fact::Damage);
            }
            Outcome::Unreadable(error) => return Err(StopReason::Storage(error)),
            Outcome::Copied(Purpose::Snapshot, body) => self.on_snapshot_body(body),
            Outcome::Copied(Purpose::Backup(backup), body) => backup.finish(body),
            Outcome::NeedsTurn(purpose, cost) => self.wait_for_turn(purpose, cost),
        }
        Ok(())
    }

    fn on_state_lost(&mut self) {
        self.log.lacks_state = true;
        self.log.facts.push(Fact::LostState);
    }

    fn on_state_replaced(&mut self) {
        self.log.lacks_state = false;
        self.checks.cancel();
        self.log.state_size = StateSize::default();
        self.health.is_report_due = true;
        self.health.publisher.on_skipped();
    }

    fn start_job(&mut self, time: Timestamp) {
        if let Some(job) = self.backlog.poll(self.now, time) {
            self.orders.push_back(Order::Run(job));
        }
    }

    /// Checks the invariants of the service. The check takes constant time, so release builds run it in each
    /// step too.
    fn assert_invariants(&self) {
        self.admission.assert_invariants();
        self.backlog.assert_invariants();

        if let Some((cluster, _)) = self.log.member {
            assert_eq!(self.log.cluster, Some(cluster), "the open state belongs to the cluster of the node");
        }
        if self.config.state_type.is_durable {
            assert!(!self.snapshots.is_held(), "only the snapshot of a state in memory waits");
        }
        if self.phase == Phase::Ended {
            assert!(!self.admission.has_pending(), "a node that has ended has answered its callers");
        }
    }
}

impl Service for StateService {
    type Machine = CommandLog;
    type Request = Request;
    type Job = Job;

    const HAS_STATE: bool = true;
    const WRITE_EMPTY_STATE: Option<WriteEmptyState> = Some(log::write_empty_state);

    fn on_request(&mut self, now: Instant, request: Request, machine: &mut Cluster<CommandLog>) {
        self.now = now;
        self.open_state(machine);
        self.accept(request);
    }

    fn refuse(request: Request, reason: &StopReason) {
        request.fail(reason.clone().into());
    }

    fn serves_clients(&self) -> bool {
        self.config.clients != ClientAccess::None
    }

    fn on_client(&mut self, now: Instant, client: ConnectionId, message: &[u8]) -> Result<(), Malformed> {
        self.now = now;
        self.read_from_client(client, message)
    }

    fn write_to_clients(&mut self, mut connections: ClientConnections<'_>) {
        if self.serves_clients() {
            self.flush_clients(&mut connections);
        }
    }

    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<CommandLog>) {
        self.now = now;
        self.admission.on_step();
        self.open_state(machine);

        for fact in self.log.facts.drain(..) {
            let _ = machine.request(now, cluster::Request::Fact(fact));
        }
        self.follow_verdict(machine);
        self.release_snapshot(machine);
        self.log.cluster_version = machine.status().version;
        self.log.awaits_list = machine.status().awaits_list;
        // Facts are never refused.
        let _ = machine.request(now, cluster::Request::Fact(Fact::Deadline(self.log.state_deadline)));
        let _ = machine.request(now, cluster::Request::Fact(Fact::WallDeadline(self.log.wall_deadline)));

        if now >= self.health.check_at {
            self.check_progress(machine);
        }
        self.take_turn(machine);
        self.record_schemas(machine);
        self.submit_queued(machine);
    }

    fn on_event(&mut self, event: Event<'_, CommandLog>) {
        if matches!(event, cluster::Event::Status(_)) {
            self.health.is_report_due = true;
        }

        let cluster::Event::Machine(event) = event else { return };
        #[deny(clippy::wildcard_enum_match_arm)]
        match event {
            replicated::Event::Notification(delivery) => self.on_delivery(delivery),
            replicated::Event::RequestCompleted { ticket, outcome } => self.on_outcome(ticket, outcome),
            replicated::Event::Emitted { .. }
            | replicated::Event::SnapshotLoaded { .. }
            | replicated::Event::SnapshotRefused(_)
            | replicated::Event::Status(_)
            | replicated::Event::Removed
            | replicated::Event::CatchUpAbandoned(_) => {}
            _ => {}
        }
    }

    fn check(&self) -> Result<(), StopReason> {
        match &self.log.recording.mismatch {
            Some(error) => Err(StopReason::Application(error.clone())),
            None => Ok(()),
        }
    }

    fn after_poll(&mut self, machine: &Cluster<CommandLog>, conditions: Conditions<'_>) {
        self.history.end_step();

        let raft = machine.machine().map(CommandLog::status);
        let leader = raft.and_then(|raft| raft.leader);
        let has_new_leader = leader != self.log.leader;
        self.log.leader = leader;
        self.log.committed = machine.machine().map(last_committed_command).unwrap_or_default();
        self.log.is_stopping = machine.is_stopping();
        self.continue_replay(machine);

        self.health.publisher.on_progress(raft, self.log.delivered.index, self.backlog.unapplied_commands());
        if self.health.is_report_due || has_new_leader {
            self.update_report(machine.status(), conditions);
        }
        self.note_waits(machine, conditions);

        self.snapshots.loading = None;
        self.begin_backups(machine);
        if let Some(file) = self.log.result_writes.poll(self.now) {
            self.checks.add_write(file);
        }
        self.orders.extend(self.checks.poll(self.now));
        self.start_job(machine.machine().map(CommandLog::time).unwrap_or_default());
        self.assert_invariants();
    }

    fn poll(&mut self) -> Option<Order<Job>> {
        if self.phase == Phase::Ended {
            self.start_job(Timestamp::default());
        }
        self.orders.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        let needs_check = self.backlog.due_since().is_some()
            || self.health.is_stalled
            || self.log.is_stopping
            || self.turns.is_active();
        earliest([
            self.admission.deadline(self.config.timeout),
            needs_check.then_some(self.health.check_at),
            self.backlog.deadline(),
            self.log.result_writes.deadline(),
            self.clients.deadline(),
        ])
    }

    fn on_done(&mut self, now: Instant, mut done: Done) -> Result<(), StopReason> {
        self.now = now;
        self.reply_budget.reset();
        self.clients.on_job_done();
        self.health.set_defect(done.worker.defect());

        if !self.backlog.running_job().is_cancelled()
            && done.outcome.is_ok()
            && let Err(mismatch) = self.check_tables(&done.worker.tables)
        {
            done.outcome = Err(mismatch);
        }

        let job = self.backlog.running_job();
        if job.is_cancelled() {
            // The job ran for a machine that has stopped. Its digests and its damage concern the old state,
            // and could make the next machine discard a healthy state.
            done.effects.digests.clear();
            done.effects.hashing = None;
            done.effects.encoding_check = None;
            done.effects.damage = None;
        }
        if job.signals.pause.has_begun() {
            self.health.pauses.add(job.began_at..now);
        }
        let took = now.since(job.began_at);
        if self.log.replaying.is_unchecked() && !job.is_cancelled() && done.outcome.is_ok() {
            self.log.replaying.on_job_done(&done.worker, &done.effects);
            self.on_replay_advanced();
        }
        let is_damaged = done.effects.damage.is_some();
        self.publish_effects(&mut done, took);
        let outcome = self.backlog.on_done(now, done);
        if let Ok(Outcome::Shrunk(bytes)) = outcome {
            self.log.state_size.on_measured(now, took, bytes);
        }

        // A node whose state is damaged asks for a copy.
        if is_damaged && !self.log.lacks_state {
            self.on_state_lost();
        }
        self.on_job_outcome(outcome.map_err(StopReason::Application)?)
    }

    fn on_checked(&mut self, now: Instant, result: Box<dyn Any + Send>) {
        self.now = now;
        self.finish_check(downcast(result));
    }

    fn has_capacity(&self) -> bool {
        self.backlog.has_capacity()
    }

    fn copy_body(&mut self, needs_state: bool) {
        if !self.log.replaying.defers_snapshot(self.now, needs_state) {
            self.copy_for_snapshot(needs_state, None);
        }
    }

    fn on_body(&mut self, body: StoredBody) {
        self.snapshots.loading = Some(body);
    }

    fn check_loaded(&self, machine: &Cluster<CommandLog>) -> Result<(), StopReason> {
        let Some(log) = machine.machine() else { return Ok(()) };
        self.check_types(log.application().schemas()).map_err(StopReason::Application)
    }

    /// Reserves no disk space for a copy of the state if this node is the leader and its state is on disk.
    ///
    /// The leader may have a large snapshot because it has copied the state for another node. Its next
    /// snapshots omit the state, so they need no space for it. A follower still needs the space to restore a
    /// copy.
    fn on_disk_space(&mut self, _: &Cluster<CommandLog>, space: &mut DiskSpace) {
        if self.config.state_type.is_durable && self.health.is_leader() {
            space.largest_state_bytes = 0;
        }
    }

    fn on_light_load(&mut self, now: Instant, space: &DiskSpace) {
        self.shrink_state_if_due(now, space);
    }

    fn state_bytes(&self) -> Option<u64> {
        self.log.state_size.bytes()
    }

    fn on_shutdown(&mut self) {
        self.phase = self.phase.max(Phase::ShuttingDown);
        self.admission.fail_queued(&StopReason::Shutdown.into());
        // Watchers learn how far they are while their connections are still open.
        self.history.expire(END_OF_TIME, None);
    }

    fn on_stop(&mut self, reason: &StopReason, is_final: bool) {
        let error = Error::from(reason.clone());
        self.set_difference(None);

        self.admission.fail_pending(&error);
        self.lock_waits.expire(END_OF_TIME);
        self.history.expire(END_OF_TIME, None);
        self.backlog.fail_waiters(END_OF_TIME, &|| error.clone());
        self.snapshots.abandon(&error);
        self.turns.abandon(&error);
        self.checks.cancel();

        self.backlog.close(self.now);
        self.orders.retain(|order| matches!(order, Order::Run(_) | Order::Check(_)));
        self.log = LogView {
            cluster: self.log.cluster,
            committed: self.log.committed,
            cluster_version: self.log.cluster_version,
            ..LogView::default()
        };
        self.health.on_log_stopped();

        // Queued requests have had no effect, so they can wait for the next machine, if there is one.
        if is_final {
            self.phase = Phase::Ended;
            self.admission.fail_queued(&error);
        }
        self.assert_invariants();
    }

    fn is_idle(&self) -> bool {
        let is_closing = self.phase == Phase::Ended && self.backlog.due_since().is_some();
        let has_answers = self.phase != Phase::Ended && self.clients.has_answers();
        !self.admission.has_pending() && self.backlog.waiters() == 0 && !is_closing && !has_answers
    }
}
