//! Customers, workers and services, and the calls from the simulator.

use super::attempts::AttemptChecker;
use super::clients::{Client, Job, PendingCommand, Role, random_saga};
use super::erratic::random_request;
use super::model::SagaModel;
use super::services::{Effect, Services};
use crate::checks::raft::History;
use crate::checks::replicated::{Reference, random_elections, random_limits, random_settings};
use crate::world::coverage::Coverage;
use crate::world::rng::SimRng;
use crate::world::workload::{
    At, BrokenInvariant, Check, SubmitResult, TraceItem, Workload, WorkloadContext,
};
use quorate::lock_service::Name;
use quorate::raft::{Config, Record, Role as RaftRole};
use quorate::replicated::{Event, Message, Outcome, Request, Settings, StampedOperation, Ticket};
use quorate::saga::{Answer, Command, Operation, Reply, SagaStatus, SagaTable, Task};
use quorate::space::Heap;
use quorate::{Instant, NodeId, Replicated, Rng};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of steps of a saga.
pub(super) const LENGTH: usize = 3;
/// Number of queues, each with a worker or more.
pub(super) const QUEUES: u64 = 3;
/// Timeout after which a client sends a command to another node.
const RETRY_AFTER_MICROS: u64 = 400_000;
/// Maximum number of steps of all sagas.
pub(super) const STEPS: usize = 40;
/// The timer of the erratic client. That of another client is its position.
const ERRATIC_TIMER: u64 = 1_000;

type Space = Heap<16, 64, 64>;
/// A small saga table, so that runs reach its limit.
pub type Table = SagaTable<Space, Name, STEPS, LENGTH>;
/// The saga service.
pub type Machine = Replicated<Table, Space, 10, 16>;
pub(super) type SagaCommand = Command<Name, LENGTH>;

crate::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// The leader changed.
        LeaderChanged = "saga: leader changed",
        /// A client sent a command to a second node before the first one replied.
        SentAgain = "saga: command repeated on another node",
        /// A client crashed.
        ClientCrashed = "saga: customer or worker crashed",
        /// The saga table was full.
        Full = "saga: table full",
        /// A saga was completed.
        Done = "saga: completed",
        /// A saga was undone.
        Undone = "saga: undone",
        /// An operation failed ten times.
        Stuck = "saga: stuck",
        /// A customer aborted a saga.
        Aborted = "saga: aborted",
        /// A saga could not be aborted any more.
        TooLate = "saga: abort refused",
        /// A worker lost its step because its lease had expired.
        Stale = "saga: stale token refused",
        /// A service executed an operation for the second time.
        Repeated = "saga: repeated operation skipped",
        /// An action reached its service after its compensation.
        Blocked = "saga: late action skipped",
        /// A compensation reached its service before the action.
        Empty = "saga: compensation without an action",
        /// A node wrote a snapshot.
        Snapshot = "saga: snapshot written",
        /// A node loaded a snapshot.
        Loaded = "saga: snapshot loaded",
    }
}

/// Customers that start and abort sagas, and workers that perform their steps at services. All of them crash, and
/// workers call services long after their leases have expired.
#[derive(Debug)]
pub struct Clients {
    seed: u64,
    nodes: Vec<NodeId>,
    history: History,
    reference: Reference<Table, SagaModel, 10, 16>,
    has_erratic_client: bool,
    clients: Vec<Client>,
    tickets: BTreeMap<(NodeId, Ticket), u64>,
    /// Number of steps and pivot of each saga.
    sagas: BTreeMap<Name, (u32, Option<u32>)>,
    attempts: AttemptChecker,
    services: Services,
    last_number: u64,
    is_healed: bool,
    /// In the liveness phase, all sagas have ended, so workers stop looking for steps.
    is_finished: bool,
    coverage: Coverage,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0x5A6A);
        let has_erratic_client = rng.below(2) == 0;
        let count = if has_erratic_client { QUEUES + 1 } else { 2 * QUEUES + rng.below(2 * QUEUES + 1) };
        Self {
            seed,
            nodes: Vec::new(),
            history: History::default(),
            reference: Reference::new(SagaModel::default()),
            has_erratic_client,
            clients: (0..count as usize).map(|number| Client::new(number, &mut rng)).collect(),
            tickets: BTreeMap::new(),
            sagas: BTreeMap::new(),
            attempts: AttemptChecker::default(),
            services: Services::default(),
            last_number: 0,
            is_healed: false,
            is_finished: false,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Lets a client take its next step.
    fn step_client(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        if let Some(pending) = &self.clients[client].pending {
            if now > pending.last_sent_micros + RETRY_AFTER_MICROS {
                self.hit(Path::SentAgain);
                self.repeat(client, now, context);
            }
            return;
        }
        if !self.is_healed && context.rng.below(100) == 0 {
            self.hit(Path::ClientCrashed);
            return self.clients[client].restart();
        }
        if self.is_finished {
            return;
        }
        self.perform_job(client, now, &mut context.rng);
        let command = match &mut self.clients[client].role {
            Role::Worker { .. } => self.clients[client].work(now),
            Role::Customer { started } => match started.take() {
                Some(saga) if context.rng.below(3) == 0 => Some(Command::Abort { saga }),
                None if !self.is_healed && context.rng.below(8) == 0 => Some(self.new_saga(&mut context.rng)),
                Some(_) | None => None,
            },
        };
        let Some(command) = command else { return };
        if let Command::Answer { saga, token, .. } = &command {
            self.attempts.on_answer_sent(saga, *token, now);
        }
        let id = self.next_number();
        self.clients[client].pending =
            Some(PendingCommand { id, command, first_sent_micros: now, last_sent_micros: now });
        self.send(client, now, context);
    }

    fn new_saga(&mut self, rng: &mut SimRng) -> SagaCommand {
        let name = Name::new(self.next_number().to_string()).expect("short enough");
        let command = random_saga(name.clone(), rng);
        if let Command::Start { steps, pivot, .. } = &command {
            self.sagas.insert(name, (steps.len() as u32, *pivot));
        }
        command
    }

    /// Sends the pending command of a client to a random node.
    fn send(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        let node = self.nodes[context.rng.below(self.nodes.len() as u64) as usize];
        if let Some(pending) = &mut self.clients[client].pending {
            pending.last_sent_micros = now;
            let request = Request::Command(pending.command.clone());
            self.reference.on_request(node, pending.id, &request);
            context.submit(node, pending.id, request);
        }
    }

    fn step_erratic_client(&mut self, context: &mut WorkloadContext<Machine>) {
        if !self.has_erratic_client || self.is_healed {
            return;
        }
        let next = Duration::from_micros(context.rng.below(30_000));
        context.set_timer(next, ERRATIC_TIMER);
        let request = random_request(&self.reference.model, &mut context.rng);
        let (node, id) = (context.rng.choose(&self.nodes), self.next_number());
        self.reference.on_request(node, id, &request);
        context.submit(node, id, request);
    }

    /// Sends a command without a reply again. A claim is given up instead: if it took effect, its lease expires.
    fn repeat(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        self.clients[client].pending.take_if(|pending| matches!(pending.command, Command::Claim { .. }));
        self.send(client, now, context);
    }

    /// Calls the service of a worker's step, if the worker has come that far.
    fn perform_job(&mut self, client: usize, now: u64, rng: &mut SimRng) {
        let Role::Worker { job: Some(job), .. } = &mut self.clients[client].role else { return };
        if now < job.performs_at_micros || job.answer.is_some() {
            return;
        }
        let (step, operation) = ((job.task.saga.clone(), job.task.step), job.task.operation);
        let is_pivot = self.sagas[&step.0].1 == Some(step.1);
        let choice = if self.is_healed { u64::MAX } else { rng.below(16) };
        let reason = Name::new(b"reason").expect("short enough");
        if choice == 0 {
            job.answer = Some(Answer::Retry(reason));
            return;
        }
        if choice < 4 && operation == Operation::Action && self.services.refuse(&step, is_pivot) {
            job.answer = Some(Answer::Failed(reason));
            return;
        }
        let effect = self.services.perform(&step, operation);
        let is_refused = effect == Effect::Blocked && self.services.refuse(&step, is_pivot);
        job.answer = Some(match choice {
            // The worker lost the reply of the service.
            4 => Answer::Retry(reason),
            _ if is_refused => Answer::Failed(reason),
            _ => Answer::Done(reason),
        });
        match effect {
            Effect::New => {}
            Effect::Repeated => self.hit(Path::Repeated),
            Effect::Blocked => self.hit(Path::Blocked),
            Effect::Empty => self.hit(Path::Empty),
        }
    }

    fn on_outcome(
        &mut self,
        at: At,
        ticket: Ticket,
        outcome: Outcome<Table>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        let now = at.now.as_micros();
        let Some(id) = self.tickets.remove(&(at.node, ticket)) else { return Ok(()) };
        let is_current = |client: &Client| client.pending.as_ref().is_some_and(|pending| pending.id == id);
        let Some(client) = self.clients.iter().position(is_current) else { return Ok(()) };
        match outcome {
            Outcome::Applied { reply, .. } => match self.clients[client].pending.take() {
                Some(pending) => self.on_reply(client, now, &pending, reply, &mut context.rng),
                None => Ok(()),
            },
            Outcome::Failed(_) => {
                self.repeat(client, now, context);
                Ok(())
            }
            Outcome::Opened(_) | Outcome::Queried(_) | Outcome::Closed | Outcome::MembersChanged => Ok(()),
        }
    }

    fn on_reply(
        &mut self,
        client: usize,
        now: u64,
        pending: &PendingCommand,
        reply: Reply,
        rng: &mut SimRng,
    ) -> Check {
        let (sent, ttl) = (pending.first_sent_micros, self.clients[client].ttl_micros);
        match (&pending.command, reply) {
            (Command::Start { saga, .. }, Reply::Started) => {
                self.clients[client].role = Role::Customer { started: Some(saga.clone()) };
            }
            (Command::Claim { .. }, Reply::Claimed(task)) => {
                self.attempts.on_claimed(&task.saga, task.token, sent, ttl, now)?;
                self.services.on_claimed(&(task.saga.clone(), task.step), task.operation)?;
                self.begin_job(client, now, sent, task, rng);
            }
            (Command::Renew { saga, token, .. }, Reply::Accepted) => {
                self.attempts.on_renewed(saga, *token, sent, ttl);
                if let Role::Worker { job: Some(job), .. } = &mut self.clients[client].role {
                    job.renewed_micros = sent;
                }
            }
            (Command::Renew { saga, token, .. }, Reply::Stale) => {
                self.hit(Path::Stale);
                self.attempts.on_stale(saga, *token, now)?;
                // The worker does not notice, and still calls its service.
                if let Role::Worker { job: Some(job), .. } = &mut self.clients[client].role {
                    job.dozes = true;
                }
            }
            (Command::Answer { .. }, reply) => {
                if reply == Reply::Stale {
                    self.hit(Path::Stale);
                }
                self.clients[client].restart();
            }
            (Command::Abort { .. }, Reply::Accepted) => self.hit(Path::Aborted),
            (Command::Abort { .. }, Reply::TooLate) => self.hit(Path::TooLate),
            (_, Reply::Full) => self.hit(Path::Full),
            (_, Reply::Idle | Reply::Stale) => {}
            (command, reply) => {
                return Err(BrokenInvariant::new(
                    "a reply fits its command",
                    format!("{command:?}: {reply:?}"),
                ));
            }
        }
        Ok(())
    }

    fn begin_job(&mut self, client: usize, now: u64, sent: u64, task: Task, rng: &mut SimRng) {
        let dozes = !self.is_healed && rng.below(4) == 0;
        let span = if dozes { 3 * self.clients[client].ttl_micros } else { 300_000 };
        if let Role::Worker { job, .. } = &mut self.clients[client].role {
            let performs_at_micros = now + rng.below(span);
            let begun = Job { task, renewed_micros: sent, performs_at_micros, dozes, answer: None };
            *job = Some(Box::new(begun));
        }
    }

    /// Returns the missing condition of the liveness phase. It requires one leader, equal replicas, the end of all
    /// sagas, and idle clients.
    fn unfinished(&mut self, machines: &[(NodeId, &Machine)]) -> Option<String> {
        let leaders =
            machines.iter().filter(|(_, machine)| machine.status().role == RaftRole::Leader).count();
        let applied = machines.iter().map(|(_, machine)| machine.applied());
        let behind = applied.clone().filter(|index| Some(*index) != applied.clone().max()).count();
        let sagas = machines.iter().flat_map(|(_, machine)| machine.application().sagas());
        let open = sagas.filter(|saga| !matches!(saga.status, SagaStatus::Done | SagaStatus::Undone));
        // Nobody completes the sagas of the erratic client.
        let open = open.filter(|saga| self.sagas.contains_key(&saga.saga)).count();
        let is_busy = |client: &&Client| match &client.role {
            Role::Customer { .. } => client.pending.is_some(),
            Role::Worker { job, .. } => job.is_some(),
        };
        let busy = self.clients.iter().filter(is_busy).count();
        self.is_finished = open == 0 && busy == 0;
        if leaders == 1 && behind == 0 && self.is_finished {
            return None;
        }
        Some(format!(
            "{leaders} leaders, {behind} replicas behind, {open} sagas in progress, {busy} busy clients"
        ))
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
        self.step_client(client as usize, now.as_micros(), context);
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

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, SagaCommand>) -> Check {
        let Message::Raft(message) = message else { return Ok(()) };
        let leaders = self.history.leader_count();
        self.history.on_sent(at, to, message)?;
        if self.history.leader_count() > leaders.max(1) {
            self.hit(Path::LeaderChanged);
        }
        Ok(())
    }

    fn on_record(&mut self, at: At, record: &Record<'_, StampedOperation<SagaCommand>>) -> Check {
        self.history.on_record(at, record)?;
        self.reference.on_record(at, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.history.on_durable(at, count)
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<'_, Table, Space, 10, 16>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.reference.on_event(at, &event)?;
        match event {
            Event::RequestCompleted { ticket, outcome } => self.on_outcome(at, ticket, outcome, context)?,
            Event::WriteSnapshot { .. } => self.hit(Path::Snapshot),
            Event::SnapshotRefused(refused) => {
                return Err(BrokenInvariant::new("a valid state is not refused", refused));
            }
            Event::SnapshotLoaded { .. } => self.hit(Path::Loaded),
            Event::Notification(_)
            | Event::Status(_)
            | Event::LoadSnapshot { .. }
            | Event::ReadSnapshot { .. } => {}
        }
        Ok(())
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

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], _: &mut WorkloadContext<Machine>) {
        self.is_healed = true;
        self.nodes = healthy.to_vec();
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine)],
        _: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let unfinished = self.unfinished(machines);
        if unfinished.is_none() {
            self.services.check_outcomes(&self.sagas)?;
            for saga in machines.iter().take(1).flat_map(|(_, machine)| machine.application().sagas()) {
                match saga.status {
                    SagaStatus::Done => self.hit(Path::Done),
                    SagaStatus::Undone => self.hit(Path::Undone),
                    SagaStatus::Stuck => self.hit(Path::Stuck),
                    SagaStatus::Running | SagaStatus::Compensating => {}
                }
            }
        }
        Ok(unfinished)
    }

    /// The pause after several failures takes seconds.
    fn liveness_timeout(&self) -> Duration {
        Duration::from_secs(120)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn describe(&self, item: TraceItem<'_, '_, Machine>) -> String {
        item.to_debug_string()
    }
}
