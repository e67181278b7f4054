//! What the handles, the bridge and the applier of a replica share.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::task::Wake;
use std::time::Duration;

use async_broadcast::{InactiveReceiver, Sender};
use futures_channel::oneshot;
use futures_util::future::{self, BoxFuture};
use quorate::cluster::{DiskSpace, DiskState};
use quorate::{Instant, Position, Timestamp, raft};

use super::applier::{Jobs, Reader, ReplySender};
use super::log::{Encoded, Log};
use super::{Change, Error, ErrorKind, StateMachine, Status};
use crate::storage::body::Body;
use crate::sync::lock;
use crate::{Control, Histogram, Host, LocalNode, StopReason};

/// Changes that wait for the slowest receiver.
const MAX_CHANGES: usize = 4096;

/// The outcome of closing the session of a lock.
pub(super) type Release = future::Shared<oneshot::Receiver<Result<(), Error>>>;

pub(super) struct Shared<S: StateMachine> {
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "backups have it"))]
    pub(super) name: String,
    /// Time for which a request waits for a leader, and then again for its outcome.
    pub(super) timeout: Duration,
    /// Set when the driver starts.
    pub(super) driver: OnceLock<(Host, Arc<LocalNode>)>,
    #[cfg(feature = "tls")]
    pub(super) tls: OnceLock<Arc<crate::tls::Tls>>,
    inbox: Mutex<Inbox<S>>,
    /// Why the machine has ended, and whether that is for good.
    pub(super) stop: Mutex<(StopReason, bool)>,
    pub(super) jobs: (Mutex<Jobs<S>>, Condvar),
    pub(super) status: Mutex<Status>,
    pub(super) statuses: Channel<Status>,
    pub(super) changes: Channel<Change<S::Command, S::Reply>>,
    pub(super) figures: Mutex<Figures>,
    /// The last entry that the application has applied.
    pub(super) applied: AtomicU64,
    pub(super) commits: Histogram,
    /// The releases of dropped guards, from the oldest one that may be in progress.
    pub(super) releases: Mutex<VecDeque<Release>>,
}

/// What the bridge handles in its next step.
pub(super) struct Inbox<S: StateMachine> {
    pub(super) inputs: Vec<Input<S>>,
    is_closed: bool,
}

pub(super) enum Input<S: StateMachine> {
    Request(Request<S>),
    Control(Control<Log>),
    /// Reads the state as this node has it.
    LocalRead(Reader<S>),
    /// Copies the state with its head.
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "backups need it"))]
    Freeze(oneshot::Sender<(Position, Vec<u8>, Body)>),
    Timer(Instant, oneshot::Sender<()>),
    /// Runs on the thread of the machine.
    Task(BoxFuture<'static, ()>),
    /// The application has a new deadline.
    Deadline(Option<Timestamp>),
    /// The application has failed.
    Replies(Vec<super::applier::Reply<S>>),
    Failure(StopReason),
}

/// A request that needs a majority.
pub(super) enum Request<S: StateMachine> {
    Command(Encoded, ReplySender<S>),
    Read(Reader<S>),
}

/// The latest observations, for metrics and for the causes of errors.
#[derive(Clone, Debug, Default)]
pub(super) struct Figures {
    pub(super) raft: Option<raft::Status>,
    /// The last entry that was passed to the application.
    pub(super) delivered: quorate::Index,
    pub(super) leader_changes: u64,
    pub(super) disk: Option<DiskSpace>,
    pub(super) disk_state: DiskState,
    /// Why the last snapshot was not written.
    pub(super) snapshot_error: Option<String>,
}

/// A channel that drops its oldest item when it is full, and stays open without receivers.
pub(super) struct Channel<T>(
    pub(super) Sender<T>,
    #[expect(dead_code, reason = "keeps it open")] InactiveReceiver<T>,
);

impl<T: Clone> Channel<T> {
    fn new(capacity: usize) -> Self {
        let (mut sender, receiver) = async_broadcast::broadcast(capacity);
        sender.set_overflow(true);
        Self(sender, receiver.deactivate())
    }

    pub(super) fn send(&self, item: T) {
        // Fails without receivers.
        let _ = self.0.try_broadcast(item);
    }
}

impl<S: StateMachine> Shared<S> {
    pub(super) fn new(name: String, timeout: Duration) -> Self {
        Self {
            name,
            timeout,
            driver: OnceLock::new(),
            #[cfg(feature = "tls")]
            tls: OnceLock::new(),
            inbox: Mutex::new(Inbox { inputs: Vec::new(), is_closed: false }),
            stop: Mutex::new((StopReason::Killed, false)),
            jobs: Default::default(),
            status: Mutex::default(),
            statuses: Channel::new(1),
            changes: Channel::new(MAX_CHANGES),
            figures: Mutex::default(),
            applied: AtomicU64::new(0),
            commits: Histogram::default(),
            releases: Mutex::default(),
        }
    }

    /// Passes an input to the bridge. Returns false if the node has stopped.
    pub(super) fn send(&self, input: Input<S>) -> bool {
        let mut inbox = lock(&self.inbox);
        if inbox.is_closed {
            return false;
        }
        inbox.inputs.push(input);
        let is_first = inbox.inputs.len() == 1;
        drop(inbox);
        if is_first {
            self.wake_driver();
        }
        true
    }

    /// Exchanges an empty list for the inputs so far.
    pub(super) fn take_inputs(&self, inputs: &mut Vec<Input<S>>) {
        std::mem::swap(&mut lock(&self.inbox).inputs, inputs);
    }

    /// Refuses further inputs, and returns those that are left.
    pub(super) fn close_inbox(&self) -> Vec<Input<S>> {
        std::mem::replace(&mut *lock(&self.inbox), Inbox { inputs: Vec::new(), is_closed: true }).inputs
    }

    fn wake_driver(&self) {
        self.driver.get().into_iter().for_each(|(host, _)| (host.wake)());
    }

    /// The time on the clock of the machine.
    pub(super) fn now(&self) -> Instant {
        self.driver.get().map(|(host, _)| (host.now)()).unwrap_or_default()
    }

    /// Notes why the machine has ended. The first reason that is for good stays.
    pub(super) fn set_stop(&self, reason: &StopReason, is_final: bool) {
        let mut stop = lock(&self.stop);
        if !stop.1 {
            *stop = (reason.clone(), is_final);
        }
    }

    /// The error for a request that has ended with the machine.
    pub(super) fn stopped(&self) -> Error {
        lock(&self.stop).0.clone().into()
    }

    /// What is wrong with this node or its cluster, if anything is known.
    pub(super) fn problem(&self) -> Option<String> {
        let Figures { disk_state, snapshot_error, .. } = lock(&self.figures).clone();
        let full =
            (disk_state == DiskState::Full).then(|| "the disk of this node is full: make space".to_owned());
        full.or(snapshot_error).or_else(|| lock(&self.status).problems.first().map(ToString::to_string))
    }

    /// The addresses to which this node cannot connect, each with the cause.
    pub(super) fn connection_errors(&self) -> Vec<(String, String)> {
        self.driver.get().map(|(_, local)| local.dial_errors()).unwrap_or_default()
    }

    /// The error for a request that has timed out, with its likely causes.
    pub(super) fn unavailable(&self) -> Error {
        let problem = self.problem();
        let problem =
            problem.as_deref().unwrap_or("no majority of the voters has answered: check that they run");
        let connections = self.connection_errors().into_iter();
        let connections: String = connections.map(|(peer, error)| format!("; {peer}: {error}")).collect();
        Error::new(
            ErrorKind::Unavailable,
            format!("timed out after {:?}; {problem}{connections}", self.timeout),
        )
    }
}

/// Wakes the tasks of the bridge.
impl<S: StateMachine> Wake for Shared<S> {
    fn wake(self: Arc<Self>) {
        self.wake_driver();
    }
}

impl<S: StateMachine> Request<S> {
    pub(super) fn is_abandoned(&self) -> bool {
        matches!(self, Self::Command(_, reply) if reply.is_canceled())
    }

    pub(super) fn fail(self, error: Error) {
        match self {
            // The caller may have given up.
            Self::Command(_, reply) => _ = reply.send(Err(error)),
            Self::Read(mut read) => _ = read(Err(error)),
        }
    }
}
