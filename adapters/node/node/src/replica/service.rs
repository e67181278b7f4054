//! The part of a node that runs a [`StateMachine`](super::StateMachine). It submits requests to the log,
//! turns the entries of the log into jobs, and notices an application that hangs.
//!
//! ```text
//!  handles ----------> admission --> log --> backlog --> worker
//!  clients --> calls ----^                      |
//!                                               +--> replies, events, snapshots, health
//! ```

mod checks;
mod comparisons;
mod snapshots;
mod state_size;
mod turns;

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::requests::request::Request;
use quorate::cluster::{self, Cluster, DiskSpace, Fact};
use quorate::codec::Malformed;
use quorate::exactly_once::sequencer::{Delivery, Entry};
use quorate::{Instant, Machine, Timestamp, replicated};
use quorate_disk::Anchor;
use tracing::warn;

use super::applier::Applier;
use super::applier::state_type::StateType;
use super::applier::worker::{Done, Handler, Job, Outcome, Purpose, downcast};
use super::health::{Health, NodeView, Phase};
use super::requests::{ClientAccess, Output, Requests};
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
use checks::Checks;
use comparisons::Comparisons;
use snapshots::Snapshots;
use state_size::StateSize;
use turns::Turns;

/// The [`Service`] of a replica. It is the same type for all applications.
pub struct StateService {
    config: Config,
    phase: Phase,
    now: Instant,
    log: LogView,

    requests: Requests,

    // Work for the application.
    applier: Applier,
    /// Facts about the state, such as digests. The next step passes them to the machine.
    facts: Vec<Fact>,
    state_size: StateSize,
    orders: VecDeque<Order<Job>>,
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
    /// The queries that clients may send, by name.
    pub(super) queries: BTreeMap<&'static str, Handler>,
}

impl StateService {
    pub(super) fn new(
        mut config: Config,
        types: NodeTypes,
        directory: Anchor,
        limits: &Limits,
        publisher: Publisher,
    ) -> Self {
        Self {
            phase: Phase::Running,
            now: Instant::default(),
            log: LogView::default(),
            requests: Requests::new(
                config.state_type,
                config.clients,
                std::mem::take(&mut config.queries),
                limits,
            ),
            applier: Applier::new(config.state_type, types, directory, config.timeout, limits.backlog_bytes),
            facts: Vec::new(),
            state_size: StateSize::default(),
            orders: VecDeque::new(),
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
            self.requests.fail_queued(&error);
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
                self.requests.on_snapshot_loaded();
                self.applier.on_snapshot(self.now, last.index);
            }
            Delivery::WaitEnded(session, outcome) => self.requests.on_wait_ended(session, outcome),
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
            self.requests.retry();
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
        self.requests.on_applied(worker.applied(), std::mem::take(&mut effects.events), effects.gap);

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
        self.requests.retry();
    }

    fn on_difference_changed(&mut self) {
        self.requests.retry();
        if self.applier.difference().is_some() {
            let (node, requests) = self.requests();
            requests.expire_watches(node, END_OF_TIME);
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
            if (machine.status().can_serve() || self.requests.has_queued_commands())
                && let Err(error) = self.applier.recording.record_build(self.now, &self.log, machine)
            {
                self.requests.fail_queued_commands(&error);
            }
        } else if self.log.is_leader() && self.applier.is_trusted() {
            // A node that has replayed its log may have written its tables with wrong types, and its record
            // would stop all others.
            self.applier.recording.record_tables(self.now, machine);
        }
    }

    /// Times out the waits for locks, the watches, and the callers that wait for the application.
    fn fail_late_requests(&mut self) {
        let (node, requests) = self.requests();
        requests.expire(node);

        // A caller gets one timeout for the log, and another one for the application.
        let limit = self.config.timeout.saturating_mul(2);
        let limit_micros = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
        if let Some(cutoff) = self.now.as_micros().checked_sub(limit_micros) {
            let report = &self.health.report;
            self.applier.backlog.fail_waiters(Instant::from_micros(cutoff), &|| report.unavailable(limit));
        }
    }

    /// Passes the callers that have left the requests to the part for which they wait now.
    fn pass_callers_on(&mut self) {
        while let Some(output) = self.requests.poll() {
            match output {
                Output::Command(index, waiter) => self.applier.backlog.add_command(index, waiter),
                Output::Read(read, waiter) => self.applier.backlog.add_read(read, waiter),
                Output::Backup(reply) => self.snapshots.backups.push((reply, None)),
            }
        }
    }

    const fn requests(&mut self) -> (NodeView<'_>, &mut Requests) {
        let Self { now, phase, log, applier, health, requests, .. } = self;
        (NodeView { now: *now, phase: *phase, log, applier, health }, requests)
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
        self.requests.assert_invariants();
        self.applier.backlog.assert_invariants();

        if let Some((cluster, _)) = self.log.member {
            assert_eq!(self.log.cluster, Some(cluster), "the open state belongs to the cluster of the node");
        }
        if self.config.state_type.is_durable {
            assert!(!self.snapshots.is_held(), "only the snapshot of a state in memory waits");
        }
        if self.phase == Phase::Ended {
            assert!(!self.requests.has_pending(), "a node that has ended has answered its callers");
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
        let (node, requests) = self.requests();
        requests.on_request(node, request);
        self.pass_callers_on();
    }

    fn refuse(request: Request, reason: &StopReason) {
        request.fail(reason.clone().into());
    }

    fn serves_clients(&self) -> bool {
        self.requests.serves_clients()
    }

    fn on_client(&mut self, now: Instant, client: ConnectionId, message: &[u8]) -> Result<(), Malformed> {
        self.now = now;
        let (node, requests) = self.requests();
        requests.on_message(node, client, message)?;
        self.pass_callers_on();
        Ok(())
    }

    fn write_to_clients(&mut self, connections: ClientConnections<'_>) {
        if self.serves_clients() {
            let is_paused = self.sends_clients_away();
            let (node, requests) = self.requests();
            requests.flush(node, is_paused, connections);
        }
    }

    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<CommandLog>) {
        self.now = now;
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
        let (node, requests) = self.requests();
        requests.submit(node, machine);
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
                    self.requests.retry();
                }
                let (node, requests) = self.requests();
                requests.on_outcome(node, ticket, outcome);
                self.pass_callers_on();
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
        let raft = machine.machine().map(CommandLog::status);
        let leader = raft.and_then(|raft| raft.leader);
        let has_new_leader = leader != self.log.leader;
        self.log.leader = leader;
        self.log.committed = machine.machine().map(last_committed_command).unwrap_or_default();
        self.log.is_stopping = machine.is_stopping();

        let was_unchecked = self.applier.gate.is_unchecked();
        self.applier.end_step(self.now, self.config.timeout, machine);
        let (node, requests) = self.requests();
        requests.end_step(node);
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
                self.requests.retry();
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
            self.requests.deadline(self.config.timeout),
            needs_check.then_some(self.health.check_at),
            self.applier.backlog.deadline(),
            self.applier.result_writes.deadline(),
        ])
    }

    fn on_done(&mut self, now: Instant, mut done: Done) -> Result<(), StopReason> {
        self.now = now;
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
        self.requests.fail_queued(&StopReason::Shutdown.into());
    }

    fn on_stop(&mut self, reason: &StopReason, is_final: bool) {
        let error = Error::from(reason.clone());
        self.requests.on_log_stopped(&error);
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

        if is_final {
            self.phase = Phase::Ended;
            self.requests.fail_queued(&error);
        }
        self.assert_invariants();
    }

    fn is_idle(&self) -> bool {
        let is_closing = self.phase == Phase::Ended && self.applier.backlog.due_since().is_some();
        let has_answers = self.phase != Phase::Ended && self.requests.has_unsent_answers();
        !self.requests.has_pending() && self.applier.backlog.waiters() == 0 && !is_closing && !has_answers
    }
}
