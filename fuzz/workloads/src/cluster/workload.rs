//! The hosts of a cluster with their drivers, its clients, and the invariants.

use super::application::{ChainSpace, Node, ReplicatedChain, draw_settings, view};
use super::founding::Founding;
use super::harm::Roster;
use super::history::History;
use super::host::{Directory, Host, Process};
use super::limit::Limit;
use super::operator::{Act, LATEST_VERSION, Mishap};
use super::past::{self, Drill};
use super::path::Path;
use super::scenario::{Cut, Scenario};
use super::service::{PROBE_INTERVAL, Service};
use quorate::cluster::{
    Config, Configure, DiskSpace, DiskState, Event, Fact, Identity, IdentityFile, Level, Loss, Message,
    NodeRecord, Problem, Record, Request, Role, Settings, Status, Ticket,
};
use quorate::{ClusterId, Index, Instant, Machine, NodeId, raft, replicated};
use quorate_sim::{
    At, BrokenInvariant, Check, Coverage, Disk, Health, NodeView, SimRng, SubmitResult, Workload,
    WorkloadContext, ensure, node_id, node_index,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

pub(super) type Context = WorkloadContext<Node>;

const CLIENT_TIMER: u64 = 0;
const OPERATOR_TIMER: u64 = 1;
const PROBE_TIMER: u64 = 2;

/// Hosts, their operator, and clients.
pub struct Site {
    pub(super) rng: SimRng,
    machine: replicated::Settings<ChainSpace>,
    pub(super) submitted: u64,
    pub(super) hosts: Vec<Host>,
    pub(super) history: History,
    /// The cluster that has been established.
    pub(super) cluster: Option<ClusterId>,
    pub(super) founding: Founding,
    pub(super) given_ids: BTreeSet<(ClusterId, NodeId)>,
    /// The latest version that a node has shown.
    pub(super) version: u8,
    /// The latest level that a node has shown.
    pub(super) level: Level,
    /// All hosts begin with an earlier release of the library, and the latest version brings the next one.
    pub(super) rolls_library: bool,
    pub(super) health: Health,
    /// The time since which all hosts in use are healthy. A duplicate is cut off when that changes.
    connected_since: Option<Instant>,
    pub(super) roster: Roster,
    /// `None` if the availability is not checked.
    pub(super) service: Option<Service>,
    pub(super) drill: Drill,
    /// The addresses at which an unrelated cluster has run.
    pub(super) other_addresses: BTreeSet<String>,
    pub(super) scenario: Scenario,
    pub(super) cut: Cut,
    /// The host that has last sent a heartbeat of the table's group.
    pub(super) table_leader: NodeId,
    /// The incarnations of each first voter before the run, if the cluster is old.
    age: Option<u64>,
    pub(super) limit: Limit,
    /// Set if the operator may exceed the limit: the host that keeps its data then.
    pub(super) keeper: Option<NodeId>,
    /// The acts of this run, and the longest time between two.
    pub(super) acts: Vec<Act>,
    act_interval_micros: u64,
    pub(super) last_victim: Option<NodeId>,
    pub(super) has_spares: bool,
    /// The members that were given a wrong digest, each with the latest such entry.
    pub(super) altered: BTreeMap<NodeId, Index>,
    /// The members are fixed.
    pub(super) is_fixed: bool,
    /// Each fixed member has recorded all others. An earlier loss could leave a new one waiting for ever.
    pub(super) have_all_met: bool,
    pub(super) critical_node: Option<NodeId>,
    pub(super) healed_at: Option<Instant>,
    coverage: Coverage,
}

impl Site {
    /// The workload for scripts: all hosts are first voters, and the operator does only what is asked.
    #[must_use]
    pub fn scripted() -> Self {
        Self { acts: Vec::new(), is_fixed: false, ..Self::new(0) }
    }

    /// A site with the same cluster and application, and without hosts or an operator. It checks only that
    /// its cluster serves in the end.
    pub(super) fn sibling(&self) -> Self {
        let mut site = Self::new(0);
        site.limit.is_exceeded = true;
        let (machine, cluster, submitted) = (self.machine.clone(), self.cluster, self.submitted);
        Self { machine, cluster, submitted, acts: Vec::new(), service: None, is_fixed: false, ..site }
    }

    /// The workload of a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::seeded(seed ^ 0xC1_0573);
        let machine = draw_settings(&mut rng);
        let share = rng.choose(&[2, 4, 8]);
        let mut acts: Vec<_> = Act::ALL.into_iter().filter(|_| rng.below(8) < share).collect();
        acts.push(Act::ALL[0]);
        let is_fixed = rng.below(10) == 0;
        acts.retain(|act| !is_fixed || act.suits_fixed_members());
        Self {
            machine,
            submitted: 0,
            hosts: Vec::new(),
            history: History::default(),
            cluster: None,
            founding: Founding::default(),
            given_ids: BTreeSet::new(),
            version: 0,
            level: Level::FIRST,
            rolls_library: false,
            health: Health::default(),
            connected_since: None,
            roster: Roster::default(),
            service: Some(Service::new()),
            drill: Drill::default(),
            other_addresses: BTreeSet::new(),
            scenario: Scenario::NotBegun,
            cut: Cut::default(),
            table_leader: node_id(0),
            age: None,
            limit: Limit::default(),
            keeper: None,
            acts,
            act_interval_micros: rng.choose(&[200_000, 600_000, 2_000_000]),
            last_victim: None,
            has_spares: false,
            altered: BTreeMap::new(),
            is_fixed,
            have_all_met: false,
            critical_node: None,
            healed_at: None,
            coverage: Coverage::of(Path::NAMES),
            rng,
        }
    }

    pub(super) fn hit(&mut self, path: Path) {
        self.coverage.hit(path as usize);
    }

    pub(super) fn host(&mut self, node: NodeId) -> &mut Host {
        &mut self.hosts[node_index(node)]
    }

    pub(super) fn submit_command(&mut self, node: NodeId, context: &mut Context) {
        self.submitted += 1;
        let command = (self.submitted, self.history.acknowledged);
        context.submit(node, 0, Request::Machine(replicated::Request::Command(command)));
    }

    /// Checks a claim that holds only within the limit.
    pub(super) fn ensure_within_limit(
        &self,
        holds: bool,
        invariant: &'static str,
        detail: impl FnOnce() -> String,
    ) -> Check {
        ensure(holds || self.limit.is_exceeded, invariant, detail)
    }

    /// Checks a claim that holds within the limit, while each node can tell a copy from its own future.
    pub(super) fn ensure_unambiguous(
        &self,
        holds: bool,
        invariant: &'static str,
        detail: impl FnOnce() -> String,
    ) -> Check {
        self.ensure_within_limit(holds || self.limit.has_ambiguous_copy, invariant, detail)
    }

    /// The settings of a host for its next start.
    fn settings_of(&self, host: &Host) -> Settings<ReplicatedChain> {
        if let Some(id) = host.fixed_id {
            let nodes = (0..).map(node_id).zip(host.config.list.iter().cloned()).collect();
            let identity = Identity::first(ClusterId::new(1), id, &nodes, LATEST_VERSION);
            return Settings::fixed(identity.cluster, id, nodes, self.machine.for_node(&identity));
        }

        let mut config = host.config.clone();
        config.level = self.level_of(host);
        let mut settings = Settings::managed(config, self.machine.clone());
        settings.identity = host.directory.file.clone();
        settings.is_log_damaged = host.directory.lacks_log;
        settings
    }
}

impl Debug for Site {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Site").field("hosts", &self.hosts).field("limit", &self.limit).finish_non_exhaustive()
    }
}

impl Workload<Node> for Site {
    /// [`prepare_start`](Self::prepare_start) replaces these.
    fn settings(&self, _: NodeId, _: &[NodeId]) -> Settings<ReplicatedChain> {
        Settings::managed(Config::new(""), self.machine.clone())
    }

    fn on_start(&mut self, nodes: &[NodeId]) {
        if !self.hosts.is_empty() {
            return;
        }
        let rng = &mut self.rng;
        let any_count = 1 + rng.below(nodes.len() as u64) as usize;
        let first = &nodes[..rng.choose(&[3, 3, 5, any_count]).min(nodes.len() - 1).max(1)];
        let first = if self.acts.is_empty() { nodes } else { first };
        let address = |node: NodeId| format!("host{}", node.get());
        let list: Vec<_> = first.iter().copied().map(address).collect();
        let replace_after = Duration::from_secs(rng.choose(&[1, 3, 600]));
        self.age = (!self.is_fixed && !self.acts.is_empty() && rng.below(3) == 0)
            .then(|| rng.choose(&[3, 250, 1000]));
        let uses_init = !self.is_fixed && !self.acts.is_empty() && self.age.is_none() && rng.below(3) > 0;
        let first_id = |node: NodeId| {
            if self.age.is_some() && first.last() == Some(&node) { past::LAST_ID } else { node }
        };
        let founders: BTreeMap<_, _> = first.iter().map(|node| (first_id(*node), address(*node))).collect();
        // A copy of the generator leaves the other choices of the seed as they are.
        self.rolls_library = !self.is_fixed && !self.acts.is_empty() && rng.clone().below(3) == 1;
        for &id in nodes {
            let mut host =
                Host::new(Config { list: list.clone(), replace_after, ..Config::new(address(id)) });
            host.config.node.version = LATEST_VERSION - u8::from(id.get() == 1 || self.rolls_library);
            host.config.rejoins = !self.acts.is_empty() && rng.below(4) == 0;
            if self.is_fixed {
                host.address_id = id;
                host.fixed_id = Some(id);
            }
            if first.contains(&id) {
                (host.is_in_use, host.role) = (true, Some(Role::Voter));
                let identity =
                    Identity::first(ClusterId::new(1), first_id(id), &founders, LATEST_VERSION - 1);
                self.given_ids.insert((identity.cluster, identity.id));
                host.directory.file =
                    (!self.is_fixed && !uses_init).then_some(IdentityFile::Member(identity));
            }
            self.hosts.push(host);
        }
        self.keeper = (rng.below(6) == 0 && !self.is_fixed).then(|| rng.choose(first));
        if uses_init {
            self.plan_founding(first);
        } else {
            self.cluster = Some(ClusterId::new(1));
            self.limit = Limit::new(&Vec::from_iter(founders.into_keys()));
        }
        if self.age.is_some() {
            self.roster.dismissed.extend(past::removed_ids());
            self.hit(Path::Aged);
        }
    }

    fn on_clients_start(&mut self, context: &mut Context) {
        context.set_timer(Duration::ZERO, CLIENT_TIMER);
        context.set_timer(PROBE_INTERVAL, PROBE_TIMER);
        let delay = context.rng.choose(&[20_000, 1_500_000]);
        let delay = Duration::from_micros(context.rng.below(delay));
        if !self.acts.is_empty() {
            context.set_timer(delay, OPERATOR_TIMER);
        }
    }

    fn on_timer(&mut self, now: Instant, timer: u64, context: &mut Context) -> Check {
        if timer == PROBE_TIMER {
            context.set_timer(PROBE_INTERVAL, PROBE_TIMER);
            return self.check_service(now, context);
        }
        if self.healed_at.is_some() {
            return Ok(());
        }
        let longest_micros = if timer == CLIENT_TIMER {
            self.measure_disks(now, context);
            let node = self.any_host(context);
            if context.rng.below(4) == 0 {
                let read = replicated::Request::Query(self.history.acknowledged);
                context.submit(node, 0, Request::Machine(read));
            } else {
                self.submit_command(node, context);
            }
            context.rng.choose(&[20_000, 300_000])
        } else {
            self.attend(context);
            self.act(now, context);
            self.act_interval_micros
        };
        let delay = Duration::from_micros(context.rng.below(longest_micros));
        context.set_timer(delay, timer);
        Ok(())
    }

    fn prepare_start(&mut self, at: At, settings: &mut Settings<ReplicatedChain>, disk: &mut Disk) -> bool {
        self.prepare_founding(at.node, disk);
        let host = self.host(at.node);
        // The directory of a host that is out of use belongs to a removed node, and is emptied.
        if host.is_free() {
            (host.directory, *disk, host.is_lost, host.new_file) = Default::default();
        }
        if let Some(next) = host.next_directory.take() {
            (host.directory, *disk) = next;
        }
        host.has_run_latest |= host.config.node.version == LATEST_VERSION;
        if let Some(file) = host.new_file.take() {
            self.store_identity(at.node, file, disk);
        }
        if let Some(mishap) = self.host(at.node).mishap.take() {
            (self.host(at.node).is_lost, self.host(at.node).has_had_mishap) = (false, true);
            self.inflict(at.node, mishap, disk);
        }
        let host = &self.hosts[node_index(at.node)];
        *settings = self.settings_of(host);
        if let Some(starts) = self.age.filter(|_| at.now == Instant::default()) {
            past::age(settings, starts, disk);
        }
        host.should_run()
    }

    fn on_restored(&mut self, at: At, machine: &Node) -> Check {
        let Host { process, directory, .. } = self.host(at.node);
        (process.started_at, process.is_member) = (Some(at.now), machine.machine().is_some());
        ensure(!process.is_member || !directory.is_given_up, "a known loss outlasts a restart", || {
            format!("host {} starts as {:?}", at.node, machine.status().member)
        })
    }

    fn on_health(&mut self, health: &Health) {
        self.health.clone_from(health);
        if let Some(service) = &mut self.service {
            service.availability.on_health(health);
        }
        let since = health.connected_since(&self.used_hosts());
        if self.healed_at.is_none() && since.is_none_or(|since| Some(since) != self.connected_since) {
            self.hosts.iter_mut().for_each(|host| host.is_name_stale |= host.is_duplicate);
        }
        self.connected_since = since;
    }

    fn on_disk_copied(&mut self, node: NodeId, copy: Disk) {
        let Some(copy) = self.take_copy(node, copy) else { return };
        let host = &mut self.hosts[node_index(node)];
        if let Some(record) = host.directory.record.as_ref().filter(|_| !host.directory.is_foreign) {
            let was_alone = self.limit.may_be_only_voter(record.identity.id);
            host.backup = Some((Directory { was_alone, ..host.directory.clone() }, copy));
        }
    }

    fn recipient(&self, from: NodeId, address_id: NodeId) -> Option<NodeId> {
        let host = &self.hosts[node_index(from)];
        let is_dialled =
            host.process.dialled.contains(&address_id) && !(host.is_duplicate && host.is_name_stale);
        let is_there = |host: &Host| host.address_id == address_id && !host.is_name_stale && !host.is_free();
        let to = self.hosts.iter().position(|host| is_dialled && is_there(host)).map(node_id)?;
        self.cut.intact_since(from, to).map(|_| to)
    }

    fn address_id(&self, node: NodeId) -> NodeId {
        self.hosts[node_index(node)].address_id
    }

    fn on_submitted(&mut self, at: At, _: u64, answer: SubmitResult<Node>, _: &mut Context) -> Check {
        if let SubmitResult::Accepted(Ticket::Operation(ticket)) = answer {
            self.host(at.node).process.operations.insert(ticket);
        }
        Ok(())
    }

    fn on_sent(&mut self, at: At, to: NodeId, message: &<Node as Machine>::Message<'_>) -> Check {
        let host = &self.hosts[node_index(at.node)];
        ensure(
            host.process.is_incarnation_durable || !host.process.is_member,
            "a node takes part only in a durable incarnation",
            || format!("host {} sends {message:?}", at.node),
        )?;
        match message {
            Message::Greeting(_) => return Ok(()),
            _ if self.is_outside(at.node) => return Ok(()),
            Message::Table { message: replicated::Message::Raft(message), .. } => {
                self.on_table_message(at, message)
            }
            _ => {}
        }
        self.check_level_of_recipient(at, to)?;
        let (host, peer) = (&self.hosts[node_index(at.node)], &self.hosts[node_index(to)].directory);
        let witnesses = host.directory.witnesses.as_ref().filter(|_| peer.witnesses.is_none());
        let is_known = witnesses.zip(peer.id()).is_some_and(|(witnesses, peer)| witnesses.contains(&peer));
        self.ensure_within_limit(!is_known, "no ID votes or acknowledges after it has lost data", || {
            format!("host {} runs on an old copy, and sends {message:?} to host {to}", at.node)
        })
    }

    fn on_record(&mut self, at: At, record: &<Node as Machine>::Record<'_>) -> Check {
        match record {
            Record::Table(raft::Record::Append { entries, .. }) => self.note_votes(at, entries),
            Record::Machine(raft::Record::Append { entries, .. }) => self.note_votes(at, entries),
            _ => {}
        }
        match record {
            _ if self.is_outside(at.node) => {}
            Record::Table(raft::Record::Append { after, entries, .. }) => {
                self.on_table_entries(at, *after, entries)
            }
            Record::Table(raft::Record::Checkpoint { snapshot, entries, .. }) => {
                self.on_table_entries(
                    at,
                    snapshot.map(|it| it.last_included.index).unwrap_or_default(),
                    entries,
                );
            }
            _ => {}
        }
        let record = if let Record::Node(record) = record { Some((*record).clone()) } else { None };
        self.host(at.node).process.unsynced.push_back(record);
        Ok(())
    }

    fn on_durable(&mut self, at: At, count: usize) -> Check {
        let Host { process, directory, .. } = self.host(at.node);
        if let Some(record) = process.unsynced.drain(..count).flatten().last() {
            (directory.record, process.is_incarnation_durable) = (Some(record), true);
            let ids = || self.hosts.iter().filter(|host| host.is_in_use).filter_map(Host::claimed_id);
            let has_met_all = |record: &NodeRecord| {
                let is_known = |id| id == record.identity.id || record.lineage.remembered(id).is_some();
                !record.lineage.is_new() && ids().all(is_known)
            };
            let mut used = self.hosts.iter().filter(|host| host.is_in_use);
            self.have_all_met |= used.all(|host| host.directory.record.as_ref().is_some_and(has_met_all));
        }
        Ok(())
    }

    fn on_event(&mut self, at: At, event: <Node as Machine>::Event<'_>, context: &mut Context) -> Check {
        let is_foreign = self.host(at.node).directory.is_foreign;
        match event {
            Event::Machine(_) | Event::Status(_) | Event::Problem(_) if is_foreign => {}
            Event::Machine(replicated::Event::RequestCompleted { outcome, .. }) if self.cluster.is_none() => {
                let detail = format!("host {} has {outcome:?}", at.node);
                return Err(BrokenInvariant::new("a new cluster accepts no request", detail));
            }
            Event::Machine(event) => return self.on_machine_event(at, event, context),
            Event::Stopped(stop) => return self.on_stopped(at, stop, context),
            Event::Dial(addresses) => self.host(at.node).process.dialled = addresses.into_keys().collect(),
            // The file is replaced lazily, and that may fail.
            Event::Identity(identity) if context.rng.below(4) > 0 => {
                self.host(at.node).directory.file = Some(IdentityFile::Member(identity.clone()));
            }
            Event::Status(status) => return self.on_status(at, status),
            Event::Problem(problem @ Problem::AwaitsId(Loss::Outdated { .. })) => {
                self.hit(Path::Outdated);
                let is_intact = self.host(at.node).directory.is_intact();
                return self.ensure_unambiguous(!is_intact, "a healthy member keeps its vote", || {
                    problem.to_string()
                });
            }
            Event::Problem(problem @ Problem::Diverged(_)) => {
                return self.ensure_within_limit(false, "there is one history", || problem.to_string());
            }
            Event::Problem(problem @ (Problem::Outvoted { .. } | Problem::Quarantined { .. })) => {
                self.hit(Path::Differed);
                let differs = self.host(at.node).directory.differs;
                return self.ensure_within_limit(differs, "a healthy member keeps its state", || {
                    format!("host {}: {problem}", at.node)
                });
            }
            Event::Problem(Problem::Disputed { .. }) => self.hit(Path::Disputed),
            Event::Completed(Ticket::Operation(ticket), _) => {
                self.host(at.node).process.operations.remove(&ticket);
            }
            Event::Identity(_) | Event::Table(_) | Event::Problem(_) | Event::Completed(..) => {}
        }
        Ok(())
    }

    fn on_crash(&mut self, at: At, _: &mut Context) -> Check {
        self.host(at.node).process = Process::default();
        Ok(())
    }

    fn after_step(&mut self, at: At, machine: &Node) -> Check {
        let (Some(replica), Some((cluster, id))) = (machine.machine(), machine.status().member) else {
            return Ok(());
        };
        if !self.host(at.node).directory.is_foreign {
            self.note_readiness(cluster, id, replica);
        }
        if self.is_outside(at.node) {
            return Ok(());
        }

        let directory = &mut self.hosts[node_index(at.node)].directory;
        directory.has_data |= replica.applied() > Index::default();
        let (last, members) = &mut directory.log;
        *last = replica.status().last;
        replica.members().clone_into(members);
        if let Some(service) = &mut self.service {
            service.availability.on_election_timeout(replica.election_timeout());
            if replica.status().leader == Some(id) {
                service.availability.on_leader(at.now, at.node, replica.status().term);
            }
        }

        if machine.deadline().is_some() {
            self.note_withheld_copy(at, replica, &machine.status().problems);
            self.check_report(at, replica, &machine.status().problems)?;
        }
        if replica.status().commit == Index::default() {
            return Ok(());
        }
        self.check_members(at, replica)
    }

    fn take_critical_node(&mut self) -> Option<NodeId> {
        self.critical_node.take()
    }

    fn on_heal(&mut self, now: Instant, _: &[NodeId], context: &mut Context) {
        self.healed_at = Some(now);
        self.dismiss_visitors(context);
        for host in &mut self.hosts {
            (host.mishap, host.process.miscomputes) = (None, false);
            host.has_served = false;
        }
    }

    fn check_liveness(
        &mut self,
        now: Instant,
        machines: &[(NodeId, &Node)],
        context: &mut Context,
    ) -> Result<Option<String>, BrokenInvariant> {
        if !matches!(self.scenario, Scenario::NotBegun | Scenario::Over) {
            return self.continue_scenario(now, machines, context);
        }
        for (node, _) in machines.iter().filter(|(_, machine)| machine.status().disk != DiskState::Ample) {
            let space = DiskSpace { free_bytes: u64::MAX, ..DiskSpace::default() };
            context.submit(*node, 0, Request::Fact(Fact::DiskSpace(space)));
        }
        let waited = now.since(self.healed_at.unwrap_or(now));
        if self.is_founding() {
            self.follow_advice(now, machines, context)?;
        } else {
            self.tidy(machines, context);
        }
        let missing = self.missing(waited, machines);
        let has_operator = !self.acts.is_empty() && !self.is_fixed;
        let may_begin = missing.is_none()
            && self.scenario == Scenario::NotBegun
            && has_operator
            && !self.limit.is_exceeded;
        if may_begin && self.may_lose_member(waited, machines[0].1) {
            return Ok(Some("a removal has no outcome yet".into()));
        }
        if may_begin && self.begin_scenario(now, machines[0].1, context) {
            return Ok(Some("a scenario has begun".into()));
        }
        Ok(missing)
    }

    /// A node that vanished while it joined keeps its place for 20 seconds, and a suspension lasts for 30. A
    /// scenario follows.
    fn liveness_timeout(&self) -> Duration {
        Duration::from_secs(60)
    }

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    fn view(&self, _: NodeId, machine: &Node) -> NodeView {
        let Status { member, nodes, problems, .. } = machine.status();
        let members: Vec<_> = nodes.iter().map(|node| (node.row.id, node.row.role, node.state)).collect();
        let view = machine.machine().map_or_else(|| NodeView::labelled("empty"), view);
        let label = member
            .map_or_else(|| view.label().into(), |(_, id)| format!("{}, ID {}", view.label(), id.get()));
        view.with_label(label).field("members", &members).field("problems", problems)
    }

    fn requests(&self) -> &'static [&'static str] {
        &["write", "empty-its-disk"]
    }

    fn ask(&mut self, node: NodeId, request: &str, context: &mut Context) {
        if request == "write" {
            return self.submit_command(node, context);
        }
        self.host(node).mishap = Some(Mishap::Emptied);
        context.restart(node, Duration::from_millis(100));
    }
}
