//! The part of a node that keeps a [`StateMachine`]: it submits requests, turns the events of the log into
//! jobs, and notices an application that hangs.

mod calls;
mod clients;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate::cluster::{self, Cluster, DiskSpace, DiskState, Fact, Loss, Problem};
use quorate::codec::Malformed;
use quorate::groups::Stall;
use quorate::replicated::{self, Failure, Ticket};
use quorate::{
    ClusterId, EntryMeta, GroupId, Index, Instant, Machine, NodeId, Position, Snapshot, Timestamp, WallTime,
    raft,
};
use tracing::{info, warn};

use super::applier::{Applied, Done, Frozen, Job, Outcome, Purpose, Task};
use super::backlog::{Backlog, Waiter};
use super::call::Call;
use super::comparisons::Comparisons;
use super::history::History;
use super::lock_waits::LockWaits;
use super::log::{CommandLog, Delivery, Feed, Local, Operation, Proposal, Verdict};
use super::query::Handler;
use super::state_directory::state_directory;
use super::submission::{Request, RequestKind, Submission};
use super::{Error, ErrorKind, StateMachine, Status};
use crate::limits::Limits;
use crate::network::{ClientConnections, ConnectionId};
use crate::node::{Conditions, Event, Order, Reply, Service, StopReason};
use crate::storage::StoredBody;
use clients::Clients;

/// The callers who wait, and the size of the commands that the log has not taken. Further ones are refused.
pub(super) const MAX_WAITERS: usize = 1 << 16;
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// A time at which all waits have ended.
const NEVER: Instant = Instant::from_micros(u64::MAX);
/// Time between two looks at the deadlines of the callers, and at the application. The cluster wakes an idle
/// node as often.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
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
    /// Those that it has taken, and the number of commands among them. It bounds them.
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
    /// The body of the snapshot that the machine loads.
    body: Option<StoredBody>,
    /// The last entry for the application.
    delivered: EntryMeta,
    local: Local,
    comparisons: Comparisons,
    /// The time since which the log is full, and waits for a snapshot.
    full_since: Option<Instant>,
    /// A committed entry that has had no room in the backlog, and the time since which it waits.
    overflow: Option<(Index, Instant)>,
    is_stalled: bool,
    /// The node waits for a copy of the state.
    is_lost: bool,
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

/// How the node is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) status: Status,
    /// What is wrong with this node or its cluster, if anything is known.
    pub(super) problem: Option<String>,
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
            history: History::new(limits.event_bytes),
            queued_bytes: 0,
            is_queue_due: false,
            pending: BTreeMap::new(),
            pending_commands: 0,
            freezes: Vec::new(),
            backlog: Backlog::new(timeout / PERIODS_PER_TIMEOUT, limits.backlog_bytes),
            orders: VecDeque::new(),
            facts: Vec::new(),
            member: None,
            body: None,
            delivered: EntryMeta::default(),
            local: Local::default(),
            comparisons: Comparisons::new(timeout),
            full_since: None,
            overflow: None,
            is_stalled: false,
            is_lost: false,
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
            (self.member, self.history.cluster) = (Some(member), member.0);
            self.comparisons.on_opened(self.now);
            self.backlog.add_task(self.now, Task::Open(Some(state_directory(&self.directory, member))));
        }
    }

    fn waiters(&self) -> usize {
        let queued = self.queued.iter().map(VecDeque::len).sum::<usize>();
        queued + self.pending.len() + self.backlog.waiters()
    }

    /// Clients leave some room for the callers in this process.
    fn has_room_for_clients(&self, is_urgent: bool) -> bool {
        self.waiters() < MAX_WAITERS - MAX_WAITERS / if is_urgent { 8 } else { 4 }
    }

    fn take_request(&mut self, request: Request<S>) {
        let is_for_lock = matches!(request.0, RequestKind::Call(Call::Lock(_), _));
        if self.waiters() >= MAX_WAITERS || self.queued_bytes >= MAX_QUEUED_BYTES && !is_for_lock {
            return request.fail(Error::overloaded());
        }
        let arrived_at = self.now;
        match request.0 {
            RequestKind::Command(command, reply) => {
                self.queue(Submission::Command(command, Waiter { arrived_at, reply }))
            }
            RequestKind::Call(call, reply) => self.on_call(call, Waiter { arrived_at, reply }),
            RequestKind::Read(read, reply) => {
                self.queue(Submission::Read(read, Waiter { arrived_at, reply }))
            }
            RequestKind::LocalRead(read, reply) => self.backlog.add_read(read, Waiter { arrived_at, reply }),
            RequestKind::Freeze(reply) => self.freezes.push(reply),
        }
    }

    fn queue(&mut self, submission: Submission<S>) {
        self.queued_bytes += submission.size_bytes();
        self.queued[usize::from(!matches!(submission, Submission::Lock(..)))].push_back(submission);
    }

    /// Submits the queued requests in their order, as far as the machine and the application keep up.
    fn submit(&mut self, queue: usize, machine: &mut Cluster<CommandLog>) {
        // A request that waits here for a leader surely has no effect if none comes.
        let is_open = self.is_open();
        let overflowing = machine.machine().filter(|_| self.overflow.is_some());
        let in_log =
            overflowing.map_or(0, |log| log.status().commit.get().saturating_sub(log.applied().get()));
        // Rule replica.overload.others: The entries of other nodes take the time of the application too.
        let is_behind =
            (self.backlog.len() as u64 + in_log) / u64::from(PERIODS_PER_TIMEOUT) >= self.backlog.pace as u64;
        while let Some(submission) = self.queued[queue].pop_front() {
            let is_paced =
                is_behind || self.pending_commands + self.backlog.waiting_commands() >= self.backlog.pace;
            let submitted = match &submission {
                _ if !submission.is_wanted() => Err(Some(Error::new(ErrorKind::Refused, "it was dropped"))),
                _ if submission.arrived_at().after(self.timeout) <= self.now => Err(Some(self.unavailable())),
                _ if !is_open => Err(None),
                // Rule replica.overload: The log gets no more commands than the application applies in time.
                Submission::Command(..) if is_paced => Err(None),
                Submission::Command(command, _) => {
                    propose(machine, self.now, Operation::Command(command.clone()))
                }
                Submission::Lock(call, _) => propose(machine, self.now, Operation::Lock(call.clone())),
                // A new cluster runs its migrations in its first entry.
                Submission::Read(..)
                    if self.delivered.index == Index::default() && self.local.version > 1 =>
                {
                    Err(None)
                }
                Submission::Read(..) => request(machine, self.now, replicated::Request::Query(())),
            };
            let submitted = match submitted {
                Ok(ticket) => Ok(ticket),
                Err(Some(error)) => Err(error),
                Err(None) => return self.queued[queue].push_front(submission),
            };
            self.queued_bytes -= submission.size_bytes();
            match submitted {
                Ok(ticket) => {
                    self.pending_commands += usize::from(matches!(submission, Submission::Command(..)));
                    self.pending.insert(ticket, submission);
                }
                Err(error) => submission.fail(error),
            }
        }
    }

    fn on_outcome(&mut self, ticket: Ticket, outcome: replicated::Outcome<Feed>) {
        let Some(submission) = self.pending.remove(&ticket) else { return };
        self.pending_commands -= usize::from(matches!(submission, Submission::Command(..)));
        self.is_queue_due = true;
        match (submission, outcome) {
            (Submission::Command(_, waiter), replicated::Outcome::Applied { entry, reply }) => {
                self.observer.on_committed(self.now.since(waiter.arrived_at));
                self.on_verdict(entry.index, &reply, waiter);
            }
            (
                Submission::Lock(call, waiter),
                replicated::Outcome::Applied { reply: Verdict::Lock(reply), .. },
            ) => {
                self.on_lock_reply(&call, reply, waiter);
            }
            (Submission::Read(read, waiter), replicated::Outcome::Queried(())) => {
                self.backlog.add_read(read, waiter)
            }
            (submission @ Submission::Read(..), _)
            | (submission, replicated::Outcome::Failed(Failure::TooLarge)) => {
                submission.fail(self.unavailable());
            }
            (submission, _) => submission.fail(self.unavailable().in_doubt()),
        }
    }

    fn copy_state(&mut self, needs_state: bool, purpose: Purpose) {
        self.backlog.add_task(self.now, Task::Copy { needs_state, purpose });
    }

    /// Copies the machine and the state for a backup. The machine has to have no outputs: only then does the
    /// backlog have all that the machine has applied or loaded.
    fn freeze(&mut self, machine: &Cluster<CommandLog>, reply: Reply<Result<Frozen, Error>>) {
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

    /// The time for which the application has kept the node waiting.
    fn lag(&self) -> Duration {
        let waits = [self.backlog.due_since(), self.full_since, self.overflow.map(|(_, since)| since)];
        let since = waits.into_iter().flatten().min();
        since.map_or(Duration::ZERO, |since| self.now.since(since))
    }

    /// Ends the requests that are late, and leaves the leadership to nodes whose applications keep up.
    fn watch(&mut self, machine: &mut Cluster<CommandLog>) {
        (self.watch_at, self.is_report_due) = (self.now.after(WATCH_INTERVAL), true);
        let is_stalled = self.lag() >= self.timeout;
        match (std::mem::replace(&mut self.is_stalled, is_stalled), is_stalled) {
            (false, true) => warn!(code = "Q101", "{}", Stall::Application),
            (true, false) => info!("the application keeps up again"),
            (false, false) | (true, true) => {}
        }
        // Rule replica.stall.refuse: A follower refuses to take over sooner than a leader hands over, so an
        // application that is slow on all nodes causes no election.
        let refuses = !self.report.status.is_leader && self.lag() >= self.timeout / 2;
        // Rule replica.stall.leader: A leader whose application hangs hands over.
        if is_stalled || refuses {
            // It is refused while an earlier one goes on.
            let _ = machine.request(self.now, cluster::Request::HandOver);
        }
        self.propose_own(machine);
        // Rule replica.stopping.timeout: Requests time out although the last write of their machine hangs.
        if self.is_stopping {
            let late = self.pending.iter().filter(|(_, it)| it.arrived_at().after(self.timeout) <= self.now);
            for ticket in Vec::from_iter(late.map(|(ticket, _)| *ticket)) {
                self.on_outcome(ticket, replicated::Outcome::Failed(Failure::TimedOut));
            }
        }
        self.lock_waits.expire(self.now);
        self.history.expire(self.now);
        let limit = self.timeout.saturating_mul(2);
        if let Some(micros) =
            self.now.as_micros().checked_sub(limit.as_micros().try_into().unwrap_or(u64::MAX))
        {
            let report = &self.report;
            self.backlog.fail_waiters(Instant::from_micros(micros), &|| report.unavailable(limit));
        }
    }

    /// Proposes the entries that no caller asks for.
    fn propose_own(&mut self, machine: &mut Cluster<CommandLog>) {
        let (is_leader, is_ready) = (self.report.status.is_leader, self.is_open());
        // Rule replica.upgrade.entry: An upgrade takes effect without a command.
        if is_ready && is_leader && self.delivered.version < self.local.version {
            let _ = propose(machine, self.now, Operation::Tick);
        }
        // Rule replica.compare: Replicas compare their digests now and then.
        if is_ready
            && self.comparisons.is_due(self.now, is_leader)
            && propose(machine, self.now, Operation::Compare).is_ok()
        {
            self.comparisons.on_proposed(self.now);
        }
    }

    /// Returns true if the log has a leader, and the application keeps up with it.
    fn is_open(&self) -> bool {
        self.leader.is_some() && !self.is_lost && self.lag() < self.timeout && self.backlog.has_room()
    }

    /// Notes the entries that wait in the log, where they may take gigabytes.
    fn note_overflow(&mut self, log: &CommandLog) {
        let waits = |(index, _): &(Index, Instant)| *index > log.applied() && !self.is_lost;
        // Rule replica.overflow: An entry also waits for the application while the backlog has no room for it.
        let is_full = !self.backlog.has_room();
        let latest = is_full.then(|| (log.status().commit, self.now));
        self.overflow = self.overflow.filter(waits).or(latest.filter(waits));
    }

    fn update_report(&mut self, cluster: &cluster::Status, conditions: Conditions<'_>) {
        let stall = Problem::Stalled { group: GroupId::default(), stall: Stall::Application };
        // The cluster learns only with its next tick that the state is back.
        let is_current = |problem: &Problem| self.is_lost || *problem != Problem::LostState;
        let others = cluster.problems.iter().filter(|problem| is_current(problem)).cloned();
        let problems = Vec::from_iter(self.is_stalled.then_some(stall).into_iter().chain(others));
        let full = (cluster.disk == DiskState::Full).then_some("the disk of this node is full: make space");
        let problem = full.or(conditions.snapshot_error()).map(str::to_owned);
        let problem = problem.or_else(|| problems.first().map(ToString::to_string));
        let connection_errors = conditions.connection_errors();
        let shown_errors = if problems.is_empty() { Vec::new() } else { connection_errors.clone() };
        let status = Status::new(cluster, self.leader, problems, shown_errors);
        let report = Report { status, problem, connection_errors };
        if report != self.report {
            self.observer.on_report(&report);
            (self.report, self.is_queue_due) = (report, true);
        }
    }

    fn unavailable(&self) -> Error {
        let is_overloaded =
            self.report.problem.is_none() && self.lag() > self.timeout / (4 * PERIODS_PER_TIMEOUT);
        if is_overloaded { Error::overloaded() } else { self.report.unavailable(self.timeout) }
    }

    fn fail_queued(&mut self, error: &Error) {
        self.queued
            .iter_mut()
            .flat_map(|queue| queue.drain(..))
            .for_each(|submission| submission.fail(error.clone()));
        self.queued_bytes = 0;
    }

    fn start_job(&mut self, time: Timestamp) {
        self.orders.extend(self.backlog.poll(self.now, time).map(Order::Run));
    }
}

fn propose(
    machine: &mut Cluster<CommandLog>,
    now: Instant,
    operation: Operation,
) -> Result<Ticket, Option<Error>> {
    request(machine, now, replicated::Request::Command(Proposal::new(operation)))
}

/// The error is `None` if the machine may take the request later.
fn request(
    machine: &mut Cluster<CommandLog>,
    now: Instant,
    request: replicated::Request<Feed>,
) -> Result<Ticket, Option<Error>> {
    match machine.request(now, cluster::Request::Machine(request)) {
        Ok(cluster::Ticket::Machine(ticket)) => Ok(ticket),
        Ok(_) => unreachable!("the request was for the machine"),
        Err(cluster::Refusal::Machine(refusal)) => Err((refusal.reason != replicated::Reason::Busy)
            .then(|| Error::new(ErrorKind::Refused, refusal.reason))),
        Err(cluster::Refusal::Cluster(refusal)) => {
            Err((refusal.reason != cluster::Reason::NotMember).then(|| refusal.reason.into()))
        }
    }
}

impl<S: StateMachine> Service for StateService<S> {
    type Machine = CommandLog;
    type Request = Request<S>;
    type Job = Job<S>;

    const HAS_STATE: bool = true;

    fn set_wall_time(&mut self, now: WallTime, machine: &Cluster<CommandLog>) {
        self.local.wall_time = now;
        machine.machine().into_iter().for_each(|log| log.application().local.set(self.local));
    }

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
        self.local.version = machine.status().version;
        machine.machine().into_iter().for_each(|log| log.application().local.set(self.local));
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
                self.is_queue_due |=
                    std::mem::replace(&mut self.delivered, entry.meta).index == Index::default();
                if entry.command.is_some() {
                    self.comparisons.on_command(self.now);
                } else if entry.comparison.is_some() {
                    entry.comparison = Some(self.comparisons.on_compared(self.now));
                }
                self.backlog.add_entry(self.now, entry);
            }
            replicated::Event::Notification(Delivery::Snapshot(last)) => {
                self.delivered = last;
                self.comparisons.on_opened(self.now);
                self.lock_waits.expire(NEVER);
                self.body
                    .take()
                    .into_iter()
                    .for_each(|body| self.backlog.add_task(self.now, Task::Restore(last.index, body)));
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
        let Self { backlog, observer, local, facts, comparisons, history, .. } = self;
        let outcome = backlog.on_done(now, done, |effects, applier, took| {
            observer.on_applied(&effects.applied, applier.applied());
            history.on_applied(applier.applied(), std::mem::take(&mut effects.events), effects.gap);
            local.deadline = applier.deadline;
            if effects.has_hashed_state {
                comparisons.on_cost(now, took);
            }
            facts.extend(effects.digests.drain(..).map(Fact::Digest));
        });
        if self.comparisons.differences > 1 && !self.has_ended {
            let cause = "it has differed from a majority again, after a copy of their state: look for a change of the \
                         application without a new `VERSION`, or for something that is not deterministic";
            return Err(StopReason::Application(cause.into()));
        }
        match outcome.map_err(StopReason::Application)? {
            Outcome::Unchanged | Outcome::Postponed(_) | Outcome::Read(_) => {}
            Outcome::Replaced => {
                (self.is_lost, self.is_report_due) = (false, true);
                self.observer.on_skipped();
            }
            Outcome::Lost => {
                self.is_lost = true;
                self.facts.push(Fact::LostState);
            }
            Outcome::Unreadable(error) if error.is_damaged() => {
                warn!(code = "Q401", "this node has lost data: {error}");
                self.facts.push(Fact::Damage);
            }
            Outcome::Unreadable(error) => return Err(StopReason::Storage(error)),
            Outcome::Copied(Purpose::Snapshot, body) => self.orders.push_back(Order::Body(body)),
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
        self.copy_state(needs_state, Purpose::Snapshot);
    }

    fn on_body(&mut self, body: StoredBody) {
        self.body = Some(body);
    }

    /// The snapshots after a copy of a state on disk lack that state. A follower needs the room to restore its copy.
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
        self.comparisons.differences +=
            u32::from(matches!(reason, StopReason::DataLost(Loss::Differs { .. })));
        let error = Error::from(reason.clone());
        for submission in std::mem::take(&mut self.pending).into_values() {
            let is_read = matches!(submission, Submission::Read(..));
            submission.fail(if is_read { error.clone() } else { error.clone().in_doubt() });
        }
        self.lock_waits.expire(NEVER);
        self.history.expire(NEVER);
        self.backlog.fail_waiters(NEVER, &|| error.clone());
        self.freezes.drain(..).for_each(|reply| _ = reply.answer(Err(error.clone())));
        self.backlog.close(self.now);
        self.orders.retain(|order| matches!(order, Order::Run(_)));
        (self.member, self.body, self.local.deadline, self.leader) = (None, None, None, None);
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
