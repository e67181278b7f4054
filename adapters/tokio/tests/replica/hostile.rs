//! Clients that do not follow the protocol. They write the bytes that
//! `docs/internals/reference/wire-format.md` describes.

use std::io::ErrorKind;
use std::time::Duration;

use quorate::codec::{self, FrameHeader};
use quorate::lock_service::lease_holder::Action;
use quorate::lock_service::{Limit, Reply, Ttl};
use quorate::{ClusterId, EntryMeta, NodeId, Position, Rng, SnapshotId, State, Timestamp};
use quorate_tokio::redb::Redb;
use quorate_tokio::{Client, MemoryDisk, Query, Replica, ReplicaBuilder, StateError, Tokio};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::clients::{Numbers, client};
use crate::nodes::{Hosts, List, TIMEOUT, numbers, ready, within};
use crate::requests::Shop;

struct Raw(TcpStream);

impl Raw {
    /// Returns once the node has said that it is ready.
    async fn connect(hosts: &Hosts) -> Self {
        let mut hello =
            [&b"quorate\x03"[..], &SnapshotId::of(Position::ORIGIN, b"List").digest.to_le_bytes()].concat();
        hello.resize(289, 0);
        hello[32] = 2;
        let mut stream = TcpStream::connect(&hosts.addresses[0]).await.expect("it listens");
        stream.write_all(&hello).await.expect("it reads");
        let mut reply = [0; 33];
        stream.read_exact(&mut reply).await.expect("it answers");
        let mut raw = Self(stream);
        assert_eq!((reply[32], raw.next().await.expect("it is open")[0]), (0, 7));
        assert_eq!(raw.next().await.expect("it is open")[0], 0);
        raw
    }

    async fn send(&mut self, messages: impl Iterator<Item = Vec<u8>>) -> std::io::Result<()> {
        let header = FrameHeader { cluster: ClusterId::new(0), from: NodeId::new(0), to: NodeId::new(0) };
        let mut bytes = Vec::new();
        for message in messages {
            bytes.extend(((message.len() + codec::FRAME_OVERHEAD) as u32).to_le_bytes());
            codec::encode_frame(&mut bytes, header, |to| codec::Sink::put(to, &message))
                .expect("it is a vector");
        }
        self.0.write_all(&bytes).await
    }

    /// The next message, or `None` at the end.
    async fn next(&mut self) -> Option<Vec<u8>> {
        let mut frame = vec![0; within(self.0.read_u32_le()).await.ok()? as usize];
        within(self.0.read_exact(&mut frame)).await.ok()?;
        Some(frame[25..frame.len() - 4].into())
    }

    /// Sends a call for a lock, and returns the reply of the lock table.
    async fn lock(&mut self, call: Vec<u8>) -> Option<Reply> {
        self.send([call].into_iter()).await.ok()?;
        let (_, reply): (ClusterId, Reply) = codec::decode_exact(&self.reply().await?[5..]).ok()?;
        Some(reply)
    }

    /// The next reply. Other messages are heartbeats.
    async fn reply(&mut self) -> Option<Vec<u8>> {
        within(async {
            loop {
                let message = self.next().await?;
                if matches!(message[0], 2 | 8) {
                    return Some(message);
                }
            }
        })
        .await
    }
}

fn bytes(value: &impl Serialize) -> Vec<u8> {
    codec::encode_one_way(value).expect("it is valid")
}

fn request(call: impl Serialize) -> Vec<u8> {
    bytes(&(1_u8, 0_u8, call))
}

/// A value as release 1 sends it.
fn parcel(value: &impl Serialize) -> Vec<u8> {
    bytes(&(1_u8, codec::fingerprint(value), bytes(value)))
}

/// The request of a holder that neither knows its cluster nor has a token, and that does not wait.
fn lock_call(holder: u64, action: Action, name: &str) -> Vec<u8> {
    request((1_u8, holder, action, name, 1_u8, [0_u8; 4]))
}

async fn start(hosts: &Hosts) -> Replica<List> {
    ready(hosts.unlisted::<List>(0).alone().serve_query::<Numbers>()).await
}

#[tokio::test]
async fn calls_and_answers_have_their_golden_bytes() {
    let hosts = Hosts::new();
    let node = start(&hosts).await;
    let mut raw = Raw::connect(&hosts).await;
    let mut call = async |call: &[u8]| {
        raw.send([[&[1, 0], call].concat()].into_iter()).await.expect("it reads");
        raw.reply().await.expect("it answers")
    };
    let reply = call(&[0, 1, 1, 7, 0, 0]).await;
    let index = reply[5];
    assert_eq!(reply, [&[2, 1, 1, 0, 0, index][..], &parcel(&u64::from(index))].concat());
    let query = [&b"\x02\x07Numbers"[..], &parcel(&Numbers(1))].concat();
    assert_eq!(call(&query).await[6..], parcel(&vec![7_u32]));
    let queries = [&b"\x08\x07Numbers\x02"[..], &parcel(&Numbers(1)), &parcel(&Numbers(0))].concat();
    let answers = call(&queries).await;
    let answer = |numbers: Vec<u32>| [&[0, answers[5]][..], &parcel(&numbers)].concat();
    assert_eq!(answers, [vec![8, 1, 1, 2], answer(vec![7]), answer(vec![])].concat());
    assert_eq!(call(&[3]).await[..5], [2, 1, 1, 0, 3]);
    // The holder 9 closes the session 5, with the name "a".
    let (cluster, _) = node.node().status().member.expect("it has an ID");
    let closed = [&[2, 1, 1, 0, 1][..], &bytes(&cluster), &[2]].concat();
    assert_eq!(call(&[1, 9, 3, 5, 1, b'a', 1, 0, 0, 0, 0]).await, closed);
    assert_eq!(call(&[4, 1, b'a', 0, 0, 0]).await[..6], [2, 1, 1, 0, 2, 1]);
}

#[tokio::test]
async fn command_that_cannot_be_decoded_fails_alone_in_its_run() {
    let hosts = Hosts::new();
    let node = start(&hosts).await;
    let mut raw = Raw::connect(&hosts).await;
    let packed = [1_u8, 5, 1, 0x80, 1, 6, 1, 7];
    raw.send([request((7_u8, 1_u8, &packed[..], [0_u8; 2]))].into_iter()).await.expect("it reads");

    // The kind of message, the number of the request, and whether it has failed or how many are answered.
    let mut heads = Vec::new();
    while heads.len() < 3 {
        let message = raw.reply().await.expect("it is open");
        heads.push((message[0], message[1], message[3]));
    }
    assert_eq!(heads, [(2, 2, 1), (2, 1, 0), (8, 3, 2)]);
    assert_eq!(numbers(&node).await, [5, 6, 7]);
}

#[tokio::test]
async fn client_of_the_first_release_gets_a_refusal_without_its_value() {
    let hosts = Hosts::new();
    let _node = ready(hosts.unlisted::<Redb<Shop>>(0).name("List").alone().serve_clients()).await;
    let mut raw = Raw::connect(&hosts).await;

    let order = request((0_u8, 1_u8, bytes(&"tea"), [0_u8; 2]));
    raw.send([order].into_iter()).await.expect("it reads");
    let error = [&[1, 0][..], &bytes(&"sold out")].concat();
    assert_eq!(raw.reply().await, Some([&[2, 1, 1, 1][..], &error, &[0, 0]].concat()));
}

#[tokio::test]
async fn no_message_of_a_client_stops_its_node() {
    let hosts = Hosts::new();
    let mut rng = Rng::new(1);
    let mut answered = 0;
    let node = start(&hosts).await;
    let mut raw = Raw::connect(&hosts).await;
    let valid: [&[u8]; 6] = [
        &[1, 1, 0, 0, 9, 1, 0, 7, 1, 4, 1, 7, 1, 8, 0, 0],
        &[1, 1, 0, 0, 9, 1, 0, 0, 1, 1, 7, 0, 1, 4, 9, 1, b'a', 5],
        &[1, 1, 0, 1, 1, b'k', 0, 1, 2, 0x80, 1, 0, 0],
        &[1, 0, 1, 9, 0, 9, 0xE8, 0x07, 1, b'a', 1, 0, 0, 0, 0],
        b"\x01\x00\x02\x07Numbers\x01\x00\x01\x01",
        b"\x01\x00\x08\x07Numbers\x02\x01\x00\x01\x01\x01\x00\x01\x01",
    ];
    for turn in 0..600 {
        let mut message = valid[turn % valid.len()].to_vec();
        let at = rng.below(message.len() as u64) as usize;
        let huge = [0xFF; 9].into_iter().chain([1]);
        match rng.below(4) {
            0 if turn % 6 < 4 => drop(message.splice(at..=at, huge)),
            _ => message[at] = rng.below(5) as u8,
        }
        raw.send([message].into_iter()).await.expect("it reads");
        match raw.reply().await {
            Some(_) => answered += 1,
            None => raw = Raw::connect(&hosts).await,
        }
    }
    assert!(answered > 150, "{answered}");
    node.command(1).await.expect("it runs");
}

#[tokio::test]
async fn client_that_floods_is_disconnected() {
    let hosts = Hosts::new();
    let _node = start(&hosts).await;
    let mut raw = Raw::connect(&hosts).await;
    // Each of these watches waits for as long as the connection has lasted, so the first may end in time.
    let watches = std::iter::repeat_n(request((4_u8, "a", 0_u8, 60_u8, 0_u8)), 20_000);
    let _ = raw.send(watches).await;
    let mut answered = 0;
    while raw.reply().await.is_some() {
        answered += 1;
        assert!(answered < 10_000, "the client is still connected");
    }
    client::<List>(&hosts.addresses[..1]).await.command(1).await.expect("it serves the others");
}

#[tokio::test]
async fn client_with_too_many_bytes_in_flight_is_disconnected() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Texts;

    impl State for Texts {
        type Command = String;
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, _: &String) {}
    }

    let hosts = Hosts::new();
    let disk = MemoryDisk::default();
    let builder = hosts.unlisted::<Texts>(0).name("List").storage(disk.open());
    let _node = ready(builder.timeout(Duration::from_secs(600)).alone().serve_clients()).await;
    let mut raw = Raw::connect(&hosts).await;

    // No command completes while the disk is paused.
    disk.set_paused(true);
    let command = request((0_u8, 1_u8, bytes(&"x".repeat(1_000_000)), [0_u8; 2]));
    let _ = raw.send(std::iter::repeat_n(command, 20)).await;

    assert_eq!(raw.reply().await, None);
    disk.set_paused(false);
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn client_that_never_reads_is_disconnected() {
    let hosts = Hosts::new();
    // The system would end the connection by itself.
    let builder = hosts.unlisted::<List>(0).limits(|it| it.tcp_user_timeout = Duration::ZERO);
    let node = ready(builder.alone().serve_query::<Numbers>()).await;
    let mut raw = Raw::connect(&hosts).await;
    // The answers are refusals of less than 200 bytes, so they stay below the limit for all clients together.
    let unknown = request((2_u8, "x".repeat(64), [0_u8; 3]));
    let error = within(async {
        for _ in 0..600 {
            raw.send(std::iter::repeat_n(unknown.clone(), 1000)).await?;
            node.read(|_| ()).await.expect("it serves meanwhile");
        }
        Ok::<_, std::io::Error>(())
    });
    let kind = error.await.expect_err("the node does not keep 100 MB").kind();
    assert!(
        matches!(kind, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::ConnectionAborted),
        "{kind}"
    );
    assert!(numbers(&node).await.is_empty());
}

#[tokio::test]
async fn connection_has_one_lock_in_a_session_and_one_share_of_sessions() {
    let hosts = Hosts::new();
    let _node = start(&hosts).await;
    let mut raw = Raw::connect(&hosts).await;
    let open = |holder| lock_call(holder, Action::Open(holder, Ttl::new(TIMEOUT).expect("it is valid")), "");
    let Some(Reply::Opened { session }) = raw.lock(open(9)).await else { panic!("there is capacity") };

    let first = raw.lock(lock_call(9, Action::Acquire(session), "a")).await;
    assert!(matches!(first, Some(Reply::Granted { .. })), "{first:?}");
    assert_eq!(raw.lock(lock_call(9, Action::Acquire(session), "b")).await, Some(Reply::Full(Limit::Locks)));
    assert_eq!(raw.lock(open(9 << 32)).await, None);
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Tree {
    Leaf,
    Branch(Box<Self>),
}

impl Tree {
    pub fn of(levels: usize) -> Self {
        (1..levels).fold(Self::Leaf, |tree, _| Self::Branch(Box::new(tree)))
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Forest(Vec<Tree>);

impl State for Forest {
    type Command = Tree;
    type Reply = Tree;

    fn apply(&mut self, _: EntryMeta, tree: &Tree) -> Tree {
        self.0.push(tree.clone());
        tree.clone()
    }
}

/// Asks whether the forest has this tree.
impl Query<Forest> for Tree {
    type Reply = bool;

    fn run(self, forest: &Forest, _: Timestamp) -> Result<bool, StateError> {
        Ok(forest.0.contains(&self))
    }
}

fn serve_trees(builder: ReplicaBuilder<Forest, Tokio>) -> ReplicaBuilder<Forest, Tokio> {
    builder.name("List").serve_clients().serve_query::<Tree>()
}

#[tokio::test]
async fn million_levels_are_refused_and_cost_no_connection() {
    let hosts = Hosts::new();
    let node = ready(serve_trees(hosts.unlisted(0).alone())).await;
    let mut raw = Raw::connect(&hosts).await;
    let tree = [vec![1_u8; 1_000_000], vec![0]].concat();

    for call in [request((0_u8, 1_u8, &tree, [0_u8; 2])), request((2_u8, "Tree", [1_u8, 0], &tree))] {
        raw.send([call].into_iter()).await.expect("it reads");
        let reply = raw.reply().await.expect("it answers");
        assert!(String::from_utf8_lossy(&reply).contains("more than 64 levels"), "{reply:?}");
    }
    assert_eq!(node.read(|forest| forest.0.len()).await, Ok(0));
}

#[tokio::test]
async fn client_may_nest_64_levels_and_keeps_its_lock_after_more() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let nodes = hosts.three_with(serve_trees).await;
    let client = Client::<Forest>::of(&hosts.addresses[..3]).name("List").timeout(TIMEOUT).connect().await?;
    let guard = client.lock_with_ttl("a", TIMEOUT).await?;

    let command = client.command_under(&guard, Tree::of(65)).await.expect_err("it is too deep");
    let query = client.query(Tree::of(65)).await.expect_err("it is too deep");
    for error in [command, query] {
        assert_eq!((error.kind(), error.may_have_taken_effect()), (quorate_tokio::ErrorKind::Refused, false));
    }

    assert_eq!(client.command_under(&guard, Tree::of(64)).await?, Tree::of(64));
    assert!(client.query(Tree::of(64)).await?);
    for node in &nodes {
        let digest = node.read(codec::digest).await?;
        assert_eq!(digest, codec::digest(&Forest(vec![Tree::of(64)])));
    }
    Ok(())
}

/// A service may pass the data of a request on to its own replica.
#[tokio::test]
async fn deep_command_of_the_own_program_is_refused() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Forest>(0).alone()).await;

    let error = node.command(Tree::of(65)).await.expect_err("it is too deep");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (quorate_tokio::ErrorKind::Refused, false));
    assert_eq!(node.command(Tree::of(64)).await?, Tree::of(64));
    Ok(())
}

/// Each command replaces the tree by one with that many levels.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Tower(Option<Tree>);

impl State for Tower {
    type Command = usize;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, levels: &usize) {
        self.0 = Some(Tree::of(*levels));
    }
}

#[tokio::test]
async fn deeper_state_is_loaded_from_a_snapshot() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let first = ready(hosts.unlisted::<Tower>(0).init()?).await;
    first.command(200).await?;

    // A joiner begins with a snapshot.
    let joiner = ready(hosts.unlisted::<Tower>(1).cluster(&hosts.addresses[..1])).await;
    assert_eq!(joiner.read(|tower| tower.0.clone()).await?, Some(Tree::of(200)));
    Ok(())
}
