//! Simulates the configuration of a board: no optional [parts], and numbers so narrow that many runs use them up.

use crate::checks::raft::History;
use crate::checks::replicated::random_elections;
use crate::world::workload::{At, BrokenInvariant, Check, SubmitResult, Workload, WorkloadContext, ensure};
use crate::{Coverage, NodeView};
use quorate::raft::{Config, Record, Role};
use quorate::replicated::{
    Event, Message, Outcome, Reason, Request, Sequence, SessionId, Settings, StampedOperation, Ticket,
};
use quorate::space::{Fixed, parts};
use quorate::{EntryMeta, Instant, NodeId, Replicated, Rng, State};
use std::collections::BTreeMap;
use std::time::Duration;

const CLIENTS: usize = 3;
const WINDOW: usize = 16;
const NUMBER_BITS: u32 = 8;
/// The greatest term and index.
const LAST: u64 = (1 << NUMBER_BITS) - 2;

type Space = Fixed<16, WINDOW, 16, 4, false, { parts::NONE }, NUMBER_BITS>;
/// A node that counts the commands of each client.
pub type Machine = Replicated<Counts, Space, CLIENTS, 1>;

/// The number of applied commands, by client.
#[derive(Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Counts([u64; CLIENTS]);

impl State for Counts {
    type Command = usize;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, &client: &usize) -> u64 {
        self.0[client] += 1;
        self.0[client]
    }
}

crate::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// A follower refused a command.
        NotLeader = "small: command refused by a follower",
        /// A node refused a command at the end of its indexes.
        Exhausted = "small: numbers used up",
        /// A node started from a snapshot.
        Loaded = "small: snapshot loaded",
    }
}

/// Clients that repeat each command until they have its reply.
#[derive(Clone, Debug)]
pub struct Clients {
    seed: u64,
    nodes: Vec<NodeId>,
    history: History,
    sessions: [Option<SessionId>; CLIENTS],
    /// The number of replies, by client.
    answered: [u64; CLIENTS],
    /// After the faults, each client stops at this number.
    goals: [u64; CLIENTS],
    /// The tags of the pending requests.
    pending: BTreeMap<(NodeId, Ticket), u64>,
    is_exhausted: bool,
    coverage: Coverage,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            nodes: Vec::new(),
            history: History::default(),
            sessions: [None; CLIENTS],
            answered: [0; CLIENTS],
            goals: [u64::MAX; CLIENTS],
            pending: BTreeMap::new(),
            is_exhausted: false,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    fn on_outcome(&mut self, tag: u64, outcome: &Outcome<Counts>) -> Check {
        let (number, client) = (tag / CLIENTS as u64, tag as usize % CLIENTS);
        if let Outcome::Opened(session) = *outcome {
            self.sessions[client] = Some(session);
        }
        let Outcome::Applied { reply, .. } = *outcome else { return Ok(()) };
        self.answered[client] = self.answered[client].max(number);
        ensure(reply == number, "a command takes effect once", || {
            format!("client {client} has the count {reply} after its command {number}")
        })
    }
}

impl Workload<Machine> for Clients {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<Space> {
        let mut rng = Rng::new(self.seed ^ 0x5A11);
        let (trailing_entries, snapshot_entries) = (rng.below(2) as u32 * 16, 4 + rng.below(9) as usize);
        let config =
            Config { append_bytes: 112, inflight_bytes: 224, trailing_entries, ..Config::new(node, nodes) };
        let paces_commands = rng.below(2) == 0;
        Settings {
            snapshot_entries,
            paces_commands,
            ..Settings::with_raft(random_elections(config, &mut rng))
        }
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        (self.nodes, self.history) = (nodes.to_vec(), History::of(nodes));
    }

    fn on_clients_start(&mut self, context: &mut WorkloadContext<Machine>) {
        (0..CLIENTS as u64).for_each(|client| context.set_timer(Duration::from_millis(100), client));
    }

    fn on_timer(&mut self, _: Instant, client_id: u64, context: &mut WorkloadContext<Machine>) -> Check {
        let client = client_id as usize;
        if self.answered[client] >= self.goals[client] {
            return Ok(());
        }
        let pause = Duration::from_millis(1 + context.rng.below(40 << (self.seed % 4)));
        context.set_timer(pause, client_id);
        let any = self.nodes[context.rng.below(self.nodes.len() as u64) as usize];
        let node = self.history.leader().filter(|_| context.rng.below(8) > 0).unwrap_or(any);
        let acknowledged = Sequence::new(self.answered[client]);
        let sequence = acknowledged.next();
        let request = match self.sessions[client] {
            Some(session) => Request::Submit { session, sequence, acknowledged, command: client },
            None => Request::OpenSession { client_id },
        };
        context.submit(node, sequence.get() * CLIENTS as u64 + client_id, request);
        Ok(())
    }

    fn on_submitted(
        &mut self,
        at: At,
        tag: u64,
        answer: SubmitResult<Machine>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        match answer {
            SubmitResult::Accepted(ticket) => _ = self.pending.insert((at.node, ticket), tag),
            SubmitResult::Refused(refusal) => match refusal.reason {
                Reason::NotLeader(_) => self.coverage.hit(Path::NotLeader as usize),
                Reason::Exhausted => self.coverage.hit(Path::Exhausted as usize),
                Reason::Busy => {}
                other => return Err(BrokenInvariant::new("a valid command is not refused", other)),
            },
            SubmitResult::Unreachable => {}
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, usize>) -> Check {
        let Message::Raft(message) = message else {
            return Err(BrokenInvariant::new("a node without forwarding forwards nothing", at.node));
        };
        self.history.on_sent(at, to, message)
    }

    fn on_record(&mut self, at: At, record: &Record<'_, StampedOperation<usize>>) -> Check {
        self.history.on_record(at, record)
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        self.history.on_durable(at, count)
    }

    fn on_event(
        &mut self,
        at: At,
        event: Event<'_, Counts, Space, CLIENTS, 1>,
        _: &mut WorkloadContext<Machine>,
    ) -> Check {
        if let Event::SnapshotLoaded { .. } = event {
            self.coverage.hit(Path::Loaded as usize);
        }
        let Event::RequestCompleted { ticket, outcome } = event else { return Ok(()) };
        let tag = self.pending.remove(&(at.node, ticket));
        self.on_outcome(
            tag.ok_or_else(|| BrokenInvariant::new("a request has one outcome", at.node))?,
            &outcome,
        )
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        self.history.on_crash(at);
        self.pending.retain(|(node, _), _| *node != at.node);
        Ok(())
    }

    fn on_restored(&mut self, at: At, machine: &Machine) -> Check {
        self.history.on_restored(at, &machine.status())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        let status = machine.status();
        let (term, last, detail) = (status.term.get(), status.last.get(), || format!("{status:?}"));
        ensure(term.max(last) <= LAST, "no number exceeds its width", detail)?;
        let is_exhausted = term == LAST || last + WINDOW as u64 > LAST;
        ensure(
            machine.is_exhausted() == is_exhausted,
            "commands end a window before the last index",
            detail,
        )?;
        ensure(machine.counters().invalid_messages == 0, "a correct peer sends no invalid message", detail)?;
        self.is_exhausted |= is_exhausted;
        self.history.after_step(at, &status)
    }

    fn preferred_victim(&self) -> Option<NodeId> {
        self.history.leader()
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.history.take_critical_node()
    }

    fn on_heal(&mut self, _: Instant, _: &[NodeId], _: &mut WorkloadContext<Machine>) {
        self.goals = self.answered.map(|count| count + 2);
    }

    fn check_liveness(
        &mut self,
        _: Instant,
        machines: &[(NodeId, &Machine)],
        _: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let all = || machines.iter().map(|(_, machine)| machine);
        let can_elect =
            all().all(|machine| machine.status().term.get().max(machine.status().last.get()) < LAST);
        let Some(leader) = all().find(|machine| machine.status().role == Role::Leader) else {
            return Ok(can_elect.then(|| "no leader".into()));
        };
        let has_caught_up = all().all(|machine| {
            machine.applied() == leader.status().last && machine.application() == leader.application()
        });
        let is_done = (has_caught_up || !can_elect)
            && (self.answered == self.goals || self.is_exhausted)
            && self.pending.is_empty();
        Ok((!is_done)
            .then(|| format!("caught up: {has_caught_up}, {:?} of {:?} replies", self.answered, self.goals)))
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, node: NodeId, machine: &Machine) -> NodeView {
        self.history.view(node, &machine.status()).parts("state", machine.application())
    }
}
