//! `DiskStore`, alone and under core's driver.

use std::io::ErrorKind;

use quorate::driver::{self, BlockingDriver, Change, Driver, Job, MemoryStore, Store};
use quorate::raft::{Config, Request};
use quorate::space::Heap;
use quorate::{ClusterId, GroupId, Index, Instant, NodeId, Position, Raft, Rng, SnapshotId};

use super::*;
use crate::DiskStore;
use crate::memory::{InjectedFault, chooser};

const CLUSTER: ClusterId = ClusterId::new(7);
const IDS: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

/// A node whose state is the list of all commands.
struct Host {
    driver: Driver<Raft<u64, Heap<3, 16, 64>, Vec<u64>>>,
    commands: Vec<u64>,
    job: Option<Job>,
    store: DiskStore,
    disk: Arc<MemoryDisk>,
}

impl Host {
    /// The disk fails after a random number of operations.
    fn start(id: NodeId, disk: Arc<MemoryDisk>, rng: &mut Rng, now: Instant) -> Self {
        let mut store = DiskStore::new(&disk, Identity::new(CLUSTER, id), SMALL_OPTIONS).unwrap();
        let driver = Driver::start(&Config::new(id, &IDS), store.load().unwrap(), rng.next(), now).unwrap();

        let after_operation = disk.operations() + rng.below(600) as usize;
        disk.inject_fault(Some(InjectedFault { after_operation, kind: ErrorKind::Other, once: false }));
        Self { driver, commands: Vec::new(), job: None, store, disk }
    }

    fn propose_or_compact(&mut self, now: Instant, command: u64) {
        let raft = self.driver.machine();
        let request = if raft.is_compaction_due() {
            Request::Compact { last_included: raft.applied(), state: self.commands.clone() }
        } else {
            Request::Propose(command)
        };
        let _ = self.driver.request(now, request);
    }
}

#[test]
fn applied_commands_survive_power_cuts() {
    for seed in 0..8 {
        let mut rng = Rng::new(seed);
        let mut hosts = IDS.map(|id| Host::start(id, MemoryDisk::new(), &mut rng, Instant::default()));
        let mut in_flight = Vec::<(NodeId, NodeId, Vec<u8>)>::new();
        let mut history = Vec::new();
        let mut cuts = 0;

        for tick in 0..1_500 {
            let now = Instant::from_micros(tick * 20_000);
            in_flight.retain(|(_, to, _)| to.get() != tick / 100 % 6);

            for (id, host) in IDS.into_iter().zip(&mut hosts) {
                for (from, _, bytes) in in_flight.extract_if(.., |(_, to, _)| *to == id) {
                    host.driver.receive(now, from, &bytes).unwrap();
                }
                let send = |to, bytes: &[u8]| in_flight.push((id, to, bytes.to_vec()));
                let push = |commands: &mut Vec<u64>, _, command: &u64| commands.push(*command);
                let job = host.driver.poll(now, send, |event| event.apply_to(&mut host.commands, push));
                host.job = host.job.take().or(job.unwrap());
                host.propose_or_compact(now, tick);

                history.extend_from_slice(host.commands.get(history.len()..).unwrap_or_default());
                assert!(history.starts_with(&host.commands), "seed {seed}");

                let Some(job) = host.job.take_if(|_| rng.below(2) == 0) else { continue };
                let Err(error) = host.driver.finish(now, job.run(&mut host.store)) else { continue };
                assert!(matches!(error, driver::Error::Store(Error::Io { .. })), "seed {seed}: {error}");
                let disk = host.disk.after_power_failure(&mut chooser(rng.next()));
                *host = Host::start(id, disk, &mut rng, now);
                cuts += 1;
            }
        }
        assert!(history.len() > 100 && cuts > 10, "seed {seed}: {} commands, {cuts} cuts", history.len());
    }
}

#[test]
fn snapshots_of_one_job_are_kept_as_in_memory() {
    let position = |index| Position { index: Index::new(index), ..Position::ORIGIN };
    let [own, received, next] = [1, 2, 3].map(|index| SnapshotId::of(position(index), b"ab"));
    let mut on_disk = DiskStore::new(&MemoryDisk::new(), IDENTITY, SMALL_OPTIONS).unwrap();
    let mut in_memory = MemoryStore::default();

    for (snapshot, offset, bytes) in [(received, 0, "a"), (own, 0, "ab"), (received, 1, "b"), (next, 0, "a")]
    {
        let change = Change::Snapshot { snapshot, offset, bytes: bytes.into() };
        on_disk.write(&change).unwrap();
        in_memory.write(&change).unwrap();
    }
    on_disk.sync().unwrap();

    let mut expected = in_memory.load().unwrap();
    expected.snapshots.sort_by_key(|(snapshot, _)| snapshot.last_included);
    assert_eq!(on_disk.load().unwrap(), expected);
}

#[test]
fn only_create_makes_a_store_and_only_once() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("data");
    for wrong_path in [parent.path(), &directory] {
        assert!(matches!(DiskStore::open(wrong_path, CLUSTER, IDS[0]), Err(Error::NoStore { .. })));
    }
    assert_eq!(parent.path().read_dir().unwrap().count(), 0);

    DiskStore::create(&directory, CLUSTER, IDS[0]).unwrap();

    assert!(matches!(DiskStore::create(&directory, CLUSTER, IDS[0]), Err(Error::StoreExists { .. })));
    assert!(matches!(DiskStore::open(&directory, CLUSTER, IDS[1]), Err(Error::IdentityMismatch { .. })));
    assert!(DiskStore::open(&directory, CLUSTER, IDS[0]).is_ok());
}

#[test]
fn damaged_last_record_is_no_shorter_log() {
    let disk = MemoryDisk::new();
    let mut store = DiskStore::new(&disk, IDENTITY, SMALL_OPTIONS).unwrap();
    store.write(&Change::Append { group: GroupId::default(), record: b"a vote".into() }).unwrap();
    store.sync().unwrap();
    drop(store);

    for name in disk.file_names() {
        if let Some(offset) = disk.read(&name).windows(6).position(|bytes| bytes == b"a vote") {
            disk.tamper(&name, |bytes| bytes[offset] ^= 1);
        }
    }

    assert!(matches!(DiskStore::new(&disk, IDENTITY, SMALL_OPTIONS), Err(Error::Corrupt { .. })));
}

#[test]
fn idle_driver_pauses_while_its_directory_is_lost() {
    let disk = MemoryDisk::new();
    let [id, ..] = IDS;
    let store = DiskStore::new(&disk, Identity::new(CLUSTER, id), SMALL_OPTIONS).unwrap();
    let config = Config::new(id, &[id]);
    let mut node =
        BlockingDriver::<Raft<u64, Heap>, _>::start(&config, store, 7, Instant::default()).unwrap();
    let step = |node: &mut BlockingDriver<_, _>, seconds| {
        disk.set_time(std::time::Duration::from_secs(seconds));
        node.step(Instant::from_micros(seconds * 1_000_000), |_, _| {}, |_| {})
    };
    step(&mut node, 10).unwrap();

    disk.set_lost(true);
    assert!(matches!(step(&mut node, 11), Err(driver::Error::Store(Error::Lost { .. }))));
    let applied = node.machine().applied();
    node.request(Instant::from_micros(11_000_000), Request::Propose(5)).unwrap();
    assert!(step(&mut node, 12).is_err() && node.machine().applied() == applied);

    disk.set_lost(false);
    step(&mut node, 13).unwrap();
    assert!(node.machine().applied() > applied);
}
