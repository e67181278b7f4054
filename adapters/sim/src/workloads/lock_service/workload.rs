//! The clients of the lock service, and the calls from the simulator.

use super::client::{ClientAction, LockClient, LockState, PendingAction};
use super::comparison::Comparison;
use super::erratic::ErraticClient;
use super::grants::GrantChecker;
use super::leases::LeaseChecker;
use crate::checks::replicated::{Milestone, Node, NodeSpace, Reference, Replicas, ReplicatedClients};
use crate::trace::hash_snapshot;
use crate::world::rng::SimRng;
use crate::world::workload::{At, BrokenInvariant, Check, WorkloadContext};
use quorate::lock_service::{self, LockOptions, Name, Query, Reply, SessionId};
use quorate::raft::Role;
use quorate::replicated::{Outcome, Request, Sequence};
use quorate::{Application, EntryMeta, NodeId};
use quorate_kv::service::LockCommand as Command;
use std::collections::BTreeMap;
use std::time::Duration;

/// Limits for the sessions, the holders and the waiters.
pub(super) const LIMITS: [usize; 3] = [9, 5, 4];
/// A small lock table, so that runs reach its limits.
pub type Table =
    lock_service::LockTable<NodeSpace, { LIMITS[0] }, { LIMITS[1] }, { LIMITS[2] }, 64, Box<LockOptions>>;
/// The lock service.
pub type Machine = Node<Table, 8>;
pub(super) type LockReference = Reference<Table, Comparison, 10, 8>;

/// Names of the locks.
const KEYS: [&str; 6] = ["anvil", "bellows", "crucible", "die", "ember", "forge"];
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
    pub(super) replicas: Replicas<Table, Comparison, 8>,
    pub(super) names: Vec<Name>,
    /// The clients use this many of the names.
    name_count: usize,
    erratic: Option<ErraticClient>,
    pub(super) grants: GrantChecker,
    pub(super) leases: LeaseChecker,
    pub(super) clients: Vec<LockClient>,
    pub(super) requests: BTreeMap<u64, IssuedRequest>,
    last_number: u64,
    /// In the liveness phase, whether the last client has acquired a lock.
    final_client_is_done: bool,
    pub(super) history_lines: Vec<String>,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0x10CC);
        let erratic = (rng.below(4) > 0).then(ErraticClient::default);
        let count = if erratic.is_some() { 1 + rng.below(4) } else { 2 + rng.below(10) };
        Self {
            replicas: Replicas::new(seed, Comparison::new(), Path::NAMES),
            names: lock_names(),
            name_count: rng.choose(&[1, 2, 3, 3, KEYS.len()]),
            erratic,
            grants: GrantChecker::of(KEYS.len()),
            leases: LeaseChecker::default(),
            clients: (1..=count).map(|number| LockClient::new(number, &mut rng)).collect(),
            requests: BTreeMap::new(),
            last_number: count,
            final_client_is_done: false,
            history_lines: Vec::new(),
        }
    }

    pub(super) fn hit(&mut self, path: Path) {
        self.replicas.coverage.hit(path as usize);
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
        self.replicas.send(doing.id, request, context);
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
        if !self.replicas.is_healed && context.rng.below(400) == 0 {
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
}

impl ReplicatedClients<8> for Clients {
    type Application = Table;
    type Model = Comparison;

    const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);
    const LONGEST_PAUSE: Duration = Duration::from_secs(3);

    fn replicas(&self) -> &Replicas<Table, Comparison, 8> {
        &self.replicas
    }

    fn replicas_mut(&mut self) -> &mut Replicas<Table, Comparison, 8> {
        &mut self.replicas
    }

    fn client_count(&self) -> usize {
        self.clients.len()
    }

    /// In the liveness phase, clients only complete their requests. The last one continues until it holds a
    /// lock.
    fn step(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        let (is_healed, is_last) = (self.replicas.is_healed, client + 1 == self.clients.len());
        self.final_client_is_done |=
            is_healed && is_last && matches!(self.clients[client].lock_state, LockState::Holding { .. });
        if !is_healed || self.clients[client].pending.is_some() || (is_last && !self.final_client_is_done) {
            self.step_client(client, now, context);
        }
    }

    fn has_erratic_client(&self) -> bool {
        self.erratic.is_some()
    }

    fn step_erratic_client(&mut self, context: &mut WorkloadContext<Machine>) {
        let Some(client) = &mut self.erratic else { return };
        let names = &self.names[..self.name_count];
        let (request, id) =
            (client.next_request(&self.replicas.reference, names, &mut context.rng), self.next_number());
        self.replicas.send(id, request, context);
    }

    fn on_outcome(
        &mut self,
        at: At,
        id: u64,
        outcome: Outcome<Table>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.check_outcome(at, id, outcome, context)
    }

    fn on_notification(&mut self, at: At, notice: &<Table as Application>::Notification) -> Check {
        self.on_notice(at, notice)
    }

    fn on_milestone(&mut self, milestone: Milestone) {
        self.hit(match milestone {
            Milestone::LeaderChanged => Path::LeaderChanged,
            Milestone::SnapshotWritten => Path::Snapshot,
            Milestone::SnapshotLoaded => Path::Loaded,
        });
    }

    fn on_faults_stopped(&mut self, context: &mut WorkloadContext<Machine>) {
        self.replace_client(self.clients.len() - 1, &mut context.rng);
    }

    /// The liveness phase requires one leader, no pending requests, no expired sessions, equal replicas, and
    /// a lock for a new client.
    fn unfinished(&mut self, machines: &[(NodeId, &Machine)]) -> Result<Option<String>, BrokenInvariant> {
        let leaders = machines.iter().filter(|(_, machine)| machine.status().role == Role::Leader).count();
        let up = |node: NodeId| machines.iter().any(|&(id, _)| id == node);
        let owed = self.replicas.tags.keys().filter(|(node, _)| up(*node)).count();
        let totals = machines.iter().map(|(_, machine)| machine.application().totals());
        let left: u32 = totals.map(|totals| totals.sessions + totals.locks + totals.waiters).sum();
        let first =
            machines.first().map(|(_, machine)| (machine.applied(), hash_snapshot(&machine.snapshot())));
        let alike =
            |machine: &Machine| Some((machine.applied(), hash_snapshot(&machine.snapshot()))) == first;
        let behind = machines.iter().filter(|(_, machine)| !alike(machine)).count();
        let through = self.final_client_is_done;
        let done = leaders == 1 && owed == 0 && left == 0 && behind == 0 && through;
        Ok((!done).then(|| {
            format!(
                "{leaders} leaders, {owed} pending requests, {left} entries in the lock table, \
                 {behind} replicas behind, a new client has a lock: {through}"
            )
        }))
    }

    fn lines(&self) -> Option<&[String]> {
        Some(&self.history_lines)
    }

    fn labels(&self) -> Vec<(String, String)> {
        let label = |client: &LockClient| match client.lock_state {
            LockState::Idle => String::new(),
            LockState::Waiting { lock, .. } => format!("waits for lock {lock}"),
            LockState::Holding { lock, token, .. } => format!("holds lock {lock}, token {}", token.get()),
        };
        (1..).zip(&self.clients).map(|(number, client)| (format!("client {number}"), label(client))).collect()
    }
}
