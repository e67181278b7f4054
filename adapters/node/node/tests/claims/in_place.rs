//! Small writes of the log run on the thread of their node while that delays nobody.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use futures_util::future::BoxFuture;
use pollster::block_on;
use quorate::cluster::{self, Cluster};
use quorate::raft::Role;
use quorate::{Instant, Machine, Replicated, WallTime, replicated};
use quorate_node::{
    Action, Bare, Clock, Drivable, Event, Job, Launch, MemoryDisk, Node, Queue, RawNode, Runtime, Service,
    Setup, Start, StartError, StopReason, Storage, Work,
};
use quorate_threads::Threads;
use quorate_tokio::Tokio;

use super::adder::{Adder, Request, Settings};
use super::hooked_storage::HookedStorage;
use super::replicated::{Store, addition};
use super::{CLUSTER, ONE, TWO, bind, run_with_timeout, settings, wait_until};

const QUICK: Duration = Duration::from_micros(100);
const SLOW: Duration = Duration::from_millis(5);

#[test]
fn slow_write_sends_the_next_eight_to_a_thread() {
    let mut node = SteppedNode::after_quick_writes();
    assert!(node.write(1, SLOW));
    assert_eq!(node.writes_until_short(), 8);
}

#[test]
fn large_write_is_never_short() {
    let mut node = SteppedNode::after_quick_writes();
    assert!(!node.write(4000, QUICK));
    assert!(node.write(16, QUICK));
}

/// A request finds the node either waiting for a thread, or just back from a write in place.
#[test]
fn request_during_a_write_sends_the_next_ones_to_a_thread() {
    for is_in_place in [false, true] {
        let mut node = SteppedNode::after_quick_writes();
        let done = node.begin_write(1).run();
        if is_in_place {
            node.raw.on_done(done);
            node.raw.request(());
        } else {
            node.raw.request(());
            node.raw.on_done(done);
        }

        assert!(node.writes_until_short() >= 7);
    }
}

#[test]
fn disk_that_hangs_in_place_blocks_nothing_on_threads() {
    hang_in_place::<Threads>(|| ());
}

#[test]
fn disk_that_hangs_in_place_blocks_nothing_on_tokio() {
    let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let tokio = tokio.expect("the runtime starts");
    let _current = tokio.enter();

    hang_in_place::<Tokio>(|| {
        let task = tokio::spawn(tokio::time::sleep(Duration::from_millis(1)));
        run_with_timeout("another task", || block_on(task)).expect("it does not panic");
    });
}

/// Writes to a cluster of two until a sync of the leader runs in place, and makes that sync hang.
fn hang_in_place<R: Runtime>(meanwhile: impl FnOnce()) {
    let (report_hang, hangs) = channel();
    let (order_hang, ordered_hangs) = channel::<Receiver<()>>();
    let storage = HookedStorage::new(move || {
        let is_in_place = thread::current().name() != Some("quorate-log");
        if is_in_place && let Ok(resumed) = ordered_hangs.try_recv() {
            report_hang.send(()).expect("the test waits");
            assert!(resumed.recv().is_err());
        }
    });
    let (node, _peer) = start_leader_and_peer::<R>(storage);
    let leader = node.handle();

    // The clock stands still, so each write is quick.
    let (resume, resumed) = channel();
    order_hang.send(resumed).expect("the node runs");
    let outcomes = leader.counters().outcomes;
    let mut commands = Vec::new();
    wait_until("a sync runs in place", || {
        if leader.counters().outcomes == outcomes + commands.len() as u64 {
            commands.push(leader.try_request(addition()).expect("the node runs"));
        }
        hangs.try_recv().is_ok()
    });
    let before = leader.counters();

    let inspected = leader.clone();
    run_with_timeout("status", move || block_on(inspected.inspect(Replicated::status))).expect("it runs");
    pass_time_until("the node sends heartbeats", || leader.counters().frames_out > before.frames_out + 3);
    meanwhile();
    assert_eq!(leader.counters().syncs, before.syncs);

    drop(resume);
    wait_until("the sync ends", || leader.counters().syncs > before.syncs);
}

type TestNode<R> = Node<Bare<Store>, ManualClock<R>>;

/// Returns once the node with `storage` leads, and has applied a command.
fn start_leader_and_peer<R: Runtime>(storage: HookedStorage) -> (TestNode<R>, TestNode<Threads>) {
    let (listener, address) = bind();
    let (peer_listener, peer_address) = bind();
    let peers = [(ONE, address), (TWO, peer_address)];
    let settings = |id| replicated::Settings::new(id, &[ONE, TWO]);

    let node = TestNode::<R>::builder(CLUSTER, ONE, settings(ONE)).peers(peers.clone());
    let node = node.listener(listener).start(storage);
    let peer = TestNode::<Threads>::builder(CLUSTER, TWO, settings(TWO)).peers(peers);
    let peer = peer.listener(peer_listener).start(MemoryDisk::default().open());

    let _command = node.handle().try_request(addition()).expect("the node runs");
    pass_time_until("node one leads", || {
        peer.handle().transfer_leadership(ONE);
        let status = block_on(node.handle().inspect(Replicated::status)).expect("the node runs");
        status.role == Role::Leader && node.handle().counters().outcomes == 1
    });
    (node, peer)
}

thread_local! {
    /// The time of the nodes that the thread of a test has started.
    static NOW: Arc<Mutex<Instant>> = Arc::default();
}

fn pass_time_until(name: &str, mut condition: impl FnMut() -> bool) {
    wait_until(name, || {
        let clock = NOW.with(Arc::clone);
        let mut now = clock.lock().expect("no panic");
        *now = now.after(Duration::from_millis(2));
        drop(now);
        condition()
    });
}

/// The runtime `R` with the clock [`NOW`].
struct ManualClock<R>(PhantomData<fn() -> R>);

impl<R: Runtime> Runtime for ManualClock<R> {
    fn clock() -> Clock {
        let now = NOW.with(Arc::clone);
        Clock::new(move || *now.lock().expect("no panic"))
    }

    async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
        call()
    }

    fn spawn<N: Drivable>(launch: Launch<N>) -> std::io::Result<()> {
        R::spawn(launch)
    }
}

impl<R: Runtime> Start<TestNode<R>, StartError> for ManualClock<R> {
    type Output = TestNode<R>;

    fn start(launch: BoxFuture<'static, Result<TestNode<R>, StartError>>) -> TestNode<R> {
        block_on(launch).expect("the node starts")
    }
}

/// A node without peers, whose jobs and clock the test runs by hand.
struct SteppedNode {
    raw: RawNode<Additions>,
    now: Instant,
}

impl SteppedNode {
    fn after_quick_writes() -> Self {
        let settings = Settings { window: 4096, ..settings(ONE, &[]) };
        let setup = Setup::new(cluster::Settings::fixed(CLUSTER, ONE, [].into(), settings));
        let mut storage = MemoryDisk::default().open();
        let contents = storage.load().expect("it is empty");
        let now = Instant::default();
        let raw = RawNode::new(setup, Additions, (Box::new(storage), contents), 1, now).expect("it is new");

        let mut node = Self { raw, now };
        node.settle();
        assert!(node.writes_until_short() > 0, "a new node knows nothing of its disk");
        node
    }

    /// The number of quick writes that need a thread before the first short one.
    fn writes_until_short(&mut self) -> usize {
        (0..100).position(|_| self.write(1, QUICK)).expect("a write is short")
    }

    /// Writes this many additions in one batch, which takes `duration`. Returns true if the job was short.
    fn write(&mut self, additions: usize, duration: Duration) -> bool {
        let job = self.begin_write(additions);
        let is_short = job.is_short();

        self.now = self.now.after(duration);
        self.raw.set_time(self.now, WallTime::default());
        self.raw.on_done(job.run());
        self.settle();
        is_short
    }

    fn begin_write(&mut self, additions: usize) -> Job<Additions> {
        for _ in 0..additions {
            self.raw.request(());
        }
        self.next_job().expect("records wait")
    }

    fn settle(&mut self) {
        while let Some(job) = self.next_job() {
            self.raw.on_done(job.run());
        }
    }

    fn next_job(&mut self) -> Option<Job<Additions>> {
        self.raw.step(|| self.now);
        std::iter::from_fn(|| self.raw.poll())
            .find_map(|action| if let Action::Run(Queue::Log, job) = action { Some(job) } else { None })
    }
}

/// Adds one for each request.
struct Additions;

impl Service for Additions {
    type Machine = Adder;
    type Request = ();
    type Job = Infallible;

    fn on_request(&mut self, now: Instant, (): (), machine: &mut Cluster<Adder>) {
        let request = cluster::Request::Machine(Request::Add(1));
        machine.request(now, request).expect("the machine has capacity");
    }

    fn refuse((): (), _: &StopReason) {}
    fn on_event(&mut self, _: Event<'_, Adder>) {}
    fn on_stop(&mut self, _: &StopReason, _: bool) {}
}
