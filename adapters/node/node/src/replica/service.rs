//! The part of a node that runs a [`StateMachine`](super::StateMachine). It connects three parts, none of
//! which changes another.
//!
//! ```text
//!  handles, clients --> Requests --proposals--> log --entries--> Applier --jobs--> the application
//!                          ^  |                  ^                 |  ^
//!                          |  +----callers-------|-----------------|--+
//!                          +-------events--------|-----------------+  |
//!                                              Copies <--results---+  |
//!                                                |  +-----tasks-------+
//!                                                +--> snapshots, backups, digests
//! ```

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate::cluster::{self, Cluster, DiskSpace, Fact};
use quorate::codec::Malformed;
use quorate::exactly_once::sequencer::Delivery;
use quorate::{Instant, Machine, Timestamp, replicated};
use quorate_disk::Anchor;

use super::applier::Applier;
use super::applier::state_type::StateType;
use super::applier::worker::{Done, Handler, Job, Outcome};
use super::copies::{self, Copies};
use super::health::{Health, NodeView, Phase};
use super::requests::request::Request;
use super::requests::{self, ClientAccess, Requests};
use super::types::END_OF_TIME;
use super::types::cluster::LogView;
use super::types::log::{self, CommandLog, last_committed_command};
use super::types::schema::NodeTypes;
use super::types::updates::Publisher;
use crate::backup::WriteEmptyState;
use crate::error::{Error, ErrorKind};
use crate::limits::Limits;
use crate::network::{ClientConnections, ConnectionId};
use crate::node::{Conditions, Event, ExternalState, Order, Service, StopReason, earliest};
use crate::problem::{Kind, incident};
use crate::storage::StoredBody;

/// The shortest time between two samples of the followers, which would otherwise cost each step.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// The [`Service`] of a replica. It is the same type for all applications.
pub struct StateService {
    now: Instant,
    phase: Phase,
    log: LogView,

    requests: Requests,
    copies: Copies,
    applier: Applier,
    health: Health,
    /// The time from which the next step samples the followers for the metrics.
    sample_at: Instant,

    /// Facts about the state, such as digests. The next step passes them to the machine.
    facts: Vec<Fact>,
    orders: VecDeque<Order<Job>>,
}

/// The settings of the service.
pub(super) struct Config {
    pub(super) state_type: StateType,
    pub(super) types: NodeTypes,
    /// The data directory.
    pub(super) directory: Anchor,
    pub(super) timeout: Duration,
    /// The program stores the log and the snapshots, and may encrypt them.
    pub(super) has_own_storage: bool,
    pub(super) clients: ClientAccess,
    /// The queries that clients may send, by name.
    pub(super) queries: BTreeMap<&'static str, Handler>,
}

impl StateService {
    pub(super) fn new(config: Config, limits: &Limits, publisher: Publisher) -> Self {
        let Config { state_type, types, directory, timeout, has_own_storage, clients, queries } = config;
        Self {
            now: Instant::default(),
            phase: Phase::Running,
            log: LogView::default(),
            requests: Requests::new(state_type, clients, queries, limits),
            copies: Copies::new(timeout, has_own_storage),
            applier: Applier::new(state_type, types, directory, timeout, limits.backlog_bytes),
            health: Health::new(publisher, timeout),
            sample_at: Instant::default(),
            facts: Vec::new(),
            orders: VecDeque::new(),
        }
    }

    /// The two parts that read the node, and their view of it.
    const fn parts(&mut self) -> (NodeView<'_>, &mut Requests, &mut Copies) {
        let Self { now, phase, log, applier, health, requests, copies, .. } = self;
        (NodeView { now: *now, phase: *phase, log, applier, health }, requests, copies)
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

    /// Passes the callers that have left the requests to the part for which they wait now.
    fn route_callers(&mut self) {
        while let Some(output) = self.requests.poll() {
            match output {
                requests::Output::Commands(first, waiters) => {
                    self.applier.backlog.add_commands(first, waiters)
                }
                requests::Output::Reads(reads, waiters) => self.applier.backlog.add_reads(reads, waiters),
                requests::Output::Backup(reply) => self.copies.want_backup(reply),
            }
        }
    }

    fn route_copies(&mut self) {
        while let Some(output) = self.copies.poll() {
            match output {
                copies::Output::Task(task) => self.applier.backlog.add_task(self.now, task),
                copies::Output::Order(order) => self.orders.push_back(order),
                copies::Output::Digest(digest) => self.facts.push(Fact::Digest(digest)),
            }
        }
    }

    /// Opens the state once the node has an identity.
    fn open_state(&mut self, machine: &mut Cluster<CommandLog>) {
        // The status of a machine that has stopped may still name its identity.
        let Some(log) = machine.machine().filter(|_| self.log.member.is_none()) else { return };
        let Some(member @ (cluster, _)) = machine.status().member else { return };

        if self.log.cluster.is_some_and(|previous| previous != cluster) {
            let error = Error::new(ErrorKind::Unavailable, "this node has joined another cluster");
            self.requests.fail_queued(&error);
        }
        self.log.cluster = Some(cluster);
        self.log.member = Some(member);

        self.copies.want_comparison(self.now);
        self.applier.open(self.now, member, log.last_entry().index, machine);
    }

    fn on_delivery(&mut self, delivery: Delivery) {
        match delivery {
            Delivery::Entry(mut entry) => {
                if self.log.awaits_first_entry() {
                    // Queued reads may have waited for this entry.
                    self.requests.retry();
                }
                self.log.delivered = entry.last();
                if !entry.commands.is_empty() {
                    self.log.last_command = entry.log_index;
                }

                self.copies.on_entry(self.now, self.log.own_id(), &mut entry);
                self.applier.on_entry(self.now, entry);
            }
            Delivery::Snapshot(last) => {
                self.log.delivered = last;
                self.requests.on_snapshot_loaded();
                self.copies.want_comparison(self.now);
                self.applier.on_snapshot(self.now, last.index);
            }
            Delivery::WaitEnded(session, outcome) => self.requests.on_wait_ended(session, outcome),
            Delivery::LockNews(holder) => self.requests.on_lock_news(holder),
            Delivery::Schemas(schemas) => {
                self.applier.recording.on_schemas(*schemas);
                self.on_readiness_changed();
            }
            Delivery::Turn(request) => self.copies.on_turn(self.now, request, self.log.own_id()),
        }
    }

    /// Publishes the applied index, the changes and the events of a finished job. This runs before any caller
    /// of the job is answered, so a caller that has its reply also sees these effects through the handles.
    fn publish_effects(&mut self, Done { worker, effects, .. }: &mut Done) {
        let publisher = &self.health.publisher;
        if effects.commands > 0 {
            if self.applier.is_trusted() {
                publisher.on_changes(|| worker.commands.changes());
            } else {
                publisher.on_skipped();
            }
        }
        publisher.on_applied(worker.applied());
        self.requests.on_applied(worker.applied(), std::mem::take(&mut effects.events), effects.gap);

        self.facts.extend(effects.digests.drain(..).map(Fact::Digest));
        // A node whose state is damaged asks for a copy.
        if effects.damage.is_some() && !self.applier.lacks_state() {
            self.facts.push(Fact::LostState);
        }
    }

    /// Passes on the outcome of a job that has needed the time `took`.
    fn on_outcome(&mut self, outcome: Outcome, took: Duration) -> Result<(), StopReason> {
        let (node, requests, copies) = self.parts();
        // After a restart, this node has no event from before its snapshot.
        if matches!(outcome, Outcome::Compared(_) | Outcome::Copied(_)) {
            requests.advance_watches();
        }

        match outcome {
            Outcome::Unchanged | Outcome::Postponed(_) | Outcome::Read(_) => return Ok(()),
            Outcome::Compared(compared) => copies.on_compared(node, *compared, took),
            Outcome::Copied(copy) => copies.on_copied(node, copy),
            Outcome::Assessed(cost) => copies.on_assessed(node.now, cost),
            Outcome::Shrunk(bytes) => copies.on_measured(node.now, took, bytes),
            Outcome::Replaced | Outcome::Repaired => {
                copies.on_replaced();
                self.health.publisher.on_skipped();
                self.on_readiness_changed();
            }
            Outcome::Lost => self.facts.push(Fact::LostState),
            Outcome::Unreadable(error) if error.is_damaged() => {
                incident!(
                    self.health.publisher.0.problems,
                    Kind::LostData,
                    "this node has lost data: {error}"
                );
                self.facts.push(Fact::Damage);
            }
            Outcome::Unreadable(error) => return Err(StopReason::Storage(error)),
        }
        self.route_copies();
        Ok(())
    }

    /// Reports the node's readiness and submits its requests, in case an obstacle has just gone.
    const fn on_readiness_changed(&mut self) {
        self.health.is_report_due = true;
        self.requests.retry();
    }

    fn on_difference_changed(&mut self) {
        let (node, requests, copies) = self.parts();
        requests.retry();
        let Some(difference) = node.applier.difference() else { return };

        node.applier.log_suspects();
        requests.expire_watches(node, END_OF_TIME);
        copies.on_difference(node.now, difference.is_disputed());
        self.route_copies();
    }

    /// Proposes this node's schemas, if the log lacks them. After that, a leader proposes those of its
    /// tables.
    fn record_schemas(&mut self, machine: &mut Cluster<CommandLog>) {
        if self.applier.gate.is_unchecked() || !self.view().applies_log() {
            return;
        }

        if self.applier.recording.is_behind(&self.log) {
            // A founder does not wait for its peers, so a joiner with other types stops before it has a vote.
            let is_waiting_founder = self.log.awaits_list && self.log.is_leader();
            // A node that is behind may yet find its schemas in the log.
            if (machine.status().can_serve() || self.requests.has_queued_commands() || is_waiting_founder)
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
        let (node, requests, _) = self.parts();
        requests.expire(node);

        // A caller gets one timeout for the log, and another one for the application.
        let limit = self.health.timeout.saturating_mul(2);
        let limit_micros = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
        if let Some(cutoff) = self.now.as_micros().checked_sub(limit_micros) {
            let report = &self.health.report;
            self.applier.backlog.fail_waiters(Instant::from_micros(cutoff), &|| report.unavailable(limit));
        }
    }

    fn sample_followers(&mut self, machine: &Cluster<CommandLog>) {
        if self.now >= self.sample_at
            && let Some(log) = machine.machine()
        {
            self.sample_at = self.now.after(SAMPLE_INTERVAL);
            self.health.publisher.on_followers(&log.status(), log.followers());
        }
    }

    fn start_job(&mut self, time: Timestamp) {
        if let Some(job) = self.applier.backlog.poll(self.now, time, self.copies.needs_body()) {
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

    fn state(&mut self) -> Option<&mut dyn ExternalState<CommandLog>> {
        Some(self)
    }

    fn on_request(&mut self, now: Instant, request: Request, machine: &mut Cluster<CommandLog>) {
        self.now = now;
        self.open_state(machine);
        let (node, requests, _) = self.parts();
        requests.on_request(node, request);
        self.route_callers();
    }

    fn refuse(request: Request, reason: &StopReason) {
        request.fail(reason.clone().into());
    }

    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<CommandLog>) {
        self.now = now;
        self.open_state(machine);

        if self.requests.awaits_commits() || self.health.publisher.0.has_listeners() {
            self.facts.push(Fact::CommitsAwaited);
        }
        // Facts are never refused.
        for fact in self.facts.drain(..).chain(self.applier.deadlines()) {
            let _ = machine.request(now, cluster::Request::Fact(fact));
        }
        self.applier.note_agreement(self.copies.confirms_from(), machine);
        if self.applier.follow(machine) {
            self.on_difference_changed();
        }
        self.log.cluster_version = machine.status().version;
        self.log.awaits_list = machine.status().awaits_list;

        if now >= self.health.check_at {
            self.health.check(now, &self.log, &self.applier, self.copies.checking_since(), machine);
            self.fail_late_requests();
        }
        self.record_schemas(machine);
        let (node, requests, copies) = self.parts();
        copies.propose(node, machine);
        requests.submit(node, machine);
    }

    fn on_event(&mut self, event: Event<'_, CommandLog>) {
        if matches!(event, cluster::Event::Status(_)) {
            self.health.is_report_due = true;
            // A peer may have restarted. If this node were killed now, a quiet watch would move there with an
            // index whose events that peer has lost.
            self.requests.advance_watches();
        }

        let cluster::Event::Machine(event) = event else { return };
        #[deny(clippy::wildcard_enum_match_arm)]
        match event {
            replicated::Event::Notification(delivery) => self.on_delivery(delivery),
            replicated::Event::RequestCompleted { ticket, outcome } => {
                if self.applier.recording.on_outcome(ticket) {
                    self.requests.retry();
                }
                let (node, requests, _) = self.parts();
                requests.on_outcome(node, ticket, outcome);
                self.route_callers();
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

    fn after_poll(&mut self, machine: &Cluster<CommandLog>, conditions: Conditions<'_>) {
        let raft = machine.machine().map(CommandLog::status);
        let leader = raft.and_then(|raft| raft.leader);
        let has_new_leader = leader != self.log.leader;
        self.log.leader = leader;
        self.log.committed = machine.machine().map(last_committed_command).unwrap_or_default();
        self.log.is_stopping = machine.is_stopping();
        self.log.level = machine.status().level;

        let was_unchecked = self.applier.gate.is_unchecked();
        self.applier.end_step(self.now, self.health.timeout, machine);
        if was_unchecked && !self.applier.gate.is_unchecked() {
            self.on_readiness_changed();
        }

        self.health.publisher.on_progress(
            raft,
            self.log.delivered.index,
            self.applier.backlog.unapplied_commands(),
            machine.machine().map(|log| log::limits_of(log, self.log.level)),
        );
        self.sample_followers(machine);
        if self.health.is_report_due || has_new_leader {
            self.health.on_status(&self.log, machine.status());
            let report = self.view().report(machine.status(), conditions, self.copies.encoding_error());
            if self.health.publish(report) {
                self.requests.retry();
            }
        }
        self.health.note_waits(self.now, &self.applier, machine, conditions);

        if let Some(file) = self.applier.result_writes.poll(self.now) {
            self.copies.want_results_written(file);
        }
        let (node, requests, copies) = self.parts();
        requests.end_step(node, machine);
        copies.advance(node, machine);
        self.route_copies();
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
        let needs_check =
            self.applier.backlog.due_since().is_some() || self.health.is_stalled || self.log.is_stopping;
        earliest([
            self.requests.deadline(self.health.timeout),
            needs_check.then_some(self.health.check_at),
            self.copies.deadline(self.view()),
            self.applier.backlog.deadline(),
            self.applier.result_writes.deadline(),
        ])
    }

    fn on_done(&mut self, now: Instant, mut done: Done) -> Result<(), StopReason> {
        self.now = now;
        self.health.set_defect(done.worker.defect());

        let job = self.applier.backlog.running_job();
        let took = now.since(job.began_at);
        if job.applies_entries {
            self.health.publisher.0.apply_times.record(took);
        } else if matches!(done.outcome, Ok(Outcome::Compared(_) | Outcome::Copied(_))) {
            self.health.publisher.0.copy_times.record(took);
        }
        if job.signals.pause.has_begun() || self.applier.backlog.migrating_since().is_some() {
            self.health.pauses.add(job.began_at..now);
        }
        if self.applier.gate.is_unchecked() {
            self.on_readiness_changed();
        }

        self.applier.check(&mut done);
        self.publish_effects(&mut done);
        let outcome = self.applier.on_done(now, done).map_err(StopReason::Application)?;
        self.on_outcome(outcome, took)
    }

    /// Reserves no disk space for a copy of the state if this node is the leader and its state is on disk.
    ///
    /// The leader may have a large snapshot because it has copied the state for another node. Its next
    /// snapshots omit the state, so they need no space for it. A follower still needs the space to restore a
    /// copy.
    fn on_disk_space(&mut self, _: &Cluster<CommandLog>, space: &mut DiskSpace) {
        self.copies.on_disk_space(space);
        if self.applier.backlog.is_state_durable && self.log.is_leader() {
            space.largest_state_bytes = 0;
        }
    }

    fn on_shutdown(&mut self) {
        self.phase = self.phase.max(Phase::ShuttingDown);
        self.requests.fail_queued(&StopReason::Shutdown.into());
    }

    fn on_stop(&mut self, reason: &StopReason, is_final: bool) {
        let error = Error::from(reason.clone());
        self.requests.on_log_stopped(&error);
        self.applier.close(self.now, &error);
        self.copies.on_log_stopped(&error, self.health.timeout);

        self.facts.clear();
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

impl ExternalState<CommandLog> for StateService {
    fn serves_clients(&self) -> bool {
        self.requests.serves_clients()
    }

    fn on_client(&mut self, now: Instant, client: ConnectionId, message: &[u8]) -> Result<(), Malformed> {
        self.now = now;
        let (node, requests, _) = self.parts();
        requests.on_message(node, client, message)?;
        self.route_callers();
        Ok(())
    }

    fn write_to_clients(&mut self, connections: ClientConnections<'_>) {
        if self.serves_clients() {
            let (node, requests, copies) = self.parts();
            requests.flush(node, copies.sends_clients_away(node), connections);
        }
    }

    fn check(&self) -> Result<(), StopReason> {
        match &self.applier.recording.mismatch {
            Some(error) => Err(StopReason::Application(error.clone())),
            None => Ok(()),
        }
    }

    fn on_checked(&mut self, now: Instant, result: Box<dyn Any + Send>) {
        self.now = now;
        let (node, _, copies) = self.parts();
        if copies.on_checked(node, result) {
            self.applier.result_writes.on_change();
            self.health.is_report_due = true;
        }
        self.route_copies();
    }

    fn has_capacity(&self) -> bool {
        self.applier.backlog.has_capacity()
    }

    fn copy_body(&mut self, needs_state: bool) {
        let (node, _, copies) = self.parts();
        copies.want_snapshot(node, needs_state);
    }

    fn on_body(&mut self, body: StoredBody) {
        self.applier.on_body(body);
    }

    fn check_loaded(&self, machine: &Cluster<CommandLog>) -> Result<(), StopReason> {
        let Some(log) = machine.machine() else { return Ok(()) };
        self.applier.recording.check_types(log.application().schemas()).map_err(StopReason::Application)
    }

    fn on_light_load(&mut self, now: Instant, space: &DiskSpace) {
        self.now = now;
        let (node, _, copies) = self.parts();
        copies.on_light_load(node, space);
        self.route_copies();
    }

    fn state_bytes(&self) -> Option<u64> {
        self.copies.state_bytes()
    }
}
