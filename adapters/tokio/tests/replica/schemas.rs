//! Builds with changed types, which restart on old data, join, restore a backup or connect as clients.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate::{EntryMeta, State, codec};
use quorate_tokio::{Client, Error, Replica, ReplicaBuilder, Tokio};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use crate::nodes::{Hosts, TIMEOUT, ready, within};

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Clone, Debug, Serialize, Deserialize)] $item)* };
}

types! {
    enum Order { Deposit(u32), Withdraw(u32) }
    enum Appended { Deposit(u32), Withdraw(u32), Refund(u32) }
    enum Renamed { Credit(u32), Debit { cents: u32 } }
    enum Aliased { #[serde(alias = "Deposit")] Credit(u32), Withdraw(u32) }
    enum Inserted { Deposit(u32), Refund(u32), Withdraw(u32) }
    enum Sorted { Withdraw(u32), Deposit(u32) }
    struct Range { low: u32, high: u32 }
    struct Swapped { high: u32, low: u32 }
    struct Stepped { low: u32, high: u32, step: u32 }
    struct Nested { range: Range, step: u32 }
    struct Cents(u32);
}

/// The present row of the table. Types that select their row at run time compile only three replicas.
static ROW: AtomicUsize = AtomicUsize::new(0);

macro_rules! table {
    ($($name:ident: $old:ty => $new:ty, $refusal:expr;)*) => {
        #[derive(Clone, Copy, Debug)]
        enum Row { $($name),* }
        const TABLE: &[(Row, Option<&str>)] = &[$((Row::$name, $refusal)),*];
        table!(Old, $($name $old),*);
        table!(New, $($name $new),*);
    };
    ($build:ident, $($name:ident $type:ty),*) => {
        #[derive(Clone, Debug, Serialize)]
        #[serde(untagged)]
        enum $build { $($name($type)),* }

        impl<'de> Deserialize<'de> for $build {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                match TABLE[ROW.load(Ordering::Relaxed)].0 {
                    $(Row::$name => Deserialize::deserialize(from).map(Self::$name)),*
                }
            }
        }
    };
}

table! {
    AppendedVariant: Order => Appended, None;
    RenamedVariants: Order => Renamed, None;
    Alias: Order => Aliased, None;
    WiderUnsigned: u16 => u128, None;
    WiderSigned: i32 => i64, None;
    Bytes: Vec<u8> => bytes::Bytes, None;
    SortedMap: HashMap<u8, Order> => BTreeMap<u8, Appended>, None;
    SortedSet: HashSet<u8> => BTreeSet<u8>, None;
    Deque: Vec<u32> => VecDeque<u32>, None;
    Newtype: u32 => Box<Cents>, None;
    NamedFields: (u32, u32) => Range, None;
    InnerStruct: Stepped => Nested, None;

    InsertedVariant: Order => Inserted, Some("Withdraw` has moved from position 1 to 2; append new variants");
    SwappedVariants: Order => Sorted, Some("Deposit` has moved from position 0 to 1");
    RemovedVariant: Inserted => Order, Some("Refund` was removed");
    SwappedFields: Range => Swapped, Some("low` has moved from position 0 to 1");
    AddedField: Range => Stepped, Some("step` was added");
    RemovedField: Stepped => Range, Some("step` was removed");
    Sign: u64 => i64, Some("from u64 to i64");
    WiderByte: u8 => u16, Some("from u8 to u16");
    Optional: u32 => Option<u32>, Some("from u32 to option");
    LongerArray: [u8; 2] => [u8; 3], Some("2` was added");
    Set: Vec<u32> => BTreeSet<u32>, Some("from list to set");
    Deep: BTreeMap<u8, Vec<Order>> => BTreeMap<u8, Vec<Inserted>>, Some("value.item::Withdraw` has moved");
}

trait Value: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static> Value for T {}

/// Stores each command `C` as an `S`.
#[derive(Debug, Serialize, Deserialize)]
struct Log<C, S, const ACCEPTS: bool = false> {
    values: Vec<S>,
    command: PhantomData<C>,
}

impl<C, S, const ACCEPTS: bool> Default for Log<C, S, ACCEPTS> {
    fn default() -> Self {
        Self { values: Vec::new(), command: PhantomData }
    }
}

impl<C: Value, S: Value, const ACCEPTS: bool> State for Log<C, S, ACCEPTS> {
    const ACCEPTED_CHANGES: &[&str] =
        if ACCEPTS { &["`Command.low` has moved from position 0 to 1"] } else { &[] };

    type Command = C;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, command: &C) {
        self.values.push(codec::decode_exact(&bytes(command)).expect("the types have one encoding"));
    }
}

fn bytes(value: &impl Serialize) -> Vec<u8> {
    codec::encode_one_way(value).expect("it is valid")
}

fn node<C: Value, S: Value>(hosts: &Hosts, at: usize) -> ReplicaBuilder<Log<C, S>, Tokio> {
    hosts.unlisted(at).serve_clients().election_timeout(Duration::from_millis(50))
}

/// Starts a node, and returns its state.
async fn state_of<C: Value, S: Value>(builder: ReplicaBuilder<Log<C, S>, Tokio>) -> Result<Vec<u8>, Error> {
    let replica = builder.start().await?;
    let state = within(replica.read(bytes)).await;
    replica.shutdown().await?;
    state
}

/// Tries a build with commands `C` and values `S` on the data of the old build.
async fn try_build<C: Value, S: Value>(row: Row, refusal: Option<&str>, of_client: Option<&str>) {
    let hosts = Hosts::new();
    let backup = hosts.root.path().join("backup");
    let old = ready(node::<Old, Old>(&hosts, 0).init().expect("it is empty")).await;
    let command = codec::decode(&mut &[1; 8][..]).expect("each old type has such a value");
    old.command(command).await.expect("it runs");
    old.backup(&backup, None).await.expect("it runs");
    let state = old.read(bytes).await.expect("it runs");

    let expect = |step, result: Result<Vec<u8>, Error>, refusal| match (result, refusal) {
        (Ok(read), None) if read == state => {}
        (Err(error), Some(change)) if error.to_string().contains::<&str>(change) => {}
        (result, _) => panic!("{row:?}, {step}: {result:?}"),
    };
    let client = Client::<Log<C, S>>::of(&hosts.addresses[..1]).timeout(TIMEOUT).connect().await;
    expect("client", client.map(|_| state.clone()), of_client);
    old.shutdown().await.expect("it ran");

    let restored = node::<C, S>(&hosts, 1).restore(&backup, None).expect("it is empty");
    expect("restore", state_of(restored).await, refusal);
    let recovered = async { state_of(node::<C, S>(&hosts, 2).recover([hosts.directory(0)])?).await };
    expect("recovery", recovered.await, refusal);
    expect("restart", state_of(node::<C, S>(&hosts, 0)).await, refusal);

    let old = ready(node::<Old, Old>(&hosts, 0)).await;
    expect("way back", old.read(bytes).await, None);
    expect("join", state_of(node::<C, S>(&hosts, 3).cluster(&hosts.addresses[..1])).await, refusal);
    if refusal.is_some() {
        expect("after the join", old.read(bytes).await, None);
    }
}

#[tokio::test]
async fn harmful_changes_are_refused_and_harmless_ones_serve() {
    for (number, &(row, refusal)) in TABLE.iter().enumerate() {
        ROW.store(number, Ordering::Relaxed);
        tokio::join!(try_build::<New, Old>(row, refusal, refusal), try_build::<Old, New>(row, refusal, None));
    }
}

#[tokio::test]
async fn refused_node_gets_no_vote_while_its_state_opens() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Slow;

    impl Default for Slow {
        fn default() -> Self {
            std::thread::sleep(Duration::from_secs(2));
            Self
        }
    }

    impl State for Slow {
        type Command = Swapped;
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, _: &Swapped) {}
    }

    let hosts = Hosts::new();
    let old = ready(node::<Range, Range>(&hosts, 0).init().expect("it is empty")).await;

    let joiner = hosts.unlisted::<Slow>(1).name("Log").cluster(&hosts.addresses[..1]);
    let joiner = joiner.start().await.expect("it knows no schema yet");
    let error = within(joiner.ready()).await.expect_err("its fields are swapped");
    assert!(error.to_string().contains("low` has moved"), "{error}");

    old.command(Range { low: 1, high: 2 }).await.expect("it is still the only voter");
}

#[tokio::test]
async fn accepted_change_runs_beside_the_old_build() {
    let hosts = Hosts::new();
    let old = hosts.three::<Log<Range, Range>>().await;
    old[0].command(Range { low: 1, high: 2 }).await.expect("a majority runs");
    old[0].shutdown().await.expect("it ran");

    let new: Replica<Log<Swapped, Range, true>> = ready(hosts.builder(0).serve_clients()).await;
    new.command(Swapped { high: 3, low: 4 }).await.expect("the change is accepted");
    assert_eq!(old[1].read(bytes).await, Ok(vec![2, 1, 2, 3, 4]));
    let client = Client::<Log<Range, Range>>::of(&hosts.addresses[..1]).timeout(TIMEOUT);
    client.connect().await.expect("the node accepts the change");
}
