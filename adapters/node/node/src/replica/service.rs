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
mod history;
mod lock_waits;
pub(super) mod request;
mod snapshots;
mod state_size;
mod turns;

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::health::Health;
use quorate::cluster::{self, Cluster, DiskSpace, Fact};
use quorate::codec::Malformed;
use quorate::exactly_once::KeyLimits;
use quorate::exactly_once::sequencer::{Delivery, Entry};
use quorate::{Instant, Machine, Timestamp, replicated};
use quorate_disk::Anchor;
use tracing::warn;

use super::applier::Applier;
use super::applier::state_type::StateType;
use super::applier::worker::{Done, Handler, Job, Outcome, Purpose, downcast};
use super::health::{NodeView, Phase};
use super::types::END_OF_TIME;
use super::types::cluster::LogView;
use super::types::log::{self, CommandLog, last_committed_command};
use super::types::schema::NodeTypes;
use super::types::updates::Publisher;
use crate::backup::WriteEmptyState;
use crate::error::{Error, ErrorKind};
use crate::limits::Limits;
use crate::network::{ClientConnections, ConnectionId};
use crate::node::{Conditions, Event, Order, Service, StopReason, earliest};
use crate::storage::StoredBody;
use admission::Admission;
use calls::ReplyBudget;
use checks::Checks;
use clients::Clients;
use comparisons::Comparisons;
use history::History;
use lock_waits::LockWaits;
use request::Request;
use snapshots::Snapshots;
use state_size::StateSize;
use turns::Turns;

pub(super) use admission::MAX_WAITERS;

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
    applier: Applier,
    /// Facts about the state, such as digests. The next step passes them to the machine.
    facts: Vec<Fact>,
    state_size: StateSize,
    orders: VecDeque<Order<Job>>,
    reply_budget: ReplyBudget,
    snapshots: Snapshots,
    turns: Turns,

    // Checks of the state and of the node.
    comparisons: Comparisons,
    checks: Checks,
    health: Health,
}

/// The settings of the service.
pub(super) struct Config {
    pub(super) state_type: StateType,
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

impl StateService {
    pub(super) fn new(
        config: Config,
        types: NodeTypes,
        directory: Anchor,
        limits: &Limits,
        publisher: Publisher,
    ) -> Self {
        Self {
            phase: Phase::Running,
            now: Instant::default(),
            log: LogView::default(),
            admission: Admission::default(),
            clients: Clients::default(),
            lock_waits: LockWaits::default(),
            history: History::new(limits.event_bytes, config.state_type.release),
            applier: Applier::new(config.state_type, types, directory, config.timeout, limits.backlog_bytes),
            facts: Vec::new(),
            state_size: StateSize::default(),
            orders: VecDeque::new(),
            reply_budget: ReplyBudget::default(),
            snapshots: Snapshots::default(),
            turns: Turns::default(),
            comparisons: Comparisons::new(config.timeout),
            checks: Checks::default(),
            health: Health::new(publisher, config.timeout),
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
        self.applier.open(self.now, member, log, &machine.status().problems);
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
                self.applier.on_snapshot(self.now, last.index);
            }
            Delivery::WaitEnded(session, outcome) => self.lock_waits.on_ended(session, outcome),
            Delivery::Schemas(schemas) => {
                self.applier.recording.on_schemas(*schemas);
                self.on_readiness_changed();
            }
            Delivery::Turn(request) => self.turns.on_request(self.now, request, self.log.own_id()),
        }
    }

    /// Queues an entry for the application, and updates the schedule of comparisons.
    fn on_entry(&mut self, mut entry: Entry) {
        if self.log.awaits_first_entry() {
            // Queued reads may have waited for this entry.
            self.admission.retry();
        }
        self.log.delivered = entry.last();
        self.state_size.on_entry(&entry);

        if !entry.commands.is_empty() {
            self.log.last_command = entry.log_index;
            self.comparisons.on_command(self.now);
        } else if let Some(asked) = entry.comparison {
            let asked = self.turns.on_comparison(self.now, asked, self.log.own_id());
            entry.comparison = Some(self.comparisons.on_compared(self.now, asked, self.log.own_id()));
            self.snapshots.on_comparison(self.now);
        }
        self.applier.on_entry(self.now, entry);
    }

    /// Publishes the applied index, the changes and the events of a finished job. This runs before any caller
    /// of the job is answered, so a caller that has its reply also sees these effects through the handles.
    fn publish_effects(&mut self, done: &mut Done, took: Duration) {
        let Done { worker, effects, .. } = done;
        let publisher = &self.health.publisher;
        if effects.commands > 0 {
            if !self.applier.is_trusted() {
                publisher.on_skipped();
            } else {
                publisher.on_changes(|| worker.commands.changes());
            }
        }
        publisher.on_applied(worker.applied());
        self.history.on_applied(worker.applied(), std::mem::take(&mut effects.events), effects.gap);

        if let Some(hashing) = effects.hashing.take() {
            self.on_hashing(hashing, took);
        }
        if let Some(check) = effects.encoding_check.take() {
            self.checks.add_encoding_check(check);
        }
        self.facts.extend(effects.digests.drain(..).map(Fact::Digest));
    }

    fn on_job_outcome(&mut self, outcome: Outcome) -> Result<(), StopReason> {
        match outcome {
            Outcome::Unchanged | Outcome::Postponed(_) | Outcome::Read(_) | Outcome::Shrunk(_) => {}
            Outcome::Replaced | Outcome::Repaired => {
                self.checks.cancel();
                self.state_size = StateSize::default();
                self.health.publisher.on_skipped();
                self.on_readiness_changed();
            }
            Outcome::Lost => self.facts.push(Fact::LostState),
            Outcome::Unreadable(error) if error.is_damaged() => {
                warn!(code = "Q401", "this node has lost data: {error}");
                self.facts.push(Fact::Damage);
            }
            Outcome::Unreadable(error) => return Err(StopReason::Storage(error)),
            Outcome::Copied(Purpose::Snapshot, body) => self.on_snapshot_body(body),
            Outcome::Copied(Purpose::Backup(backup), body) => backup.finish(body),
            Outcome::NeedsTurn(purpose, cost) => self.wait_for_turn(purpose, cost),
        }
        Ok(())
    }

    /// Reports the node's readiness and submits its requests, in case an obstacle has just gone.
    const fn on_readiness_changed(&mut self) {
        self.health.is_report_due = true;
        self.admission.retry();
    }

    fn on_difference_changed(&mut self) {
        self.admission.retry();
        if self.applier.difference().is_some() {
            self.expire_watches(END_OF_TIME);
        }
        if self.applier.is_disputed() {
            // Only a new comparison can end the dispute, so schedule one as after a start.
            self.comparisons.on_opened(self.now);
        }
    }

    /// Proposes this node's schemas, if the log lacks them. After that, a leader proposes those of its
    /// tables.
    fn record_schemas(&mut self, machine: &mut Cluster<CommandLog>) {
        if self.applier.gate.is_unchecked() || !self.view().applies_log() {
            return;
        }

        if self.applier.recording.is_behind(&self.log) {
            // A node that is behind may yet find its schemas in the log.
            if (machine.status().can_serve() || self.admission.has_queued_commands())
                && let Err(error) = self.applier.recording.record_build(self.now, &self.log, machine)
            {
                self.admission.fail_queued_commands(&error);
            }
        } else if self.log.is_leader() && self.applier.is_trusted() {
            // A node that has replayed its log may have written its tables with wrong types, and its record
            // would stop all others.
            self.applier.recording.record_tables(self.now, machine);
        }
    }

    /// Times out the waits for locks, the watches, and the callers that wait for the application.
    fn fail_late_requests(&mut self) {
        // Requests time out although the last write of their machine hangs.
        if self.log.is_stopping {
            for ticket in self.admission.late_tickets(self.now, self.config.timeout) {
                self.on_outcome(ticket, replicated::Outcome::Failed(replicated::Failure::TimedOut));
            }
        }
        self.lock_waits.expire(self.now);
        self.expire_watches(self.now);

        // A caller gets one timeout for the log, and another one for the application.
        let limit = self.config.timeout.saturating_mul(2);
        let limit_micros = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
        if let Some(cutoff) = self.now.as_micros().checked_sub(limit_micros) {
            let report = &self.health.report;
            self.applier.backlog.fail_waiters(Instant::from_micros(cutoff), &|| report.unavailable(limit));
        }
    }

    /// Answers the watchers whose wait ends by the time `due`. They get an error if this node cannot serve.
    fn expire_watches(&mut self, due: Instant) {
        let error = (!self.view().can_serve()).then(|| self.view().obstacle());
        self.history.expire(due, error.as_ref());
    }

    const fn view(&self) -> NodeView<'_> {
        NodeView {
            now: self.now,
            phase: self.phase,
            log: &self.log,
            applier: &self.applier,
            health: &self.health,
        }
    }

    fn start_job(&mut self, time: Timestamp) {
        if let Some(job) = self.applier.backlog.poll(self.now, time) {
            self.orders.push_back(Order::Run(job));
        }
    }

    /// Checks the invariants of the service. The check takes constant time, so release builds run it in each
    /// step too.
    fn assert_invariants(&self) {
        self.admission.assert_invariants();
        self.applier.backlog.assert_invariants();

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

        // Facts are never refused.
        for fact in self.facts.drain(..).chain(self.applier.deadlines()) {
            let _ = machine.request(now, cluster::Request::Fact(fact));
        }
        if self.applier.follow(machine) {
            self.on_difference_changed();
        }
        self.release_snapshot(machine);
        self.log.cluster_version = machine.status().version;
        self.log.awaits_list = machine.status().awaits_list;

        if now >= self.health.check_at {
            self.health.check(now, &self.log, &self.applier, self.checks.running_since(), machine);
            self.propose_due_comparisons(machine);
            self.fail_late_requests();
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
            replicated::Event::RequestCompleted { ticket, outcome } => {
                if self.applier.recording.on_outcome(ticket) {
                    self.admission.retry();
                }
                self.on_outcome(ticket, outcome);
            }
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
        match &self.applier.recording.mismatch {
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

        let was_unchecked = self.applier.gate.is_unchecked();
        self.applier.end_step(self.now, self.config.timeout, machine);
        self.history.set_held(self.applier.gate.hides_state());
        if was_unchecked && !self.applier.gate.is_unchecked() {
            self.on_readiness_changed();
        }
        let has_work = self.applier.backlog.due_since().is_some();
        if let Some(needs_state) = self.applier.gate.poll_snapshot(self.now, has_work, self.config.timeout) {
            self.copy_for_snapshot(needs_state, None);
        }

        self.health.publisher.on_progress(
            raft,
            self.log.delivered.index,
            self.applier.backlog.unapplied_commands(),
        );
        if self.health.is_report_due || has_new_leader {
            self.health.on_status(&self.log, machine.status());
            let report =
                self.view().report(machine.status(), conditions, self.checks.encoding_error.as_ref());
            if self.health.publish(report) {
                self.admission.retry();
            }
        }
        self.health.note_waits(self.now, &self.applier, machine, conditions);

        self.begin_backups(machine);
        if let Some(file) = self.applier.result_writes.poll(self.now) {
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
        let needs_check = self.applier.backlog.due_since().is_some()
            || self.health.is_stalled
            || self.log.is_stopping
            || self.turns.is_active();
        earliest([
            self.admission.deadline(self.config.timeout),
            needs_check.then_some(self.health.check_at),
            self.applier.backlog.deadline(),
            self.applier.result_writes.deadline(),
            self.clients.deadline(),
        ])
    }

    fn on_done(&mut self, now: Instant, mut done: Done) -> Result<(), StopReason> {
        self.now = now;
        self.reply_budget.reset();
        self.clients.on_job_done();
        self.health.set_defect(done.worker.defect());

        let job = self.applier.backlog.running_job();
        let took = now.since(job.began_at);
        if job.signals.pause.has_begun() {
            self.health.pauses.add(job.began_at..now);
        }
        if self.applier.gate.is_unchecked() {
            self.on_readiness_changed();
        }

        self.applier.check(&mut done);
        // A node whose state is damaged asks for a copy.
        if done.effects.damage.is_some() && !self.applier.lacks_state() {
            self.facts.push(Fact::LostState);
        }
        self.publish_effects(&mut done, took);
        let outcome = self.applier.on_done(now, done);
        if let Ok(Outcome::Shrunk(bytes)) = outcome {
            self.state_size.on_measured(now, took, bytes);
        }

        self.on_job_outcome(outcome.map_err(StopReason::Application)?)
    }

    fn on_checked(&mut self, now: Instant, result: Box<dyn Any + Send>) {
        self.now = now;
        self.finish_check(downcast(result));
    }

    fn has_capacity(&self) -> bool {
        self.applier.backlog.has_capacity()
    }

    fn copy_body(&mut self, needs_state: bool) {
        if !self.applier.gate.defers_snapshot(self.now, needs_state) {
            self.copy_for_snapshot(needs_state, None);
        }
    }

    fn on_body(&mut self, body: StoredBody) {
        self.applier.on_body(body);
    }

    fn check_loaded(&self, machine: &Cluster<CommandLog>) -> Result<(), StopReason> {
        let Some(log) = machine.machine() else { return Ok(()) };
        self.applier.recording.check_types(log.application().schemas()).map_err(StopReason::Application)
    }

    /// Reserves no disk space for a copy of the state if this node is the leader and its state is on disk.
    ///
    /// The leader may have a large snapshot because it has copied the state for another node. Its next
    /// snapshots omit the state, so they need no space for it. A follower still needs the space to restore a
    /// copy.
    fn on_disk_space(&mut self, _: &Cluster<CommandLog>, space: &mut DiskSpace) {
        if self.config.state_type.is_durable && self.log.is_leader() {
            space.largest_state_bytes = 0;
        }
    }

    fn on_light_load(&mut self, now: Instant, space: &DiskSpace) {
        self.shrink_state_if_due(now, space);
    }

    fn state_bytes(&self) -> Option<u64> {
        self.state_size.bytes()
    }

    fn on_shutdown(&mut self) {
        self.phase = self.phase.max(Phase::ShuttingDown);
        self.admission.fail_queued(&StopReason::Shutdown.into());
        // Watchers learn how far they are while their connections are still open.
        self.history.expire(END_OF_TIME, None);
    }

    fn on_stop(&mut self, reason: &StopReason, is_final: bool) {
        let error = Error::from(reason.clone());
        self.admission.fail_pending(&error);
        self.lock_waits.expire(END_OF_TIME);
        self.history.expire(END_OF_TIME, None);
        self.applier.close(self.now, &error);
        self.snapshots.abandon(&error);
        self.turns.abandon(&error);
        self.checks.cancel();

        self.facts.clear();
        self.state_size = StateSize::default();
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
        let is_closing = self.phase == Phase::Ended && self.applier.backlog.due_since().is_some();
        let has_answers = self.phase != Phase::Ended && self.clients.has_answers();
        !self.admission.has_pending() && self.applier.backlog.waiters() == 0 && !is_closing && !has_answers
    }
}
