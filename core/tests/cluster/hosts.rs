//! Hosts with an address and a disk, a driver for each, and a network that takes 10 ms.

use crate::sum::{Sum, SumCommand};
use quorate::cluster::{
    Cluster, Config, Event, Identity, IdentityFile, Members, Message, NodeState, Operation, Outcome, Problem,
    Reason, Refusal, Rejection, Request, Role, Settings, Start, Stop, address_id,
};
use quorate::{
    ClusterId, DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, Pending, RecordKind,
    Replicated, SnapshotId, SnapshotRequest, SnapshotResult, StoredState, replicated, space::Heap,
};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

pub type App = Replicated<Sum, Heap<12, 64>>;
pub type Node = Cluster<App>;

pub const NO_LEADER: Problem =
    Problem::Stalled { group: GroupId::new(0), stall: quorate::raft::Stall::NoLeader };
const STEP: Duration = Duration::from_millis(10);

pub fn address(host: u64) -> String {
    format!("host{host}:7511")
}

pub const fn id(number: u64) -> NodeId {
    NodeId::new(number)
}

/// The command line `--id host --cluster hosts`.
pub fn listed(host: u64, hosts: &[u64]) -> Config {
    let nodes = hosts.iter().map(|&host| (id(host), address(host))).collect();
    Config::new(address(host), Start::Listed { id: id(host), nodes })
}

/// The command line `--join seed`.
pub fn joining(host: u64, seed: u64, role: Role, replaces: Option<u64>) -> Config {
    let start = Start::Join { cluster: None, role, replaces: replaces.map(id) };
    Config { seeds: vec![address(seed)], ..Config::new(address(host), start) }
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub identity: Option<IdentityFile>,
    pub records: Vec<(GroupId, Vec<u8>)>,
    pub snapshots: HashMap<SnapshotId, Vec<u8>>,
    pub is_damaged: bool,
}

#[derive(Default)]
pub struct Host {
    pub disk: Disk,
    pub node: Option<Node>,
    /// Why its nodes have stopped, except for a new identity.
    pub stops: Vec<Stop>,
    /// Its writes get no receipts.
    pub is_disk_stuck: bool,
    /// The address IDs of the latest `Event::Dial`.
    pub dialled: Vec<NodeId>,
    members: Option<Members>,
    pending: Vec<Pending>,
    outcomes: Vec<Outcome<replicated::Outcome<Sum>>>,
}

/// A message from one host to another.
#[derive(Clone)]
pub struct Packet {
    pub from: u64,
    pub to: u64,
    pub bytes: Vec<u8>,
}

impl Packet {
    pub fn is_of_machine(&self) -> bool {
        matches!(Node::decode_message(&self.bytes), Ok(Message::Machine { .. }))
    }

    pub fn is_of_table(&self) -> bool {
        matches!(Node::decode_message(&self.bytes), Ok(Message::Table { .. }))
    }
}

#[derive(Default)]
pub struct Hosts {
    hosts: BTreeMap<u64, Host>,
    /// Links that lose all messages, as sender and receiver.
    pub cuts: Vec<(u64, u64)>,
    pub in_flight: Vec<Packet>,
    now: Instant,
    starts: u64,
}

impl Hosts {
    /// Three listed nodes that have begun a cluster.
    pub fn three() -> Self {
        let mut hosts = Self::default();
        (1..=3).for_each(|host| hosts.start(host, listed(host, &[1, 2, 3])));
        hosts.settle(1, &[1, 2, 3]);
        hosts
    }

    pub fn host(&mut self, host: u64) -> &mut Host {
        self.hosts.entry(host).or_default()
    }

    pub fn node(&self, host: u64) -> &Node {
        self.hosts[&host].node.as_ref().expect("the node runs")
    }

    /// Begins a cluster of one node by an explicit act.
    pub fn init(&mut self, host: u64, cluster: u64) {
        let identity =
            Identity::first(ClusterId::new(cluster), id(1), &[(id(1), address(host))].into(), 1, 1);
        self.host(host).disk = Disk { identity: Some(IdentityFile::Member(identity)), ..Disk::default() };
        self.start(host, Config::new(address(host), Start::Wait));
    }

    pub fn start(&mut self, host: u64, config: Config) {
        self.host(host).members = Some(Members::Managed(config));
        self.restart(host);
    }

    /// Starts one of three nodes that never change.
    pub fn start_fixed(&mut self, host: u64, cluster: u64) {
        let peers = (1..=3).map(|host| (id(host), address(host))).collect();
        self.host(host).members =
            Some(Members::Fixed { cluster: ClusterId::new(cluster), id: id(host), peers });
        self.restart(host);
    }

    /// Restarts the node of a host on another one, with the same directory.
    pub fn relocate(&mut self, from: u64, to: u64) {
        self.kill(from);
        self.host(to).disk = std::mem::take(&mut self.host(from).disk);
        self.start(to, Config::new(address(to), Start::Wait));
    }

    /// Starts a node with its last command line.
    pub fn restart(&mut self, host: u64) {
        self.starts += 1;
        let (seed, now, host) = (self.starts, self.now, self.host(host));
        let settings = match host.members.clone().expect("the host has run before") {
            Members::Managed(config) => Settings::managed(config, replicated::Settings::new(id(0), &[])),
            Members::Fixed { cluster, id, peers } => {
                let machine = replicated::Settings::new(id, &Vec::from_iter(peers.keys().copied()));
                Settings::fixed(cluster, id, peers, machine)
            }
        };
        let settings = Settings::<App> {
            identity: host.disk.identity.clone(),
            is_log_damaged: host.disk.is_damaged,
            // Alarms came with version 2.
            version_of: |request| {
                1 + u8::from(matches!(request, replicated::Request::Command(SumCommand::Alarm(_))))
            },
            ..settings
        };
        let readable = if host.disk.is_damaged { &Disk::default() } else { &host.disk };
        let snapshots: Vec<_> =
            readable.snapshots.iter().map(|(id, bytes)| (*id, bytes.len() as u64)).collect();
        let records = readable.records.iter().map(|(_, bytes)| bytes.as_slice());
        let node = Node::restore(&settings, seed, now, StoredState { records, snapshots: &snapshots });
        (host.node, host.pending) = (Some(node.expect("valid settings")), Vec::new());
    }

    /// Ends a node, and returns a copy of its disk.
    pub fn kill(&mut self, host: u64) -> Disk {
        self.host(host).node = None;
        self.host(host).disk.clone()
    }

    /// Restarts a node on another disk, and returns the one that it had.
    pub fn swap_disk(&mut self, host: u64, disk: Disk) -> Disk {
        let previous = std::mem::replace(&mut self.host(host).disk, disk);
        self.restart(host);
        previous
    }

    pub fn step(&mut self) {
        self.now = self.now.after(STEP);
        let now = self.now;
        for Packet { from, to, bytes } in std::mem::take(&mut self.in_flight) {
            let Some(host) = self.hosts.get_mut(&to) else { continue };
            let from = host.address_id_of(from);
            let Some(node) = &mut host.node else { continue };
            match Node::decode_message(&bytes) {
                Ok(message) => node.handle(now, Input::Message { from, message }),
                Err(_) => node.handle_undecodable(now, from, &bytes),
            }
        }
        for host in self.hosts.keys().copied().collect::<Vec<_>>() {
            let (sent, stop) = self.host(host).drive(now);
            for (to, bytes) in sent {
                let Some(to) = (1..=16).find(|&other| self.hosts[&host].address_id_of(other) == to) else {
                    continue;
                };
                self.in_flight.extend((!self.cuts.contains(&(host, to))).then_some(Packet {
                    from: host,
                    to,
                    bytes,
                }));
            }
            match stop {
                None => {}
                Some(Stop::Restart(file)) => {
                    _ = self.swap_disk(host, Disk { identity: Some(file), ..Disk::default() })
                }
                Some(stop @ Stop::Lost(_)) if !self.hosts[&host].is_fixed() => {
                    self.host(host).stops.push(stop);
                    self.restart(host);
                }
                Some(stop @ (Stop::Lost(_) | Stop::Rejected(_))) => {
                    self.host(host).stops.push(stop);
                    self.kill(host);
                }
            }
        }
    }

    pub fn run(&mut self, seconds: u64) {
        (0..seconds * 100).for_each(|_| self.step());
    }

    /// Runs until a condition holds, for at most ten seconds.
    #[track_caller]
    pub fn until(&mut self, condition: impl Fn(&Self) -> bool) {
        for _ in 0..1000 {
            if condition(self) {
                return;
            }
            self.step();
        }
        let line = |(host, it): (_, &Host)| {
            format!("host {host}: {:?}, {:?}\n", it.stops, it.node.as_ref().map(Node::status))
        };
        panic!("not within ten seconds:\n{}", self.hosts.iter().map(line).collect::<String>());
    }

    /// Runs until a host sees exactly these voters, and no change in progress.
    #[track_caller]
    pub fn settle(&mut self, host: u64, voters: &[u64]) {
        self.until(|hosts| {
            let nodes =
                hosts.node(host).status().nodes.iter().filter(|node| node.state != NodeState::Removed);
            let is_led = hosts.node(host).machine().is_some_and(|app| app.status().leader.is_some());
            let ids = nodes.clone().filter(|node| node.row.role == Role::Voter).map(|node| node.row.id.get());
            is_led
                && ids.eq(voters.iter().copied())
                && nodes.into_iter().all(|node| node.state == NodeState::Active)
        });
    }

    /// The ID of the node on a host.
    pub fn id(&self, host: u64) -> Option<u64> {
        Some(self.hosts[&host].node.as_ref()?.status().member?.1.get())
    }

    pub fn leader(&self, host: u64) -> Option<u64> {
        Some(self.node(host).machine()?.status().leader?.get())
    }

    pub fn problems(&self, host: u64) -> &[Problem] {
        &self.node(host).status().problems
    }

    pub fn has_stopped(&self, host: u64, stop: &Stop) -> bool {
        self.hosts[&host].stops.contains(stop)
    }

    pub fn submit(&mut self, host: u64, request: Request<replicated::Request<Sum>>) -> Result<(), Reason> {
        let (now, host) = (self.now, self.host(host));
        host.outcomes.clear();
        match host.node.as_mut().expect("the node runs").request(now, request) {
            Ok(_) => Ok(()),
            Err(Refusal::Cluster(refusal)) => Err(refusal.reason),
            Err(Refusal::Machine(refusal)) => panic!("{refusal:?}"),
        }
    }

    #[track_caller]
    pub fn outcome(&mut self, host: u64) -> Outcome<replicated::Outcome<Sum>> {
        self.until(|hosts| !hosts.hosts[&host].outcomes.is_empty());
        self.host(host).outcomes.remove(0)
    }

    /// Adds a number, and returns the sum if a majority confirms that.
    #[track_caller]
    pub fn add(&mut self, host: u64, number: u64) -> Option<u64> {
        self.submit(host, Request::Machine(replicated::Request::Command(SumCommand::Add(number)))).ok()?;
        let Outcome::Machine(replicated::Outcome::Applied { reply, .. }) = self.outcome(host) else {
            return None;
        };
        Some(reply)
    }

    #[track_caller]
    pub fn operate(&mut self, host: u64, operation: Operation) -> Result<(), Rejection> {
        if let Err(reason) = self.submit(host, Request::Operation(operation)) {
            let Reason::Rejected(rejection) = reason else { panic!("{reason}") };
            return Err(rejection);
        }
        let Outcome::Cluster(result) = self.outcome(host) else { panic!("an outcome of the machine") };
        result
    }
}

impl Host {
    const fn is_fixed(&self) -> bool {
        matches!(self.members, Some(Members::Fixed { .. }))
    }

    /// The name of another host in the messages of this one.
    fn address_id_of(&self, other: u64) -> NodeId {
        if self.is_fixed() { id(other) } else { address_id(&address(other)) }
    }

    /// Carries out all outputs of the node. Returns its messages, and why it has stopped.
    fn drive(&mut self, now: Instant) -> (Vec<(NodeId, Vec<u8>)>, Option<Stop>) {
        let (mut sent, mut done) = (Vec::new(), Vec::new());
        let Some(node) = &mut self.node else { return (sent, None) };
        if !self.is_disk_stuck {
            self.pending.drain(..).for_each(|write| node.handle(now, Input::Saved(write.assert_durable())));
        }
        node.handle(now, Input::Wake);
        while let Some(output) = node.poll() {
            match output {
                Output::Save(write) => {
                    let (record, pending) = write.split();
                    self.disk.save(&record);
                    self.pending.push(pending);
                }
                Output::Send { to, message } if self.dialled.contains(&to) => {
                    let mut bytes = Vec::new();
                    Node::encode_message(&message, &mut bytes).expect("a vector grows");
                    sent.push((to, bytes));
                }
                Output::Send { .. } => {}
                Output::Event(Event::Dial(addresses)) => self.dialled = addresses.into_keys().collect(),
                Output::Event(Event::Identity(own)) => {
                    self.disk.identity = Some(IdentityFile::Member(own.clone()))
                }
                Output::Event(Event::Stopped(stop)) => return (sent, Some(stop)),
                Output::Event(event) => {
                    done.extend(
                        Node::snapshot_request(&event).and_then(|request| self.disk.execute(request)),
                    );
                    self.outcomes.extend(Node::outcome(event).ok().map(|(_, outcome)| outcome));
                }
            }
        }
        for (snapshot, work) in done {
            let Some(bytes) = self.disk.snapshots.get(&snapshot) else { continue };
            let result = match work {
                Work::Write => SnapshotResult::Written(snapshot),
                Work::Load => SnapshotResult::Loaded { snapshot, bytes },
                Work::Read(to, offset, len) => {
                    SnapshotResult::Read { to, snapshot, offset, bytes: &bytes[offset as usize..][..len] }
                }
            };
            node.handle_snapshot_result(now, result).expect("a valid snapshot");
        }
        (sent, None)
    }
}

enum Work {
    Write,
    Load,
    Read(NodeId, u64, usize),
}

impl Disk {
    fn save(&mut self, record: &<Node as Machine>::Record<'_>) {
        let (group, mut encoded) = (Node::record_group(record), Vec::new());
        match Node::record_kind(record) {
            RecordKind::Log | RecordKind::Entries { .. } | RecordKind::PartialCheckpoint(_) => {}
            RecordKind::Checkpoint { snapshot } => {
                self.records.retain(|(of, _)| *of != group);
                self.snapshots.retain(|of, _| of.group != group || Some(*of) == snapshot);
            }
            RecordKind::SnapshotChunk { snapshot, offset, bytes } => {
                let stored = self.snapshots.entry(snapshot).or_default();
                stored.truncate(offset as usize);
                return stored.extend(bytes);
            }
        }
        Node::encode_record(record, &mut encoded).expect("a vector grows");
        self.records.push((group, encoded));
    }

    fn execute(&mut self, request: SnapshotRequest<'_>) -> Option<(SnapshotId, Work)> {
        Some(match request {
            SnapshotRequest::ReadEntries { .. } => unreachable!("the log is in memory"),
            SnapshotRequest::Load { snapshot } => (snapshot, Work::Load),
            SnapshotRequest::Read { to, snapshot, offset, len } => (snapshot, Work::Read(to, offset, len)),
            SnapshotRequest::Write { group, last_included, snapshot } => {
                let mut bytes = Vec::new();
                snapshot.write(&mut bytes).ok()?;
                let id = SnapshotId::of(last_included, &bytes).in_group(group);
                self.snapshots.insert(id, bytes);
                (id, Work::Write)
            }
        })
    }
}
