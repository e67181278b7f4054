//! The clients of the lock service, and the calls from the simulator.

use super::client::{ClientAction, LockClient, LockState, PendingAction};
use super::comparison::Comparison;
use super::erratic::ErraticClient;
use super::grants::GrantChecker;
use super::leases::LeaseChecker;
use crate::checks::raft::History;
use crate::checks::replicated::{Reference, random_elections, random_limits, random_settings};
use crate::world::coverage::Coverage;
use crate::world::rng::SimRng;
use crate::world::trace::hash_snapshot;
use crate::world::workload::{
    At, BrokenInvariant, Check, SubmitResult, TraceItem, Workload, WorkloadContext,
};
use quorate::lock_service::{self, Name, Query, Reply, SessionId, Terms};
use quorate::raft::{Config, Record, Role};
use quorate::replicated::{Event, Message, Request, Sequence, Settings, StampedOperation, Ticket};
use quorate::space::Heap;
use quorate::{EntryMeta, Instant, NodeId, Replicated, Rng};
use quorate_kv::service::LockCommand as Command;
use std::collections::BTreeMap;
use std::time::Duration;

type Space = Heap<16, 64, 64>;
/// Limits for the sessions, the holders and the waiters.
pub(super) const LIMITS: [usize; 3] = [9, 5, 4];
/// A small lock table, so that runs reach its limits.
pub type Table = lock_service::LockTable<Space, { LIMITS[0] }, { LIMITS[1] }, { LIMITS[2] }, 64, Box<Terms>>;
/// The lock service.
pub type Machine = Replicated<Table, Space, 10, 8>;
pub(super) type LockReference = Reference<Table, Comparison, 10, 8>;

/// Names of the locks.
const KEYS: [&str; 6] = ["anvil", "bellows", "crucible", "die", "ember", "forge"];
/// The timer of the erratic client. That of another client is its position.
const ERRATIC_TIMER: u64 = 1_000;
/// Timeout after which a client sends a request to another node.
const RETRY_AFTER_MICROS: u64 = 400_000;
/// Maximum number of completed requests that the workload keeps, to compare repeated replies.
const MAX_REMEMBERED: usize = 512;

crate::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// The leader changed.
        LeaderChanged = "lock: leader changed",
        /// A client sent a command to a second node before the first one replied.
        SentAgain = "lock: command repeated on another node",
        /// A command received two replies, which were equal.
        ToldTwice = "lock: command received two equal replies",
        /// A node reported an unknown outcome.
        Unconfirmed = "lock: outcome unknown",
        /// The service evicted a client session to make room for others.
        Evicted = "lock: client session evicted",
        /// A session expired.
        Expired = "lock: session expired",
        /// A lock passed to the next session in its wait queue.
        PassedOn = "lock: lock passed to a waiter",
        /// A request without waiting failed because the lock was held.
        Held = "lock: refused while held",
        /// A stale token stopped a client that had lost its lock.
        Fenced = "lock: stale token refused",
        /// The lock table was full.
        Full = "lock: table full",
        /// A client crashed.
        ClientCrashed = "lock: client crashed",
        /// A node wrote a snapshot.
        Snapshot = "lock: snapshot written",
        /// A node loaded a snapshot.
        Loaded = "lock: snapshot loaded",
        /// A client closed its session.
        Closed = "lock: session closed",
        /// Several sessions held a lock.
        Shared = "lock: lock shared",
        /// A holder waited until the others had left.
        Upgraded = "lock: upgrade waited",
        /// Sessions would have waited for each other.
        Deadlock = "lock: deadlock refused",
        /// A request was cancelled.
        Cancelled = "lock: request cancelled",
        /// A command had a wrong token.
        NotHeld = "lock: wrong token refused",
        /// A command had a sequence number that its session does not accept.
        OutOfOrder = "lock: command out of order refused",
        /// A lock was unavailable after the lease of its holder had expired.
        Delayed = "lock: unavailable during a delay",
    }
}

/// The names of all locks.
pub(super) fn lock_names() -> Vec<Name> {
    KEYS.map(|key| Name::new(key).expect("it is short")).to_vec()
}

/// A request and its first reply.
#[derive(Debug)]
pub(super) struct IssuedRequest {
    pub(super) client: usize,
    pub(super) number: u64,
    pub(super) reply: Option<(Reply, EntryMeta)>,
}

/// Clients that acquire, wait for, renew and release locks. They also crash, use expired locks, and switch
/// nodes.
#[derive(Debug)]
pub struct Clients {
    seed: u64,
    nodes: Vec<NodeId>,
    pub(super) names: Vec<Name>,
    history: History,
    /// The clients use this many of the names.
    name_count: usize,
    pub(super) reference: LockReference,
    erratic: Option<ErraticClient>,
    pub(super) grants: GrantChecker,
    pub(super) leases: LeaseChecker,
    pub(super) clients: Vec<LockClient>,
    pub(super) requests: BTreeMap<u64, IssuedRequest>,
    pub(super) tickets: BTreeMap<(NodeId, Ticket), u64>,
    last_number: u64,
    is_healed: bool,
    /// In the liveness phase, whether the last client has acquired a lock.
    final_client_is_done: bool,
    pub(super) history_lines: Vec<String>,
    coverage: Coverage,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0x10CC);
        let erratic = (rng.below(4) > 0).then(ErraticClient::default);
        let count = if erratic.is_some() { 1 + rng.below(4) } else { 2 + rng.below(10) };
        Self {
            seed,
            nodes: Vec::new(),
            names: lock_names(),
            history: History::default(),
            name_count: rng.choose(&[1, 2, 3, 3, KEYS.len()]),
            reference: Reference::new(Comparison::new()),
            erratic,
            grants: GrantChecker::of(KEYS.len()),
            leases: LeaseChecker::default(),
            clients: (1..=count).map(|number| LockClient::new(number, &mut rng)).collect(),
            requests: BTreeMap::new(),
            tickets: BTreeMap::new(),
            last_number: count,
            is_healed: false,
            final_client_is_done: false,
            history_lines: Vec::new(),
            coverage: Coverage::of(Path::NAMES),
        }
    }

    pub(super) fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn lock_index(&self, name: &Name) -> usize {
        self.names.iter().position(|known| known == name).expect("the workload has these locks only")
    }

    pub(super) fn key(&self, name: &Name) -> &'static str {
        KEYS[self.lock_index(name)]
    }

    pub(super) fn replace_client(&mut self, client: usize, rng: &mut SimRng) {
        let number = self.next_number();
        self.clients[client] = LockClient::new(number, rng);
    }

    /// Sends a client's request to a random node.
    pub(super) fn send(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        let node = self.nodes[context.rng.below(self.nodes.len() as u64) as usize];
        let LockClient { pending: Some(doing), session, number, lease, .. } = &mut self.clients[client]
        else {
            return;
        };
        doing.last_sent_micros = now;
        let request = match (&doing.action, *session) {
            (ClientAction::Submit { sequence, command }, Some(session)) => Request::Submit {
                session,
                sequence: Sequence::new(*sequence),
                acknowledged: Sequence::new(sequence - 1),
                command: command.clone(),
            },
            (ClientAction::CheckWait { lock }, Some(_)) => {
                let session = lease.unwrap_or(SessionId::new(0));
                Request::Query(Query::Status { session, name: self.names[*lock].clone() })
            }
            (ClientAction::Observe { lock }, Some(_)) => {
                Request::Query(Query::Owner { name: self.names[*lock].clone() })
            }
            (ClientAction::OpenClientSession, _) | (_, None) => Request::OpenSession { client_id: *number },
        };
        self.reference.on_request(node, doing.id, &request);
        context.submit(node, doing.id, request);
    }

    fn step_erratic_client(&mut self, context: &mut WorkloadContext<Machine>) {
        let Some(client) = self.erratic.as_mut().filter(|_| !self.is_healed) else { return };
        let next = Duration::from_micros(context.rng.below(30_000));
        context.set_timer(next, ERRATIC_TIMER);
        let request = client.next_request(&self.reference, &self.names[..self.name_count], &mut context.rng);
        let (node, id) = (context.rng.choose(&self.nodes), self.next_number());
        self.reference.on_request(node, id, &request);
        context.submit(node, id, request);
    }

    /// Lets a client take its next step.
    fn step_client(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        if let Some(pending) = &self.clients[client].pending {
            if now > pending.last_sent_micros + RETRY_AFTER_MICROS {
                self.hit(Path::SentAgain);
                self.send(client, now, context);
            }
            return;
        }
        if !self.is_healed && context.rng.below(400) == 0 {
            self.hit(Path::ClientCrashed);
            return self.replace_client(client, &mut context.rng);
        }
        self.use_lock(client);
        let reads = self.clients[client].session.is_some() && context.rng.below(10) == 0;
        let act = if reads {
            let lock = context.rng.below(self.name_count as u64) as usize;
            Some(ClientAction::Observe { lock })
        } else {
            self.clients[client].next_action(now, &self.names[..self.name_count], &mut context.rng)
        };
        let Some(action) = act else { return };
        if let ClientAction::Submit { command: Command::Close { session }, .. } = action {
            self.hit(Path::Closed);
            self.leases.on_close(session);
            self.clients[client].lose_lease();
        }
        let id = self.next_number();
        self.requests.insert(id, IssuedRequest { client, number: self.clients[client].number, reply: None });
        if self.requests.len() > MAX_REMEMBERED {
            self.requests.pop_first();
        }
        self.clients[client].pending =
            Some(PendingAction { id, action, first_sent_micros: now, last_sent_micros: now });
        self.send(client, now, context);
    }

    /// A client uses a lock that it believes to hold, without a look at the time.
    fn use_lock(&mut self, client: usize) {
        if let LockState::Holding { lock, token, max_holders, .. } = self.clients[client].lock_state
            && !self.grants.use_token(lock, token, max_holders == 1)
        {
            self.hit(Path::Fenced);
            self.clients[client].lose_lease();
        }
    }

    /// Returns the missing condition of the liveness phase. It requires one leader, no pending requests, no
    /// expired sessions, equal replicas, and a lock for a new client.
    fn unfinished(&self, machines: &[(NodeId, &Machine)]) -> Option<String> {
        let leaders = machines.iter().filter(|(_, machine)| machine.status().role == Role::Leader).count();
        let up = |node: NodeId| machines.iter().any(|&(id, _)| id == node);
        let owed = self.tickets.keys().filter(|(node, _)| up(*node)).count();
        let totals = machines.iter().map(|(_, machine)| machine.application().totals());
        let left: u32 = totals.map(|totals| totals.sessions + totals.locks + totals.waiters).sum();
        let first =
            machines.first().map(|(_, machine)| (machine.applied(), hash_snapshot(&machine.snapshot())));
        let alike =
            |machine: &Machine| Some((machine.applied(), hash_snapshot(&machine.snapshot()))) == first;
        let behind = machines.iter().filter(|(_, machine)| !alike(machine)).count();
        let through = self.final_client_is_done;
        let done = leaders == 1 && owed == 0 && left == 0 && behind == 0 && through;
        (!done).then(|| {
            format!(
                "{leaders} leaders, {owed} pending requests, {left} entries in the lock table, \
                 {behind} replicas behind, a new client has a lock: {through}"
            )
        })
    }
}

impl Workload<Machine> for Clients {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<Space> {
        let mut rng = Rng::new(self.seed ^ 0x5E77);
        let config = random_elections(Config::new(node, nodes), &mut rng);
        random_settings(random_limits(config, &mut rng), &mut rng)
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
        self.history = History::of(nodes);
        self.reference.on_start(nodes.len(), &self.settings(nodes[0], nodes));
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        (0..self.clients.len() as u64)
            .chain([ERRATIC_TIMER])
            .for_each(|client| context.set_timer(Duration::from_millis(100), client));
    }

    fn on_timer(&mut self, now: Instant, client: u64, context: &mut WorkloadContext<Machine>) -> Check {
        if client == ERRATIC_TIMER {
            self.step_erratic_client(context);
            return Ok(());
        }
        let next = Duration::from_micros(1_000 + context.rng.below(60_000));
        context.set_timer(next, client);
        let index = client as usize;
        // In the liveness phase, clients only complete their requests. The last client continues until it
        // holds a lock.
        let is_last = index + 1 == self.clients.len();
        self.final_client_is_done |=
            self.is_healed && is_last && matches!(self.clients[index].lock_state, LockState::Holding { .. });
        if !self.is_healed || self.clients[index].pending.is_some() || (is_last && !self.final_client_is_done)
        {
            self.step_client(index, now.as_micros(), context);
        }
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        id: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        // After a refusal, the client tries another node when its timeout expires.
        let ticket = answer.ticket();
        self.tickets.extend(ticket.map(|ticket| ((at.node, ticket), id)));
        self.reference.on_submitted(at, id, ticket);
        Ok(())
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, Command>) -> Check {
        let Message::Raft(message) = message else { return Ok(()) };
        let leaders = self.history.leader_count();
        self.history.on_sent(at, to, message)?;
        if self.history.leader_count() > leaders.max(1) {
            self.hit(Path::LeaderChanged);
        }
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &Record<'_, StampedOperation<Command>>) -> Check {
        self.history.on_record(at, record)?;
        self.reference.on_record(at, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.history.on_durable(at, count)
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<'_, Table, Space, 10, 8>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.reference.on_event(at, &event)?;
        match event {
            Event::RequestCompleted { ticket, outcome } => self.on_outcome(at, ticket, outcome, context),
            Event::Notification(notice) => self.on_notice(at, &notice),
            Event::WriteSnapshot { .. } => {
                self.hit(Path::Snapshot);
                Ok(())
            }
            Event::SnapshotRefused(refused) => {
                Err(BrokenInvariant::new("a valid state is not refused", refused))
            }
            Event::SnapshotLoaded { .. } => {
                self.hit(Path::Loaded);
                Ok(())
            }
            Event::Status(_) | Event::LoadSnapshot { .. } | Event::ReadSnapshot { .. } => Ok(()),
        }
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.history.on_crash(at);
        self.reference.on_crash(at);
        self.tickets.retain(|(node, _), _| *node != at.node);
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Machine) -> Check {
        self.history.on_restored(at, &machine.status())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        History::check_one_history(at, machine.has_diverged())?;
        self.history.after_step(at, &machine.status())?;
        self.reference.after_step(at, machine, &self.history)
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.history.leader()
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.history.take_critical_node()
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], context: &mut WorkloadContext<Machine>) {
        self.is_healed = true;
        self.nodes = healthy.to_vec();
        self.replace_client(self.clients.len() - 1, &mut context.rng);
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine)],
        _: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        Ok(self.unfinished(machines))
    }

    fn history(&self) -> Option<&[String]> {
        Some(&self.history_lines)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn describe(&self, item: TraceItem<'_, '_, Machine>) -> String {
        item.to_debug_string()
    }
}
