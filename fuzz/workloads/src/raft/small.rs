//! Simulates the configuration of a board: its [profile](Compact), calls of more clients than there are
//! sessions, and numbers so narrow that many runs use them up.

use crate::checks::replicated::{Base, Checked, Liveness, ReplicatedClients, random_elections, start_timers};
use quorate::fixed_space;
use quorate::raft::{Config, Role};
use quorate::replicated::{Call, CallStatus, Message, Settings};
use quorate::space::Compact;
use quorate::{EntryMeta, Index, Instant, NodeId, Replicated, Rng, State};
use quorate_sim::{At, Check, NodeView, WorkloadContext, ensure};
use std::time::Duration;

const CLIENTS: usize = 5;
const SESSIONS: usize = 3;
const WINDOW: usize = 16;
const NUMBER_BITS: u32 = 8;
/// The greatest term and index.
const LAST: u64 = (1 << NUMBER_BITS) - 2;

type Space = fixed_space! {
    nodes: 16,
    log_entries: WINDOW,
    chunk_bytes: 16,
    requests: 1,
    profile: Compact<NUMBER_BITS>,
};
/// A node that notices a call which takes effect twice.
pub type Machine = Replicated<Latest, Space, SESSIONS, 1>;
type Context = WorkloadContext<Machine>;
/// A client, and the number of its call.
type Command = (usize, u64);

/// The last applied call of each client.
#[derive(Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Latest {
    numbers: [u64; CLIENTS],
    has_gone_back: bool,
}

impl State for Latest {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, &(client, number): &Command) -> u64 {
        self.has_gone_back |= std::mem::replace(&mut self.numbers[client], number) >= number;
        number
    }
}

quorate_sim::paths! {
    /// Rare paths that many seeds must reach together.
    pub enum Path {
        /// A client gave up a call whose session may have been removed.
        Stale = "small: call in doubt",
        /// A node reached the end of its indexes.
        Exhausted = "small: numbers used up",
        /// A node started from a snapshot.
        Loaded = "small: snapshot loaded",
    }
}

#[derive(Clone, Copy, Debug)]
struct Client {
    call: Call,
    /// The node that answers it after its next step.
    asks: Option<NodeId>,
    /// The client has had a reply since the faults have ended, and stops.
    is_done: bool,
}

/// Clients that repeat their calls or give them up, and an attacker who repeats any earlier one.
#[derive(Clone, Debug)]
pub struct Clients {
    base: Base,
    clients: [Client; CLIENTS],
    recorded: Vec<Call>,
    is_exhausted: bool,
}

impl Clients {
    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Checked<Self> {
        let call = |client| Call { client: client as u64, number: 1, since: Index::default() };
        Checked(Self {
            base: Base::new(seed, Path::NAMES),
            clients: std::array::from_fn(|client| Client { call: call(client), asks: None, is_done: false }),
            recorded: Vec::new(),
            is_exhausted: false,
        })
    }

    /// Tells the clients that ask this node what has become of their calls.
    fn answer(&mut self, node: NodeId, machine: &Machine) -> Check {
        for (Client { call, asks, is_done }, latest) in
            self.clients.iter_mut().zip(machine.application().numbers)
        {
            if asks.take_if(|asked| *asked == node && call.since <= machine.applied()).is_none() {
                continue;
            }
            let status = machine.call_status(call);
            let is_true = match status {
                CallStatus::New => latest < call.number,
                CallStatus::Applied(_, reply) => {
                    *is_done = self.base.is_healed;
                    reply == Some(&call.number) && latest == call.number
                }
                CallStatus::Stale => {
                    self.base.coverage.hit(Path::Stale as usize);
                    machine.applied().get() >= call.since.get() + SESSIONS as u64
                }
            };
            ensure(is_true, "the status of a call is true", || {
                format!("{call:?} is {status:?} after {latest}")
            })?;
            call.number += u64::from(status != CallStatus::New);
            call.since = machine.applied();
        }
        Ok(())
    }
}

impl ReplicatedClients<Machine> for Clients {
    fn base(&self) -> &Base {
        &self.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.base
    }

    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Settings<Space> {
        let mut rng = Rng::new(self.base.seed ^ 0x5A11);
        let (trailing_entries, snapshot_entries) = (rng.below(2) as u32 * 16, 4 + rng.below(9) as usize);
        let config =
            Config { append_bytes: 112, inflight_bytes: 224, trailing_entries, ..Config::new(node, nodes) };
        let mut settings = Settings::with_raft(random_elections(config, &mut rng));
        settings.snapshot_entries = snapshot_entries;
        settings
    }

    fn on_clients_start(&mut self, context: &mut Context) {
        start_timers(0..CLIENTS as u64, context);
    }

    fn on_timer(&mut self, _: Instant, timer: u64, context: &mut Context) -> Check {
        let (client, rng) = (&mut self.clients[timer as usize], &mut context.rng);
        if client.is_done {
            return Ok(());
        }
        let pause = Duration::from_millis(1 + rng.below(80 << (self.base.seed % 4)));
        let any = rng.choose(&self.base.nodes);
        let node = self.base.history.leader().filter(|_| rng.below(8) > 0).unwrap_or(any);
        client.call.number += u64::from(!self.base.is_healed && rng.below(8) == 0);
        client.asks = Some(node);
        self.recorded.push(client.call);
        let age = if self.base.is_healed || rng.below(4) > 0 {
            0
        } else {
            rng.below(self.recorded.len().min(30) as u64)
        };
        let call = self.recorded[self.recorded.len() - 1 - age as usize];
        let command = Some((call.client as usize, call.number));
        context.call(node, move |machine, now| _ = machine.propose_call(now, &call, command));
        // The leader withdraws its uncommitted calls, while copies of them are on their way.
        if !self.base.is_healed && context.rng.below(200) == 0 {
            context.call(node, Machine::step_down);
        }
        context.set_timer(pause, timer);
        Ok(())
    }

    fn on_sent(&mut self, at: At, _: NodeId, message: &Message<'_, Command, Compact<NUMBER_BITS>>) -> Check {
        let is_raft = matches!(message, Message::Raft(_));
        ensure(is_raft, "a node without forwarding forwards nothing", || at.node.to_string())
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
        ensure(!machine.application().has_gone_back, "a call takes effect once, and in order", detail)?;
        if is_exhausted && !std::mem::replace(&mut self.is_exhausted, true) {
            self.base.coverage.hit(Path::Exhausted as usize);
        }
        self.answer(at.node, machine)
    }

    fn check_liveness(&mut self, _: Instant, machines: &[(NodeId, &Machine)], _: &mut Context) -> Liveness {
        let all = || machines.iter().map(|(_, machine)| machine);
        let can_elect =
            all().all(|machine| machine.status().term.get().max(machine.status().last.get()) < LAST);
        let Some(leader) = all().find(|machine| machine.status().role == Role::Leader) else {
            return Ok(can_elect.then(|| "no leader".into()));
        };
        let has_caught_up = all().all(|machine| {
            machine.applied() == leader.status().last && machine.application() == leader.application()
        });
        let waiting = self.clients.iter().filter(|client| !client.is_done && !self.is_exhausted).count();
        Ok((can_elect && (!has_caught_up || waiting > 0))
            .then(|| format!("caught up: {has_caught_up}, {waiting} clients wait")))
    }

    fn view(&self, node: NodeId, machine: &Machine) -> NodeView {
        self.base.history.view(node, &machine.status()).parts("state", machine.application())
    }
}
