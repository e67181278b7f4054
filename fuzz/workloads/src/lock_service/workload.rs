//! The clients of the lock service, and the calls from the simulator.

use super::Command;
use super::client::{LockClient, Pending};
use super::comparison::Comparison;
use super::erratic::ErraticClient;
use super::grants::GrantChecker;
use super::residents::Resident;
use crate::checks::replicated::{Checked, Liveness, ModelledClients, Node, NodeSpace, Reference, Replicas};
use quorate::lock_service::lease_holder::{Input, Reason, Status};
use quorate::lock_service::{self, LockOptions, Name, Query};
use quorate::raft::Role;
use quorate::replicated::{Event, Outcome, Request};
use quorate::{Application, Index, Instant, NodeId};
use quorate_sim::internals::{Turn, hash_snapshot};
use quorate_sim::{At, Check, SimRng, WorkloadContext};
use std::collections::BTreeSet;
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
pub(super) const KEYS: [&str; 6] = ["anvil", "bellows", "crucible", "die", "ember", "forge"];
/// The time for which a connection waits for a reply: under faults, and in the liveness phase.
const REPLY_TIMEOUT_MICROS: u64 = 400_000;
const LIVENESS_REPLY_TIMEOUT_MICROS: u64 = 2_000_000;
/// Longest time between two steps of a client that is not suspended.
const LONGEST_STEP: Duration = Duration::from_millis(61);

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// The leader changed.
        LeaderChanged = "lock: leader changed",
        /// A client stopped waiting for a command that may still take effect.
        Unconfirmed = "lock: outcome unknown",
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
        /// A client gave up before it knew the ID of its session.
        GaveUpOpening = "lock: client gave up while it opened its session",
        /// A client gave up while it waited for a lock.
        GaveUpWaiting = "lock: client gave up while it waited",
        /// A client was suspended until after the end of its lease.
        Suspended = "lock: holder suspended beyond its lease",
        /// A client could not close its session.
        Abandoned = "lock: session left to expire",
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
        /// A lock was unavailable after the lease of its holder had expired.
        Delayed = "lock: unavailable during a delay",
        /// A client in the process of a node acquired a lock.
        AcquiredOnNode = "lock: acquired by the process of a node",
        /// Such a client reported the loss of its lock.
        LostOnNode = "lock: lost by the process of a node",
        /// The node of such a client loaded a snapshot while the client waited.
        WaitedThroughSnapshot = "lock: snapshot loaded under a waiter",
    }
}

/// The names of all locks.
pub(super) fn lock_names() -> Vec<Name> {
    KEYS.map(|key| Name::new(key).expect("it is short")).to_vec()
}

/// Clients that acquire, wait for, renew and release locks. They also give up at any point, crash, are
/// suspended, use expired locks, and switch nodes.
#[derive(Debug)]
pub struct Clients {
    pub(super) replicas: Replicas<Table, Comparison, 8>,
    pub(super) names: Vec<Name>,
    /// The clients use this many of the names.
    pub(super) name_count: usize,
    erratic: Option<ErraticClient>,
    pub(super) grants: GrantChecker,
    pub(super) clients: Vec<LockClient>,
    /// Whether the run has clients in the processes of the nodes.
    has_residents: bool,
    pub(super) residents: Vec<Resident>,
    /// The numbers of the holders that have reported their sessions as closed.
    pub(super) closed: BTreeSet<u64>,
    /// The last entry whose reply or grant a node has reported.
    pub(super) reported: Index,
    /// The first violation that a step of a client has found.
    pub(super) verdict: Check,
    /// In the liveness phase, whether the last client has acquired a lock.
    final_client_is_done: bool,
    pub(super) history_lines: Vec<String>,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Checked<Self> {
        let mut rng = SimRng::seeded(seed ^ 0x10CC);
        let erratic = (rng.below(4) > 0).then(ErraticClient::default);
        let count = if erratic.is_some() { 1 + rng.below(4) } else { 2 + rng.below(10) };
        let name_count = rng.choose(&[1, 2, 3, 3, KEYS.len()]);
        let client = |number| LockClient::new(Instant::default(), number, name_count, &mut rng);
        let mut replicas = Replicas::new(seed, Comparison::new(), Path::NAMES);
        // The holders have the first numbers.
        replicas.base.last_tag = count;
        Checked(Self {
            replicas,
            names: lock_names(),
            name_count,
            erratic,
            grants: GrantChecker::of(KEYS.len()),
            clients: (1..=count).map(client).collect(),
            has_residents: rng.below(2) == 0,
            residents: Vec::new(),
            closed: BTreeSet::new(),
            reported: Index::default(),
            verdict: Ok(()),
            final_client_is_done: false,
            history_lines: Vec::new(),
        })
    }

    pub(super) fn hit(&mut self, path: Path) {
        self.replicas.base.coverage.hit(path as usize);
    }

    /// Begins the next request of a client. The last command of the previous one may still take effect.
    fn replace_client(&mut self, client: usize, now: Instant, rng: &mut SimRng) {
        self.clients[client] = LockClient::new(now, self.replicas.base.next_tag(), self.name_count, rng);
    }

    /// Sends the next call of a client to a random node, unless the client waits for a reply.
    fn step_connection(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        let owner = &mut self.clients[client];
        if let Some(pending) = &owner.pending {
            let is_healed = self.replicas.base.is_healed;
            let timeout = if is_healed { LIVENESS_REPLY_TIMEOUT_MICROS } else { REPLY_TIMEOUT_MICROS };
            let is_disconnected = !is_healed && context.rng.below(16) == 0;
            if is_disconnected || now > pending.sent_micros + timeout {
                owner.abandon_pending();
                self.hit(Path::Unconfirmed);
            }
            return;
        }

        let Some(call) = owner.calls.pop_front() else { return };
        let command = owner.command(call, &self.names);
        if command.acquires().is_some() {
            owner.acquire_count += 1;
        }
        let id = self.replicas.base.next_tag();
        owner.pending = Some(Pending { id, command: command.clone(), call, sent_micros: now });
        self.replicas.reference.model.steps.on_call(owner.number);

        if let Command::Close { .. } = command {
            self.hit(Path::Closed);
        }
        self.replicas.send(id, Request::Command(command), context);
    }

    /// The owner of a holder uses its lock, and may give up, crash or be suspended.
    fn step_owner(&mut self, client: usize, now: Instant, context: &mut WorkloadContext<Machine>) {
        let (owner, rng) = (&mut self.clients[client], &mut context.rng);
        let (status, session) = (owner.holder.status(), owner.holder.session());
        let mut hit = |path: Path| self.replicas.base.coverage.hit(path as usize);
        if let Some((_, token)) = owner.grant() {
            if status.remaining(now).is_zero() && now.since(owner.stepped_at) > LONGEST_STEP {
                hit(Path::Suspended);
            }
            // It does not look at the time.
            if !self.grants.use_token(owner.lock, token, owner.is_exclusive()) {
                hit(Path::Fenced);
            }
        }
        // One holder in eight keeps its lock for several leases.
        let steps =
            owner.grant().map_or(40, |(_, token)| if token.get().is_multiple_of(8) { 100 } else { 4 });
        if rng.below(steps) == 0 {
            owner.holder.release(now);
            if (status, owner.holder.status()) == (Status::Pending, Status::Closing(Reason::Released)) {
                hit(if session.is_some() { Path::GaveUpWaiting } else { Path::GaveUpOpening });
            }
        }
        match rng.below(400) {
            0 => {
                hit(Path::ClientCrashed);
                self.replace_client(client, now, rng);
            }
            // Some client always sends commands, so that the checks of the timing can expect writes.
            1..4 if client > 0 || self.erratic.is_some() => {
                owner.suspended_until = now.after(Duration::from_micros(rng.below(5_000_000)));
            }
            4..44 => {
                let name = self.names[owner.lock].clone();
                let query = match session {
                    Some(session) => Query::Status { session, name },
                    None => Query::Owner { name },
                };
                let id = self.replicas.base.next_tag();
                self.replicas.send(id, Request::Query(query), context);
            }
            // A node has loaded a snapshot instead of the entries with these notifications.
            44..64 => {
                owner.inputs.retain(|input| !matches!(input, Input::Notified(_)));
                owner.inputs.push_back(Input::NotificationsMissed);
            }
            _ => {}
        }
    }
}

impl ModelledClients<8> for Clients {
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

    /// In the liveness phase, clients give up. The last one continues until it holds a lock.
    fn step(&mut self, client: usize, now_micros: u64, context: &mut WorkloadContext<Machine>) {
        let (is_healed, is_last) = (self.replicas.base.is_healed, client + 1 == self.clients.len());
        let now = Instant::from_micros(now_micros);
        if self.has_residents && client == 0 {
            self.step_residents(now, context);
        }
        if !is_healed && now >= self.clients[client].suspended_until {
            self.step_owner(client, now, context);
        }
        let owner = &mut self.clients[client];
        if now < owner.suspended_until {
            return;
        }
        self.final_client_is_done |= is_healed && is_last && owner.grant().is_some();
        let is_active = !is_healed || (is_last && !self.final_client_is_done);
        if !is_active {
            owner.holder.release(now);
        }
        let is_busy = !owner.calls.is_empty() || !owner.inputs.is_empty();
        if is_busy || owner.pending.is_some() || now.since(owner.stepped_at) > LONGEST_STEP {
            owner.delayed_at = now;
        }
        owner.stepped_at = now;
        let was_finished = owner.holder.deadline().is_none();
        let before = owner.holder.status();
        owner.run_holder(now, !is_healed, &mut context.rng);
        let verdict = self.check_step(client, now, before);
        self.verdict = self.verdict.clone().and(verdict);
        if was_finished && is_active {
            self.replace_client(client, now, &mut context.rng);
        }
        self.step_connection(client, now_micros, context);
    }

    fn has_erratic_client(&self) -> bool {
        self.erratic.is_some()
    }

    fn step_erratic_client(&mut self, context: &mut WorkloadContext<Machine>) {
        let Some(client) = &mut self.erratic else { return };
        let names = &self.names[..self.name_count];
        let (request, id) = (
            client.next_request(&self.replicas.reference, names, &mut context.rng),
            self.replicas.base.next_tag(),
        );
        self.replicas.send(id, request, context);
    }

    fn on_outcome(
        &mut self,
        at: At,
        id: u64,
        outcome: Outcome<Table>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.check_outcome(at, id, outcome)
    }

    fn on_notification(&mut self, _: At, notice: &<Table as Application>::Notification) -> Check {
        self.on_notice(notice)
    }

    fn on_node_event(&mut self, at: At, event: &Event<Table>, context: &mut WorkloadContext<Machine>) {
        self.show_to_residents(at, event, context);
    }

    fn on_node_turn(&mut self, at: At, turn: &mut Turn<'_, Machine>) -> Check {
        self.poll_residents(at, turn)
    }

    fn on_node_crash(&mut self, node: NodeId) {
        self.residents.retain(|resident| resident.node != node);
    }

    fn on_faults_stopped(&mut self, context: &mut WorkloadContext<Machine>) {
        let last = self.clients.len() - 1;
        self.replace_client(last, self.clients[last].stepped_at, &mut context.rng);
    }

    /// The liveness phase requires one leader, no pending requests, no expired sessions, equal replicas, and
    /// a lock for a new client.
    fn unfinished(&mut self, machines: &[(NodeId, &Machine)]) -> Liveness {
        self.verdict.clone()?;
        let leaders = machines.iter().filter(|(_, machine)| machine.status().role == Role::Leader).count();
        let owed = self.replicas.base.pending(machines);
        let totals = machines.iter().map(|(_, machine)| machine.application().totals());
        let left: u32 = totals.map(|totals| totals.sessions + totals.locks + totals.waiters).sum();
        let first =
            machines.first().map(|(_, machine)| (machine.applied(), hash_snapshot(&machine.snapshot())));
        let alike =
            |machine: &Machine| Some((machine.applied(), hash_snapshot(&machine.snapshot()))) == first;
        let behind = machines.iter().filter(|(_, machine)| !alike(machine)).count();
        let through = self.final_client_is_done;
        let residents = self.residents.len();
        let done = leaders == 1 && owed == 0 && left == 0 && behind == 0 && residents == 0 && through;
        Ok((!done).then(|| {
            format!(
                "{leaders} leaders, {owed} pending requests, {left} entries in the lock table, \
                 {behind} replicas behind, {residents} requests on nodes, a new client has a lock: {through}"
            )
        }))
    }

    fn lines(&self) -> Option<&[String]> {
        Some(&self.history_lines)
    }

    fn labels(&self) -> Vec<(String, String)> {
        let label = |client: &LockClient| match (client.grant(), client.holder.session()) {
            (Some((_, token)), _) => format!("holds lock {}, token {}", client.lock, token.get()),
            (None, Some(_)) => format!("waits for lock {}", client.lock),
            (None, None) => String::new(),
        };
        (1..).zip(&self.clients).map(|(number, client)| (format!("client {number}"), label(client))).collect()
    }
}
