//! The verbs of scripts for clusters: hosts with an address and a data directory, and a network that takes 10
//! ms.

use crate::driver::{self, Driver, Envelope, disk};
use crate::sum::{Sum, SumCommand};
use quorate::cluster::{
    Cluster, Config, Event, Identity, IdentityFile, Members, Message, NodeState, Operation, Outcome, Problem,
    Reason, Refusal, Rejection, Request, Role, Settings, Stage, Stop, address_id,
};
use quorate::{ClusterId, DurableMachine, Input, Machine, NodeId, Replicated, replicated, space::Heap};
use std::time::Duration;

pub type App = Replicated<Sum, Heap<12, 64>>;
pub type Node = Cluster<App>;
pub type Hosts = Driver<Node, Process>;

pub const NO_LEADER: Problem = Problem::Stalled { stall: quorate::raft::Stall::NoLeader };
const STEP: Duration = Duration::from_millis(10);

pub fn address(host: u64) -> String {
    format!("host{host}:7511")
}

pub const fn id(number: u64) -> NodeId {
    NodeId::new(number)
}

/// The command line `--id host --cluster hosts`.
pub fn listed(host: u64, hosts: &[u64]) -> Config {
    Config { list: hosts.iter().copied().map(address).collect(), ..Config::new(address(host)) }
}

/// The command line `--join seed`.
pub fn joining(host: u64, seed: u64, role: Role, replaces: Option<u64>) -> Config {
    Config { role, replaces: replaces.map(id), ..listed(host, &[seed]) }
}

/// A copy of a data directory.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub identity: Option<IdentityFile>,
    pub store: disk::Disk,
    pub is_damaged: bool,
}

#[derive(Default)]
pub struct Process {
    pub identity: Option<IdentityFile>,
    /// Why its nodes have stopped, except for a new identity.
    pub stops: Vec<Stop>,
    /// The address IDs of the latest `Event::Dial`.
    pub dialled: Vec<NodeId>,
    /// Replaces the default. `Config` has the election timeout of the table.
    pub machine_election_timeout: Option<Duration>,
    /// A damaged store, which the node does not get.
    unreadable: Option<disk::Disk>,
    members: Option<Members>,
    stop: Option<Stop>,
}

impl Process {
    const fn is_fixed(&self) -> bool {
        matches!(self.members, Some(Members::Fixed { .. }))
    }
}

impl driver::App<Node> for Process {
    fn on_event(&mut self, event: &<Node as Machine>::Event<'_>) -> Option<<Node as Machine>::Request> {
        if let Event::Dial(addresses) = event {
            self.dialled = addresses.keys().copied().collect();
        } else if let Event::Identity(own) = event {
            self.identity = Some(IdentityFile::Member(Identity::clone(own)));
        } else if let Event::Stopped(stop) = event {
            self.stop = Some(stop.clone());
        }
        None
    }

    fn id_of(&self, host: u64) -> NodeId {
        if self.is_fixed() { id(host) } else { address_id(&address(host)) }
    }

    fn host_of(&self, id: NodeId) -> Option<u64> {
        (1..=16).find(|&host| self.dialled.contains(&id) && self.id_of(host) == id)
    }
}

impl Envelope {
    pub fn is_of_machine(&self) -> bool {
        matches!(Node::decode_message(&self.bytes), Ok(Message::Machine { .. }))
    }

    pub fn is_of_table(&self) -> bool {
        matches!(Node::decode_message(&self.bytes), Ok(Message::Table { .. }))
    }
}

impl Hosts {
    /// Three listed nodes that have bootstrapped a cluster.
    pub fn three() -> Self {
        Self::founders(&[1, 2, 3], |config| config)
    }

    /// A settled cluster whose first voters have the IDs of their hosts, and list each other.
    pub fn founders(all: &[u64], configure: impl Fn(Config) -> Config) -> Self {
        let mut hosts = Self::default();
        let nodes = all.iter().map(|&host| (id(host), address(host))).collect();
        for &host in all {
            let identity = Identity::first(ClusterId::new(1), id(host), &nodes, 1);
            hosts.app(host).identity = Some(IdentityFile::Member(identity));
            hosts.launch(host, configure(listed(host, all)));
        }

        hosts.settle(1, all);
        hosts
    }

    pub fn disk(&self, host: u64) -> Disk {
        let driver::Host { app, disk, .. } = &self.hosts[&host];
        let store = app.unreadable.as_ref().unwrap_or(disk).clone();
        Disk { identity: app.identity.clone(), store, is_damaged: app.unreadable.is_some() }
    }

    pub fn set_disk(&mut self, host: u64, Disk { identity, store, is_damaged }: Disk) {
        let host = self.host(host);
        (host.app.identity, host.disk) = (identity, store);
        host.app.unreadable = is_damaged.then(|| std::mem::take(&mut host.disk));
    }

    /// Starts a new cluster of one node, without a list.
    pub fn init(&mut self, host: u64, cluster: u64) {
        self.bootstrap(host, cluster, Stage::Initialized, &[]);
    }

    /// Starts the only founder of a new cluster.
    pub fn bootstrap(&mut self, host: u64, cluster: u64, stage: Stage, list: &[u64]) {
        let identity = Identity::first(ClusterId::new(cluster), id(1), &[(id(1), address(host))].into(), 1);
        let identity = Some(IdentityFile::Member(Identity { stage, ..identity }));
        self.set_disk(host, Disk { identity, ..Disk::default() });
        self.launch(host, listed(host, list));
    }

    pub fn serves(&self, host: u64) -> bool {
        self.node(host).status().can_serve()
    }

    pub fn launch(&mut self, host: u64, config: Config) {
        self.app(host).members = Some(Members::Managed(config));
        self.relaunch(host);
    }

    /// Starts one of three nodes that never change.
    pub fn launch_fixed(&mut self, host: u64, cluster: u64) {
        let peers = (1..=3).map(|host| (id(host), address(host))).collect();
        self.app(host).members =
            Some(Members::Fixed { cluster: ClusterId::new(cluster), id: id(host), peers });
        self.relaunch(host);
    }

    /// Restarts the node of a host on another one, with the same directory.
    pub fn relocate(&mut self, from: u64, to: u64) {
        let disk = self.kill(from);
        self.set_disk(from, Disk::default());
        self.set_disk(to, disk);
        self.launch(to, Config::new(address(to)));
    }

    /// Starts a node with its last command line.
    pub fn relaunch(&mut self, host: u64) {
        let process = self.app(host);
        let mut settings: Settings<App> = match process.members.clone().expect("the host has run before") {
            Members::Managed(config) => {
                let mut machine = replicated::Settings::new(id(0), &[]);
                if let Some(timeout) = process.machine_election_timeout {
                    machine.raft.election_timeout = timeout;
                }
                Settings::managed(config, machine)
            }
            Members::Fixed { cluster, id, peers } => {
                let machine = replicated::Settings::new(id, &Vec::from_iter(peers.keys().copied()));
                Settings::fixed(cluster, id, peers, machine)
            }
        };
        settings.identity = process.identity.clone();
        settings.is_log_damaged = process.unreadable.is_some();
        // Alarms came with version 2.
        settings.version_of =
            |request| 1 + u8::from(matches!(request, replicated::Request::Command(SumCommand::Alarm(_))));
        self.start(host, settings);
    }

    /// Ends a node, and returns a copy of its disk.
    pub fn kill(&mut self, host: u64) -> Disk {
        self.crash(host);
        self.disk(host)
    }

    /// Restarts a node on another disk, and returns the one that it had.
    pub fn swap_disk(&mut self, host: u64, disk: Disk) -> Disk {
        let previous = self.kill(host);
        self.set_disk(host, disk);
        self.relaunch(host);
        previous
    }

    /// Each node gets its messages and the receipts of the last step in one batch.
    pub fn step(&mut self) {
        self.now = self.now.after(STEP);
        for Envelope { from, to, bytes } in std::mem::take(&mut self.in_flight) {
            let (now, host) = (self.now, self.host(to));
            let (from, Some(node)) = (driver::App::id_of(&host.app, from), &mut host.machine) else {
                continue;
            };
            match Node::decode_message(&bytes) {
                Ok(message) => node.handle(now, Input::Message { from, message }),
                Err(_) => node.handle_undecodable(now, from, &bytes),
            }
        }
        for host in self.up() {
            if !self.host(host).is_disk_stalled {
                for (_, receipt) in self.take_receipts(host) {
                    self.handle(host, Input::Saved(receipt));
                }
            }
            self.handle(host, Input::Wake);
            self.poll(host);
            // A process that is killed loses no write.
            self.host(host).disk.sync();
            self.in_flight.retain(|envelope| !self.cuts.contains(&(envelope.from, envelope.to)));
            match self.app(host).stop.take() {
                None => {}
                Some(Stop::Restart(file)) => {
                    _ = self.swap_disk(host, Disk { identity: Some(file), ..Disk::default() })
                }
                Some(stop @ Stop::Lost(_)) if !self.app(host).is_fixed() => {
                    self.app(host).stops.push(stop);
                    self.relaunch(host);
                }
                Some(stop @ (Stop::Lost(_) | Stop::Rejected(_))) => {
                    self.app(host).stops.push(stop);
                    self.kill(host);
                }
            }
        }
    }

    pub fn run_seconds(&mut self, seconds: u64) {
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
        let line = |(host, it): (_, &driver::Host<Node, Process>)| {
            format!("host {host}: {:?}, {:?}\n", it.app.stops, it.machine.as_ref().map(Node::status))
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
        Some(self.hosts[&host].machine.as_ref()?.status().member?.1.get())
    }

    pub fn leader(&self, host: u64) -> Option<u64> {
        Some(self.node(host).machine()?.status().leader?.get())
    }

    pub fn problems(&self, host: u64) -> &[Problem] {
        &self.node(host).status().problems
    }

    pub fn has_stopped(&self, host: u64, stop: &Stop) -> bool {
        self.hosts[&host].app.stops.contains(stop)
    }

    pub fn submit(&mut self, host: u64, request: Request<replicated::Request<Sum>>) -> Result<(), Reason> {
        self.host(host).outcomes.clear();
        match self.offer(host, request) {
            Ok(_) => Ok(()),
            Err(Refusal::Cluster(refusal)) => Err(refusal.reason),
            Err(Refusal::Machine(refusal)) => panic!("{refusal:?}"),
        }
    }

    #[track_caller]
    pub fn await_outcome(&mut self, host: u64) -> Outcome<replicated::Outcome<Sum>> {
        self.until(|hosts| !hosts.hosts[&host].outcomes.is_empty());
        assert_eq!(self.host(host).outcomes.len(), 1, "one request is open");
        self.host(host).outcomes.drain().next().expect("it is complete").1
    }

    /// Adds a number, and returns the sum if a majority confirms that.
    #[track_caller]
    pub fn add(&mut self, host: u64, number: u64) -> Option<u64> {
        self.submit(host, Request::Machine(replicated::Request::Command(SumCommand::Add(number)))).ok()?;
        let Outcome::Machine(replicated::Outcome::Applied { reply, .. }) = self.await_outcome(host) else {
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
        let Outcome::Cluster(result) = self.await_outcome(host) else { panic!("an outcome of the machine") };
        result
    }
}
