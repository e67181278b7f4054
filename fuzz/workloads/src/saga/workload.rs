//! Customers, workers and services, and the calls from the simulator.

use super::attempts::AttemptChecker;
use super::clients::{Client, Job, PendingCommand, Role, random_saga};
use super::erratic::random_request;
use super::model::SagaModel;
use super::recovery::Backup;
use super::services::{Effect, Services};
use crate::checks::replicated::{Checked, Liveness, ModelledClients, Node, NodeSpace, Replicas};
use quorate::NodeId;
use quorate::lock_service::Name;
use quorate::raft::Role as RaftRole;
use quorate::replicated::{Outcome, Request};
use quorate::saga::{Answer, Command, Operation, OutcomeTotals, Reply, SagaStatus, SagaTable, Task};
use quorate_sim::{At, BrokenInvariant, Check, SimRng, WorkloadContext};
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

/// A small saga table, so that runs reach its limit.
pub type Table = SagaTable<NodeSpace, Name, STEPS, LENGTH>;
/// The saga service.
pub type Machine = Node<Table, 16>;
pub(super) type SagaCommand = Command<Name, LENGTH>;

quorate_sim::paths! {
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
        /// Sagas that had ended became outcomes.
        Converted = "saga: ended sagas replaced by their outcomes",
        /// The outcomes were at their limit.
        OutcomesFull = "saga: outcomes at their limit",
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
        /// A saga was undone because of its deadline.
        TimedOut = "saga: timed out",
        /// An action could not renew its lease after the deadline.
        RenewalRefused = "saga: renewal refused after the deadline",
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

/// Customers that start and abort sagas, and workers that perform their steps at services. All of them crash,
/// and workers call services long after their leases have expired.
#[derive(Debug)]
pub struct Clients {
    replicas: Replicas<Table, SagaModel, 16>,
    has_erratic_client: bool,
    /// The number of sagas after which a customer makes the table keep outcomes. In some runs, none does.
    keeps_outcomes_after: Option<usize>,
    clients: Vec<Client>,
    /// Number of steps and pivot of each saga.
    sagas: BTreeMap<Name, (u32, Option<u32>)>,
    attempts: AttemptChecker,
    services: Services,
    backup: Backup,
    /// In the liveness phase, all sagas have ended, so workers stop looking for steps.
    is_finished: bool,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Checked<Self> {
        let mut rng = SimRng::seeded(seed ^ 0x5A6A);
        let has_erratic_client = rng.below(2) == 0;
        let count = if has_erratic_client { QUEUES + 1 } else { 2 * QUEUES + rng.below(2 * QUEUES + 1) };
        Checked(Self {
            replicas: Replicas::new(seed, SagaModel::default(), Path::NAMES),
            has_erratic_client,
            keeps_outcomes_after: rng.choose(&[None, Some(0), Some(0), Some(5)]),
            clients: (0..count as usize).map(|number| Client::new(number, &mut rng)).collect(),
            sagas: BTreeMap::new(),
            attempts: AttemptChecker::default(),
            services: Services::default(),
            backup: Backup::new(seed),
            is_finished: false,
        })
    }

    fn hit(&mut self, path: Path) {
        self.replicas.base.coverage.hit(path as usize);
    }

    fn outcome_totals(&self) -> OutcomeTotals {
        self.replicas.reference.application.outcome_totals().unwrap_or_default()
    }

    /// The start of a new saga, or else the command that makes the table keep outcomes.
    fn new_saga(&mut self, rng: &mut SimRng) -> SagaCommand {
        if self.keeps_outcomes_after.take_if(|count| *count <= self.sagas.len()).is_some() {
            return Command::KeepOutcomes { max_bytes: rng.choose(&[1_000, u64::MAX]), overrides: false };
        }

        let name = Name::new(self.replicas.base.next_tag().to_string()).expect("short enough");
        let command = random_saga(name.clone(), rng);
        if let Command::Start { steps, pivot, .. } = &command {
            self.sagas.insert(name, (steps.len() as u32, *pivot));
        }
        command
    }

    /// Sends the pending command of a client to a random node.
    fn send(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        if let Some(pending) = &mut self.clients[client].pending {
            pending.last_sent_micros = now;
            self.replicas.send(pending.id, Request::Command(pending.command.clone()), context);
        }
    }

    /// Sends a command without a reply again. A claim is given up instead: if it took effect, its lease
    /// expires.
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
        let choice = if self.replicas.base.is_healed { u64::MAX } else { rng.below(16) };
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
            (Command::Renew { .. }, Reply::TooLate) => self.hit(Path::RenewalRefused),
            (Command::Answer { .. }, reply) => {
                if reply == Reply::Stale {
                    self.hit(Path::Stale);
                }
                self.clients[client].restart();
            }
            (Command::Abort { .. }, Reply::Accepted) => self.hit(Path::Aborted),
            (Command::Abort { .. }, Reply::TooLate) => self.hit(Path::TooLate),
            (Command::KeepOutcomes { .. }, Reply::Accepted) => {
                if self.outcome_totals().count > 0 {
                    self.hit(Path::Converted);
                }
            }
            (_, Reply::Full) if self.outcome_totals().count > 0 && self.outcome_totals().is_full() => {
                self.hit(Path::OutcomesFull);
            }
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
        let dozes = !self.replicas.base.is_healed && rng.below(4) == 0;
        let span = if dozes { 3 * self.clients[client].ttl_micros } else { 300_000 };
        if let Role::Worker { job, .. } = &mut self.clients[client].role {
            let performs_at_micros = now + rng.below(span);
            let begun = Job { task, renewed_micros: sent, performs_at_micros, dozes, answer: None };
            *job = Some(Box::new(begun));
        }
    }
}

impl ModelledClients<16> for Clients {
    type Application = Table;
    type Model = SagaModel;

    /// The pause after several failures takes seconds.
    const LIVENESS_TIMEOUT: Duration = Duration::from_secs(120);

    fn replicas(&self) -> &Replicas<Table, SagaModel, 16> {
        &self.replicas
    }

    fn replicas_mut(&mut self) -> &mut Replicas<Table, SagaModel, 16> {
        &mut self.replicas
    }

    fn client_count(&self) -> usize {
        self.clients.len()
    }

    fn step(&mut self, client: usize, now: u64, context: &mut WorkloadContext<Machine>) {
        if let Some(pending) = &self.clients[client].pending {
            if now > pending.last_sent_micros + RETRY_AFTER_MICROS {
                self.hit(Path::SentAgain);
                self.repeat(client, now, context);
            }
            return;
        }
        if !self.replicas.base.is_healed && context.rng.below(100) == 0 {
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
                None if !self.replicas.base.is_healed && context.rng.below(8) == 0 => {
                    Some(self.new_saga(&mut context.rng))
                }
                Some(_) | None => None,
            },
        };
        let Some(command) = command else { return };
        if let Command::Answer { saga, token, .. } = &command {
            self.attempts.on_answer_sent(saga, *token, now);
        }
        let id = self.replicas.base.next_tag();
        self.clients[client].pending =
            Some(PendingCommand { id, command, first_sent_micros: now, last_sent_micros: now });
        self.send(client, now, context);
    }

    fn has_erratic_client(&self) -> bool {
        self.has_erratic_client
    }

    fn step_erratic_client(&mut self, context: &mut WorkloadContext<Machine>) {
        let (request, id) =
            (random_request(&self.replicas.reference.model, &mut context.rng), self.replicas.base.next_tag());
        self.replicas.send(id, request, context);
    }

    fn on_outcome(
        &mut self,
        at: At,
        id: u64,
        outcome: Outcome<Table>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        let now = at.now.as_micros();
        self.backup.take_turn(&self.replicas.reference.application, &self.services, &self.sagas)?;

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
            Outcome::Queried(_) | Outcome::MembersChanged => Ok(()),
        }
    }

    /// The liveness phase requires one leader, equal replicas, the end of all sagas, and idle clients.
    fn unfinished(&mut self, machines: &[(NodeId, &Machine)]) -> Liveness {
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
        if leaders != 1 || behind > 0 || !self.is_finished {
            return Ok(Some(format!(
                "{leaders} leaders, {behind} replicas behind, {open} sagas in progress, {busy} busy clients"
            )));
        }
        self.services.check_outcomes(&self.sagas)?;
        for saga in machines.iter().take(1).flat_map(|(_, machine)| machine.application().sagas()) {
            match saga.status {
                SagaStatus::Done => self.hit(Path::Done),
                SagaStatus::Undone if saga.has_timed_out => self.hit(Path::TimedOut),
                SagaStatus::Undone => self.hit(Path::Undone),
                SagaStatus::Stuck => self.hit(Path::Stuck),
                SagaStatus::Running | SagaStatus::Compensating | SagaStatus::InDoubt => {}
            }
        }
        Ok(None)
    }
}
