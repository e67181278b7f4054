//! Commands and states that are too large, or that cannot be decoded, never enter a log or replace one.

use crate::driver::{App, Driver};
use quorate::codec::{self, BufferFull, EncodingError, Malformed, Sink, round_trip};
use quorate::replicated::{self, Event, Failure, Outcome, RefusedSnapshot, Request, Settings};
use quorate::space::Heap;
use quorate::textbook::multi_paxos;
use quorate::textbook::multi_paxos::MultiPaxos;
use quorate::two_phase::{self, Coordinator, Transaction, coordinator};
use quorate::{
    Application, ClusterConfig, Command, DurableMachine, EntryMeta, HostedMachine, Instant, Machine, NodeId,
    Raft, Replicated, Timestamp, raft,
};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::time::Duration;

type Space = Heap<3, 32>;
const ONE: NodeId = NodeId::new(1);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Order {
    #[serde(skip_serializing_if = "Option::is_none")]
    discount: Option<u8>,
    #[serde(skip)]
    local_amount: u8,
    note: String,
}

impl Command for Order {}

const SKIPPED: EncodingError = EncodingError::SkippedField("discount");

fn order(note_bytes: usize) -> Order {
    Order { discount: Some(1), local_amount: 0, note: "n".repeat(note_bytes) }
}

/// A command that claims to be small.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Understated(String);

impl Command for Understated {
    fn size_bytes(&self) -> usize {
        8
    }
}

/// Counts orders. The state has no valid encoding while the note of the last one is empty.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Orders {
    count: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    last_note: String,
}

impl Application for Orders {
    type Command = Order;
    type Reply = u64;
    type Query = ();
    type QueryReply = ();
    type Notification = ();

    fn apply(&mut self, _: EntryMeta, order: &Order) -> u64 {
        self.count += 1 + u64::from(order.local_amount);
        self.last_note.clone_from(&order.note);
        self.count
    }
    fn query(&self, _: Timestamp, (): &()) {}
    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        codec::encode(self, sink)
    }
    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        *self = codec::decode_exact(bytes)?;
        Ok(())
    }
}

type Node = Replicated<Orders, Space>;
type Cluster<M> = Driver<M, Problems>;

#[derive(Default)]
struct Problems(Vec<String>);

impl<M: HostedMachine> App<M> for Problems {
    fn on_event(&mut self, event: &M::Event<'_>) -> Option<M::Request> {
        self.0.extend(M::problem(event).map(ToString::to_string));
        None
    }
}

impl<M: HostedMachine> Cluster<M> {
    /// The first node leads.
    fn new(settings: &[M::Settings]) -> Self {
        let mut cluster = Self::default();
        (1..).zip(settings).for_each(|(id, settings)| cluster.start(id, settings.clone()));
        cluster.expire(1);
        cluster.run();
        cluster
    }
}

fn single_node() -> Cluster<Node> {
    Cluster::new(&[Settings::new(ONE, &[ONE])])
}

#[test]
fn round_trip_names_the_likely_cause() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(u8),
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        order: Order,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct WriteOnly(u8, #[serde(skip_deserializing)] u8);
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(from = "u8")]
    struct Rounded(u8);
    impl From<u8> for Rounded {
        fn from(number: u8) -> Self {
            Self(number / 10 * 10)
        }
    }
    assert_eq!(round_trip(&vec![order(1), Order::default()]).unwrap_err(), SKIPPED);
    assert_eq!(round_trip(&Untagged::Number(1)).unwrap_err(), EncodingError::NeedsSelfDescription);
    assert_eq!(round_trip(&Flattened { order: order(1) }).unwrap_err(), EncodingError::Unencodable);
    assert_eq!(round_trip(&WriteOnly(1, 2)).unwrap_err(), EncodingError::Undecodable);
    assert_eq!(round_trip(&Rounded(15)).unwrap_err(), EncodingError::Altered);
}

#[test]
fn value_whose_fields_change_places_is_refused() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(from = "(u8, u8)")]
    struct Swapped(u8, u8);
    impl From<(u8, u8)> for Swapped {
        fn from((first, second): (u8, u8)) -> Self {
            Self(second, first)
        }
    }

    let error = codec::encode_checked(&Swapped(1, 9)).unwrap_err();
    assert_eq!(error.cause, EncodingError::Altered);
    assert!(error.to_string().contains("Swapped"), "{error}");
}

#[test]
fn event_that_lacks_a_field_is_an_error_for_its_reader() {
    let shifted = (Order { note: "\u{7}".into(), ..Order::default() }, "next");
    let error = quorate::Event::new("orders", &shifted).value::<Order>().unwrap_err().to_string();
    assert!(error.contains("Order") && error.contains("`discount`"), "{error}");
}

#[test]
fn skipped_field_is_found_although_the_bytes_decode() {
    let shifted = (Order { note: "\u{7}".into(), ..Order::default() }, "next".to_string());
    let mut bytes = Vec::new();
    codec::encode(&shifted, &mut bytes).expect("a vector is never full");
    let misread = Order { discount: Some(7), local_amount: 0, note: "next".into() };
    assert_eq!(codec::decode_exact(&bytes), Ok(misread));
    assert_eq!(round_trip(&shifted).unwrap_err(), SKIPPED);
}

#[test]
fn hash_maps_of_any_size_survive_a_round_trip() {
    for len in (0..100).chain([1_000, 50_000]) {
        let map: HashMap<u32, u32> = (0..len).map(|key| (key, key * 7)).collect();
        assert_eq!(round_trip(&map), Ok(map));
    }
}

#[test]
fn raft_refuses_commands_by_name() {
    use raft::{Config, Reason, Request::Propose};
    let too_large = Reason::TooLarge { limit_bytes: 64 << 10 };
    let mut orders = Cluster::<Raft<Order, Space>>::new(&[Config::new(ONE, &[ONE])]);
    let mut propose =
        |order| orders.try_request(1, Propose(order)).map(drop).map_err(|refusal| refusal.reason);
    assert_eq!(propose(Order::default()), Err(Reason::Encoding(SKIPPED)));
    assert_eq!(propose(order(64 << 10)), Err(too_large));
    assert_eq!(propose(order(60_000)), Ok(()));
    assert!(orders.node(1).window_usage().1 > 60_000, "the log counts the measured size");

    let mut liars = Cluster::<Raft<Understated, Space>>::new(&[Config::new(ONE, &[ONE])]);
    let mut propose = |len| {
        liars
            .try_request(1, Propose(Understated("u".repeat(len))))
            .map(drop)
            .map_err(|refusal| refusal.reason)
    };
    assert_eq!(propose(64 << 10), Err(too_large));
    assert_eq!(propose(40_000), Err(Reason::Encoding(EncodingError::SizeUnderstated)));
    assert_eq!(propose(10), Ok(()), "an estimate may lack a few bytes");
}

#[test]
fn strings_and_bytes_are_commands() {
    assert_eq!("text".to_string().size_bytes(), 6);
    assert_eq!(vec![0_u8; 40_000].size_bytes(), 40_002);
    assert_eq!(bytes::Bytes::from_static(b"bytes").size_bytes(), 7);
}

#[test]
fn multi_paxos_refuses_commands_by_name() {
    use multi_paxos::Reason;
    let mut cluster =
        Cluster::<MultiPaxos<Order, Space>>::new(&[ClusterConfig::new(ONE, &[ONE], Duration::from_secs(1))]);
    let mut propose = |order| cluster.try_request(1, order).map(drop).map_err(|refusal| refusal.reason);
    assert_eq!(propose(Order::default()), Err(Reason::Encoding(SKIPPED)));
    assert_eq!(propose(order(16 << 10)), Err(Reason::TooLarge { limit_bytes: 16 << 10 }));
    assert_eq!(propose(order(1)), Ok(()));
}

#[test]
fn two_phase_commit_refuses_write_sets_by_name() {
    use coordinator::Reason;
    let (config, now) = (two_phase::Config::<Space>::new(ONE, &[ONE]), Instant::default());
    let limit_bytes = config.write_set_bytes;
    let mut coordinator = Coordinator::new(config, 1, now).expect("valid settings");
    let mut begin = |order| {
        let transaction = Transaction::of([(ONE, order)]).expect("one participant");
        coordinator.request(now, coordinator::Request::Begin(transaction)).err().map(|refusal| refusal.reason)
    };
    assert_eq!(begin(Order::default()), Some(Reason::Encoding(SKIPPED)));
    assert_eq!(begin(order(limit_bytes)), Some(Reason::TooLarge { limit_bytes }));
    assert_eq!(begin(order(1)), None);
}

#[test]
fn replicated_refuses_commands_by_name() {
    let mut cluster = single_node();
    let mut explain = |order| {
        let refusal = cluster.try_request(1, Request::Command(order)).expect_err("the command is invalid");
        Node::explain_refusal(&refusal).expect("a reason").to_string()
    };
    assert!(explain(Order::default()).ends_with("`discount`: remove `#[serde(skip_serializing_if)]`"));
    assert!(explain(order(64 << 10)).starts_with("the command is too large"));
}

#[test]
fn replicated_log_counts_the_measured_size() {
    let mut settings = Settings::new(ONE, &[ONE]);
    settings.snapshot_bytes = 50_000;
    let mut cluster = Cluster::<Node>::new(&[settings]);
    for snapshot_count in [0, 1] {
        cluster.request(1, Request::Command(order(40_000)));
        assert_eq!(cluster.host(1).written_snapshots.len(), snapshot_count);
    }
}

#[test]
fn leader_applies_a_command_as_followers_decode_it() {
    let mut cluster = single_node();
    cluster.request(1, Request::Command(Order { local_amount: 9, ..order(1) }));
    assert_eq!(cluster.node(1).application().count, 1);
}

#[test]
fn forwarded_command_that_is_too_large_for_the_leader_fails() {
    let ids = [ONE, NodeId::new(2)];
    let mut settings = ids.map(|id| Settings::new(id, &ids));
    settings[0].raft.append_bytes = 1_000;
    let mut cluster = Cluster::<Node>::new(&settings);
    let outcomes = [2_000, 1].map(|bytes| cluster.request_outcome(2, Request::Command(order(bytes))));
    assert!(
        matches!(outcomes, [Outcome::Failed(Failure::TooLarge), Outcome::Applied { reply: 1, .. }]),
        "{outcomes:?}"
    );
}

#[test]
fn few_large_commands_cause_a_snapshot() {
    let mut settings = Settings::new(ONE, &[ONE]);
    settings.snapshot_bytes = 100_000;
    let mut cluster = Cluster::<Node>::new(&[settings]);
    for _ in 0..4 {
        cluster.request(1, Request::Command(order(40_000)));
    }
    assert_eq!(cluster.host(1).written_snapshots.len(), 1, "the log counts the measured size");
}

#[test]
fn state_that_does_not_decode_never_replaces_the_log() {
    let mut cluster = single_node();
    let refusal = (0..32).find_map(|_| cluster.try_request(1, Request::Command(order(0))).err());
    let refused = RefusedSnapshot::State(EncodingError::SkippedField("last_note"));
    assert_eq!(refusal.map(|refusal| refusal.reason), Some(replicated::Reason::Snapshot(refused)));
    assert_eq!(cluster.host(1).written_snapshots.len(), 0);
    assert!(cluster.app(1).0[0].contains("skip_serializing_if"), "{:?}", cluster.app(1).0);
    assert_eq!(
        Node::problem(&Event::SnapshotRefused(refused)).map(ToString::to_string),
        cluster.app(1).0.pop()
    );
}

#[test]
fn snapshot_follows_once_the_state_decodes_again() {
    let mut cluster = single_node();
    for note_bytes in [0; 18].into_iter().chain([1; 4]) {
        cluster.request(1, Request::Command(order(note_bytes)));
    }
    assert_eq!((cluster.app(1).0.is_empty(), cluster.host(1).written_snapshots.len()), (false, 1));
}

#[test]
fn requested_snapshot_follows_as_soon_as_the_state_decodes() {
    let mut cluster = single_node();
    cluster.request(1, Request::Command(order(0)));
    cluster.call(1, Node::free_storage);
    for note_bytes in [0, 1] {
        cluster.request(1, Request::Command(order(note_bytes)));
    }
    assert_eq!(cluster.host(1).written_snapshots.len(), 1);
}

#[test]
fn skipped_field_of_a_tuple_is_noticed_although_it_decodes() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Set(#[serde(skip_serializing_if = "Option::is_none")] Option<u8>, u8, Vec<u8>);
    // It would decode as `Set(Some(2), 7, [])`.
    assert_eq!(round_trip(&Set(None, 1, vec![7, 0])), Err(EncodingError::Altered));
}

#[test]
fn cached_reply_that_does_not_decode_prevents_a_snapshot() {
    #[derive(Debug, Default)]
    struct Echo;
    impl Application for Echo {
        type Command = (u32, String);
        type Reply = Order;
        type Query = ();
        type QueryReply = ();
        type Notification = ();

        fn apply(&mut self, _: EntryMeta, _: &(u32, String)) -> Order {
            Order::default()
        }
        fn query(&self, _: Timestamp, (): &()) {}
        fn write_snapshot(&self, _: &mut dyn Sink) -> Result<(), BufferFull> {
            Ok(())
        }
        fn load_snapshot(&mut self, _: &[u8]) -> Result<(), Malformed> {
            Ok(())
        }
    }
    let mut cluster = Cluster::<Replicated<Echo, Space>>::new(&[Settings::new(ONE, &[ONE])]);
    // Enough for one attempt, and too few for the next.
    for number in 0..15 {
        cluster.request(1, Request::Command((number, String::new())));
    }
    assert_eq!(cluster.app(1).0, [RefusedSnapshot::Reply(SKIPPED).to_string()]);
    assert_eq!(cluster.host(1).written_snapshots.len(), 0);
}
