//! All parts of a `State` in a loop of one's own: events, the time of day and versions.

use super::IDS;
use quorate::driver::{BlockingDriver, Error, MemoryStore};
use quorate::replicated::{Event, Reason, Request, Settings};
use quorate::space::Heap;
use quorate::{
    DurableMachine, EntryMeta, Input, Instant, Machine, Output, Replicated, RestoreError, State, StoredState,
    Timestamp, WallTime,
};
use std::time::Duration;

const NOON: WallTime = WallTime::from_unix(Duration::from_secs(1_800_000_000));

/// Records the date of each command and each migration.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Diary<const VERSION: u8> {
    dates: Vec<WallTime>,
    migrations: Vec<(u8, WallTime)>,
    #[serde(skip)]
    events: Vec<quorate::Event>,
}

impl<const VERSION: u8> State for Diary<VERSION> {
    const VERSION: u8 = VERSION;

    /// The number of events to emit.
    type Command = u8;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, count: &u8) {
        self.dates.push(entry.wall_time);
        self.events.extend((0..*count).map(|part| quorate::Event::new("page", &(self.dates.len(), part))));
    }

    fn migrate(&mut self, entry: EntryMeta) {
        self.migrations.push((entry.version, entry.wall_time));
    }

    fn take_events(&mut self) -> Vec<quorate::Event> {
        std::mem::take(&mut self.events)
    }
}

type Node<const VERSION: u8> = BlockingDriver<Replicated<Diary<VERSION>, Heap>>;

/// Three nodes, whose loops have read their clocks only at the start.
struct Nodes<const VERSION: u8> {
    now: Instant,
    nodes: [Node<VERSION>; 3],
    /// For each node: the value of each event, and the number of commands in the state at that moment.
    events: [Vec<((usize, u8), usize)>; 3],
}

impl<const VERSION: u8> Nodes<VERSION> {
    fn start(stores: [MemoryStore; 3], time: WallTime) -> Self {
        let now = Instant::default();
        let nodes = [0, 1, 2].map(|at| {
            let settings = Settings::new(IDS[at], &IDS);
            let mut node = Node::start(&settings, stores[at].clone(), at as u64, now).unwrap();
            node.set_wall_time(now, time);
            node
        });

        let mut nodes = Self { now, nodes, events: Default::default() };
        nodes.run(2);
        nodes
    }

    fn run(&mut self, seconds: u64) {
        for at in (0..3).cycle().take(300 * seconds as usize) {
            self.now = self.now.after(Duration::from_micros(3_334));
            let mut sent = Vec::new();
            let mut send =
                |to: quorate::NodeId, bytes: &[u8]| sent.push((to.get() as usize - 1, bytes.to_vec()));

            while let Some(event) = self.nodes[at].next_event(self.now, &mut send).unwrap() {
                if let Event::Emitted { event, .. } = event {
                    let commands = self.state(at).dates.len();
                    self.events[at].push((event.value().unwrap(), commands));
                }
            }
            for (to, bytes) in sent {
                self.nodes[to].receive(self.now, IDS[at], &bytes).unwrap();
            }
        }
    }

    fn execute(&mut self, at: usize, commands: &[u8]) {
        for command in commands {
            self.nodes[at].request(self.now, Request::Command(*command)).unwrap();
        }
        self.run(1);
    }

    fn state(&self, at: usize) -> &Diary<VERSION> {
        self.nodes[at].machine().application()
    }

    fn stores(&self) -> [MemoryStore; 3] {
        self.nodes.each_ref().map(|node| node.store().clone())
    }
}

#[test]
fn each_node_gets_each_event_with_the_state_of_its_entry() {
    let mut nodes = Nodes::<1>::start(Default::default(), NOON);

    nodes.execute(1, &[2, 0, 1]);

    let expected = vec![((1, 0), 1), ((1, 1), 1), ((3, 0), 3)];
    assert_eq!(nodes.events, [expected.clone(), expected.clone(), expected]);
}

#[test]
fn time_of_day_advances_after_one_call() {
    let mut nodes = Nodes::<1>::start(Default::default(), NOON);

    nodes.run(58);
    nodes.execute(0, &[0]);

    assert_eq!(nodes.state(2).dates[0].since(NOON).as_secs(), 60);
}

#[test]
fn loop_without_a_clock_runs_once_it_has_said_so() {
    let mut nodes = Nodes::<1>::start(Default::default(), WallTime::UNIX_EPOCH);

    nodes.execute(0, &[0]);

    assert_eq!(nodes.state(2).dates, [WallTime::UNIX_EPOCH]);
}

#[test]
fn driver_without_the_time_of_day_refuses_to_run() {
    let now = Instant::default();
    let settings = Settings::new(IDS[0], &IDS[..1]);
    let mut node = Node::<1>::start(&settings, MemoryStore::default(), 1, now).unwrap();

    assert_eq!(node.request(now, Request::Command(0)).unwrap_err().reason, Reason::NoWallTime);
    assert_eq!(node.step(now, |_, _| {}, |_| {}), Err(Error::Restore(RestoreError::NoWallTime)));
}

/// Has work for its first tick.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Alarm<const VERSION: u8>;

impl<const VERSION: u8> State for Alarm<VERSION> {
    const VERSION: u8 = VERSION;

    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {}

    fn deadline(&self) -> Option<Timestamp> {
        Some(Timestamp::default())
    }

    fn tick(&mut self, entry: EntryMeta) {
        panic!("an entry has the date {:?}", entry.wall_time);
    }
}

#[test]
fn bare_machine_without_the_time_of_day_appends_nothing() {
    let mut now = Instant::default();
    let nothing = StoredState { records: std::iter::empty(), snapshots: &[] };
    let settings = Settings::new(IDS[0], &IDS[..1]);
    let mut node = Replicated::<Alarm<2>, Heap>::restore(&settings, 1, now, nothing).unwrap();

    for _ in 0..200 {
        match node.poll() {
            Some(Output::Save(write)) => {
                let receipt = write.commit(|_| Ok::<_, ()>(())).unwrap();
                node.handle(now, Input::Saved(receipt));
            }
            Some(Output::Event(_) | Output::Send { .. } | Output::Snapshot(_)) => {}
            None => {
                now = node.deadline().filter(|deadline| *deadline > now).expect("the loop can sleep");
                node.handle(now, Input::Wake);
            }
        }
    }

    assert_eq!([node.applied().get(), node.last_entry().index.get()], [1, 1], "only Raft has an entry");
}

#[test]
fn new_cluster_starts_at_the_version_of_its_state() {
    let nodes = Nodes::<3>::start(Default::default(), NOON);

    for at in 0..3 {
        let [(2, second), (3, third)] = nodes.state(at).migrations[..] else {
            panic!("{:?}", nodes.state(at))
        };
        assert!(second >= NOON && third == second);
    }
}

#[test]
fn later_release_leaves_the_upgrade_of_a_used_cluster_to_the_loop() {
    let mut old = Nodes::<1>::start(Default::default(), NOON);
    old.execute(0, &[0]);

    let mut new = Nodes::<2>::start(old.stores(), NOON);
    new.execute(0, &[0]);

    assert_eq!(new.nodes.each_ref().map(|node| node.machine().version()), [1; 3]);
    assert_eq!(Nodes::<1>::start(new.stores(), NOON).state(0).dates.len(), 2, "the rollback works");
}

#[test]
fn later_release_does_not_upgrade_an_unused_cluster() {
    let old = Nodes::<1>::start(Default::default(), NOON);

    let new = Nodes::<2>::start(old.stores(), NOON);

    assert_eq!(new.nodes.each_ref().map(|node| node.machine().version()), [1; 3]);
}
