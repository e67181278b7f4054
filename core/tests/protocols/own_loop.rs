//! `quorate::driver` under seeds: messages are lost, jobs take time, and stores fail at any write or sync.

mod pacing;
mod schemas;
mod state;

use crate::driver::node;
use crate::sum::{Sum, SumCommand};
use quorate::cluster::{self, Cluster, NODE_GROUP};
use quorate::driver::{BlockingDriver, Change, Contents, Driver, Error, Job, MemoryStore, Store};
use quorate::paxos::{Update, register};
use quorate::space::Heap;
use quorate::{
    ClusterId, Command, DurableMachine, GroupId, Instant, NodeId, Position, Raft, Replicated, RestoreError,
    Rng, SnapshotId, WallTime, fixed_space, raft, replicated,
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
        let mut driver = Driver::start(&settings(id, &IDS), store.load().unwrap(), rng.next(), now).unwrap();
        driver.set_wall_time(now, WallTime::UNIX_EPOCH);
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

/// The only voter of a cluster, after its election.
fn leader<C: Command>(now: Instant) -> BlockingDriver<Raft<C, Heap>> {
    let config = raft::Config::new(IDS[0], &IDS[..1]);
    let config = raft::Config { append_bytes: 1 << 20, window_bytes: 1 << 30, ..config };
    let mut leader = BlockingDriver::start(&config, MemoryStore::default(), 1, Instant::default()).unwrap();
    leader.step(now, |_, _| {}, |_| {}).unwrap();
    leader
}

fn propose<C: Command>(leader: &mut Driver<Raft<C, Heap>>, now: Instant, command: C) -> Option<Job> {
    leader.request(now, raft::Request::Propose(command)).unwrap();
    leader.poll(now, |_, _| {}, |event| panic!("{event:?} precedes its job")).unwrap()
}

#[test]
fn dropped_job_or_result_stops_the_node() {
    let now = Instant::from_micros(5_000_000);
    for lose in [drop, |job: Job| drop(job.run(&mut MemoryStore::default()))] {
        let mut leader = leader(now);

        lose(propose(&mut leader, now, 7_u8).unwrap());

        assert_eq!(leader.step(now, |_, _| {}, |_| {}), Err(Error::Stopped));
    }
}

#[test]
#[should_panic = "a result returns to the driver of its job"]
fn result_of_another_driver_is_no_receipt() {
    let now = Instant::from_micros(5_000_000);
    let mut leaders = [leader(now), leader(now)];
    let [_own, other] = leaders.each_mut().map(|leader| propose(leader, now, 7_u8).unwrap());

    let _ = leaders[0].finish(now, other.run(&mut MemoryStore::default()));
}

#[test]
fn writes_behind_a_hung_job_are_bounded_and_not_lost() {
    let now = Instant::from_micros(5_000_000);
    let mut leader = leader(now);
    let mut store = MemoryStore::default();
    let command = || Text("c".repeat(1_000_000));
    let hung = propose(&mut leader, now, command()).unwrap();

    for _ in 0..80 {
        assert!(propose(&mut leader, now, command()).is_none());
    }
    assert_eq!(leader.deadline(), None);
    leader.finish(now, hung.run(&mut store)).unwrap();

    let next = leader.poll(now, |_, _| {}, |_| {}).unwrap().unwrap();
    assert_eq!(next.changes().len(), (64_usize << 20).div_ceil(1_000_000));
    leader.finish(now, next.run(&mut store)).unwrap();
    leader.step(now, |_, _| {}, |_| {}).unwrap();
    assert_eq!(leader.machine().applied().index.get(), 82);
}

#[test]
fn store_gets_the_checkpoint_that_it_asks_for() {
    let store = FailingStore { candidates: vec![GroupId::default()], ..FailingStore::default() };
    let config = raft::Config::new(IDS[0], &IDS[..1]);
    let mut driver = BlockingDriver::<Log, _>::start(&config, store, 1, Instant::default()).unwrap();

    driver.step(Instant::from_micros(5_000_000), |_, _| {}, |_| {}).unwrap();

    assert_eq!(driver.store().checkpoints, [GroupId::default()]);
}

#[test]
fn malformed_message_is_dropped_and_counted() {
    let now = Instant::from_micros(5_000_000);
    let mut leader = leader::<u8>(now);

    assert!(leader.receive(now, IDS[1], &[0xFF]).is_err());

    assert_eq!((leader.malformed_messages(), leader.step(now, |_, _| {}, |_| {})), (1, Ok(())));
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

/// Runs two nodes for 3 s, and then three for 30 s. A tick takes 10 ms, as does a round trip.
fn start_late<M: DurableMachine>(
    settings: impl Fn(NodeId) -> M::Settings,
    mut act: impl FnMut(NodeId, Instant, &mut BlockingDriver<M>),
    mut on_event: impl FnMut(NodeId, Instant, M::Event<'_>),
) -> [BlockingDriver<M>; 3] {
    let start = |id| BlockingDriver::start(&settings(id), MemoryStore::default(), 1, Instant::default());
    let mut nodes = IDS.map(|id| start(id).unwrap());
    for driver in &mut nodes {
        driver.set_wall_time(Instant::default(), WallTime::UNIX_EPOCH);
    }
    let mut in_flight = Vec::<(NodeId, NodeId, Vec<u8>)>::new();

    for tick in 0..3_300 {
        let now = Instant::from_micros(tick * 10_000);
        let running = if tick > 300 { &IDS[..] } else { &IDS[..2] };

        for (&id, driver) in running.iter().zip(&mut nodes) {
            for (from, _, bytes) in in_flight.extract_if(.., |(_, to, _)| *to == id) {
                driver.receive(now, from, &bytes).unwrap();
            }
            act(id, now, driver);

            let send = |to, bytes: &[u8]| in_flight.push((id, to, bytes.to_vec()));
            driver.step(now, send, |event| on_event(id, now, event)).unwrap();
        }
        in_flight.retain(|(_, to, _)| running.contains(to));
    }
    nodes
}

/// Compacts the log if that is due, and offers `load` commands. Returns true if one is accepted.
fn write<S: quorate::Space>(
    driver: &mut Driver<Raft<u64, S, String>>,
    now: Instant,
    state_bytes: usize,
    load: usize,
) -> bool {
    if driver.machine().is_compaction_due() {
        let last_included = driver.machine().applied();
        let state = "s".repeat(state_bytes);
        driver.request(now, raft::Request::Compact { last_included, state }).unwrap();
    }
    (0..load).take_while(|_| driver.request(now, raft::Request::Propose(7)).is_ok()).count() > 0
}

/// What the leader sees 30 s after a third node has started, under a steady load.
#[derive(Debug)]
struct CatchUp {
    follower: raft::FollowerStatus,
    /// The entries that the follower lacks.
    lag: u64,
    /// The longest time without an accepted command.
    longest_pause: Duration,
}

/// Clients offer `load` commands every 10 ms.
fn catch_up<S: quorate::Space>(window_bytes: u64, state_bytes: usize, load: usize) -> CatchUp {
    let settings = |id| raft::Config { append_bytes: 256, window_bytes, ..raft::Config::new(id, &IDS) };
    let mut accepted_at = None;
    let mut longest_pause = Duration::ZERO;

    let act = |_, now: Instant, driver: &mut BlockingDriver<Raft<u64, S, String>>| {
        if write(driver, now, state_bytes, load) {
            longest_pause = longest_pause.max(now.since(accepted_at.unwrap_or(now)));
            accepted_at = Some(now);
        }
    };
    let nodes = start_late(settings, act, |_, _, _| {});

    let mut followers = nodes.iter().flat_map(|driver| driver.machine().followers());
    let follower = followers.find(|follower| follower.id == IDS[2]).unwrap();
    let [first, second, late] = nodes.each_ref().map(|driver| driver.machine().applied().index.get());
    CatchUp { follower, lag: first.max(second) - late, longest_pause }
}

#[test]
fn follower_catches_up_under_steady_writes() {
    let by_entries = catch_up::<fixed_space! { nodes: 3, log_entries: 32 }>;
    let by_bytes = catch_up::<Heap<3, 4_096, 64>>;

    for (state_bytes, load) in [(30_000, 1), (5_000, 9), (5_000, 100), (1, 100)] {
        for run in [by_entries(1 << 20, state_bytes, load), by_bytes(2_000, state_bytes, load)] {
            assert!(run.follower.snapshot.is_none(), "{state_bytes} bytes, load {load}: {run:?}");
            assert!(run.lag <= 2 * load as u64 && !run.follower.is_too_slow, "{run:?}");
        }
    }
}

#[test]
fn slow_follower_is_reported_and_stops_no_commands() {
    let run = catch_up::<fixed_space! { nodes: 3, log_entries: 16, chunk_bytes: 1 }>(1 << 20, 20_000, 1);

    assert!(run.follower.is_too_slow, "{run:?}");
    assert!(run.longest_pause < Duration::from_millis(1_350), "{run:?}");
}

#[test]
fn slow_follower_stops_pacing_commands_once_it_is_removed() {
    type Small = fixed_space! { nodes: 4, log_entries: 8, chunk_bytes: 1, membership_changes: true };
    let settings = |id| raft::Config { append_bytes: 256, ..raft::Config::new(id, &IDS) };
    let removal = [raft::WantedMember { id: IDS[2], role: raft::WantedRole::Removed }];

    let mut is_too_slow = false;
    let mut accepted_in_last_second = 0;
    let act = |_, now: Instant, driver: &mut BlockingDriver<Raft<u64, Small, String>>| {
        is_too_slow |= driver.machine().followers().any(|follower| follower.is_too_slow);
        if is_too_slow {
            driver.machine_mut(now).change_towards(now, &removal).unwrap();
        }
        if write(driver, now, 20_000, 1) && now.as_micros() >= 32_000_000 {
            accepted_in_last_second += 1;
        }
    };
    start_late(settings, act, |_, _, _| {});

    assert!(is_too_slow && accepted_in_last_second > 50, "{accepted_in_last_second}");
}

/// A state of 20 kB.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Ballast(String);

impl quorate::State for Ballast {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: quorate::EntryMeta, (): &()) {
        self.0 = "s".repeat(20_000);
    }
}

#[test]
fn forwarded_commands_pass_while_the_leader_paces_its_own() {
    let waiting = RefCell::new(BTreeMap::new());
    let mut was_paced = false;
    let mut longest_wait = Duration::ZERO;

    let act = |id, now, driver: &mut BlockingDriver<Replicated<Ballast, Heap<3, 256, 8>>>| {
        was_paced |= driver.machine().delays_calls();
        if id != IDS[2] && !waiting.borrow().contains_key(&id) {
            driver.request(now, replicated::Request::Command(())).unwrap();
            waiting.borrow_mut().insert(id, now);
        }
    };
    start_late(
        |id| replicated::Settings::new(id, &IDS),
        act,
        |id, now, event| {
            if let replicated::Event::RequestCompleted { .. } = event {
                longest_wait = longest_wait.max(now.since(waiting.borrow_mut().remove(&id).unwrap()));
            }
        },
    );

    assert!(was_paced && longest_wait < Duration::from_secs(2), "{longest_wait:?}");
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

#[test]
fn abandoned_transfers_do_not_pile_up() {
    let [whole, abandoned, last] = [b"ab", b"cd", b"ef"].map(|bytes| SnapshotId::of(Position::ORIGIN, bytes));
    let mut store = MemoryStore::default();

    for (snapshot, bytes) in [(whole, "ab"), (abandoned, "c"), (last, "e")] {
        store.write(&Change::Snapshot { snapshot, offset: 0, bytes: bytes.into() }).unwrap();
    }

    assert_eq!(store.load().unwrap().snapshots, [(whole, b"ab".into()), (last, b"e".into())]);
}
