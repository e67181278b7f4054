//! Between the handles, the machine and the applier: submits requests, and turns events into jobs.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_channel::oneshot;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quorate::cluster::{self, Cluster};
use quorate::replicated::{self, Event, Failure, Outcome, Ticket};
use quorate::{ClusterId, Index, Instant, Machine, NodeId, Position, Snapshot, SnapshotId, Timestamp};

use super::applier::{self, Job};
use super::log::{Delivery, Log};
use super::shared::{Input, Request, Shared};
use super::state_directory::state_directory;
use super::{Error, ErrorKind, StateMachine, Status};
use crate::engine::companion::Companion;
use crate::storage::body::Body;
use crate::storage::thread::SnapshotSource;
use crate::sync::lock;
use crate::{Control, Drained, Host, LocalNode, StopReason};

/// Requests that wait for a leader or for room. Further ones are refused.
const MAX_QUEUED: usize = 1 << 16;

pub(super) struct Bridge<S: StateMachine> {
    /// Until the applier starts.
    host: Option<Host>,
    shared: Arc<Shared<S>>,
    /// The data directory.
    directory: PathBuf,
    inputs: Vec<Input<S>>,
    /// Requests that the machine has not taken, with the time of their arrival.
    queued: VecDeque<(Instant, Request<S>)>,
    /// The machine may take them now.
    is_queue_due: bool,
    /// Those that it has taken. It bounds them.
    pending: HashMap<Ticket, (Instant, Request<S>)>,
    freezes: Vec<oneshot::Sender<(Position, Vec<u8>, Body)>>,
    /// The jobs of this step.
    jobs: Vec<Job<S>>,
    /// The identity whose state is open.
    member: Option<(ClusterId, NodeId)>,
    loading: Option<SnapshotId>,
    /// The last entry for the application, and the latest version of any command up to it.
    delivered: (Index, u8),
    deadline: Option<Timestamp>,
    now: Instant,
    /// The parts of the last status.
    seen: (cluster::Status, Option<NodeId>, Vec<(String, String)>),
    timers: BTreeMap<Instant, Vec<oneshot::Sender<()>>>,
    tasks: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl<S: StateMachine> Bridge<S> {
    pub(super) fn new(shared: Arc<Shared<S>>, directory: PathBuf) -> Self {
        Self {
            host: None,
            shared,
            directory,
            inputs: Vec::new(),
            queued: VecDeque::new(),
            is_queue_due: false,
            pending: HashMap::new(),
            freezes: Vec::new(),
            jobs: Vec::new(),
            member: None,
            loading: None,
            delivered: (Index::default(), 1),
            deadline: None,
            now: Instant::default(),
            seen: Default::default(),
            timers: BTreeMap::new(),
            tasks: FuturesUnordered::new(),
        }
    }

    /// Submits the queued requests in their order, as far as the machine takes them.
    fn submit(&mut self, machine: &mut Cluster<Log>) {
        // A request that waits here for a leader surely has no effect if none comes.
        let has_leader = machine.machine().is_some_and(|log| log.status().leader.is_some());
        while let Some((arrived_at, request)) = self.queued.pop_front() {
            let submitted = match &request {
                _ if request.is_abandoned() => continue,
                _ if arrived_at.after(self.shared.timeout) <= self.now => {
                    Err(Some(self.shared.unavailable()))
                }
                _ if !has_leader => Err(None),
                Request::Command(command, _) => {
                    self.request(machine, replicated::Request::Command(command.clone()))
                }
                Request::Read(_) => self.request(machine, replicated::Request::Query(())),
            };
            match submitted {
                Ok(ticket) => _ = self.pending.insert(ticket, (arrived_at, request)),
                Err(Some(error)) => request.fail(error),
                Err(None) => return self.queued.push_front((arrived_at, request)),
            }
        }
    }

    /// The error is `None` if the machine may take the request later.
    fn request(
        &self,
        machine: &mut Cluster<Log>,
        request: <Log as Machine>::Request,
    ) -> Result<Ticket, Option<Error>> {
        match machine.request(self.now, cluster::Request::Machine(request)) {
            Ok(cluster::Ticket::Machine(ticket)) => Ok(ticket),
            Ok(_) => unreachable!("the request was for the machine"),
            Err(cluster::Refusal::Machine(refusal)) => Err((refusal.reason != replicated::Reason::Busy)
                .then(|| Error::new(ErrorKind::Refused, refusal.reason))),
            Err(cluster::Refusal::Cluster(refusal)) => {
                Err((refusal.reason != cluster::Reason::NotMember).then(|| refusal.reason.into()))
            }
        }
    }

    fn on_outcome(&mut self, ticket: Ticket, outcome: Outcome<super::log::Feed>) {
        let Some((arrived_at, request)) = self.pending.remove(&ticket) else { return };
        match (request, outcome) {
            (Request::Command(_, reply), Outcome::Applied { entry, .. }) => {
                self.shared.commits.record(self.now.since(arrived_at));
                self.jobs.push(Job::Reply(entry.index, reply));
            }
            // A read follows the entries before its read index.
            (Request::Read(read), Outcome::Queried(())) => self.jobs.push(Job::Read(read)),
            (request @ Request::Read(_), _) | (request, Outcome::Failed(Failure::TooLarge)) => {
                request.fail(self.shared.unavailable());
            }
            (request, _) => request.fail(self.shared.unavailable().in_doubt()),
        }
    }

    fn run_tasks(&mut self) {
        while let Some(due) = self.timers.first_entry().filter(|first| *first.key() <= self.now) {
            due.remove().into_iter().for_each(|timer| _ = timer.send(()));
        }
        if !self.tasks.is_empty() {
            let waker = Waker::from(Arc::clone(&self.shared));
            while self.tasks.poll_next_unpin(&mut Context::from_waker(&waker)) == Poll::Ready(Some(())) {}
        }
    }

    fn publish(&mut self, machine: &Cluster<Log>) {
        let raft = machine.machine().map(Log::status);
        let (cluster, leader) = (machine.status(), raft.and_then(|raft| raft.leader));
        let mut figures = lock(&self.shared.figures);
        (figures.raft, figures.delivered, figures.disk_state) = (raft, self.delivered.0, cluster.disk);
        figures.leader_changes += u64::from(leader.is_some() && leader != self.seen.1);
        drop(figures);
        let errors = if cluster.problems.is_empty() { Vec::new() } else { self.shared.connection_errors() };
        if (cluster, leader, &errors) == (&self.seen.0, self.seen.1, &self.seen.2) {
            return;
        }
        (self.seen, self.is_queue_due) = ((cluster.clone(), leader, errors.clone()), true);
        let (status, mut published) = (Status::new(cluster, leader, errors), lock(&self.shared.status));
        if status != *published {
            self.shared.statuses.send(status.clone());
            *published = status;
        }
    }
}

impl<S: StateMachine> Companion<Log> for Bridge<S> {
    fn start(&mut self, host: Host) {
        self.host = Some(host);
    }

    fn has_applier(&self) -> bool {
        true
    }

    fn attach(&mut self, snapshots: SnapshotSource, local: Arc<LocalNode>) {
        self.shared.driver.get_or_init(|| (self.host.take().expect("it has started"), local));
        applier::start(Arc::clone(&self.shared), self.directory.clone(), snapshots);
    }

    fn before_poll(
        &mut self,
        now: Instant,
        machine: &mut Cluster<Log>,
    ) -> Result<Vec<Control<Log>>, StopReason> {
        (self.now, self.is_queue_due) = (now, false);
        // The status of a machine that has stopped may still name its identity.
        if let Some(member) = machine.machine().and(machine.status().member).filter(|_| self.member.is_none())
        {
            self.member = Some(member);
            self.jobs.push(Job::Open(Some(state_directory(&self.directory, member))));
        }
        let mut controls = Vec::new();
        self.shared.take_inputs(&mut self.inputs);
        for input in self.inputs.drain(..) {
            match input {
                Input::Request(request) if self.queued.len() == MAX_QUEUED => {
                    request.fail(Error::new(ErrorKind::Unavailable, replicated::Reason::Busy));
                }
                Input::Request(request) => self.queued.push_back((now, request)),
                Input::Control(control) => controls.push(control),
                Input::LocalRead(read) => self.jobs.push(Job::Read(read)),
                Input::Freeze(reply) => self.freezes.push(reply),
                Input::Timer(at, timer) => self.timers.entry(at).or_default().push(timer),
                Input::Task(task) => self.tasks.push(task),
                Input::Deadline(deadline) => self.deadline = deadline,
                // A caller may have given up.
                Input::Replies(replies) => replies.into_iter().for_each(|(to, reply)| _ = to.send(reply)),
                Input::Failure(reason) => return Err(reason),
            }
        }
        machine.machine().into_iter().for_each(|log| log.application().deadline.set(self.deadline));
        self.submit(machine);
        self.run_tasks();
        Ok(controls)
    }

    fn on_event(&mut self, event: <Log as Machine>::Event<'_>) {
        match event {
            Event::Notification(Delivery::Entry(entry, command)) => {
                let version = command.as_ref().map_or(0, |command| command.version);
                self.delivered = (entry.index, self.delivered.1.max(version));
                self.jobs.push(Job::Apply(entry, command));
            }
            Event::Notification(Delivery::Snapshot { last, version }) => {
                self.delivered = (last, version);
                self.jobs.extend(self.loading.map(|snapshot| Job::Restore(snapshot, last)));
            }
            Event::RequestCompleted { ticket, outcome } => {
                self.is_queue_due = true;
                self.on_outcome(ticket, outcome);
            }
            _ => {}
        }
    }

    fn on_load(&mut self, snapshot: SnapshotId) {
        self.loading = Some(snapshot);
    }

    fn body(&mut self, needs_state: bool) -> Option<Body> {
        let ((reply, body), (last, version)) = (crate::oneshot(), self.delivered);
        self.jobs.push(Job::Snapshot { last, version: needs_state.then_some(version), reply });
        Some(Box::new(move |to| {
            body.wait().ok_or_else(|| std::io::Error::other("the state cannot be copied now"))?(to)
        }))
    }

    fn after_poll(&mut self, machine: &Cluster<Log>, drained: Drained) {
        // Only then have all entries before the head become jobs.
        if let (Some(log), Drained::Fully) = (machine.machine(), drained) {
            for reply in std::mem::take(&mut self.freezes) {
                let (mut head, last) =
                    (Vec::new(), Position { term: log.status().term, index: log.applied() });
                log.snapshot().write(&mut head).expect("a vector has space");
                // The caller may have given up.
                let _ = self.body(true).map(|body| reply.send((last, head, body)));
            }
        }
        applier::push(&self.shared, &mut self.jobs);
        self.publish(machine);
    }

    fn deadline(&self) -> Option<Instant> {
        let wait = if self.is_queue_due { std::time::Duration::ZERO } else { self.shared.timeout };
        let queued = self.queued.front().map(|(arrived_at, _)| arrived_at.after(wait));
        queued.into_iter().chain(self.timers.keys().next().copied()).min()
    }

    fn is_busy(&self) -> bool {
        !lock(&self.shared.jobs.0).is_idle
    }

    fn on_stop(&mut self, reason: &StopReason) {
        self.shared.set_stop(reason, false);
        for (_, (_, request)) in self.pending.drain() {
            let error = self.shared.stopped();
            let is_command = matches!(request, Request::Command(..));
            request.fail(if is_command { error.in_doubt() } else { error });
        }
        (self.member, self.loading, self.deadline, self.delivered) =
            (None, None, None, (Index::default(), 1));
        self.jobs.push(Job::Open(None));
    }
}

impl<S: StateMachine> Drop for Bridge<S> {
    fn drop(&mut self) {
        let left = self.inputs.drain(..).chain(self.shared.close_inbox());
        let left =
            left.filter_map(|input| if let Input::Request(request) = input { Some(request) } else { None });
        let unseen = self.queued.drain(..).map(|(_, request)| request).chain(left);
        unseen.for_each(|request| request.fail(self.shared.stopped()));
        applier::close(&self.shared);
    }
}
