//! One server without faults, whose clock moves only when it is told to.

use crate::node::{Bytes, Event, Request, Server, Settings, SocketEvent};
use quorate::cluster::{self, DiskSpace, Fact, Level, Members};
use quorate::{
    ClusterId, DurableMachine, Input, Instant, Machine, NodeId, Output, Receipt, StoredState, raft,
    replicated,
};
use quorate_frontend::{Config, End, Frontend};
use quorate_kv::service::Command;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Time in which the node has elected itself, or has completed a request.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster of one node, with a disk that takes no time. Each call returns when the node has nothing more to
/// do.
///
/// ```
/// use quorate_server_sim::Standalone;
///
/// let server = Standalone::start();
/// let client = server.connect();
/// client.send(b"SET lock me NX PX 1000\r\n");
/// server.advance(std::time::Duration::from_millis(400));
/// client.send(b"PTTL lock\r\n");
/// assert_eq!(client.receive(), b"+OK\r\n:600\r\n");
/// ```
#[derive(Clone, Debug)]
pub struct Standalone(Rc<RefCell<State>>);

#[derive(Debug)]
struct State {
    server: Server,
    now: Instant,
    /// What each client has not taken yet.
    received: BTreeMap<u64, (Vec<u8>, Option<End>)>,
    sockets: u64,
    /// The receipts that a disk withholds while it hangs.
    hanging: Option<Vec<Receipt>>,
}

impl State {
    fn request(&mut self, request: Request) {
        // The server may have closed the connection.
        let _ = self.server.request(self.now, request);
        self.run();
    }

    fn run(&mut self) {
        loop {
            let Some(output) = self.server.poll() else {
                if self.server.deadline().is_none_or(|deadline| deadline > self.now) {
                    return;
                }
                self.server.handle(self.now, Input::Wake);
                continue;
            };
            let receipt = match output {
                Output::Save(write) => write.split().1.assert_durable(),
                Output::Event(Event::Socket(id, SocketEvent::Reply(Bytes(bytes)))) => {
                    self.received.entry(id).and_modify(|(received, _)| received.extend(bytes));
                    continue;
                }
                Output::Event(Event::Socket(id, SocketEvent::Closed(end))) => {
                    self.received.entry(id).and_modify(|(_, ended)| *ended = Some(end));
                    continue;
                }
                Output::Send { .. } | Output::Snapshot(_) | Output::Event(_) => continue,
            };
            match &mut self.hanging {
                Some(receipts) => receipts.push(receipt),
                None => self.server.handle(self.now, Input::Saved(receipt)),
            }
        }
    }

    fn set_time(&mut self, now: Instant) {
        self.now = now;
        self.server.handle(now, Input::Wake);
        self.run();
    }
}

impl Standalone {
    /// A server with the default settings.
    #[must_use]
    pub fn start() -> Self {
        Self::with_config(Config::default())
    }

    /// A server with other settings.
    ///
    /// # Panics
    /// The node does not start.
    #[must_use]
    pub fn with_config(config: Config) -> Self {
        Self::of_cluster(ClusterId::new(7), config)
    }

    /// A server of the cluster with this ID.
    ///
    /// # Panics
    /// The node does not start.
    #[must_use]
    pub fn of_cluster(cluster: ClusterId, config: Config) -> Self {
        Self::with_level(cluster, config, Level::LATEST)
    }

    /// A server whose cluster is still at `level`.
    ///
    /// # Panics
    /// The node does not start.
    #[must_use]
    pub fn at_level(level: Level) -> Self {
        Self::with_level(ClusterId::new(7), Config::default(), level)
    }

    fn with_level(cluster: ClusterId, config: Config, level: Level) -> Self {
        let (id, now) = (NodeId::new(1), Instant::default());
        let mut settings = Settings::new(cluster, id, &[id], config);
        if let Members::Managed(config) = &mut settings.cluster.members {
            config.founding_level = level;
        }
        let stored = StoredState { records: std::iter::empty::<&[u8]>(), snapshots: &[] };
        let server = Server::restore(&settings, 1, now, stored).expect("the settings are valid");
        let node = Self(Rc::new(RefCell::new(State {
            server,
            now,
            received: BTreeMap::new(),
            sockets: 0,
            hanging: None,
        })));
        node.0.borrow_mut().run();
        node.block_on(node.frontend().confirm_read()).expect("it elects itself");
        node
    }

    /// The frontend of the node. Its futures complete in [`block_on`](Self::block_on).
    #[must_use]
    pub fn frontend(&self) -> Arc<Frontend> {
        Arc::clone(&self.0.borrow().server.frontend)
    }

    /// Connects a client.
    #[must_use]
    pub fn connect(&self) -> Socket {
        let state = &mut *self.0.borrow_mut();
        state.sockets += 1;
        state.received.insert(state.sockets, Default::default());
        state.request(Request::Connect(state.sockets));
        Socket { server: self.clone(), id: state.sockets }
    }

    /// The time on the clock of the node.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.0.borrow().now
    }

    /// The time since 1970 on that clock.
    #[must_use]
    pub fn time_of_day(&self) -> Duration {
        self.0.borrow().server.time().unix
    }

    /// Sets the clock ahead in one jump.
    pub fn advance(&self, time: Duration) {
        let now = self.now().after(time);
        self.0.borrow_mut().set_time(now);
    }

    /// Moves the clock from one deadline to the next until `check` returns something, for a minute at most.
    pub fn wait_for<T>(&self, mut check: impl FnMut() -> Option<T>) -> Option<T> {
        let end = self.now().after(TIMEOUT);
        while self.now() <= end {
            if let Some(found) = check() {
                return Some(found);
            }
            self.0.borrow_mut().run();
            if let Some(found) = check() {
                return Some(found);
            }
            let state = &mut *self.0.borrow_mut();
            state.run();
            state.set_time(state.server.deadline()?);
        }
        None
    }

    /// Runs the node until a future of its frontend completes.
    ///
    /// # Panics
    /// That takes more than a minute on its clock.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        let poll = || {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Some(output)
            } else {
                None
            }
        };
        self.wait_for(poll).expect("the future completes")
    }

    /// Passes a command to the machine, as another node could.
    pub fn submit(&self, command: Command) {
        let state = &mut *self.0.borrow_mut();
        let request = cluster::Request::Machine(replicated::Request::Command(command));
        state.server.cluster.request(state.now, request).expect("the machine accepts it");
        state.set_time(state.now);
    }

    /// The Raft status of the node.
    ///
    /// # Panics
    /// The frontend has ended.
    #[must_use]
    pub fn raft_status(&self) -> raft::Status {
        self.block_on(self.frontend().raft_status()).ok().flatten().expect("the node runs")
    }

    /// Lets the disk hang, or complete its writes.
    pub fn set_disk_hangs(&self, hangs: bool) {
        let state = &mut *self.0.borrow_mut();
        for receipt in std::mem::replace(&mut state.hanging, hangs.then(Vec::new)).into_iter().flatten() {
            state.server.handle(state.now, Input::Saved(receipt));
        }
        state.run();
    }

    /// Reports that the disk is almost full, or has space again.
    pub fn set_disk_full(&self, is_full: bool) {
        let total_bytes = 1 << 40;
        let space = DiskSpace {
            total_bytes,
            free_bytes: if is_full { 0 } else { total_bytes },
            ..DiskSpace::default()
        };
        self.0.borrow_mut().request(Request::Report(Fact::DiskSpace(space)));
        self.wait_for(|| (self.frontend().cluster().refuses_data == is_full).then_some(()));
    }

    /// The number of times that the frontend has asked for a step.
    #[must_use]
    pub fn wake_ups(&self) -> u64 {
        self.0.borrow().server.wake_ups()
    }

    /// The most bytes that a connection buffers.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.0.borrow().server.buffered_bytes()
    }

    /// The bytes that all connections buffer together.
    #[must_use]
    pub fn total_buffered_bytes(&self) -> usize {
        self.0.borrow().server.total_buffered_bytes()
    }
}

/// The socket of a client. Dropping it closes the connection.
#[derive(Debug)]
pub struct Socket {
    server: Standalone,
    id: u64,
}

impl Socket {
    /// The server at its other end.
    #[must_use]
    pub const fn server(&self) -> &Standalone {
        &self.server
    }

    /// Sends bytes.
    pub fn send(&self, bytes: &[u8]) {
        self.server.0.borrow_mut().request(Request::Send(self.id, Bytes(bytes.to_vec())));
    }

    /// Takes the bytes that have arrived.
    #[must_use]
    pub fn receive(&self) -> Vec<u8> {
        self.server
            .0
            .borrow_mut()
            .received
            .get_mut(&self.id)
            .map(|(bytes, _)| std::mem::take(bytes))
            .unwrap_or_default()
    }

    /// Makes the socket take no bytes from the server, or all again.
    pub fn set_paused(&self, is_paused: bool) {
        self.server.0.borrow_mut().request(Request::Pause(self.id, is_paused));
    }

    /// Closes the sending half.
    pub fn close_write(&self) {
        self.server.0.borrow_mut().request(Request::Close(self.id));
    }

    /// Why the server has closed the connection, if it has.
    #[must_use]
    pub fn end(&self) -> Option<End> {
        self.server.0.borrow().received.get(&self.id)?.1
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.server.0.borrow_mut().received.remove(&self.id);
            self.set_paused(false);
            self.close_write();
        }
    }
}
