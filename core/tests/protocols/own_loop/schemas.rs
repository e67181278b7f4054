//! A store refuses a program whose types would misread it.

use super::IDS;
use quorate::codec::{self, BufferFull, Malformed, Schema, Sink};
use quorate::driver::{BlockingDriver, Change, Contents, Error, MemoryStore, Store};
use quorate::paxos::{Update, register};
use quorate::space::Heap;
use quorate::two_phase::{self, TwoPhase};
use quorate::{
    Command, DurableMachine, EntryMeta, GroupId, Instant, Raft, Replicated, State, WallTime, raft, replicated,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::fmt::Debug;
use std::marker::PhantomData;
use std::time::Duration;

macro_rules! commands {
    ($($name:ident { $($variant:ident),* } $accepted:expr;)*) => {$(
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        enum $name {
            #[default]
            $($variant),*
        }

        impl Command for $name {
            const ACCEPTED_CHANGES: &'static [&'static str] = $accepted;
        }
    )*};
}

commands! {
    Order { Buy, Sell } &[];
    Longer { Buy, Sell, Lend } &[];
    OtherLonger { Buy, Sell, Rent, Lend } &[];
    Swapped { Sell, Buy } &[];
    Accepted { Sell, Buy } &["`Command::Buy` has moved from position 0 to 1"];
}

/// The only node of a cluster.
struct Node<M> {
    driver: BlockingDriver<M>,
    now: Instant,
}

impl<M: DurableMachine> Node<M> {
    fn start(settings: &M::Settings, store: &MemoryStore) -> Result<Self, Error> {
        let now = Instant::default();
        let mut driver = BlockingDriver::start(settings, store.clone(), 1, now)?;
        driver.set_wall_time(now, WallTime::UNIX_EPOCH);

        let mut node = Self { driver, now };
        node.run()?;
        Ok(node)
    }

    fn run(&mut self) -> Result<(), Error> {
        for _ in 0..20 {
            self.now = self.now.after(Duration::from_millis(100));
            self.driver.step(self.now, |_, _| {}, |_| {})?;
        }
        Ok(())
    }

    fn execute(&mut self, request: M::Request) {
        self.driver.request(self.now, request).unwrap();
        self.run().unwrap();
    }

    fn store(&self) -> &MemoryStore {
        self.driver.store()
    }
}

fn raft<C: Command, A: raft::SnapshotState>(store: &MemoryStore) -> Result<Node<Raft<C, Heap, A>>, Error> {
    Node::start(&raft::Config::new(IDS[0], &IDS[..1]), store)
}

fn replicated<S: State>(store: &MemoryStore) -> Result<Node<Replicated<S, Heap>>, Error> {
    Node::start(&replicated::Settings::new(IDS[0], &IDS[..1]), store)
}

/// A store of `Raft<Order, _, Order>`, with a snapshot and a command after it.
fn used_store() -> MemoryStore {
    let mut node = raft::<Order, Order>(&MemoryStore::default()).unwrap();
    node.execute(raft::Request::Propose(Order::Buy));
    let last_included = node.driver.machine().applied();
    node.execute(raft::Request::Compact { last_included, state: Order::Sell });
    node.execute(raft::Request::Propose(Order::Sell));
    node.store().clone()
}

#[track_caller]
fn refusal<M>(started: Result<Node<M>, Error>) -> String {
    let Err(Error::ChangedType(change)) = started else { panic!("{:?}", started.err()) };
    change.what
}

/// The store as the first release would have written it.
fn without_schemas(mut store: MemoryStore) -> MemoryStore {
    let Contents { records, snapshots } = store.load().unwrap();
    let group = GroupId::default();

    let mut old = MemoryStore::default();
    for record in records {
        old.write(&Change::Append { group, record }).unwrap();
    }
    for (snapshot, bytes) in snapshots.into_iter().filter(|(snapshot, _)| snapshot.group == group) {
        old.write(&Change::Snapshot { snapshot, offset: 0, bytes }).unwrap();
    }
    old
}

#[test]
fn changed_command_or_state_is_refused_by_name() {
    let store = used_store();

    assert_eq!(refusal(raft::<Swapped, Order>(&store)), "`Command::Buy` has moved from position 0 to 1");
    assert_eq!(refusal(raft::<Order, Swapped>(&store)), "`State::Buy` has moved from position 0 to 1");
    assert!(raft::<Accepted, Order>(&store).is_ok());
}

#[test]
fn appended_variant_is_recorded_and_can_be_taken_back() {
    let longer = raft::<Longer, Order>(&used_store()).unwrap();

    assert!(refusal(raft::<OtherLonger, Order>(longer.store())).contains("Lend"));
    assert!(raft::<Order, Order>(longer.store()).is_ok());
}

#[test]
fn restarts_record_a_program_once() {
    let mut store = used_store();

    let restarted = raft::<Order, Order>(&store).unwrap();

    assert_eq!(restarted.store().clone().load().unwrap().snapshots, store.load().unwrap().snapshots);
}

#[test]
fn log_without_a_state_may_get_one() {
    let node = raft::<Order, raft::NoState>(&MemoryStore::default()).unwrap();

    assert!(raft::<Order, (u8, String)>(node.store()).is_ok());
}

#[test]
fn store_of_the_first_release_records_the_types_of_its_next_start() {
    let node = raft::<Order, Order>(&without_schemas(used_store())).unwrap();

    assert!(refusal(raft::<Swapped, Order>(node.store())).contains("Command::Buy"));
}

#[test]
fn program_that_cannot_load_an_old_store_records_nothing() {
    let mut old = without_schemas(used_store());
    let config = raft::Config::new(IDS[0], &IDS[..1]);
    let now = Instant::default();
    let mut wrong =
        BlockingDriver::<Raft<Order, Heap, [u8; 9]>>::start(&config, old.clone(), 1, now).unwrap();

    let error = wrong.step(now, |_, _| {}, |_| {}).unwrap_err();

    assert!(error.to_string().contains("keep the store"), "{error}");
    assert!(wrong.next_job().is_none());
    assert_eq!(wrong.store().clone().load(), old.load());
}

#[test]
fn write_sets_and_values_of_registers_are_checked() {
    let commit = two_phase::Config::new(IDS[0], &IDS[..1]);
    let node = Node::<TwoPhase<Order, Heap>>::start(&commit, &MemoryStore::default()).unwrap();
    assert!(refusal(Node::<TwoPhase<Swapped, Heap>>::start(&commit, node.store())).contains("WriteSet::Buy"));

    type Register<V> = Node<register::Registers<Update<V>, Heap, 1>>;
    let config = register::Config::new(IDS[0], &IDS[..1]);
    let node = Register::<Order>::start(&config, &MemoryStore::default()).unwrap();
    assert!(refusal(Register::<Swapped>::start(&config, node.store())).contains("Value::Buy"));
}

trait Value: Clone + Debug + Default + Serialize + DeserializeOwned + 'static {}

impl<T: Clone + Debug + Default + Serialize + DeserializeOwned + 'static> Value for T {}

/// A state of type `T` with replies of type `R`, which has one layout in all versions.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Plain<T, R, const VERSION: u8>(T, #[serde(skip)] PhantomData<R>);

impl<T: Value, R: Value, const VERSION: u8> State for Plain<T, R, VERSION> {
    const VERSION: u8 = VERSION;

    type Command = ();
    type Reply = R;

    fn apply(&mut self, _: EntryMeta, (): &()) -> R {
        R::default()
    }
}

/// The second release of `Plain<u8, (), 1>`, with a further field.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Grown((u8, bool));

impl State for Grown {
    const VERSION: u8 = 2;

    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {}

    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        if version == 1 { codec::encode(&self.0.0, sink) } else { codec::encode(self, sink) }
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        if version == 1 { Ok(Self((codec::decode_exact(bytes)?, false))) } else { codec::decode_exact(bytes) }
    }

    fn decoded_schema(version: u8) -> Option<Schema> {
        (version == 1).then(|| Schema::of::<Plain<u8, (), 1>>("State"))
    }
}

#[test]
fn changed_reply_is_refused_because_sessions_store_it() {
    let node = replicated::<Plain<u8, Order, 1>>(&MemoryStore::default()).unwrap();

    assert!(refusal(replicated::<Plain<u8, Swapped, 1>>(node.store())).contains("Reply::Buy"));
}

#[test]
fn state_is_checked_in_the_layout_of_the_active_version() {
    let mut first = replicated::<Plain<u8, (), 1>>(&MemoryStore::default()).unwrap();
    first.execute(replicated::Request::Command(()));
    first.driver.machine_mut(first.now).free_storage(first.now);
    first.run().unwrap();
    assert!(refusal(replicated::<Plain<(u8, bool), (), 2>>(first.store())).contains("State"));

    let mut second = replicated::<Grown>(first.store()).unwrap();
    second.driver.machine_mut(second.now).upgrade(second.now, 2).unwrap();
    second.run().unwrap();

    // The first layout is gone from the store, so a later program need not know it.
    assert!(replicated::<Plain<(u8, bool), (), 2>>(second.store()).is_ok());
    assert!(refusal(replicated::<Plain<(bool, u8), (), 2>>(second.store())).contains("State"));
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Marked(u8, #[serde(with = "quorate::Since::<2>")] bool);

#[test]
fn marked_field_can_be_taken_back_until_its_version_is_active() {
    let first = replicated::<Plain<u8, (), 1>>(&MemoryStore::default()).unwrap();
    let mut second = replicated::<Plain<Marked, (), 2>>(first.store()).unwrap();
    second.execute(replicated::Request::Command(()));
    second.driver.machine_mut(second.now).free_storage(second.now);
    second.run().unwrap();
    assert!(replicated::<Plain<u8, (), 1>>(second.store()).is_ok());

    second.driver.machine_mut(second.now).upgrade(second.now, 2).unwrap();
    second.run().unwrap();
    assert!(replicated::<Plain<Marked, (), 2>>(second.store()).is_ok());
    assert!(refusal(replicated::<Plain<(u8, bool), (), 2>>(second.store())).contains("to no marker"));
}

#[test]
fn marker_in_a_type_without_a_version_is_refused() {
    let store = MemoryStore::default();

    assert!(refusal(replicated::<Plain<u8, Marked, 2>>(&store)).starts_with("`Reply.1` has `Since`"));
    assert!(refusal(raft::<Order, Marked>(&store)).starts_with("`State.1` has `Since`"));
}

#[test]
fn earlier_program_is_refused_once_a_later_version_is_active() {
    let node = replicated::<Plain<u8, (), 2>>(&MemoryStore::default()).unwrap();

    assert_eq!(replicated::<Plain<u8, (), 1>>(node.store()).err(), Some(Error::Outdated { version: 2 }));
}

#[test]
fn revision_has_its_golden_bytes() {
    let node = raft::<u8, bool>(&MemoryStore::default()).unwrap();

    let [(snapshot, bytes)] = &node.store().clone().load().unwrap().snapshots[..] else { panic!() };

    assert_eq!(snapshot.group, GroupId::new(0xFFFF_FFFD));
    assert_eq!(bytes, b"\x01\x00\x01\x00\x02\x0cCommand: u8\n\x0cState: bool\n");
}
