//! The clients and applications of two-phase commit, and the calls from the simulator.

use super::accounts::{
    AccountStep, AccountSteps, MAX_TRANSACTIONS, NodeAccounts, PROBE_ACCOUNT, Save, SaveState,
};
use super::path::Path;
use super::steps::Steps;
use super::transactions::{TransactionHistory, check_balances, check_serializable};
use crate::checks::settings::{SettingsOf, wrong_lists};
use crate::checks::timeouts::{Timeouts, check_deadline};
use quorate::space::Heap;
use quorate::two_phase::coordinator::{self, Outcome};
use quorate::two_phase::participant::Request;
use quorate::two_phase::{ByRole, Config, Message, Record, Revision, TwoPhase, Vote};
use quorate::{DurableMachine, Instant, NodeId, TxId, TxTimestamp};
use quorate_sim::internals::Turn;
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, NodeView, SimRng, SubmitResult, Workload, WorkloadContext, ensure,
    excused, node_index,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) type Space = Heap<9, 16, 64, MAX_TRANSACTIONS>;
/// Two-phase commit with small tables, so that runs reach their limits.
pub type Machine = TwoPhase<AccountSteps, Space>;
type MachineRequest = <Machine as quorate::Machine>::Request;
type MachineEvent<'a> = <Machine as quorate::Machine>::Event<'a>;

/// Timers of the workload.
pub(super) const BEGIN_TIMER: u64 = 0;
pub(super) const OPERATOR_TIMER: u64 = 1;
const TURN_TIMER: u64 = 2;
const FIRST_TASK_TIMER: u64 = 10;

/// A request to a machine, stored by its tag.
#[derive(Debug)]
pub(super) enum IssuedRequest {
    Begin(BTreeMap<NodeId, AccountSteps>, Option<TxTimestamp>),
    Cancel,
    /// The request of an application, with the number of its restarts.
    Participant(u64, Request),
}

/// A task that an application runs later.
#[derive(Clone, Debug)]
pub(super) enum DeferredTask {
    Vote(TxId),
    LockTimeout(TxId),
    Submit(Request),
    Store(Save),
    ReportSaved(Revision),
}

/// Clients that transfer money between accounts of several nodes, and read all accounts.
#[derive(Debug)]
pub struct Transfers {
    vote_timeout: Duration,
    resend_interval: Duration,
    /// The transactions whose coordinators have reported no outcome.
    pub(super) timeouts: Timeouts<TxId>,
    pub(super) interval_micros: u64,
    pub(super) max_delay_micros: u64,
    pub(super) has_operator: bool,
    pub(super) nodes: Vec<NodeId>,
    /// Nodes that stay up in the liveness phase.
    pub(super) healthy: Vec<NodeId>,
    pub(super) is_healed: bool,
    pub(super) accounts: Vec<NodeAccounts>,
    pub(super) steps: Steps,
    pub(super) transactions: BTreeMap<TxId, TransactionHistory>,
    /// Prepared transactions without an outcome, with the time since when.
    pub(super) prepared_since: BTreeMap<(NodeId, TxId), Instant>,
    /// Transactions that a coordinator had decided before its last restart.
    pub(super) decided_before_restart: BTreeSet<TxId>,
    pub(super) wounded: Vec<(BTreeMap<NodeId, AccountSteps>, TxTimestamp)>,
    pub(super) retried: BTreeSet<TxId>,
    pub(super) done_counts: BTreeMap<(NodeId, TxId), u32>,
    pub(super) requests: BTreeMap<u64, IssuedRequest>,
    pub(super) tasks: BTreeMap<u64, (NodeId, u64, DeferredTask)>,
    pub(super) last_number: u64,
    /// The transaction that must commit in the liveness phase.
    pub(super) probe: Option<TxId>,
    pub(super) probe_is_committed: bool,
    /// A coordinator that has ended a transaction, until the simulator asks for it.
    critical_node: Option<NodeId>,
    pub(super) coverage: Coverage,
}

impl Transfers {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0x2FC);
        Self {
            vote_timeout: Duration::from_millis(100 + rng.below(600)),
            resend_interval: Duration::from_millis(10 + rng.below(100)),
            timeouts: Timeouts::default(),
            interval_micros: 1_000 + rng.below(40_000),
            max_delay_micros: if rng.below(2) == 0 { 0 } else { rng.below(60_000) },
            has_operator: rng.below(8) == 0,
            nodes: Vec::new(),
            healthy: Vec::new(),
            is_healed: false,
            accounts: Vec::new(),
            steps: Steps::default(),
            transactions: BTreeMap::new(),
            prepared_since: BTreeMap::new(),
            decided_before_restart: BTreeSet::new(),
            wounded: Vec::new(),
            retried: BTreeSet::new(),
            done_counts: BTreeMap::new(),
            requests: BTreeMap::new(),
            tasks: BTreeMap::new(),
            last_number: FIRST_TASK_TIMER,
            probe: None,
            probe_is_committed: false,
            critical_node: None,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    pub(super) fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    pub(super) fn accounts_of(&mut self, node: NodeId) -> &mut NodeAccounts {
        &mut self.accounts[node_index(node)]
    }

    pub(super) fn transaction(&mut self, tx: TxId) -> &mut TransactionHistory {
        self.transactions.entry(tx).or_default()
    }

    pub(super) fn submit(
        &mut self,
        node: NodeId,
        request: IssuedRequest,
        wish: MachineRequest,
        context: &mut WorkloadContext<Machine>,
    ) {
        self.last_number += 1;
        self.requests.insert(self.last_number, request);
        context.submit(node, self.last_number, wish);
    }

    /// Returns the missing condition of the liveness phase: each transaction whose nodes are all up must be
    /// complete.
    fn unfinished(&self, machines: &[(NodeId, &Machine)]) -> Option<String> {
        let blocked = self.blocked_nodes(machines);
        // The only participant of a transaction does not refuse it for lack of capacity.
        let has_capacity = |tx| {
            let parts = self.transactions.get(&tx).map(|transaction| &transaction.participants);
            parts.is_none_or(|parts| parts.len() > 1 || !parts.keys().any(|node| blocked.contains(node)))
        };
        let is_well = |tx| self.has_healthy_nodes(tx) && has_capacity(tx);
        let mut left = Vec::new();
        for &(node, machine) in machines {
            let begun = machine.coordinator().transactions().map(|(tx, _)| ("begun", tx));
            let parts = machine.participant().transactions().map(|tx| ("takes part in", tx));
            let held = self.accounts[node_index(node)].transactions().map(|tx| ("holds locks for", tx));
            let all = begun.chain(parts).chain(held).filter(|(_, tx)| is_well(*tx));
            left.extend(all.map(|(what, tx)| format!("{node} {what} {tx}")));
        }
        // While a coordinator is down, its outcomes may leave no place for other acknowledgements.
        if self.healthy.len() == self.nodes.len() {
            let remembered = self.accounts.iter().flat_map(|accounts| accounts.applied.iter());
            left.extend(remembered.map(|tx| format!("an application remembers {tx}")));
        }
        left.extend(self.needless_doubts(machines));
        let has_no_coordinator = || {
            let is_full = self.probe_coordinator(machines).is_none();
            excused(is_full, "nodes that stay down: their transactions fill each coordinator")
        };
        let done =
            left.is_empty() && (self.probe_is_committed || !blocked.is_empty() || has_no_coordinator());
        (!done).then(|| {
            format!("incomplete: {left:?}, the last transaction committed: {}", self.probe_is_committed)
        })
    }

    /// Returns true if all nodes of a transaction stay up.
    fn has_healthy_nodes(&self, tx: TxId) -> bool {
        let parts = self.transactions.get(&tx).map(|transaction| transaction.participants.keys());
        let mut nodes = parts.into_iter().flatten().copied().chain([tx.coordinator]);
        nodes.all(|node| self.healthy.contains(&node))
    }

    /// The first node whose transactions do not all wait for nodes that stay down.
    fn probe_coordinator(&self, machines: &[(NodeId, &Machine)]) -> Option<NodeId> {
        let has_place = |(_, machine): &&(NodeId, &Machine)| {
            let waiting = machine.coordinator().transactions().filter(|(tx, _)| !self.has_healthy_nodes(*tx));
            waiting.count() < MAX_TRANSACTIONS
        };
        machines.iter().find(has_place).map(|(node, _)| *node)
    }

    /// The participants that have no place for another transaction, because all of theirs wait for nodes that
    /// stay down.
    fn blocked_nodes(&self, machines: &[(NodeId, &Machine)]) -> Vec<NodeId> {
        let is_blocked = |(node, machine): &&(NodeId, &Machine)| {
            let waiting =
                machine.participant().transactions().filter(|tx| !self.has_healthy_nodes(*tx)).count();
            let accounts = &self.accounts[node_index(*node)];
            let has_no_keys =
                accounts.locks.is_full() && !accounts.transactions().any(|tx| self.has_healthy_nodes(tx));
            // Their retained outcomes leave no place for the acknowledgements of a restarted application.
            let is_unlisted = |tx: &TxId| machine.participant().transactions().all(|listed| listed != *tx);
            let unacknowledged = accounts.applied.iter().filter(is_unlisted).count();
            let has_no_space = waiting >= MAX_TRANSACTIONS / 2 && unacknowledged >= MAX_TRANSACTIONS;
            let is_full = waiting >= MAX_TRANSACTIONS || has_no_keys || has_no_space;
            excused(is_full, "nodes that stay down: their transactions fill a participant")
        };
        machines.iter().filter(is_blocked).map(|(node, _)| *node).collect()
    }

    /// Participants in doubt although a running peer never voted yes. That peer must refuse, even if the
    /// coordinator stays down.
    fn needless_doubts(&self, machines: &[(NodeId, &Machine)]) -> Vec<String> {
        let mut found = Vec::new();
        for &(node, machine) in machines {
            let doubts = machine
                .participant()
                .in_doubt()
                .filter(|doubt| doubt.heuristic_commit.is_none() && !doubt.may_be_duplicate);
            for tx in doubts.map(|doubt| doubt.tx) {
                let Some(history) = self.transactions.get(&tx) else { continue };
                let can_refuse = |peer: NodeId, machine: &Machine| {
                    // Half of the table is reserved for stored replies.
                    let has_capacity = machine.participant().transactions().count() < MAX_TRANSACTIONS / 2;
                    let is_sure =
                        !history.voted_yes.contains(&peer) && !self.steps.may_have_forgotten(peer, tx);
                    history.participants.contains_key(&peer) && has_capacity && is_sure
                };
                let peer = machines.iter().find(|(peer, machine)| can_refuse(*peer, machine));
                found.extend(
                    peer.map(|(peer, _)| format!("{node} in doubt about {tx}, which {peer} can refuse")),
                );
            }
        }
        found
    }

    /// Checks the complete run.
    fn check_end(&self) -> Check {
        let is_whole = self.healthy.len() == self.nodes.len();
        for (&tx, transaction) in &self.transactions {
            let mut nodes = transaction.participants.keys().copied().chain([tx.coordinator]);
            if nodes.all(|node| self.healthy.contains(&node)) {
                transaction.check_end(tx, self.steps.is_decided(tx))?;
            }
        }
        let is_forced = self.transactions.values().any(|history| !history.heuristic_decisions.is_empty());
        if is_whole && !is_forced {
            check_balances(&self.accounts, &self.transactions)?;
            check_serializable(&self.accounts, &self.transactions)?;
        }
        Ok(())
    }
}

impl Workload<Machine> for Transfers {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> <Machine as DurableMachine>::Settings {
        Config {
            vote_timeout: self.vote_timeout,
            resend_interval: self.resend_interval,
            ..Config::new(node, nodes)
        }
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        self.nodes = nodes.to_vec();
        self.healthy = nodes.to_vec();
        self.steps = Steps::of(nodes.len());
        self.accounts = nodes.iter().map(|_| NodeAccounts::default()).collect();
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        context.set_timer(Duration::from_millis(10), BEGIN_TIMER);
        context.set_timer(self.resend_interval, TURN_TIMER);
        if self.has_operator {
            context.set_timer(Duration::from_millis(300), OPERATOR_TIMER);
        }
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut WorkloadContext<Machine>) -> Check {
        match timer {
            BEGIN_TIMER | OPERATOR_TIMER if self.is_healed => {}
            BEGIN_TIMER => self.on_begin_timer(context),
            OPERATOR_TIMER => self.on_operator_timer(now, context),
            // A real loop also takes a turn after each input that causes no event.
            TURN_TIMER => {
                context.set_timer(self.resend_interval, TURN_TIMER);
                for &node in &self.nodes {
                    context.take_turn(node);
                }
            }
            task => {
                if let Some((node, incarnation, task)) = self.tasks.remove(&task)
                    && self.accounts_of(node).incarnation == incarnation
                {
                    return self.run(node, task, context);
                }
            }
        }
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Machine>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        let Some(issued) = self.requests.remove(&tag) else { return Ok(()) };
        match answer {
            SubmitResult::Accepted(ticket) => self.on_accepted(at, issued, ticket)?,
            SubmitResult::Refused(ByRole::Coordinator(refusal))
                if refusal.reason == coordinator::Reason::Busy =>
            {
                self.hit(Path::Busy);
            }
            // An application shares the process of its machine. It repeats a request that did not fit into
            // the queue, if the node is up.
            SubmitResult::Unreachable => {
                if let IssuedRequest::Participant(incarnation, request) = issued
                    && self.accounts_of(at.node).incarnation == incarnation
                {
                    self.run_later(
                        at.node,
                        DeferredTask::Submit(request),
                        Duration::from_millis(10),
                        context,
                    );
                }
            }
            SubmitResult::Refused(_) => {}
        }
        Ok(())
    }

    fn on_turn(
        &mut self,
        at: At,
        turn: &mut Turn<'_, Machine>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        self.take_turn(at, turn, context)
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, AccountSteps>) -> Check {
        let (node, tx) = (at.node, message.tx());
        self.steps.on_sent(node, to, message)?;
        match *message {
            Message::Vote { vote, .. } => {
                if vote == Vote::ReadOnly {
                    self.hit(Path::ReadOnly);
                }
                let has_answered = self.transaction(tx).voted_yes.contains(&node)
                    || self.accounts[node_index(node)].has_locks(tx);
                if vote == Vote::Abort
                    && !has_answered
                    && self.accounts[node_index(node)].transactions().count() >= MAX_TRANSACTIONS
                {
                    self.hit(Path::Full);
                }
            }
            Message::Decision { commit, .. } if node != tx.coordinator => {
                self.hit(if commit { Path::PeerTold } else { Path::PeerRefused });
            }
            Message::Decision { commit: true, .. } if self.decided_before_restart.contains(&tx) => {
                self.hit(Path::ToldAgain)
            }
            Message::Decision { commit: false, .. } if self.transaction(tx).outcome.is_none() => {
                self.hit(Path::PresumedAbort);
            }
            Message::Ack { .. } => {
                let count = self.done_counts.entry((node, tx)).or_default();
                *count += 1;
                if *count > 1 && self.transaction(tx).participants.len() == 1 {
                    self.hit(Path::KeptAgain);
                }
            }
            Message::Prepare { .. } => {
                // The coordinator looks at the timeout when it repeats messages. Pauses add to the running
                // time.
                let limit = self.vote_timeout + self.resend_interval + Duration::from_millis(400);
                let waited = self.timeouts.waited(at, &tx).unwrap_or_default();
                ensure(waited <= limit, "the wait for votes ends in time", || {
                    format!("{tx} after {waited:?}")
                })?;
            }
            Message::Decision { .. } | Message::DecisionRequest { .. } | Message::Wound { .. } => {}
        }
        Ok(())
    }

    fn on_record(
        &mut self,
        at: At,
        (_, record): &(quorate::StoreOwner, ByRole<Record<'_, AccountSteps>, Record<'_, AccountSteps>>),
    ) -> Check {
        self.steps.on_record(at.node, record)?;
        match *record {
            ByRole::Coordinator(Record::Checkpoint(_)) => self.hit(Path::CoordinatorRestart),
            ByRole::Participant(Record::Checkpoint(_)) => self.hit(Path::ParticipantRestart),
            ByRole::Coordinator(Record::NumbersReserved { .. }) => self.hit(Path::Numbered),
            ByRole::Participant(Record::Prepared { is_first: false, .. }) => self.hit(Path::NotFirst),
            ByRole::Coordinator(_) | ByRole::Participant(_) => {}
        }
        Ok(())
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.steps.on_durable(at.node, count)
    }

    fn on_event(&mut self, at: At, event: MachineEvent<'_>, context: &mut WorkloadContext<Machine>) -> Check {
        self.steps.on_event(at.node, &event)?;
        match event {
            ByRole::Coordinator(coordinator::Event::Ended { tx, timestamp, outcome }) => {
                self.critical_node = Some(at.node);
                let is_timeout = outcome == Outcome::Aborted(coordinator::AbortReason::TimedOut);
                self.timeouts.on_ended(at, &tx, is_timeout.then_some(self.vote_timeout))?;
                self.on_outcome(tx, timestamp, outcome)
            }
            ByRole::Coordinator(coordinator::Event::HeuristicMixed { tx, participant }) => {
                self.hit(Path::CoordinatorContradicted);
                self.transaction(tx).mixed_at_coordinator.insert(participant);
                Ok(())
            }
            ByRole::Participant(event) => self.on_participant_event(at, event, context),
        }
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.steps.on_crash(at.node)?;
        self.timeouts.on_crash(at.node);
        match self.accounts_of(at.node).save_state {
            SaveState::Idle => {}
            SaveState::Writing => self.hit(Path::CrashedBeforeStore),
            SaveState::Durable => self.hit(Path::CrashedBeforeAcknowledgement),
        }
        self.accounts_of(at.node).crash();
        self.prepared_since.retain(|(node, _), _| *node != at.node);
        let own = self.transactions.keys().filter(|tx| tx.coordinator == at.node).copied();
        self.decided_before_restart.extend(own.collect::<Vec<_>>());
        if self.probe.is_some_and(|tx| tx.coordinator == at.node) {
            self.probe = None;
        }
        Ok(())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        if machine.coordinator().transactions().next().is_some() {
            check_deadline(at, quorate::Machine::deadline(machine), self.resend_interval, "next attempt")?;
        }
        let held = machine.participant().transactions().count();
        ensure(held <= MAX_TRANSACTIONS, "a table does not exceed its limit", || {
            format!("{held} at {}", at.node)
        })
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.critical_node.take()
    }

    fn on_heal(&mut self, _: Instant, healthy: &[NodeId], _: &mut WorkloadContext<Machine>) {
        self.is_healed = true;
        self.healthy = healthy.to_vec();
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine)],
        context: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        if !self.probe_is_committed
            && self.probe.is_none()
            && self.blocked_nodes(machines).is_empty()
            && let Some(coordinator) = self.probe_coordinator(machines)
        {
            let change = |at: usize| if at == 0 { 1 - self.healthy.len() as i64 } else { 1 };
            let account = PROBE_ACCOUNT;
            let parts = self.healthy.iter().enumerate();
            let parts = parts
                .map(|(at, &node)| (node, AccountSteps(vec![AccountStep { account, delta: change(at) }])))
                .collect();
            self.begin(coordinator, parts, None, context);
        }
        let missing = self.unfinished(machines);
        if missing.is_none() {
            self.check_end()?;
        }
        Ok(missing)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, _: NodeId, machine: &Machine) -> NodeView {
        super::view(machine)
    }

    fn wrong_settings(&self, own: &SettingsOf<Machine>, _: bool) -> Vec<SettingsOf<Machine>> {
        let others = wrong_lists(own.id, &own.nodes).into_iter().filter(|(id, _)| *id != own.id);
        others.map(|(id, _)| Config { id, ..own.clone() }).collect()
    }
}
