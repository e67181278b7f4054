//! Resources that outlive the logs of their nodes, under seeds.

use quorate::two_phase::coordinator::Request::Begin;
use quorate::two_phase::resource::{Call, Calls};
use quorate::two_phase::{ByRole, Config, Node, Transaction, participant};
use quorate::{DurableMachine, Input, Instant, Machine, NodeId, Output, Rng, StoredState, TxId, space::Heap};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

type Site = Node<u8, Heap<3, 8>>;
type Log = Vec<Vec<u8>>;

const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
const SEEDS: u64 = 300;

/// A node with its log, and its resource.
struct Host {
    machine: Site,
    calls: Calls<u8>,
    log: Log,
    /// An earlier state of the log. The first one is empty.
    copy: Log,
    prepared: BTreeSet<TxId>,
    committed: BTreeSet<TxId>,
}

struct World {
    seed: u64,
    rng: Rng,
    now: Instant,
    hosts: Vec<Host>,
    /// Messages with the positions of their sender and their receiver.
    network: Vec<(usize, usize, Vec<u8>)>,
    /// What the first resource has done with each transaction that it had prepared.
    outcomes: BTreeMap<TxId, bool>,
}

fn start(at: usize, seed: u64, now: Instant, log: &Log) -> Site {
    let config = Config { allows_one_phase: false, has_resources: true, ..Config::new(NODES[at], &NODES) };
    let stored = StoredState { records: log.iter().map(Vec::as_slice), snapshots: &[] };
    DurableMachine::restore(&config, seed, now, stored).expect("valid records")
}

impl World {
    fn new(seed: u64) -> Self {
        let (mut rng, now) = (Rng::new(seed), Instant::default());
        let host = |at| Host {
            machine: start(at, rng.next(), now, &Log::new()),
            calls: Calls::default(),
            log: Log::new(),
            copy: Log::new(),
            prepared: BTreeSet::new(),
            committed: BTreeSet::new(),
        };
        let hosts = (0..NODES.len()).map(host).collect();
        Self { seed, rng, now, hosts, network: Vec::new(), outcomes: BTreeMap::new() }
    }

    fn run(seed: u64, loses_logs: bool) -> Self {
        let mut world = Self::new(seed);
        for _ in 0..1500 {
            let at = world.rng.below(3) as usize;
            match world.rng.below(200) {
                0..4 => world.begin(at),
                4..6 => world.restart(at),
                6 if loses_logs => world.copy_log(at),
                7 if loses_logs => world.put_copy_back(at),
                8..14 => world.wake(),
                14..18 => world.search(at),
                18..70 => world.call_resource(at),
                70..90 => drop(world.take_message()),
                90..110 => world.repeat_message(),
                _ => world.deliver(),
            }
        }
        // Without further faults.
        for _ in 0..30 {
            world.wake();
            (0..3).for_each(|at| world.search(at));
            while !world.network.is_empty() {
                world.deliver();
            }
            (0..24).for_each(|turn| world.call_resource(turn % 3));
        }
        world
    }

    fn begin(&mut self, at: usize) {
        let transaction = Transaction::of(NODES.map(|node| (node, 1))).expect("three nodes");
        // The coordinator may be busy.
        let _ = self.hosts[at].machine.request(self.now, ByRole::Coordinator(Begin(transaction)));
        self.poll(at);
    }

    fn restart(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        (host.machine, host.calls) = (start(at, self.rng.next(), self.now, &host.log), Calls::default());
        self.poll(at);
    }

    /// A copy from the time between the beginning of a transaction and its decision looks like a crash.
    fn copy_log(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if host.machine.coordinator().transactions().all(|(_, is_decided)| is_decided) {
            host.copy.clone_from(&host.log);
        }
    }

    fn put_copy_back(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        host.log.clone_from(&host.copy);
        // A driver drops the messages from and for an earlier incarnation.
        self.network.retain(|(from, to, _)| *from != at && *to != at);
        self.restart(at);
    }

    fn wake(&mut self) {
        self.now = self.now.after(Duration::from_millis(100));
        for at in 0..NODES.len() {
            self.hosts[at].machine.handle(self.now, Input::Wake);
            self.poll(at);
        }
    }

    fn search(&mut self, at: usize) {
        for tx in self.hosts[at].prepared.clone() {
            self.hosts[at].calls.on_prepared(tx).into_iter().for_each(|inquiry| self.request(at, inquiry));
        }
    }

    fn call_resource(&mut self, at: usize) {
        let (seed, host) = (self.seed, &mut self.hosts[at]);
        let Some((tx, call)) = host.calls.next_call() else { return };
        match call {
            Call::Prepare(_) => _ = host.prepared.insert(tx),
            Call::Commit | Call::Abort if host.prepared.remove(&tx) => {
                let commit = call == Call::Commit;
                let first = *self.outcomes.entry(tx).or_insert(commit);
                assert_eq!(first, commit, "seed {seed}: {tx} is committed in part");
                assert!(!commit || host.committed.insert(tx), "seed {seed}: {tx} is committed twice");
            }
            Call::Commit | Call::Abort => {}
        }
        // The node may crash before it learns of the result.
        if self.rng.below(40) == 0 {
            return self.restart(at);
        }
        host.calls.on_result(tx, true).into_iter().for_each(|request| self.request(at, request));
    }

    fn request(&mut self, at: usize, request: participant::Request) {
        let host = &mut self.hosts[at];
        if host.machine.request(self.now, ByRole::Participant(request)).is_err() {
            host.calls.on_refusal(request);
        }
        self.poll(at);
    }

    fn take_message(&mut self) -> Option<(usize, usize, Vec<u8>)> {
        let count = self.network.len() as u64;
        (count > 0).then(|| self.network.swap_remove(self.rng.below(count) as usize))
    }

    fn repeat_message(&mut self) {
        self.take_message().into_iter().for_each(|message| self.network.extend([message.clone(), message]));
    }

    fn deliver(&mut self) {
        let Some((from, to, bytes)) = self.take_message() else { return };
        let message = Site::decode_message(&bytes).expect("a valid message");
        self.hosts[to].machine.handle(self.now, Input::Message { from: NODES[from], message });
        self.poll(to);
    }

    fn poll(&mut self, at: usize) {
        let Host { machine, calls, log, .. } = &mut self.hosts[at];
        while let Some(output) = machine.poll() {
            let mut bytes = Vec::new();
            match output {
                Output::Save(write) => {
                    let receipt = write.commit(|record| Site::encode_record(&record, &mut bytes));
                    log.push(bytes);
                    machine.handle(self.now, Input::Saved(receipt.expect("a vector is never full")));
                }
                Output::Send { to, message } => {
                    Site::encode_message(&message, &mut bytes).expect("a vector is never full");
                    self.network.push((at, to.get() as usize - 1, bytes));
                }
                Output::Event(ByRole::Participant(event)) => calls.on_event(&event),
                Output::Event(ByRole::Coordinator(_)) => {}
            }
        }
    }
}

#[test]
fn crashes_leave_nothing_prepared_or_applied_twice() {
    let mut commits = 0;
    for seed in 0..SEEDS {
        let World { hosts, .. } = World::run(seed, false);
        assert!(hosts.iter().all(|host| host.prepared.is_empty()), "seed {seed}: an orphan is left");
        assert!(hosts.iter().all(|host| host.committed == hosts[0].committed), "seed {seed}");
        commits += hosts[0].committed.len() as u64;
    }
    assert!(commits > SEEDS, "only {commits} commits");
}

#[test]
fn lost_and_old_logs_never_split_a_transaction() {
    let in_doubt = |seed| World::run(seed, true).hosts.iter().map(|host| host.prepared.len()).sum::<usize>();
    assert!((0..SEEDS).map(in_doubt).sum::<usize>() > 0, "no log was missed");
}
