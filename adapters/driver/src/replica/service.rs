//! The part of a node that keeps a [`StateMachine`]: it submits requests, turns the events of the log into
//! jobs, and notices an application that hangs.

mod calls;
mod clients;
mod confirmation;
mod health;
mod queues;
mod repair;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate::cluster::{self, Cluster, DiskSpace, Fact};
use quorate::codec::Malformed;
use quorate::replicated::{self, Ticket};
use quorate::{ClusterId, EntryMeta, Index, Instant, Machine, NodeId, Position, Snapshot, Timestamp, raft};
use tracing::warn;

use super::applier::{Applied, Done, Frozen, Job, Outcome, Purpose, Task};
use super::backlog::Backlog;
use super::comparisons::Comparisons;
use super::history::History;
use super::lock_waits::LockWaits;
use super::log::{CommandLog, Delivery};
use super::query::Handler;
use super::state_directory::state_directory;
use super::submission::{Request, Submission};
use super::{Error, ErrorKind, StateMachine, Status};
use crate::limits::Limits;
use crate::network::{ClientConnections, ConnectionId};
use crate::node::{Conditions, Event, Order, Reply, Service, StopReason};
use crate::storage::StoredBody;
use clients::Clients;
use confirmation::HeldSnapshot;
use repair::Difference;

/// The callers who wait, and the size of the commands that the log has not taken. Further ones are refused.
pub(super) const MAX_WAITERS: usize = 1 << 16;
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// A time at which all waits have ended.
const NEVER: Instant = Instant::from_micros(u64::MAX);
/// The log takes as many commands of a node as its application applies in this part of the timeout.
const PERIODS_PER_TIMEOUT: u32 = 5;

/// The [`Service`] of a replica.
pub struct StateService<S: StateMachine> {
    /// The data directory.
    directory: PathBuf,
    timeout: Duration,
    observer: Box<dyn Observer<S>>,
    now: Instant,
    watch_at: Instant,
    /// Requests that the machine has not taken. They surely have no effect if they end here. Those for locks
    /// have the first queue, so that overload ends no lease.
    queued: [VecDeque<Submission<S>>; 2],
    queued_bytes: usize,
    /// The machine may take them now.
    is_queue_due: bool,
    /// The requests that the machine has taken and bounds, and the number of commands among them.
    pending: BTreeMap<Ticket, Submission<S>>,
    pending_commands: usize,
    /// The backups that were asked for since the last step.
    freezes: Vec<Reply<Result<Frozen, Error>>>,
    lock_waits: LockWaits,
    history: History,
    pub(super) serves_clients: bool,
    clients: Clients,
    pub(super) queries: BTreeMap<&'static str, Handler<S>>,
    /// The size of the replies to queries in the present job.
    query_bytes: Arc<AtomicUsize>,
    backlog: Backlog<S>,
    orders: VecDeque<Order<Job<S>>>,
    /// What the machine has to learn.
    facts: Vec<Fact>,
    /// The identity whose state is open.
    member: Option<(ClusterId, NodeId)>,
    /// The cluster of that identity, or of the one before.
    cluster: Option<ClusterId>,
    /// The body of the snapshot that the machine loads.
    body: Option<StoredBody>,
    /// The last entry that this node knows to be committed.
    committed: Index,
    /// The last entry for the application.
    delivered: EntryMeta,
    /// The cluster time at which the application has work to do.
    state_deadline: Option<Timestamp>,
    /// The version that all members have agreed on.
    cluster_version: u8,
    comparisons: Comparisons,
    /// The time since which the log is full, and waits for a snapshot.
    full_since: Option<Instant>,
    /// A committed entry that has had no room in the backlog, and the time since which it waits.
    overflow: Option<(Index, Instant)>,
    is_stalled: bool,
    /// As far as the cluster can tell, this node [can serve](cluster::Status::can_serve).
    is_current: bool,
    /// For the next report.
    defect: Option<Error>,
    /// The node waits for a copy of the state.
    is_lost: bool,
    difference: Option<Difference>,
    held_snapshot: Option<HeldSnapshot>,
    /// The last entry with a command for the application.
    last_command: Index,
    /// The machine waits for its last write, and has no timers any more.
    is_stopping: bool,
    is_shutting_down: bool,
    has_ended: bool,
    report: Report,
    is_report_due: bool,
    leader: Option<NodeId>,
}

/// Passes on what the handles show without a request. No method blocks.
pub(super) trait Observer<S: StateMachine>: Send {
    /// The state has the entries up to `index` now, among them these commands.
    fn on_applied(&mut self, commands: &[Applied<S>], index: Index);
    /// The state was replaced.
    fn on_skipped(&mut self);
    fn on_report(&mut self, report: &Report);
    /// The log has taken this long for a command.
    fn on_committed(&mut self, took: Duration);
    /// The state of the log, and the last entry that it has passed on.
    fn on_progress(&mut self, raft: Option<raft::Status>, delivered: Index);
}

/// The status and the health of the node, as its handles show them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) status: Status,
    pub(super) can_serve: bool,
    /// What is wrong with this node or its cluster, if anything is known.
    pub(super) problem: Option<String>,
    /// What is wrong with the state itself. The node may serve nevertheless.
    pub(super) defect: Option<Error>,
    connection_errors: Vec<(String, String)>,
}

impl<S: StateMachine> StateService<S> {
    pub(super) fn new(
        directory: PathBuf,
        timeout: Duration,
        limits: &Limits,
        observer: Box<dyn Observer<S>>,
    ) -> Self {
        Self {
            directory,
            timeout,
            observer,
            now: Instant::default(),
            watch_at: Instant::default(),
            queued: Default::default(),
            lock_waits: LockWaits::default(),
            serves_clients: false,
            clients: Clients::default(),
            queries: BTreeMap::new(),
            query_bytes: Arc::default(),
            is_stopping: false,
            is_shutting_down: false,
            history: History::new(limits.event_bytes, S::VERSION),
            queued_bytes: 0,
            is_queue_due: false,
            pending: BTreeMap::new(),
            pending_commands: 0,
            freezes: Vec::new(),
            backlog: Backlog::new(timeout / PERIODS_PER_TIMEOUT, limits.backlog_bytes),
            orders: VecDeque::new(),
            facts: Vec::new(),
            member: None,
            cluster: None,
            committed: Index::default(),
            body: None,
            delivered: EntryMeta::default(),
            state_deadline: None,
            cluster_version: 0,
            comparisons: Comparisons::new(timeout),
            full_since: None,
            overflow: None,
            is_stalled: false,
            is_current: false,
            defect: None,
            is_lost: false,
            difference: None,
            held_snapshot: None,
            last_command: Index::default(),
            has_ended: false,
            report: Report::default(),
            is_report_due: true,
            leader: None,
        }
    }

    fn open_state(&mut self, machine: &Cluster<CommandLog>) {
        // The status of a machine that has stopped may still name its identity.
        if let Some(member) = machine.machine().and(machine.status().member).filter(|_| self.member.is_none())
        {
            if self.cluster.is_some_and(|before| before != member.0) {
                self.fail_queued(&Error::new(ErrorKind::Unavailable, "this node has joined another cluster"));
            }
            self.cluster = Some(member.0);
            self.member = Some(member);
            self.comparisons.on_opened(self.now);
            self.backlog.add_task(self.now, Task::Open(Some(state_directory(&self.directory, member))));
        }
    }

    fn copy_state(&mut self, needs_state: bool, purpose: Purpose) {
        self.backlog.add_task(self.now, Task::Copy { needs_state, purpose });
    }

    /// Copies the machine and the state for a backup. The machine has to have no outputs: only then does the
    /// backlog have all that the machine has applied or loaded.
    fn freeze(&mut self, machine: &Cluster<CommandLog>, reply: Reply<Result<Frozen, Error>>) {
        // A state that may be wrong is not copied to a backup.
        if let Some(difference) = &self.difference {
            reply.answer(Err(difference.error()));
            return;
        }
        match machine.machine() {
            Some(log) if self.backlog.has_room() => {
                let (mut head, last) =
                    (Vec::new(), Position { term: log.status().term, index: log.applied() });
                log.snapshot().write(&mut head).expect("a vector has space");
                self.copy_state(true, Purpose::Backup(last, head, reply));
            }
            Some(_) => _ = reply.answer(Err(Error::overloaded())),
            None => _ = reply.answer(Err(StopReason::NotMember.into())),
        }
    }

    fn on_lost(&mut self) {
        self.is_lost = true;
        self.facts.push(Fact::LostState);
    }

    fn on_replaced(&mut self) {
        self.is_lost = false;
        self.is_report_due = true;
        self.observer.on_skipped();
    }

    fn start_job(&mut self, time: Timestamp) {
        self.orders.extend(self.backlog.poll(self.now, time).map(Order::Run));
    }
}

impl<S: StateMachine> Service for StateService<S> {
    type Machine = CommandLog;
    type Request = Request<S>;
    type Job = Job<S>;

    const HAS_STATE: bool = true;

    fn on_request(&mut self, now: Instant, request: Request<S>, machine: &mut Cluster<CommandLog>) {
        self.now = now;
        self.open_state(machine);
        self.take_request(request);
    }

    fn refuse(request: Request<S>, reason: &StopReason) {
        request.fail(reason.clone().into());
    }

    fn serves_clients(&self) -> bool {
        self.serves_clients
    }

    fn on_client(&mut self, now: Instant, client: ConnectionId, message: &[u8]) -> Result<(), Malformed> {
        self.now = now;
        self.read_from_client(client, message)
    }

    fn write_to_clients(&mut self, mut connections: ClientConnections<'_>) {
        if self.serves_clients {
            self.flush_clients(&mut connections);
        }
    }

    fn before_poll(&mut self, now: Instant, machine: &mut Cluster<CommandLog>) {
        (self.now, self.is_queue_due) = (now, false);
        self.open_state(machine);
        self.facts.drain(..).for_each(|fact| _ = machine.request(now, cluster::Request::Fact(fact)));
        self.follow_verdict(machine);
        self.release_snapshot(machine);
        self.cluster_version = machine.status().version;
        // Facts are never refused.
        let _ = machine.request(now, cluster::Request::Fact(Fact::Deadline(self.state_deadline)));
        if now >= self.watch_at {
            self.watch(machine);
        }
        (0..self.queued.len()).for_each(|queue| self.submit(queue, machine));
    }

    fn on_event(&mut self, event: Event<'_, CommandLog>) {
        self.is_report_due |= matches!(event, cluster::Event::Status(_));
        let cluster::Event::Machine(event) = event else { return };
        match event {
            replicated::Event::Notification(Delivery::Entry(mut entry)) => {
                self.is_queue_due |= self.awaits_first_entry();
                self.delivered = entry.meta;
                if entry.command.is_some() {
                    self.last_command = entry.meta.index;
                    self.comparisons.on_command(self.now);
                } else if entry.comparison.is_some() {
                    entry.comparison = Some(self.comparisons.on_compared(self.now));
                    self.await_confirmation();
                }
                self.backlog.add_entry(self.now, entry);
            }
            replicated::Event::Notification(Delivery::Snapshot(last)) => {
                self.delivered = last;
                self.comparisons.on_opened(self.now);
                self.lock_waits.expire(NEVER);
                if let Some(body) = self.body.take() {
                    self.load_body(last.index, body);
                }
            }
            replicated::Event::Notification(Delivery::WaitEnded(session, outcome)) => {
                self.lock_waits.on_ended(session, outcome)
            }
            replicated::Event::RequestCompleted { ticket, outcome } => self.on_outcome(ticket, outcome),
            replicated::Event::SnapshotLoaded { .. }
            | replicated::Event::SnapshotRefused(_)
            | replicated::Event::Status(_)
            | replicated::Event::WriteSnapshot { .. }
            | replicated::Event::LoadSnapshot { .. }
            | replicated::Event::ReadSnapshot { .. }
            | replicated::Event::ReadEntries { .. }
            | replicated::Event::FillAbandoned(_) => {}
        }
    }

    fn after_poll(&mut self, machine: &Cluster<CommandLog>, conditions: Conditions<'_>) {
        assert!(self.pending_commands <= self.pending.len(), "only pending commands are counted");
        (self.history.scanned, self.is_stopping) = (0, machine.is_stopping());
        let raft = machine.machine().map(CommandLog::status);
        let leader = raft.and_then(|raft| raft.leader);
        self.committed = raft.map(|raft| raft.commit).unwrap_or_default();
        self.observer.on_progress(raft, self.delivered.index);
        if std::mem::take(&mut self.is_report_due) | (std::mem::replace(&mut self.leader, leader) != leader) {
            self.update_report(machine.status(), conditions);
        }
        machine.machine().into_iter().for_each(|log| self.note_overflow(log));
        let is_full =
            conditions.is_writing_snapshot() && machine.machine().is_some_and(CommandLog::is_log_nearly_full);
        (self.body, self.full_since) = (None, self.full_since.or(Some(self.now)).filter(|_| is_full));
        std::mem::take(&mut self.freezes).into_iter().for_each(|reply| self.freeze(machine, reply));
        self.start_job(machine.machine().map(CommandLog::time).unwrap_or_default());
    }

    fn poll(&mut self) -> Option<Order<Job<S>>> {
        if self.has_ended {
            self.start_job(Timestamp::default());
        }
        self.orders.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        let wait = if self.is_queue_due { Duration::ZERO } else { self.timeout };
        let queued =
            self.queued.iter().filter_map(|queue| Some(queue.front()?.arrived_at().after(wait))).min();
        let watch = (self.backlog.due_since().is_some() || self.is_stalled || self.is_stopping)
            .then_some(self.watch_at);
        [queued, watch, self.backlog.deadline(), self.clients.deadline()].into_iter().flatten().min()
    }

    fn on_done(&mut self, now: Instant, done: Done<S>) -> Result<(), StopReason> {
        self.query_bytes.store(0, Ordering::Relaxed);
        self.clients.on_job_done();
        self.note_defect(done.applier.defect());
        let is_trusted = self.difference.is_none();
        let Self { backlog, observer, state_deadline, facts, comparisons, history, .. } = self;
        let mut is_damaged = false;
        let outcome = backlog.on_done(now, done, |effects, applier, took| {
            is_damaged = effects.damage.is_some();
            let shown = if is_trusted { &effects.applied[..] } else { &[] };
            if shown.len() < effects.applied.len() {
                observer.on_skipped();
            }
            observer.on_applied(shown, applier.applied());
            history.on_applied(applier.applied(), std::mem::take(&mut effects.events), effects.gap);
            *state_deadline = applier.deadline;
            if effects.has_hashed_state {
                comparisons.on_cost(now, took);
            }
            facts.extend(effects.digests.drain(..).map(Fact::Digest));
        });
        // Rule replica.damage.copy: A node whose state is damaged asks for a copy.
        if is_damaged && !self.is_lost {
            self.on_lost();
        }
        match outcome.map_err(StopReason::Application)? {
            Outcome::Unchanged | Outcome::Postponed(_) | Outcome::Read(_) => {}
            Outcome::Replaced => self.on_replaced(),
            Outcome::Repaired => {
                self.set_difference(None);
                self.on_replaced();
            }
            Outcome::Lost => self.on_lost(),
            Outcome::Unreadable(error) if error.is_damaged() => {
                warn!(code = "Q401", "this node has lost data: {error}");
                self.facts.push(Fact::Damage);
            }
            Outcome::Unreadable(error) => return Err(StopReason::Storage(error)),
            Outcome::Copied(Purpose::Snapshot, body) => self.on_snapshot_body(body),
            Outcome::Copied(Purpose::Backup(last, head, reply), body) => {
                let failed = |error| Error::setup(format!("the state cannot be copied, because {error}"));
                reply.answer(body.map(|body| (last, head, body)).map_err(failed));
            }
        }
        Ok(())
    }

    fn has_room(&self) -> bool {
        self.backlog.has_room()
    }

    fn copy_body(&mut self, needs_state: bool) {
        self.hold_snapshot();
        self.copy_state(needs_state, Purpose::Snapshot);
    }

    fn on_body(&mut self, body: StoredBody) {
        self.body = Some(body);
    }

    /// A leader may have a large snapshot because it has copied a state on disk for another node. Its next
    /// snapshots omit that state, so it needs no room for them. A follower does, to restore its copy.
    fn on_disk_space(&mut self, _: &Cluster<CommandLog>, space: &mut DiskSpace) {
        if S::IS_DURABLE && self.report.status.is_leader {
            space.largest_state_bytes = 0;
        }
    }

    fn on_shutdown(&mut self) {
        self.is_shutting_down = true;
        self.fail_queued(&StopReason::Shutdown.into());
    }

    fn on_stop(&mut self, reason: &StopReason, is_final: bool) {
        self.set_difference(None);
        self.held_snapshot = None;
        self.last_command = Index::default();
        let error = Error::from(reason.clone());
        for submission in std::mem::take(&mut self.pending).into_values() {
            let is_read = matches!(submission, Submission::Read(..));
            submission.fail(if is_read { error.clone() } else { error.clone().in_doubt() });
        }
        self.lock_waits.expire(NEVER);
        self.history.expire(NEVER, None);
        self.backlog.fail_waiters(NEVER, &|| error.clone());
        self.freezes.drain(..).for_each(|reply| _ = reply.answer(Err(error.clone())));
        self.backlog.close(self.now);
        self.orders.retain(|order| matches!(order, Order::Run(_)));
        (self.member, self.body, self.state_deadline, self.leader) = (None, None, None, None);
        (self.delivered, self.pending_commands, self.facts, self.overflow, self.is_stopping) =
            Default::default();
        (self.has_ended, self.is_report_due, self.is_lost) = (is_final, true, false);
        if is_final {
            self.fail_queued(&error);
        }
    }

    fn is_idle(&self) -> bool {
        let is_closing = self.has_ended && self.backlog.due_since().is_some();
        self.pending.is_empty() && self.backlog.waiters() == 0 && !is_closing
    }
}

impl Report {
    /// The error for a request that has timed out, with its likely causes.
    pub(super) fn unavailable(&self, after: Duration) -> Error {
        let problem =
            self.problem.as_deref().unwrap_or("no majority of the voters has answered: check that they run");
        let connections = self.connection_errors.iter().map(|(peer, error)| format!("; {peer}: {error}"));
        Error::new(
            ErrorKind::Unavailable,
            format!("timed out after {after:?}; {problem}{}", String::from_iter(connections)),
        )
    }
}
