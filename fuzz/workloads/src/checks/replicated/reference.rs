//! A reference for a replicated application: one copy that applies the committed log, beside a naive model.
//!
//! The model checks the application at each entry. The copy never crashes and never loads a snapshot, and its
//! sessions are a model too. So it checks [`Replicated`]: each outcome, notification and state of each node
//! must be that of the copy.

use super::sessions::SessionModel;
use super::time::{ClusterTime, Stamp};
use crate::checks::raft::History;
use crate::checks::timeouts::{Timeouts, check_deadline};
use quorate::raft::{Content, Record, Role, Status};
use quorate::replicated::{
    Event, Failure, LogOperation, Outcome, Request, Settings, StampedOperation, Ticket,
};
use quorate::{
    Application, CommandIndex, EntryMeta, Index, Machine, NodeId, Replicated, Space, Term, Timestamp,
};
use quorate::{raft, replicated};
use quorate_sim::internals::{Trace, Value, hash_snapshot};
use quorate_sim::{At, BrokenInvariant, Check, ensure, node_index};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

/// States are compared at each index that is a multiple of this.
const COMPARE_EVERY: u64 = 4;

/// A simple implementation of an application, to compare it with.
pub(crate) trait Model<A: Application>: Debug {
    /// The next entry with a stamp is committed.
    fn check_stamp(&mut self, _index: Index, _stamp: &Stamp) -> Check {
        Ok(())
    }

    /// The application has applied an entry: it has ticked, and has perhaps executed a command.
    fn check_entry(
        &mut self,
        now: EntryMeta,
        executed: Option<(&A::Command, &A::Reply)>,
        notifications: &[A::Notification],
        application: &A,
    ) -> Check;

    /// Adds what clients can see of a state to a hash, beyond its snapshot.
    fn hash_visible(_application: &A, _hash: &mut Trace) {}
}

/// What the reference has to know of a request to check its outcome.
#[derive(Debug)]
enum Expectation<A: Application> {
    /// A command of the node's own session, which follows this entry.
    Command(A::Command, Index),
    /// A query, and its replies in all states since the node accepted it.
    Query(A::Query, Vec<A::QueryReply>),
}

/// An entry that the reference has applied.
#[derive(Debug)]
struct AppliedEntry<A: Application> {
    time: Timestamp,
    is_stamped: bool,
    executed: Option<(A::Command, A::Reply)>,
    /// Number of notifications of all entries up to this one.
    notifications: usize,
    /// Hash of the application, and of a node's whole state. Most entries have none.
    hashes: (Option<u64>, Option<u64>),
}

/// A node since its start.
#[derive(Debug)]
struct Replica<A: Application> {
    applied: Index,
    /// The last snapshot that it has loaded, and the number of its notifications since.
    loaded: Index,
    notifications: usize,
    pending: BTreeMap<Ticket, Expectation<A>>,
    /// Outcomes of the current step. The reference knows their entries when the step ends.
    outcomes: Vec<(Ticket, Outcome<A>)>,
    /// The entry that executed the last command of its own session.
    last_own_command: Index,
}

impl<A: Application> Default for Replica<A> {
    fn default() -> Self {
        Self {
            applied: Index::default(),
            loaded: Index::default(),
            notifications: 0,
            pending: BTreeMap::new(),
            outcomes: Vec::new(),
            last_own_command: Index::default(),
        }
    }
}

type WrittenEntry<C> = (StampedOperation<C>, Stamp);

/// The reference, and the nodes that are compared with it.
#[derive(Debug)]
pub(crate) struct Reference<A: Application, M, const SESSIONS: usize, const REPLIES: usize> {
    pub(crate) model: M,
    sessions: SessionModel<SESSIONS, REPLIES>,
    pub(crate) application: A,
    /// Indexed by log index. The first one is the initial state.
    log: Vec<AppliedEntry<A>>,
    /// The entries that any node has written, and that are not applied.
    written: BTreeMap<(Index, Term), WrittenEntry<A::Command>>,
    /// Requests on their way to a node, by tag.
    sent: Vec<(NodeId, u64, Expectation<A>)>,
    replicas: Vec<Replica<A>>,
    time: ClusterTime,
    timeouts: Timeouts<Ticket>,
    request_timeout: Duration,
    /// `None` if the log is so small that a tick may not fit.
    tick_interval: Option<Duration>,
}

impl<A, M, const SESSIONS: usize, const REPLIES: usize> Reference<A, M, SESSIONS, REPLIES>
where
    A: Application<Command: Clone + PartialEq, Reply: PartialEq, Query: Clone, QueryReply: PartialEq>,
    M: Model<A>,
{
    pub(crate) fn new(model: M) -> Self {
        let initial = AppliedEntry {
            time: Timestamp::default(),
            is_stamped: false,
            executed: None,
            notifications: 0,
            hashes: (None, None),
        };
        Self {
            model,
            sessions: SessionModel::default(),
            application: A::default(),
            log: vec![initial],
            written: BTreeMap::new(),
            sent: Vec::new(),
            replicas: Vec::new(),
            time: ClusterTime::default(),
            timeouts: Timeouts::default(),
            request_timeout: Duration::ZERO,
            tick_interval: None,
        }
    }

    pub(crate) fn on_start<S: Space>(&mut self, nodes: usize, settings: &Settings<S>) {
        self.replicas.resize_with(nodes, Replica::default);
        self.time = ClusterTime::of(nodes);
        self.request_timeout = settings.request_timeout;
        self.tick_interval = (settings.raft.window_bytes >= 1 << 20).then_some(settings.tick_interval);
    }

    /// A client sends a request.
    pub(crate) fn on_request(&mut self, node: NodeId, tag: u64, request: &Request<A>) {
        let expectation = match request {
            Request::Command(command) => Expectation::Command(command.clone(), self.applied()),
            Request::Query(query) => Expectation::Query(query.clone(), Vec::new()),
            Request::ChangeMembership(_) => return,
        };
        self.sent.push((node, tag, expectation));
    }

    /// A node has accepted a request with a ticket, or has not.
    pub(crate) fn on_submitted(&mut self, at: At, tag: u64, ticket: Option<Ticket>) {
        let found = self.sent.iter().position(|(node, of, _)| (*node, *of) == (at.node, tag));
        let (Some((.., mut expectation)), Some(ticket)) = (found.map(|at| self.sent.remove(at)), ticket)
        else {
            return;
        };
        if let Expectation::Query(query, replies) = &mut expectation {
            replies.push(self.application.query(self.last().time, query));
        }
        self.replicas[node_index(at.node)].pending.insert(ticket, expectation);
        self.timeouts.on_accepted(at, ticket);
    }

    pub(crate) fn on_record(&mut self, at: At, record: &Record<'_, StampedOperation<A::Command>>) -> Check {
        let Some((mut index, entries)) = record.entries() else { return Ok(()) };
        entries.try_for_each(|entry| {
            index = index.next();
            if let Content::Command(operation) = &entry.content
                && index > self.applied()
                && !self.written.contains_key(&(index, entry.term))
            {
                let stamped = self.time.on_stamped(at, entry.term, operation.time)?;
                self.written.insert((index, entry.term), (operation.clone(), stamped));
            }
            Ok(())
        })
    }

    pub(crate) fn on_event(&mut self, at: At, event: &Event<A>) -> Check
    where
        A::QueryReply: Clone,
    {
        let replica = &mut self.replicas[node_index(at.node)];
        match event {
            Event::RequestCompleted { ticket, outcome } => {
                replica.outcomes.push((*ticket, copy_of(outcome)));
                let is_timeout = matches!(outcome, Outcome::Failed(Failure::TimedOut));
                return self.timeouts.on_ended(at, ticket, is_timeout.then_some(self.request_timeout));
            }
            Event::Notification(_) => replica.notifications += 1,
            Event::SnapshotLoaded { last_included } => {
                (replica.loaded, replica.notifications) = (last_included.index, 0);
                self.time.on_timestamp_applied(at, None);
            }
            Event::Emitted { .. }
            | Event::Status(_)
            | Event::SnapshotRefused(_)
            | Event::CatchUpAbandoned(_) => {}
            _ => unreachable!("this check does not know that event"),
        }
        Ok(())
    }

    pub(crate) fn on_delivered(&mut self, at: At, message: &replicated::Message<'_, A::Command>) {
        if let replicated::Message::Raft(raft::Message::Heartbeat { .. } | raft::Message::TimeoutNow { .. }) =
            message
        {
            self.time.on_leader_heard(at);
        }
    }

    pub(crate) fn on_crash(&mut self, at: At) {
        self.replicas[node_index(at.node)] = Replica::default();
        self.time.on_crash(at);
        self.timeouts.on_crash(at.node);
    }

    /// A node has no more outputs, and `history` knows all entries that it has applied.
    pub(crate) fn after_step<S: Space>(
        &mut self,
        at: At,
        machine: &Replicated<A, S, SESSIONS, REPLIES>,
        history: &History,
    ) -> Check {
        while let Some(term) = history.committed_term(self.applied().next()) {
            self.apply_next(term)?;
        }
        for (ticket, outcome) in std::mem::take(&mut self.replicas[node_index(at.node)].outcomes) {
            self.check_outcome(at, ticket, &outcome)?;
        }
        let status = machine.status();
        let before = std::mem::replace(&mut self.replicas[node_index(at.node)].applied, status.applied);
        if before != status.applied {
            self.check_state(at, machine)?;
            let entries = &self.log[before.get() as usize + 1..=status.applied.get() as usize];
            if let Some(entry) = entries.iter().rfind(|entry| entry.is_stamped) {
                self.time.on_timestamp_applied(at, Some(entry.time));
            }
        }
        if status.role == Role::Candidate && machine.application().deadline().is_some() {
            let is_stamped = |index| self.written.keys().any(|(written, _)| written.get() == index);
            let unapplied = status.applied.get() + 1..=status.last.get();
            let has_stamp = |index| {
                self.log.get(index as usize).is_some_and(|entry| entry.is_stamped) || is_stamped(index)
            };
            if !unapplied.into_iter().any(has_stamp) {
                self.time.on_current_candidate(at, status.term);
            }
        }
        let is_clock_running = history.committed_term(status.applied) == Some(status.term);
        self.time.after_step(at, &status, is_clock_running.then(|| machine.time()));
        if status.role == Role::Leader && !is_clock_running {
            for (_, stamp) in self.written.values_mut().filter(|(_, stamp)| stamp.term == status.term) {
                stamp.waits_at.get_or_insert(status.applied);
            }
        }
        let has_capacity = status.last.get() < history.snapshot(at.node).get() + S::WINDOW as u64 * 3 / 4;
        if is_clock_running && has_capacity {
            self.check_next_tick(at, &status, machine)?;
        }
        self.timeouts.after_step(at, machine.deadline(), self.request_timeout)
    }

    fn applied(&self) -> Index {
        Index::new(self.log.len() as u64 - 1)
    }

    fn last(&self) -> &AppliedEntry<A> {
        &self.log[self.log.len() - 1]
    }

    /// Applies the next committed entry, which is of this term.
    fn apply_next(&mut self, term: Term) -> Check {
        let (index, &AppliedEntry { time, notifications, .. }) = (self.applied().next(), self.last());
        let mut entry =
            AppliedEntry { time, is_stamped: false, executed: None, notifications, hashes: (None, None) };
        if let Some((StampedOperation { time, operation, .. }, stamped)) = self.written.remove(&(index, term))
        {
            (entry.time, entry.is_stamped) = (entry.time.max(time), true);
            let command = self.command_to_execute(index, operation);
            self.model.check_stamp(index, &stamped)?;
            self.time.on_applied(entry.time, stamped)?;
            let now = EntryMeta::new(CommandIndex::from_log(index), entry.time);
            self.application.tick(now);
            entry.executed = command.map(|command| {
                let reply = self.application.apply(now, &command);
                (command, reply)
            });
            let notifications: Vec<_> = std::iter::from_fn(|| self.application.next_notification()).collect();
            entry.notifications += notifications.len();
            let executed = entry.executed.as_ref().map(|(command, reply)| (command, reply));
            self.model.check_entry(now, executed, &notifications, &self.application)?;
            for expectation in self.replicas.iter_mut().flat_map(|replica| replica.pending.values_mut()) {
                if let Expectation::Query(query, replies) = expectation {
                    replies.push(self.application.query(entry.time, query));
                    replies.dedup();
                }
            }
        }
        entry.hashes.0 = index.get().is_multiple_of(COMPARE_EVERY).then(|| Self::hash(&self.application));
        self.log.push(entry);
        Ok(())
    }

    fn command_to_execute(
        &mut self,
        index: Index,
        operation: LogOperation<A::Command>,
    ) -> Option<A::Command> {
        match operation {
            LogOperation::Tick | LogOperation::Upgrade { .. } | LogOperation::Call { .. } => {}
            LogOperation::OpenSession { client_id, .. } => self.sessions.open(index, client_id),
            LogOperation::Apply { session, sequence, acknowledged, command } => {
                return self.sessions.submit(index, session, sequence, acknowledged).then_some(command)?;
            }
        }
        None
    }

    fn hash(application: &A) -> u64 {
        let mut hash = Trace::default();
        application.write_snapshot(&mut hash).expect("a hash is never full");
        M::hash_visible(application, &mut hash);
        hash.digest()
    }

    fn check_outcome(&mut self, at: At, ticket: Ticket, outcome: &Outcome<A>) -> Check {
        let Self { replicas, log, .. } = self;
        let replica = &mut replicas[node_index(at.node)];
        let expectation = replica.pending.remove(&ticket);
        let expectation =
            expectation.ok_or_else(|| BrokenInvariant::new("a request has one outcome", at.node))?;
        // The command that an entry executed, if it did so at this time and with this reply.
        let executed = |entry: &EntryMeta, reply: &A::Reply| {
            let applied = log.get(entry.index.get() as usize).filter(|applied| applied.time == entry.time)?;
            applied.executed.as_ref().filter(|(_, expected)| expected == reply).map(|(command, _)| command)
        };
        let is_correct = match (&expectation, outcome) {
            (_, Outcome::Failed(Failure::TimedOut))
            | (Expectation::Command(..), Outcome::Failed(Failure::SessionExpired)) => true,
            (Expectation::Command(command, after), Outcome::Applied { reply, entry }) => {
                let before = std::mem::replace(&mut replica.last_own_command, entry.index.to_log());
                executed(entry, reply) == Some(command) && entry.index.to_log() > before.max(*after)
            }
            (Expectation::Query(_, replies), Outcome::Queried(reply)) => replies.contains(reply),
            _ => false,
        };
        ensure(is_correct, "each outcome is that of the committed log", || {
            format!("{} reports {outcome:?} for {expectation:?}", at.node)
        })
    }

    /// A node has applied more entries.
    fn check_state<S: Space>(&mut self, at: At, machine: &Replicated<A, S, SESSIONS, REPLIES>) -> Check {
        let Replica { applied, loaded, notifications, .. } = self.replicas[node_index(at.node)];
        let before = self.log[loaded.get() as usize].notifications;
        let entry = &mut self.log[applied.get() as usize];
        ensure(
            before + notifications == entry.notifications,
            "a node reports each notification once",
            || {
                format!(
                    "{} reports {notifications} of {} up to {applied}",
                    at.node,
                    entry.notifications - before
                )
            },
        )?;
        let (Some(expected), whole) = &mut entry.hashes else { return Ok(()) };
        let mut is_equal = Self::hash(machine.application()) == *expected;
        if applied.get().is_multiple_of(4 * COMPARE_EVERY) {
            let hash = hash_snapshot(&machine.snapshot());
            is_equal &= *whole.get_or_insert(hash) == hash;
        }
        ensure(is_equal, "replicas with the same applied entries are equal", || {
            format!("{} after {applied}: {:?}", at.node, machine.application())
        })
    }

    /// An idle leader appends an entry at the deadline of the application, and periodic ones before it.
    fn check_next_tick<S: Space>(
        &self,
        at: At,
        status: &Status,
        machine: &Replicated<A, S, SESSIONS, REPLIES>,
    ) -> Check {
        let time = self.log[status.applied.get() as usize].time;
        let is_idle =
            status.role == Role::Leader && status.applied == status.last && !machine.is_transferring();
        let due = machine.application().deadline().filter(|due| is_idle && *due > time);
        let Some((due, interval)) = due.zip(self.tick_interval) else { return Ok(()) };
        let interval = (due.since(time) / 64).min(Duration::from_secs(120)).max(interval);
        let mut tick = due.min(time.after(interval));

        // A tick is an entry, so it is paced like a command: it passes in the next interval at the latest.
        // The status does not show whether a follower that lags has been asked to vote.
        let may_pace = machine.followers().any(|follower| {
            follower.snapshot.is_some() || (S::MEMBERSHIP_CHANGES && follower.matched < status.last)
        });
        if may_pace {
            let pacing_interval = machine.election_timeout().max(Duration::from_millis(1_250));
            tick = tick.max(time.after(2 * pacing_interval));
        }
        check_deadline(at, machine.deadline(), tick.since(machine.time()), "next tick")
    }
}

fn copy_of<A: Application<QueryReply: Clone>>(outcome: &Outcome<A>) -> Outcome<A> {
    match outcome {
        Outcome::Applied { reply, entry } => Outcome::Applied { reply: reply.clone(), entry: *entry },
        Outcome::Queried(reply) => Outcome::Queried(reply.clone()),
        Outcome::MembersChanged => Outcome::MembersChanged,
        Outcome::Failed(failure) => Outcome::Failed(*failure),
    }
}

/// Checks that an application agrees with its model in one respect.
pub(crate) fn agree<T: Debug + PartialEq>(what: &str, now: EntryMeta, actual: T, expected: T) -> Check {
    ensure(actual == expected, "the application agrees with its model", || {
        let texts = [&actual, &expected].map(|value| format!("{value:?}"));
        let [actual, expected] = texts.each_ref().map(|text| Value::parse(text));
        let (_, part, model) =
            actual.difference(&expected, &[]).unwrap_or((String::new(), &actual, &expected));
        let [part, model, whole] = [part, model, &actual].map(Value::short);
        format!("{what} at {}: {part}, but the model has {model}\nin {whole}", now.index)
    })
}
