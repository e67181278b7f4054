//! `quorate::driver` under seeds: messages are lost, jobs take time, and stores fail at any write or sync.

use crate::driver::node;
use crate::sum::{Sum, SumCommand};
use quorate::cluster::{self, Cluster, NODE_GROUP};
use quorate::driver::{BlockingDriver, Change, Contents, Driver, Error, Job, MemoryStore, Store};
use quorate::paxos::{Update, register};
use quorate::space::Heap;
use quorate::{
    ClusterId, Command, DurableMachine, GroupId, Instant, NodeId, Position, Raft, Replicated, RestoreError,
    Rng, SnapshotId, raft, replicated,
};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

const IDS: [NodeId; 3] = [node(1), node(2), node(3)];
const FAULTY_TICKS: u64 = 1_500;
const TICKS: u64 = 2_500;

type Space = Heap<3, 32, 64>;
/// The state is the list of all commands.
type Log = Raft<u64, Space, Vec<u64>>;

/// A store that fails once, and loses all records that were not synced. It tears such snapshots.
#[derive(Clone, Debug, Default)]
struct FailingStore {
    written: MemoryStore,
    synced: MemoryStore,
    calls: u64,
    failing_call: u64,
    /// The group of each checkpoint so far.
    checkpoints: Vec<GroupId>,
    candidates: Vec<GroupId>,
}

impl FailingStore {
    fn call(&mut self) -> Result<(), &'static str> {
        self.calls += 1;
        if self.calls == self.failing_call { Err("no power") } else { Ok(()) }
    }

    fn reopen(&self, failing_call: u64) -> Self {
        Self { written: self.synced.clone(), calls: 0, failing_call, ..self.clone() }
    }
}

impl Store for FailingStore {
    type Error = &'static str;

    fn load(&mut self) -> Result<Contents, &'static str> {
        Ok(self.synced.load().unwrap())
    }

    fn write(&mut self, change: &Change) -> Result<(), &'static str> {
        self.call()?;
        match *change {
            Change::Append { .. } => {}
            Change::Checkpoint { group, snapshot, .. } => {
                self.checkpoints.push(group);
                let durable = self.synced.load().unwrap().snapshots;
                assert!(snapshot.is_none_or(|id| durable.iter().any(|(_, bytes)| id.matches(bytes))));
            }
            Change::Snapshot { snapshot, offset, ref bytes } => {
                let torn = Change::Snapshot { snapshot, offset, bytes: vec![0; bytes.len()] };
                self.synced.write(&torn).unwrap();
            }
        }

        self.written.write(change).unwrap();
        Ok(())
    }

    fn sync(&mut self) -> Result<(), &'static str> {
        self.call()?;
        self.synced = self.written.clone();
        Ok(())
    }

    fn checkpoint_candidates(&mut self) -> Vec<GroupId> {
        std::mem::take(&mut self.candidates)
    }
}

/// A process with an application of type `A`, and its disk.
struct Host<M, A> {
    driver: Driver<M>,
    application: A,
    store: FailingStore,
    job: Option<Job>,
}

/// Runs three nodes. A crash resets the application. `act` runs after each poll.
fn run<M: DurableMachine, A: Default>(
    seed: u64,
    settings: fn(NodeId, &[NodeId]) -> M::Settings,
    mut on_event: impl FnMut(&mut A, M::Event<'_>),
    mut act: impl FnMut(&mut Driver<M>, &A, Instant, u64),
) -> [Host<M, A>; 3] {
    let mut rng = Rng::new(seed);
    let start = |id, store: &FailingStore, rng: &mut Rng, now| {
        let mut store = store.reopen(1 + rng.below(400));
        let driver = Driver::start(&settings(id, &IDS), store.load().unwrap(), rng.next(), now).unwrap();
        Host { driver, application: A::default(), store, job: None }
    };
    let mut nodes = IDS.map(|id| start(id, &FailingStore::default(), &mut rng, Instant::default()));
    let mut in_flight = Vec::<(NodeId, NodeId, Vec<u8>)>::new();

    for tick in 0..TICKS {
        let now = Instant::from_micros(tick * 10_000);
        let isolated = node(tick / 150 % 5);
        in_flight.retain(|(from, to, _)| {
            tick > FAULTY_TICKS || (![*from, *to].contains(&isolated) && rng.below(20) > 0)
        });

        for (id, host) in IDS.into_iter().zip(&mut nodes) {
            let Host { driver, application, store, job } = host;
            for (from, _, bytes) in in_flight.extract_if(.., |(_, to, _)| *to == id) {
                driver.receive(now, from, &bytes).unwrap();
            }

            let send = |to, bytes: &[u8]| in_flight.push((id, to, bytes.to_vec()));
            if let Some(next) = driver.poll(now, send, |event| on_event(application, event)).unwrap() {
                assert!(job.replace(next).is_none(), "one job runs at a time");
            }
            act(driver, application, now, tick);

            let Some(job) = job.take_if(|_| rng.below(1 + seed % 4) == 0) else { continue };
            if let Err(error) = driver.finish(now, job.run(store)) {
                assert_eq!(error, Error::Store("no power"), "seed {seed}");
                assert_eq!(driver.poll(now, |_, _| {}, |_| {}).err(), Some(Error::Stopped));
                *host = start(id, store, &mut rng, now);
            }
        }
    }
    nodes
}

fn run_raft(seed: u64) -> [Host<Log, Vec<u64>>; 3] {
    let mut history = Vec::new();
    let tickets = RefCell::new(BTreeMap::new());
    let on_event = |commands: &mut Vec<u64>, event: raft::Event<'_, u64, Vec<u64>>| {
        event.apply_to(commands, |commands, position, command| {
            assert_eq!(tickets.borrow()[&position], *command, "seed {seed}");
            commands.push(*command);
        });
        history.extend_from_slice(commands.get(history.len()..).unwrap_or_default());
        assert!(history.starts_with(commands), "seed {seed}");
    };

    let nodes = run::<Log, _>(seed, raft::Config::new, on_event, |driver, commands, now, tick| {
        if tick < FAULTY_TICKS
            && let Ok(position) = driver.machine_mut(now).propose(now, tick)
        {
            tickets.borrow_mut().insert(position, tick);
        }
        if driver.machine().is_compaction_due() {
            let last_included = driver.machine().applied();
            driver.request(now, raft::Request::Compact { last_included, state: commands.clone() }).unwrap();
        }
    });

    assert!(history.len() > 100, "seed {seed}: {} commands", history.len());
    assert!(nodes.iter().all(|host| host.application == history), "seed {seed}");
    nodes
}

#[test]
fn raft_keeps_each_applied_command_through_crashes() {
    for seed in 0..20 {
        run_raft(seed);
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn replicated_state_survives_crashes() {
    for seed in 0..20 {
        let mut replies = Vec::new();
        let on_event = |(): &mut (), event| {
            if let replicated::Event::RequestCompleted {
                outcome: replicated::Outcome::Applied { reply, .. },
                ..
            } = event
            {
                replies.push(reply);
            }
        };
        run::<Replicated<Sum, Space>, _>(
            seed,
            replicated::Settings::new,
            on_event,
            |driver, (), now, tick| {
                if tick % 4 == 0 {
                    let _ = driver.request(now, replicated::Request::Command(SumCommand::Add(1)));
                }
            },
        );

        replies.sort_unstable();
        assert!(replies.len() > 100, "seed {seed}: {} replies", replies.len());
        assert!(replies.is_sorted_by(|earlier, later| earlier < later), "seed {seed}: a sum repeats");
    }
}

#[test]
fn altered_snapshot_stops_the_node() {
    let [Host { mut store, .. }, ..] = run_raft(0);
    let mut contents = store.load().unwrap();
    for (_, bytes) in &mut contents.snapshots {
        bytes[0] ^= 1;
    }

    let result = Driver::<Log>::start(&raft::Config::new(IDS[0], &IDS), contents, 1, Instant::default());
    assert!(matches!(result, Err(Error::Restore(RestoreError::SnapshotMissing(_)))), "{result:?}");
}

/// A checkpoint would abort a snapshot transfer of the idle group.
#[test]
fn busy_group_causes_no_checkpoint_of_another() {
    type Node = Cluster<Raft<Text, Space, String>>;
    let config = raft::Config::new(IDS[0], &IDS[..1]);
    let settings = cluster::Settings::fixed(ClusterId::new(7), IDS[0], [].into(), config);
    let mut driver =
        BlockingDriver::<Node, _>::start(&settings, FailingStore::default(), 1, Instant::default()).unwrap();

    let mut at_start = 0;
    for tick in 0..500 {
        let now = Instant::from_micros(tick * 10_000);
        driver.step(now, |_, _| {}, |_| {}).unwrap();
        if tick < 100 {
            at_start = driver.store().checkpoints.len();
            continue;
        }

        let raft = driver.machine().machine().unwrap();
        let request = propose_or_compact(raft, Text("c".repeat(8_000)), String::new());
        driver.request(now, cluster::Request::Machine(request)).unwrap();
    }

    let (early, later) = driver.store().checkpoints.split_at(at_start);
    assert!(early.contains(&NODE_GROUP));
    assert!(!later.is_empty() && !later.contains(&NODE_GROUP), "{later:?}");
}

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
struct Text(String);

impl Command for Text {}

fn propose_or_compact<C: Command, A: raft::SnapshotState>(
    raft: &Raft<C, Space, A>,
    command: C,
    state: A,
) -> raft::Request<C, A> {
    if raft.is_compaction_due() {
        raft::Request::Compact { last_included: raft.applied(), state }
    } else {
        raft::Request::Propose(command)
    }
}

#[test]
fn changed_type_is_not_reported_as_damage() {
    type Upgraded = Raft<u64, Space, (Vec<u64>, u8)>;
    let [host, ..] = run_raft(0);

    let now = Instant::default();
    let config = raft::Config::new(IDS[0], &IDS);
    let mut driver = BlockingDriver::<Upgraded, _>::start(&config, host.store.reopen(0), 1, now).unwrap();
    let error = driver.step(now, |_, _| {}, |_| {}).unwrap_err();
    assert!(error.to_string().contains("keep the store"), "{error}");
}

#[test]
fn commands_of_one_step_share_a_sync() {
    let config = raft::Config::new(IDS[0], &IDS[..1]);
    let mut driver =
        BlockingDriver::<Log, _>::start(&config, FailingStore::default(), 1, Instant::default()).unwrap();
    let now = Instant::default().after(Duration::from_secs(5));
    driver.step(now, |_, _| {}, |_| {}).unwrap();
    let calls = driver.store().calls;

    for command in 0..10 {
        driver.request(now, raft::Request::Propose(command)).unwrap();
    }
    assert_eq!(driver.deadline(), Some(now));
    driver.step(now, |_, _| {}, |_| {}).unwrap();

    assert_eq!(driver.store().calls, calls + 2, "one write and one sync");
    assert!(driver.deadline() > Some(now));
}

#[test]
fn log_of_a_register_stays_bounded() {
    type Register = register::Registers<Update<[u64; 32]>, Space, 1>;
    let now = Instant::default();
    let config = register::Config::new(IDS[0], &IDS[..1]);
    let mut driver = BlockingDriver::<Register>::start(&config, MemoryStore::default(), 1, now).unwrap();

    // These changes write more than 3 MB.
    for _ in 0..10_000 {
        let change = Update::With(|value: &[u64; 32]| Some([value[0].wrapping_sub(1); 32]));
        driver.request(now, register::Request::Change { register: 0, change }).unwrap();
        driver.step(now, |_, _| {}, |_| {}).unwrap();
    }

    assert!(driver.store().clone().load().unwrap().records.concat().len() < 1_200_000);
}

#[test]
fn checkpoint_in_memory_spares_other_groups() {
    let [one, two] = [1, 2].map(GroupId::new);
    let snapshot = SnapshotId::of(Position::ORIGIN, b"ab").in_group(two);
    let mut store = MemoryStore::default();
    store.write(&Change::Append { group: one, record: b"1".into() }).unwrap();
    store.write(&Change::Append { group: two, record: b"2".into() }).unwrap();
    store
        .write(&Change::Snapshot { snapshot: snapshot.in_group(one), offset: 0, bytes: b"ab".into() })
        .unwrap();
    store.write(&Change::Snapshot { snapshot, offset: 0, bytes: b"ab".into() }).unwrap();

    store.write(&Change::Checkpoint { group: one, record: b"3".into(), snapshot: None }).unwrap();

    assert_eq!(
        store.load(),
        Ok(Contents { records: vec![b"2".into(), b"3".into()], snapshots: vec![(snapshot, b"ab".into())] })
    );
}
