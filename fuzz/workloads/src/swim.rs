//! Simulation of SWIM: members that crash, stand still and lose each other, and find out about it.

mod view;

use quorate::space::Heap;
use quorate::swim::{Config, Event, Incarnation, Message, MessageKind, Status, Swim, Update};
use quorate::{ClusterId, DurableMachine, Instant, NodeId};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Disk, NodeView, SimRng, Workload, WorkloadContext, ensure, paths,
};
use std::collections::BTreeMap;
use std::time::Duration;
use view::View;

/// The simulated machine.
pub type Machine = Swim<Heap<9, 1, 1, 64>, 16>;

/// Time for which the members have to agree at the end.
const STABLE: Duration = Duration::from_secs(5);

paths! {
    /// Rare paths that the tests must reach.
    pub enum Path {
        /// A member refuted a claim that it was not running.
        Refuted = "swim: a claim was refuted",
        /// A running member counted as dead for another one.
        FalselyDead = "swim: a running member was taken for dead",
        /// A member answered a probe that another one had relayed.
        Relayed = "swim: a relayed probe was answered",
        /// Two members suspected a third one independently.
        Confirmed = "swim: a suspicion was confirmed",
        /// A member was recognised after a restart.
        Restarted = "swim: a restart was noticed",
        /// A member started with an empty disk.
        Emptied = "swim: a member lost its disk",
        /// A member got a message of another fleet.
        Foreign = "swim: a message of another fleet arrived",
        /// A dead member left the table of another one.
        Forgotten = "swim: a dead member was forgotten",
    }
}

/// The claims of a member about itself, and the contents of its disk.
#[derive(Clone, Copy, Debug, Default)]
struct Announced {
    latest: Incarnation,
    before_crash: Incarnation,
    is_running: bool,
    /// The address belongs to another fleet until the next start.
    is_foreign: bool,
    has_lost_disk: bool,
    /// Number of starts in the last record, and in the last durable one.
    written_starts: u32,
    durable_starts: u32,
}

/// Checks what the members believe. There are no requests.
#[derive(Debug)]
pub struct Observer {
    /// The settings, without ID and contacts.
    config: Config<Heap<9, 1, 1, 64>>,
    views: BTreeMap<NodeId, View>,
    members: BTreeMap<NodeId, Announced>,
    accusers: BTreeMap<(NodeId, Incarnation), NodeId>,
    /// Time since which all members agree on the truth.
    agreed_since: Option<Instant>,
    rng: SimRng,
    coverage: Coverage,
}

impl Observer {
    /// Creates the workload. Intervals and message sizes depend on the seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0x5717);
        // A round trip takes up to 102 ms.
        let probe_timeout = Duration::from_millis(110 + rng.below(50));
        let config = Config {
            probe_timeout,
            probe_interval: 2 * probe_timeout + Duration::from_millis(rng.below(200)),
            gossip_interval: Duration::from_millis(20 + rng.below(80)),
            message_bytes: 103 + rng.choose(&[0, 5, 30, 200]),
            forget_after: Duration::from_millis(rng.choose(&[100, 1_000, 3_000, 1_000_000])),
            fleet: ClusterId::new(u64::MAX),
            ..Config::new(NodeId::default(), &[])
        };
        Self {
            config,
            views: BTreeMap::new(),
            members: BTreeMap::new(),
            accusers: BTreeMap::new(),
            agreed_since: None,
            rng,
            coverage: Coverage::of(Path::NAMES),
        }
    }

    fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    fn announced(&mut self, member: NodeId) -> &mut Announced {
        self.members.entry(member).or_default()
    }

    fn fleet(&self, member: NodeId) -> ClusterId {
        if self.members[&member].is_foreign { ClusterId::new(member.get()) } else { self.config.fleet }
    }

    fn view(&mut self, at: At) -> &mut View {
        self.views.entry(at.node).or_default()
    }

    fn check_update(&mut self, at: At, update: &Update) -> Check {
        let Update { member, incarnation, status, accuser } = *update;
        if member != at.node {
            if let Some(accuser) = accuser
                && *self.accusers.entry((member, incarnation)).or_insert(accuser) != accuser
            {
                self.hit(Path::Confirmed);
            }
            return ensure(
                incarnation <= self.announced(member).latest,
                "only a member raises its own incarnation",
                || format!("{} says {update:?}", at.node),
            );
        }
        let own = self.announced(member);
        ensure(status == Status::Alive, "a running member does not claim to be dead", || {
            format!("{update:?}")
        })?;
        ensure(
            incarnation > own.before_crash || own.has_lost_disk,
            "a restarted member has a new incarnation",
            || format!("{update:?} after {:?}", own.before_crash),
        )?;
        ensure(
            incarnation.starts <= own.durable_starts,
            "a start is durable before it is announced",
            || format!("{update:?}, but start {} is durable", own.durable_starts),
        )?;
        let is_refutation = incarnation > own.latest && incarnation.refutations > 0;
        own.latest = own.latest.max(incarnation);
        if is_refutation {
            self.hit(Path::Refuted);
        }
        Ok(())
    }
}

impl Workload<Machine> for Observer {
    fn settings(&self, node: NodeId, nodes: &[NodeId]) -> Config<Heap<9, 1, 1, 64>> {
        // One contact more than can stay down.
        let Config { id, contacts, .. } =
            Config::<Heap<9, 1, 1, 64>>::new(node, &nodes[..nodes.len() / 2 + 1]);
        Config { id, contacts, ..self.config }
    }

    fn prepare_start(&mut self, at: At, config: &mut Config<Heap<9, 1, 1, 64>>, disk: &mut Disk) -> bool {
        let Some(own) = self.members.get_mut(&at.node) else { return true };
        // The fleet needs its contacts.
        own.is_foreign = config.contacts.len() > self.views.len() / 2 && self.rng.below(4) == 0;
        if self.rng.below(6) == 0 {
            (*disk, own.has_lost_disk, own.durable_starts) = (Disk::default(), true, 0);
            self.hit(Path::Emptied);
        }
        config.fleet = self.fleet(at.node);
        true
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_>) -> Check {
        if let MessageKind::Ack(probe) = message.kind
            && probe.prober != to
        {
            self.hit(Path::Relayed);
        }
        let mut bytes = Vec::new();
        Machine::encode_message(message, &mut bytes).expect("a vector is never full");
        ensure(bytes.len() <= self.config.message_bytes, "no message exceeds its limit", || {
            format!("{} bytes", bytes.len())
        })?;
        self.view(at).on_sent(at, to, message)?;
        message.updates.try_for_each(|update| self.check_update(at, update))
    }

    fn on_delivered(&mut self, at: At, from: NodeId, message: &Message<'_>) -> Check {
        if message.fleet == self.fleet(at.node) {
            self.view(at).on_delivered(at, from, message);
        } else {
            self.view(at).foreign_messages += 1;
            self.hit(Path::Foreign);
        }
        Ok(())
    }

    fn on_record(&mut self, at: At, (_, starts): &(quorate::StoreOwner, u32)) -> Check {
        self.announced(at.node).written_starts = *starts;
        Ok(())
    }

    fn on_durable(&mut self, at: At, _: usize) -> Check {
        let own = self.announced(at.node);
        own.durable_starts = own.written_starts;
        Ok(())
    }

    fn on_event(&mut self, at: At, event: Event, _: &mut WorkloadContext<Machine>) -> Check {
        self.view(at).on_event(event);
        let Event { member, incarnation, status } = event;
        let Announced { latest, is_running, .. } = *self.announced(member);
        if status == Status::Dead && incarnation == latest && is_running {
            self.hit(Path::FalselyDead);
        }
        if status == Status::Alive && incarnation.starts > 1 {
            self.hit(Path::Restarted);
        }
        Ok(())
    }

    fn on_crash(&mut self, at: At, _: &mut WorkloadContext<Machine>) -> Check {
        let own = self.announced(at.node);
        (own.before_crash, own.is_running) = (own.latest, false);
        Ok(())
    }

    fn on_restored(&mut self, at: At, _: &Machine) -> Check {
        self.announced(at.node).is_running = true;
        *self.view(at) = View::default();
        Ok(())
    }

    fn after_step(&mut self, at: At, machine: &Machine) -> Check {
        let Config { probe_interval, forget_after, .. } = self.config;
        if self.view(at).check_forgetting(at, machine, probe_interval, forget_after)? {
            self.hit(Path::Forgotten);
        }
        self.view(at).after_step(at, machine, probe_interval)
    }

    fn check_liveness(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Machine)],
        _: &mut WorkloadContext<Machine>,
    ) -> Result<Option<String>, BrokenInvariant> {
        let is_up = |member| machines.iter().any(|(node, _)| *node == member);
        let mut errors = Vec::new();
        for (node, machine) in machines {
            for &member in self.members.keys() {
                let status = machine.member(member).map(|member| member.status);
                let is_fellow = is_up(member) && self.fleet(member) == self.fleet(*node);
                if (status == Some(Status::Alive)) != is_fellow || status == Some(Status::Suspect) {
                    errors.push(format!("{member} is {status:?} for {node}"));
                }
            }
        }
        if !errors.is_empty() {
            self.agreed_since = None;
            return Ok(Some(errors.join(", ")));
        }
        let agreed_since = *self.agreed_since.get_or_insert(now);
        Ok((now.since(agreed_since) < STABLE).then(|| "the members may change their minds".into()))
    }

    /// A health score of 7 takes a third of this time to recover, and a suspicion another third to be
    /// refuted.
    fn liveness_timeout(&self) -> Duration {
        Duration::from_secs(60)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, _: NodeId, machine: &Machine) -> NodeView {
        let doubted = machine.members().iter().filter(|member| member.status != Status::Alive);
        let label =
            Vec::from_iter(doubted.map(|member| format!("{:?}: {}", member.status, member.id))).join(", ");
        let row = |view: NodeView, member: &quorate::swim::Member| {
            view.field(member.id.to_string(), &(member.status, member.incarnation))
        };
        machine.members().iter().fold(NodeView::labelled(label), row).parts("node", machine)
    }

    /// Without the name of the probe, an arrow is named after the kind of its message.
    fn describe(&self, item: quorate_sim::TraceItem<'_, '_, Machine>) -> String {
        format!("{item:?}").replace("(Probe {", "({")
    }
}
