//! Claims about the other tasks on the thread of a node.

use std::io::Write;
use std::net::TcpStream;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate::replicated::{Request, Settings};
use quorate::space::Heap;
use quorate::{EntryMeta, Replicated, State};
use quorate_tokio::MemoryDisk;
use quorate_tokio::node::Node;
use tokio::net::TcpListener;

use crate::{CLUSTER, ONE};

static APPLIED: AtomicUsize = AtomicUsize::new(0);
static PEER: OnceLock<TcpStream> = OnceLock::new();

/// Each command takes a whole turn, and the tenth one sends a byte.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Slow;

impl State for Slow {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {
        if APPLIED.fetch_add(1, Ordering::Relaxed) == 10 {
            PEER.get().expect("it is connected").write_all(&[1]).expect("the socket has space");
        }
        std::thread::sleep(Duration::from_millis(3));
    }
}

#[tokio::test]
async fn sockets_are_polled_between_the_turns_of_a_busy_node() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let peer = TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
    let (socket, _) = listener.accept().await.expect("the peer has connected");
    PEER.set(peer).expect("it is set once");

    let node = Node::<Replicated<Slow, Heap>>::builder(CLUSTER, ONE, Settings::new(ONE, &[ONE]));
    let node = node.start(MemoryDisk::default().open()).await.expect("the node starts");
    let commands = (0..60).map(|_| node.handle().request(Request::Command(())));
    let (_, applied) = tokio::join!(futures_util::future::join_all(commands), async {
        socket.peek(&mut [0]).await.expect("the byte arrives");
        APPLIED.load(Ordering::Relaxed)
    });
    assert!((11..20).contains(&applied), "the byte was noticed after {applied} commands");
}
