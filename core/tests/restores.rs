//! Fencing tokens over sequences of backups, restores and recoveries, under seeds.
#![cfg(feature = "alloc")]

use quorate::lock_service::{Command, LockTable, Name, Reply, Ttl, Wait};
use quorate::raft::Record;
use quorate::replicated::{DetachedState, Event, Outcome, Request, Settings, WallClock, WrongClock};
use quorate::space::Heap;
use quorate::{
    Batch, DurableMachine, Input, Instant, Machine, NodeId, Output, Position, Replicated, Rng, Snapshot,
    SnapshotId, SnapshotResult, StoredState,
};
use std::time::Duration;

type Node = Replicated<LockTable, Heap>;

const ID: NodeId = NodeId::new(1);
/// The shortest time between two steps: more than their entries stand for.
const STEP: Duration = Duration::from_micros(20);

/// The disk of a cluster of one node, or a backup in the same form.
#[derive(Clone, Default)]
struct Data {
    records: Vec<Vec<u8>>,
    snapshot: Option<(SnapshotId, Vec<u8>)>,
    /// The time of a backup. A disk has none.
    written_at: Duration,
}

impl Data {
    fn of(last: Position, state: &dyn Snapshot, written_at: Duration) -> Self {
        let (mut bytes, mut record) = (Vec::new(), Vec::new());
        state.write(&mut bytes).expect("a vector is never full");
        let id = SnapshotId::of(last, &bytes);
        let checkpoint =
            Record::Checkpoint { term: last.term, vote: None, snapshot: Some(id), entries: Batch::empty() };
        Node::encode_record(&checkpoint, &mut record).expect("a vector is never full");
        Self { records: vec![record], snapshot: Some((id, bytes)), written_at }
    }
}

struct Cluster {
    node: Node,
    disk: Data,
    now: Instant,
}

impl Cluster {
    /// Starts a node, and lets it load its snapshot.
    fn open(disk: Data, seed: u64) -> Self {
        let snapshots = Vec::from_iter(disk.snapshot.iter().map(|(id, _)| (*id, id.size_bytes)));
        let stored = StoredState { records: disk.records.iter().map(Vec::as_slice), snapshots: &snapshots };
        let node = Node::restore(&Settings::new(ID, &[ID]), seed, Instant::default(), stored);
        let mut cluster = Self { node: node.expect("valid records"), disk, now: Instant::default() };
        cluster.poll();
        cluster
    }

    /// Begins a new cluster with old data.
    fn restore(data: &Data, now: Duration, seed: u64) -> Result<Self, WrongClock> {
        let clock = WallClock { now, written_at: data.written_at };
        let state = DetachedState::new(Self::open(data.clone(), seed).node, clock, drop)?;
        Ok(Self::open(Data::of(state.last_included(), &state.snapshot(ID), Duration::ZERO), !seed))
    }

    fn backup(&self, now: Duration) -> Data {
        let last = Position { term: self.node.status().term, index: self.node.applied() };
        Data::of(last, &self.node.snapshot(), now)
    }

    /// Returns the reply to a command, if one has completed.
    fn poll(&mut self) -> Option<Reply> {
        let mut completed = None;
        while let Some(output) = self.node.poll() {
            match output {
                Output::Save(write) => {
                    let mut bytes = Vec::new();
                    let receipt = write.commit(|record| Node::encode_record(&record, &mut bytes));
                    self.disk.records.push(bytes);
                    self.node.handle(self.now, Input::Saved(receipt.expect("a vector is never full")));
                }
                Output::Event(Event::LoadSnapshot { snapshot }) => {
                    let (_, bytes) = self.disk.snapshot.as_ref().expect("it is stored");
                    let loaded = SnapshotResult::Loaded { snapshot, bytes };
                    self.node.handle_snapshot_result(self.now, loaded).expect("a valid snapshot");
                }
                Output::Event(Event::RequestCompleted {
                    outcome: Outcome::Applied { reply, .. }, ..
                }) => {
                    completed = Some(reply);
                }
                Output::Send { .. } | Output::Event(_) => {}
            }
        }
        completed
    }

    fn execute(&mut self, command: Command) -> Reply {
        self.node.request(self.now, Request::Command(command)).expect("it has room");
        for _ in 0..100 {
            if let Some(reply) = self.poll() {
                return reply;
            }
            self.now = self.node.deadline().expect("a request has a timer");
            self.node.handle(self.now, Input::Wake);
        }
        panic!("the node does not lead")
    }

    fn token(&mut self) -> u64 {
        let ttl = Ttl::new(Duration::from_secs(60)).expect("within the limits");
        let Reply::Opened { session } = self.execute(Command::Open { client: 1, ttl }) else {
            panic!("no session")
        };
        let name = Name::new(b"report").expect("a short name");
        let Reply::Granted { token } = self.execute(Command::Acquire { session, name, wait: Wait::No })
        else {
            panic!("the lock is not free")
        };
        self.execute(Command::Close { session });
        token.get()
    }
}

#[test]
fn tokens_rise_over_any_sequence_of_restores() {
    for seed in 0..100 {
        let (mut rng, mut now) = (Rng::new(seed), Duration::from_secs(1_800_000_000));
        let (mut cluster, mut copies, mut highest) = (Cluster::open(Data::default(), seed), Vec::new(), 0);
        for step in 0..30 {
            let token = cluster.token();
            assert!(token > highest, "seed {seed}, step {step}: token {token} after {highest}");
            assert!(token < 1 << 53, "seed {seed}: token {token} is not exact as a double");
            highest = token;
            // From the same millisecond to a month later.
            now += STEP + Duration::from_micros((1 << rng.below(42)) - 1);
            match rng.below(4) {
                0 => copies.push(cluster.backup(now)),
                // The disk of a node that is cut off from now on, and is all that survives.
                1 => copies.push(cluster.disk.clone()),
                _ if copies.is_empty() => {}
                _ => {
                    let data = &copies[rng.below(copies.len() as u64) as usize];
                    cluster = Cluster::restore(data, now, rng.next()).expect("the clock is right");
                }
            }
        }
    }
}

#[test]
fn clock_that_is_behind_the_data_is_refused() {
    let (start, hour) = (Duration::from_secs(1_800_000_000), Duration::from_secs(3600));
    let mut original = Cluster::open(Data::default(), 1);
    original.token();
    let backup = original.backup(start);
    let restored = Cluster::restore(&backup, start + hour, 2).expect("the clock is right");
    let behind = WrongClock::Behind { seconds: 3601 };
    for (data, now, error) in [
        (&backup, start - hour, behind),
        (&restored.disk, start, behind),
        (&original.disk, hour, WrongClock::NotSet),
        (&original.disk, 5 * start, WrongClock::NotSet),
    ] {
        assert_eq!(Cluster::restore(data, now, 3).err(), Some(error));
    }
}
