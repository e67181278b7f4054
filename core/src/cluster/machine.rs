//! The machine that a driver runs: a joiner, or a member with the machine of the application.

use super::admin::{AdminMessage, HostProblems};
use super::changes::Changes;
use super::comparison::Digest;
use super::health::DiskState;
use super::joiner::Joiner;
use super::member::Member;
use super::message::{Greeting, Message, Sender};
use super::peers::{INTERVAL, Peers};
use super::relations::{PeerSession, Standing};
use super::request::{Event, Fact, Operation, Reason, Record, Refusal, Request, Ticket};
use super::settings::{IdentityFile, Settings, Stage};
use super::status::{Loss, Problem, Status, Stop};
use super::table::{Rejection, Table};
use crate::machine::group::Trust;
use crate::replicated::output::ReplicatedPlan;
use crate::{
    DurableMachine, HostedMachine, Index, Input, Instant, Machine, Membership, NodeId, Output, OutputOf,
    SplitPoll, WallTime, Write,
};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

/// The recipient of messages to a peer that has no session. No address maps to this ID, so the driver drops
/// those messages.
const NOWHERE: NodeId = NodeId::new(u64::MAX >> 1);
/// The time between two attempts to transfer this node's leaderships before a shutdown.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(10);
/// A node stops trying to transfer its leaderships after this many election timeouts.
const HAND_OVER_TIMEOUTS: u32 = 6;

/// One node of a cluster that runs the machine `M`.
///
/// The recipients and senders of its messages are *address IDs*, which [`Event::Dial`] maps to addresses. A
/// driver drops messages to other address IDs. The address ID of a node is its ID if the members are fixed,
/// and otherwise [`address_id`](super::address_id) of its address.
///
/// ```
/// use quorate::cluster::{Cluster, Config, Identity, IdentityFile, Settings};
/// use quorate::{ClusterId, DurableMachine, Instant, NodeId, Replicated, StoredState};
/// use quorate::{cluster::Table as Application, replicated, space::Heap};
///
/// let id = NodeId::new(1);
/// let address = "host1:7511";
/// let mut settings = Settings::<Replicated<Application, Heap<8, 64>>>::managed(
///     Config::new(address),
///     replicated::Settings::new(id, &[id]),
/// );
/// let start = |settings: &Settings<_>| {
///     let nothing = StoredState { records: core::iter::empty(), snapshots: &[] };
///     Cluster::restore(settings, 7, Instant::default(), nothing)
/// };
/// // An empty node waits for its cluster.
/// assert_eq!(start(&settings)?.status().member, None);
///
/// // Storing a first identity bootstraps a cluster.
/// let identity = Identity::first(ClusterId::new(0x7f3a), id, &[(id, address.into())].into(), 1);
/// settings.identity = Some(IdentityFile::Member(identity));
/// assert_eq!(start(&settings)?.status().member, Some((ClusterId::new(0x7f3a), id)));
/// # Ok::<(), quorate::RestoreError>(())
/// ```
pub struct Cluster<M: HostedMachine> {
    pub(super) now: Instant,
    pub(super) state: State<M>,
    pub(super) version_of: fn(&M::Request) -> u8,
    tick_at: Instant,
    greet_at: Instant,
    status: Status,
    is_status_due: bool,
    /// Problems in the status that no event has reported yet.
    unreported: Vec<Problem>,
    host: HostProblems,
    hand_over: Option<HandOver>,
    init: Option<Init>,
}

#[allow(clippy::large_enum_variant, reason = "a node has one, and is a member nearly always")]
pub(super) enum State<M: HostedMachine> {
    Unrestored(Settings<M>),
    Joiner(Joiner),
    Member(Box<Member>, M),
    /// The node has stopped. The variant holds the reason until an event has reported it.
    Stopped(Option<Stop>),
}

#[derive(Clone, Copy, Debug)]
enum HandOver {
    Until(Instant),
    Done,
}

/// The progress of an [`Operation::Init`].
#[derive(Debug)]
enum Init {
    RequestedAt(Instant),
    Done(Result<(), Rejection>),
}

/// The next output of the cluster layer itself, without borrowed contents.
enum Plan<T> {
    SaveNode(Write<()>),
    Table(ReplicatedPlan<Table>),
    Greeting(NodeId, Box<Greeting>),
    Digest(PeerSession, Digest),
    Admin(PeerSession, AdminMessage),
    Dial(BTreeMap<NodeId, String>),
    Identity,
    Status,
    Problem(Problem),
    Completed(Ticket<T>, Result<(), Rejection>),
    Stopped(Stop),
}

impl<M: HostedMachine> Cluster<M> {
    /// True if the nodes of the wrapped machine are voters. Only voters exchange greetings and have sessions.
    /// Without voters, all messages reach the wrapped machine unchecked.
    pub(super) const HAS_VOTERS: bool = matches!(M::MEMBERSHIP, Membership::Voters);

    pub(super) fn new(settings: Settings<M>, now: Instant) -> Self {
        Self {
            now,
            version_of: settings.version_of,
            state: State::Unrestored(settings),
            tick_at: now,
            greet_at: now,
            status: Status::default(),
            is_status_due: true,
            unreported: Vec::new(),
            host: HostProblems::default(),
            hand_over: None,
            init: None,
        }
    }

    /// The wrapped machine, while this node is a member.
    pub const fn machine(&self) -> Option<&M> {
        if let State::Member(_, machine) = &self.state { Some(machine) } else { None }
    }

    /// The cluster as this node saw it at most 250 ms ago.
    pub const fn status(&self) -> &Status {
        &self.status
    }

    /// The last index at which a quorum of voters had the same digest as this node, since this node
    /// started.
    pub fn confirmed(&self) -> Index {
        let State::Member(member, _) = &self.state else { return Index::default() };
        member.node.comparisons.confirmed()
    }

    /// Declares that the snapshots which end before `bound` are confirmed, and no others. A node in a dispute
    /// sends only such a snapshot.
    ///
    /// The default is [`confirmed`](Self::confirmed). A host needs this call if a snapshot may hold a state
    /// beyond its last entry, or to keep a confirmation across a restart.
    pub const fn set_confirmed_snapshots(&mut self, bound: Index) {
        if let State::Member(member, _) = &mut self.state {
            member.node.comparisons.host_bound = Some(bound);
        }
    }

    /// Sets the time of day for the entries that the machine appends on this node, until the next call.
    pub fn set_wall_time(&mut self, time: WallTime) {
        if let State::Member(_, machine) = &mut self.state {
            machine.set_wall_time(time);
        }
    }

    /// Sets a problem of the application for the reports of this node, until the next call.
    pub fn set_application_problem(&mut self, problem: Option<String>) {
        if let State::Member(member, _) = &mut self.state {
            member.admin.application_problem = problem;
        }
    }

    /// Sets or ends [`Problem::LostDirectory`]. Meanwhile the node serves no client, and does not lead.
    pub fn set_lost_directory(&mut self, cause: Option<String>) {
        if self.host.lost_directory != cause {
            self.host.lost_directory = cause;
            self.tick();
        }
    }

    /// Sets or ends [`Status::refused_certificate`].
    pub fn set_refused_certificate(&mut self, cause: Option<String>) {
        if self.host.refused_certificate != cause {
            self.host.refused_certificate = cause;
            self.tick();
        }
    }

    /// Returns true if this node may drop its log only to save space: the cluster has no absent member, and
    /// this node's state is not being repaired.
    pub fn may_shrink(&mut self) -> bool {
        // Rule cluster.shrink.absent: A member that is away can still catch up from the log.
        if self.status().nodes.iter().any(|node| node.is_replica && !node.is_live) {
            return false;
        }

        let Some((_, machine)) = self.running(self.now) else { return false };
        let Some(group) = machine.as_group() else { return true };
        let group = group.group_status();
        // Rule cluster.shrink.doubted: An idle node keeps its log while its state may be wrong.
        let is_trusted = group.trust == Trust::Full;
        is_trusted && group.stall.is_none() && !group.lacks_state && !group.is_follower_catching_up
    }

    /// Frees the memory that only a busy node needs.
    pub fn release_memory(&mut self) {
        if let State::Member(_, machine) = &mut self.state
            && let Some(group) = machine.as_group()
        {
            group.release_memory();
        }
    }

    /// Why this node has stopped, until [`Event::Stopped`] has reported that.
    pub const fn stop(&self) -> Option<&Stop> {
        if let State::Stopped(stop) = &self.state { stop.as_ref() } else { None }
    }

    /// Returns true while a stopping node waits for its last write. A stopping node has no timers, so no
    /// request times out meanwhile.
    pub fn is_stopping(&self) -> bool {
        matches!(&self.state, State::Member(member, _) if member.node.is_stopping())
    }

    /// Lets the founder of an empty cluster write to its machine while it [waits](Status::awaits_list), so
    /// that each joiner gets the entry before a vote. The request must serve no client, because the cluster
    /// may still dissolve. Returns `None` on any other node, and if the machine refuses.
    pub fn request_as_founder(&mut self, now: Instant, request: M::Request) -> Option<M::Ticket> {
        let (Member { node, .. }, machine) = self.running(now)?;
        let is_empty_founder = node.identity().is_founder() && node.identity().stage == Stage::Initialized;
        if !is_empty_founder || node.condition.standing == Standing::Suspended {
            return None;
        }
        machine.request(now, request).ok()
    }

    /// Advances the clock, and returns the member and its machine. `None` if this node is not a member, or is
    /// stopping.
    pub(super) fn running(&mut self, now: Instant) -> Option<(&mut Member, &mut M)> {
        self.now = self.now.max(now);
        let State::Member(member, machine) = &mut self.state else { return None };
        member.node.now = self.now;
        if member.node.is_stopping() { None } else { Some((member, machine)) }
    }

    const fn peers(&mut self) -> Option<&mut Peers> {
        match &mut self.state {
            State::Joiner(joiner) => Some(&mut joiner.peers),
            State::Member(member, _) => Some(&mut member.node.peers),
            State::Unrestored(_) | State::Stopped(_) => None,
        }
    }

    fn changes(&mut self) -> Option<&mut Changes> {
        let State::Member(member, _) = &mut self.state else { return None };
        Some(&mut member.controller.as_mut()?.changes)
    }

    /// Runs the periodic work of a joiner or a member: processes the latest greetings and the state of the
    /// groups, schedules greetings, continues a transfer of the leaderships, and updates the status.
    pub(super) fn tick(&mut self) {
        let now = self.now;
        let is_greeting_due = now >= self.greet_at;
        if is_greeting_due {
            self.greet_at = now.after(INTERVAL);
        }
        self.tick_at = self.greet_at;
        self.continue_init();

        let status = match &mut self.state {
            State::Unrestored(_) | State::Stopped(_) => return,
            State::Joiner(joiner) => {
                if let Some(stop) = joiner.decide(now) {
                    self.state = State::Stopped(Some(stop));
                    return;
                }
                joiner.peers.greet(|_| is_greeting_due);
                self.host.add_to(Status { problems: joiner.problems(now), ..Status::default() })
            }
            State::Member(member, _) if member.node.is_stopping() => return,
            State::Member(member, machine) => {
                member.node.now = now;
                member.node.host.clone_from(&self.host);
                member.tick(machine.as_group());
                if is_greeting_due {
                    member.greet();
                }

                if let Some(HandOver::Until(until)) = self.hand_over {
                    member.resign(machine.as_group());
                    self.tick_at = self.tick_at.min(now.after(HAND_OVER_INTERVAL));
                    if now >= until || !member.all_groups().any(|group| group.has_successor) {
                        self.hand_over = Some(HandOver::Done);
                    }
                }

                let status = self.host.add_to(member.status());
                member.node.condition.has_problem = !status.problems.is_empty()
                    || status.refused_certificate.is_some()
                    || member.admin.application_problem.is_some();
                status
            }
        };

        if status != self.status {
            self.set_status(status);
        }
    }

    /// Decides a requested `init`, once this node knows whether a cluster exists.
    fn continue_init(&mut self) {
        let (Some(Init::RequestedAt(at)), State::Joiner(joiner)) = (&self.init, &self.state) else { return };
        match joiner.init(*at, self.now) {
            None => {}
            Some(Err(rejection)) => self.init = Some(Init::Done(Err(rejection))),
            Some(Ok(identity)) => {
                self.init = Some(Init::Done(Ok(())));
                self.state = State::Stopped(Some(Stop::Restart(IdentityFile::Member(identity))));
            }
        }
    }

    /// Replaces the status, and schedules the events for it and for its new problems.
    fn set_status(&mut self, status: Status) {
        let is_unreported =
            |problem: &&Problem| !self.status.problems.contains(problem) || self.unreported.contains(problem);
        self.unreported = status.problems.iter().filter(is_unreported).cloned().collect();
        self.status = status;
        self.is_status_due = true;
    }

    /// Applies an observation of the application or the driver. The observation is ignored unless this node
    /// is a running member.
    fn on_fact(&mut self, now: Instant, fact: Fact) {
        let Some((member, machine)) = self.running(now) else { return };
        match fact {
            Fact::DiskSpace(space) => {
                let has_catch_up =
                    || machine.as_group().is_some_and(|group| group.group_status().is_follower_catching_up);
                let (state, should_free_storage) = space.assess(member.node.disk, has_catch_up);

                member.node.disk = state;
                member.admin.disk_bytes = Some((space.total_bytes, space.free_bytes));
                if let Some(group) = machine.as_group() {
                    group.set_lacks_space(state != DiskState::Ample);
                }
                if should_free_storage {
                    self.free_storage(now);
                }
            }
            Fact::Digest(digest) => {
                let id = member.node.id();
                self.on_digest(id, digest);
            }
            Fact::Deadline(deadline) => {
                if let Some(group) = machine.as_group() {
                    group.set_deadline(deadline);
                }
            }
            Fact::WallDeadline(deadline) => {
                if let Some(group) = machine.as_group() {
                    group.set_wall_deadline(deadline);
                }
            }
            Fact::CommitsAwaited => {
                if let Some(group) = machine.as_group() {
                    group.await_commits();
                }
            }
            Fact::CertificateExpired(is_expired) => member.node.is_certificate_expired = is_expired,
            Fact::ReportsWanted => {
                member.tick(machine.as_group());
                member.collect_reports();
                self.tick();
            }
            Fact::Damage => member.node.lose(Loss::Damaged),
            Fact::LostState => {
                if let Some(group) = machine.as_group() {
                    group.lose_state();
                }
                member.node.condition.has_lost_state = true;
                self.tick();
            }
        }
    }

    fn on_digest(&mut self, from: NodeId, digest: Digest) {
        let Some((member, machine)) = self.running(self.now) else { return };
        // A replica that catches up may have applied changes of the voters since the last tick.
        member.node.group = machine.as_group().map(|group| group.group_status());

        let has_new_diagnosis = member.node.on_digest(from, digest);
        if has_new_diagnosis {
            self.tick();
        }
    }

    fn on_admin_message(&mut self, from: NodeId, message: AdminMessage) {
        let Some((member, machine)) = self.running(self.now) else { return };
        match message {
            AdminMessage::RequestReport(asked_at) => {
                member.tick(machine.as_group());
                let report = member.admin.own_report(&member.node, member.status());
                member.admin.send(&member.node, from, AdminMessage::Report(asked_at, report.into()));
            }
            AdminMessage::Report(asked_at, report) => {
                member.admin.on_report(from, Instant::from_micros(asked_at), *report);
            }
            AdminMessage::Transfer(to) => {
                if let Some(group) = machine.as_group() {
                    group.hand_over(member.node.now, Some(to));
                }
            }
        }
        self.tick();
    }

    fn on_greeting(&mut self, from: NodeId, greeting: Greeting) {
        let now = self.now;
        let Some(peers) = self.peers() else { return };
        let is_news = peers.on_greeting(now, from, greeting);
        if is_news || self.changes().is_some_and(|changes| changes.awaits_greetings()) {
            self.tick();
        }
    }

    /// Passes a message to the wrapped machine, the table's group or the consistency check. Drops the message
    /// unless it belongs to an open session. `from` is the address ID of the sender.
    fn on_message(&mut self, now: Instant, from: NodeId, message: Message<'_, M::Message<'_>>) {
        let Some((member, machine)) = self.running(now) else { return };
        let sender = |session| if Self::HAS_VOTERS { member.node.sender(from, session) } else { Some(from) };

        match message {
            Message::Greeting(_) => {}
            Message::Machine { session, message } => {
                if let Some(node_id) = sender(session) {
                    machine.handle(now, Input::Message { from: node_id, message });
                }
            }
            Message::Table { session, message } => {
                if let Some(node_id) = sender(session)
                    && let Some(controller) = &mut member.controller
                {
                    controller.table_mut().handle(now, Input::Message { from: node_id, message });
                }
            }
            Message::Digest { session, digest } => {
                if let Some(node_id) = sender(session) {
                    self.on_digest(node_id, digest);
                }
            }
            Message::Admin { session, message } => {
                if let Some(node_id) = member.node.sender(from, session) {
                    self.on_admin_message(node_id, message);
                }
            }
        }
    }

    fn on_wake(&mut self, now: Instant) {
        if let Some((member, machine)) = self.running(now) {
            let is_due = |deadline: Option<Instant>| deadline.is_some_and(|deadline| deadline <= now);
            if is_due(machine.deadline()) {
                machine.handle(now, Input::Wake);
            }
            if let Some(controller) = &mut member.controller
                && is_due(controller.table_group().deadline())
            {
                controller.table_mut().handle(now, Input::Wake);
            }
        }

        if self.now >= self.tick_at {
            self.tick();
        }
    }

    /// Chooses the next output of the cluster layer itself. `poll` asks the wrapped machine only if there is
    /// none.
    fn plan_output(&mut self) -> Option<Plan<M::Ticket>> {
        // The table comes first, because its entries affect all other outputs.
        if let Some(plan) = self.plan_table() {
            return Some(plan);
        }
        if let Some(Init::Done(result)) = self.init.take_if(|init| matches!(init, Init::Done(_))) {
            return Some(Plan::Completed(Ticket::Init, result));
        }

        match &mut self.state {
            State::Unrestored(_) => return None,
            State::Stopped(stop) => return stop.take().map(Plan::Stopped),
            State::Joiner(_) => {}
            State::Member(member, _) => {
                if let Some(write) = member.node.plan_save() {
                    return Some(Plan::SaveNode(write));
                }
                // Fixed members have no identity file.
                let is_file_due = core::mem::take(&mut member.node.is_file_due);
                if is_file_due && member.controller.is_some() {
                    return Some(Plan::Identity);
                }
                if let Some(stop) = member.node.stopped().cloned() {
                    self.state = State::Stopped(None);
                    return Some(Plan::Stopped(stop));
                }
                if let Some((session, digest)) = member.node.comparisons.plan_digest() {
                    return Some(Plan::Digest(session, digest));
                }
                if let Some((session, message)) = member.admin.plan_message() {
                    return Some(Plan::Admin(session, message));
                }
            }
        }

        if let Some(addresses) = self.peers()?.take_dial() {
            return Some(Plan::Dial(addresses));
        }
        if self.is_status_due {
            self.is_status_due = false;
            return Some(Plan::Status);
        }
        // An outcome follows the status that shows it.
        if let Some((number, result)) = self.changes().and_then(Changes::take_outcome) {
            return Some(Plan::Completed(Ticket::Operation(number), result));
        }
        if let Some(problem) = self.unreported.pop() {
            return Some(Plan::Problem(problem));
        }

        // The transfer of leaderships completes at once on a stopping node, which no longer acts as a leader.
        // The request might never complete otherwise: a stopping node has no timers, and on a full disk its
        // last write may never finish.
        let is_stopping = self.running(self.now).is_none();
        if self.hand_over.is_some_and(|hand_over| is_stopping || matches!(hand_over, HandOver::Done)) {
            self.hand_over = None;
            return Some(Plan::Completed(Ticket::HandOver, Ok(())));
        }

        if Self::HAS_VOTERS { self.plan_greeting() } else { None }
    }

    /// Builds the next greeting that this node owes a peer. A member sends none until its incarnation is
    /// durable.
    fn plan_greeting(&mut self) -> Option<Plan<M::Ticket>> {
        let to = self.peers()?.next_due()?;
        let sender = match &self.state {
            State::Joiner(joiner) => Sender::Joiner(joiner.greeting()),
            State::Member(member, _) if member.node.may_greet() => {
                Sender::Member(member.greeting(to)?.into())
            }
            State::Member(..) | State::Unrestored(_) | State::Stopped(_) => return None,
        };

        let greeting = self.peers()?.take_greeting(to, sender);
        Some(Plan::Greeting(to, Box::new(greeting)))
    }

    /// The next output of the table's group that the driver has to see. The outcomes of
    /// requests are handled here, and messages to peers without a session are dropped.
    fn plan_table(&mut self) -> Option<Plan<M::Ticket>> {
        loop {
            let (Member { node, controller, .. }, _) = self.running(self.now)?;
            let controller = controller.as_mut().filter(|controller| controller.is_table_ready)?;
            let Some(plan) = controller.table_mut().plan_output() else {
                controller.is_table_ready = false;
                if controller.raft_status != Some(controller.table_group().status()) {
                    self.tick();
                }
                continue;
            };

            let recipient = controller.table_group().recipient(&plan);
            let lacks_session = |to| node.sessions.iter().all(|session| session.id != to);
            match plan {
                ReplicatedPlan::RequestCompleted { ticket, outcome } => {
                    controller.on_outcome(ticket, outcome);
                }
                _ if recipient.is_some_and(lacks_session) => {}
                plan => return Some(Plan::Table(plan)),
            }
        }
    }

    fn build_output(&self, plan: Plan<M::Ticket>) -> Option<OutputOf<'_, Self>> {
        let member = if let State::Member(member, _) = &self.state { Some(member) } else { None };
        Some(match plan {
            Plan::SaveNode(write) => {
                let record = &member?.node.record;
                Output::Save(write.map(|()| Record::Node(record)))
            }
            Plan::Greeting(to, greeting) => Output::Send { to, message: Message::Greeting(greeting) },
            Plan::Digest(session, digest) => {
                let (to, session) = route_over(member?, &session);
                Output::Send { to, message: Message::Digest { session, digest } }
            }
            Plan::Admin(session, message) => {
                let (to, session) = route_over(member?, &session);
                Output::Send { to, message: Message::Admin { session, message } }
            }
            Plan::Table(plan) => match member?.controller.as_ref()?.table_group().build_output(plan) {
                Output::Save(write) => Output::Save(write.map(Record::Table)),
                Output::Send { to, message } => {
                    let (to, session) = route_to(member?, to);
                    Output::Send { to, message: Message::Table { session, message } }
                }
                Output::Snapshot(request) => Output::Snapshot(request.in_group(super::TABLE_GROUP)),
                Output::Event(event) => Output::Event(Event::Table(event)),
            },
            Plan::Identity => Output::Event(Event::Identity(&member?.node.record.identity)),
            Plan::Status => Output::Event(Event::Status(&self.status)),
            Plan::Dial(addresses) => Output::Event(Event::Dial(addresses)),
            Plan::Problem(problem) => Output::Event(Event::Problem(problem)),
            Plan::Completed(ticket, result) => Output::Event(Event::Completed(ticket, result)),
            Plan::Stopped(stop) => Output::Event(Event::Stopped(stop)),
        })
    }
}

/// The address ID and the session for a message to a peer. Without a session, the address ID is `NOWHERE`.
fn route_to(member: &Member, to: NodeId) -> (NodeId, u64) {
    let session = member.node.sessions.iter().find(|session| session.id == to);
    session.map_or((NOWHERE, 0), |session| route_over(member, session))
}

fn route_over(member: &Member, session: &PeerSession) -> (NodeId, u64) {
    // Any message may have contents of this node's level. The peer could store them, and then be rolled back.
    // Rule cluster.level.peer: A peer gets only greetings until it has recorded the level of this node.
    let is_behind = member.node.behind_in_level.contains(&session.address_id);
    if is_behind { (NOWHERE, 0) } else { (session.address_id, session.outgoing) }
}

impl<M: HostedMachine> Machine for Cluster<M> {
    type Request = Request<M::Request>;
    type Ticket = Ticket<M::Ticket>;
    type Refusal = Refusal<M::Request, M::Refusal>;
    type Message<'a>
        = Message<'a, M::Message<'a>>
    where
        M: 'a;
    type Record<'a>
        = Record<'a, M::Record<'a>>
    where
        M: 'a;
    type Event<'a>
        = Event<'a, M::Event<'a>, M::Ticket>
    where
        M: 'a;

    fn request(&mut self, now: Instant, request: Self::Request) -> Result<Self::Ticket, Self::Refusal> {
        let version_of = self.version_of;
        let is_handing_over = self.hand_over.is_some();
        let is_joiner = matches!(self.state, State::Joiner(_));
        let refuse = |request, reason| Err(Refusal::Cluster(crate::Refusal { request, reason }));

        match (request, self.running(now)) {
            (Request::Fact(fact), _) => {
                self.on_fact(now, fact);
                Ok(Ticket::Done)
            }
            (Request::Operation(Operation::Init), _) if is_joiner => {
                self.init.get_or_insert(Init::RequestedAt(self.now));
                self.tick();
                Ok(Ticket::Init)
            }
            (request @ Request::Operation(Operation::Init), _) => {
                refuse(request, Reason::Rejected(Rejection::Initialized))
            }
            (request, None) => refuse(request, Reason::NotMember),
            // Rule cluster.suspended.requests: A suspended node refuses requests.
            // Closing the node's sessions would not stop it from serving. If its outdated data name it as the
            // only voter, it can answer requests without any peer.
            (request, Some((member, _))) if member.node.condition.standing == Standing::Suspended => {
                refuse(request, Reason::NotMember)
            }
            // Rule cluster.bootstrap.requests: A new cluster serves nothing while it waits for its seed
            // nodes.
            (request @ Request::Machine(_), Some((member, _))) if member.node.awaits_list() => {
                refuse(request, Reason::NotMember)
            }
            // Rule cluster.differs.requests: A node whose state a quorum has rejected serves no request.
            (request @ Request::Machine(_), Some((member, _))) if member.node.is_rejected() => {
                refuse(request, Reason::NotMember)
            }
            (Request::Machine(request), Some((member, machine))) => match version_of(&request) {
                // Rule cluster.version.request: A request waits until the cluster uses its version.
                version if version > member.node.record.identity.version => {
                    refuse(Request::Machine(request), Reason::Version(version))
                }
                _ => machine.request(now, request).map(Ticket::Machine).map_err(Refusal::Machine),
            },
            (Request::Operation(operation), Some((member, _))) => {
                let result = match &mut member.controller {
                    Some(controller) => controller.request(&mut member.node, operation),
                    None => Err(Reason::Fixed),
                };
                match result {
                    Ok(number) => Ok(Ticket::Operation(number)),
                    Err(reason) => refuse(Request::Operation(operation), reason),
                }
            }
            (Request::Transfer(to), Some((member, machine))) => {
                member.admin.broadcast(&member.node, &AdminMessage::Transfer(to));
                if let Some(group) = machine.as_group() {
                    group.hand_over(now, Some(to));
                }
                Ok(Ticket::Done)
            }
            (Request::HandOver, Some(_)) if is_handing_over => refuse(Request::HandOver, Reason::Busy),
            (Request::HandOver, Some((member, _))) => {
                let timeout =
                    member.all_groups().map(|group| group.election_timeout).max().unwrap_or_default();
                self.hand_over = Some(HandOver::Until(now.after(timeout.saturating_mul(HAND_OVER_TIMEOUTS))));
                self.tick();
                Ok(Ticket::HandOver)
            }
        }
    }

    fn handle(&mut self, now: Instant, input: Input<Self::Message<'_>>) {
        self.now = self.now.max(now);
        match input {
            Input::Message { from, message: Message::Greeting(greeting) } if Self::HAS_VOTERS => {
                self.on_greeting(from, *greeting)
            }
            Input::Message { from, message } => self.on_message(now, from, message),

            // A receipt belongs to the node's own record, to the table or to the wrapped machine.
            Input::Saved(receipt) => match &mut self.state {
                State::Member(member, _) if member.owns(&receipt) => {
                    member.on_saved(receipt);
                    self.tick();
                }
                State::Member(member, _) if member.node.is_stopping() => {}
                State::Member(member, machine) => match &mut member.controller {
                    Some(controller) if controller.table_group().incarnation() == receipt.incarnation() => {
                        controller.table_mut().handle(now, Input::Saved(receipt));
                    }
                    Some(_) | None => machine.handle(now, Input::Saved(receipt)),
                },
                State::Unrestored(_) | State::Joiner(_) | State::Stopped(_) => {}
            },
            Input::Wake => self.on_wake(now),
        }
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        if let Some(plan) = self.plan_output() {
            return self.build_output(plan);
        }

        let (member, machine) = self.running(self.now)?;
        Some(match machine.poll()? {
            Output::Save(write) => Output::Save(write.map(Record::Machine)),
            Output::Send { to, message } => {
                // Without voters there are no sessions, and the address ID is the node's ID.
                let (to, session) = if Self::HAS_VOTERS { route_to(member, to) } else { (to, 0) };
                Output::Send { to, message: Message::Machine { session, message } }
            }
            Output::Snapshot(request) => Output::Snapshot(request),
            Output::Event(event) => Output::Event(Event::Machine(event)),
        })
    }

    fn deadline(&self) -> Option<Instant> {
        match &self.state {
            State::Joiner(_) => Some(self.tick_at),
            State::Member(member, machine) if !member.node.is_stopping() => {
                let table =
                    member.controller.as_ref().and_then(|controller| controller.table_group().deadline());
                [Some(self.tick_at), table, machine.deadline()].into_iter().flatten().min()
            }
            State::Member(..) | State::Unrestored(_) | State::Stopped(_) => None,
        }
    }
}

impl<M: HostedMachine + fmt::Debug> fmt::Debug for Cluster<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Cluster");
        debug.field("tick_at", &self.tick_at).field("hand_over", &self.hand_over);
        match &self.state {
            State::Unrestored(_) => &mut debug,
            State::Joiner(joiner) => debug.field("joiner", joiner),
            State::Member(member, machine) => debug.field("member", member).field("machine", machine),
            State::Stopped(stop) => debug.field("stopped", stop),
        }
        .finish()
    }
}
