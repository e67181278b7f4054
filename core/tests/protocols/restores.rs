//! Fencing tokens over sequences of backups, restores and recoveries, under seeds.

use crate::driver::Driver;
use crate::driver::disk::{Disk, encoded};
use quorate::lock_service::{Command, LockTable, Name, Reply, Ttl, Wait};
use quorate::raft::{Content, Entry, Record};
use quorate::replicated::{DetachedState, Outcome, Request, Settings, WallClock, WrongClock};
use quorate::space::Heap;
use quorate::{
    Batch, DurableMachine, Index, Instant, NodeId, Position, Replicated, Rng, Snapshot, SnapshotId,
    StoredState, Term,
};
use std::time::Duration;

type Node = Replicated<LockTable, Heap>;
type Cluster = Driver<Node>;

const ID: NodeId = NodeId::new(1);
/// The shortest time between two steps: more than their entries stand for.
const STEP: Duration = Duration::from_micros(20);

/// The disk of a cluster of one node, or a backup in the same form.
#[derive(Clone, Default)]
struct Data {
    disk: Disk,
    /// The time of a backup. A disk has none.
    written_at: Duration,
}

impl Data {
    fn of(last: Position, state: &dyn Snapshot, written_at: Duration) -> Self {
        let bytes = encoded(|sink| state.write(sink));
        let id = SnapshotId::of(last, &bytes);
        let checkpoint = Record::Checkpoint {
            owner: quorate::StoreOwner::new(ID, &[ID]),
            term: last.term,
            vote: None,
            snapshot: Some(id),
            entries: Batch::empty(),
        };
        let record = encoded(|sink| Node::encode_record(&checkpoint, sink));
        Self { disk: Disk { snapshots: vec![(id, bytes)], ..Disk::with_records([record]) }, written_at }
    }
}

impl Cluster {
    /// Starts a node, and lets it load its snapshot.
    fn open(data: Data, seed: u64) -> Self {
        let mut cluster = Self::default();
        (cluster.seed, cluster.host(1).disk) = (seed, data.disk);
        cluster.start(1, Settings::new(ID, &[ID]));
        cluster.drain(1);
        cluster
    }

    /// Bootstraps a new cluster with old data.
    fn restore(data: &Data, now: Duration, seed: u64) -> Result<Self, WrongClock> {
        let clock = WallClock { now, written_at: data.written_at };
        let node = Self::open(data.clone(), seed).host(1).machine.take().expect("it has started");
        let state = DetachedState::new(node, clock, drop)?;
        Ok(Self::open(Data::of(state.last_included(), &state.snapshot(&[ID]), Duration::ZERO), !seed))
    }

    fn backup(&self, now: Duration) -> Data {
        let last = Position { term: self.node(1).status().term, index: self.node(1).applied() };
        Data::of(last, &self.node(1).snapshot(), now)
    }

    fn data(&self) -> Data {
        Data { disk: self.hosts[&1].disk.clone(), written_at: Duration::ZERO }
    }

    fn execute(&mut self, command: Command) -> Reply {
        match self.request_outcome(1, Request::Command(command)) {
            Outcome::Applied { reply, .. } => reply,
            other => panic!("{other:?}"),
        }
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
                1 => copies.push(cluster.data()),
                _ if copies.is_empty() => {}
                _ => {
                    let data = &copies[rng.below(copies.len() as u64) as usize];
                    cluster = Cluster::restore(data, now, rng.next()).expect("the clock is right");
                }
            }
        }
    }
}

/// A stopped node with entries of these terms, whose records say that the first `commit` are committed.
fn survivor(terms: &[u64], commit: u64) -> Node {
    let entries =
        Vec::from_iter(terms.iter().map(|term| Entry { term: Term::new(*term), content: Content::Noop }));
    let append = Record::Append {
        after: Index::default(),
        commit: Index::new(commit),
        entries: Batch::from_slice(&entries),
    };
    let record = encoded(|sink| Node::encode_record(&append, sink));
    let stored = StoredState { records: std::iter::once(&*record), snapshots: &[] };
    Node::restore(&Settings::new(ID, &[1, 2, 3].map(NodeId::new)), 1, Instant::default(), stored)
        .expect("a log")
}

#[test]
fn commit_of_another_survivor_counts_only_for_the_same_entry() {
    let chosen = survivor(&[1, 1, 3, 3], 1);
    let known_with = |other: Node| DetachedState::known_commit(&chosen, [other.last_known_committed()]).get();
    assert_eq!(known_with(survivor(&[1, 1, 3], 0)), 1, "two copies commit nothing");
    assert_eq!(known_with(survivor(&[1, 1, 3], 3)), 3);
    assert_eq!(known_with(survivor(&[1, 1, 2], 3)), 1);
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
        (&restored.data(), start, behind),
        (&original.data(), hour, WrongClock::NotSet),
        (&original.data(), 5 * start, WrongClock::NotSet),
    ] {
        assert_eq!(Cluster::restore(data, now, 3).err(), Some(error));
    }
}
