//! The thread of the application. It does its jobs in the order in which the machine has caused them.

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use quorate::cluster::{DiskSpace, Fact};
use quorate::{EntryMeta, Index, SnapshotId, Timestamp};
use tracing::{error, info, warn};

use super::log::Encoded;
use super::shared::{Input, Shared};
use super::state_directory::{OpenState, set_aside_others};
use super::{Change, Error, StateError, StateMachine};
use crate::engine::reason::panic_message;
use crate::storage::body::{self, Body};
use crate::storage::thread::SnapshotSource;
use crate::sync::{lock, wait_timeout};
use crate::{Control, OneshotSender, StopReason};

/// Jobs between two commits.
const MAX_BATCH: usize = 4096;
/// Time for which replies are collected.
const REPLY_INTERVAL: Duration = Duration::from_millis(1);
/// Time between two measurements of the disk.
const DISK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) type ReplySender<S> = oneshot::Sender<Result<<S as StateMachine>::Reply, Error>>;
pub(super) type Reply<S> = (ReplySender<S>, Result<<S as StateMachine>::Reply, Error>);

/// Looks at the state. Returns false to be called again after the next changes. An error is its last call.
pub(super) type Reader<S> = Box<dyn FnMut(Result<&S, Error>) -> bool + Send>;

pub(super) enum Job<S: StateMachine> {
    /// Closes the state, and opens the one in this directory.
    Open(Option<PathBuf>),
    /// Loads the body of a snapshot, unless the state has the entry with this index.
    Restore(SnapshotId, Index),
    Apply(EntryMeta, Option<Encoded>),
    /// Sends the reply to the command with this index, which was the last one.
    Reply(Index, ReplySender<S>),
    Read(Reader<S>),
    /// Makes the state up to the entry `last` durable, and returns it as a body, as [`OpenState::body`] does.
    Snapshot {
        last: Index,
        version: Option<u8>,
        reply: OneshotSender<Body>,
    },
}

/// The queue of the thread. The log bounds the entries in it, and the callers their requests.
pub(super) struct Jobs<S: StateMachine> {
    queue: Vec<Job<S>>,
    pub(super) is_idle: bool,
    /// The node has stopped. The thread looks at it between two jobs.
    is_closed: Arc<AtomicBool>,
}

impl<S: StateMachine> Default for Jobs<S> {
    fn default() -> Self {
        Self { queue: Vec::new(), is_idle: false, is_closed: Arc::default() }
    }
}

/// Moves jobs to the thread.
pub(super) fn push<S: StateMachine>(shared: &Shared<S>, new: &mut Vec<Job<S>>) {
    if new.is_empty() {
        return;
    }
    let mut jobs = lock(&shared.jobs.0);
    if jobs.is_closed.load(Ordering::Relaxed) {
        drop(jobs);
        return new.clear();
    }
    jobs.queue.append(new);
    // Waking a thread costs a system call.
    if std::mem::take(&mut jobs.is_idle) {
        drop(jobs);
        shared.jobs.1.notify_one();
    }
}

/// Drops the jobs, and ends the thread after its present one.
pub(super) fn close<S: StateMachine>(shared: &Shared<S>) {
    let mut jobs = lock(&shared.jobs.0);
    jobs.is_closed.store(true, Ordering::Relaxed);
    let dropped = std::mem::take(&mut jobs.queue);
    drop((jobs, dropped));
    shared.jobs.1.notify_one();
}

/// Starts the thread. The streams of the replica end after it has closed the state.
pub(super) fn start<S: StateMachine>(shared: Arc<Shared<S>>, data: PathBuf, snapshots: SnapshotSource) {
    let end = |shared: &Shared<S>| {
        close(shared);
        shared.changes.0.close();
        shared.statuses.0.close();
    };
    let for_thread = Arc::clone(&shared);
    let started = std::thread::Builder::new().name("quorate-apply".into()).spawn(move || {
        Applier::new(&for_thread, data, snapshots).run();
        end(&for_thread);
    });
    if let Err(error) = started {
        fail(&shared, format!("no thread can be started: {error}"));
        end(&shared);
    }
}

/// Stops the node.
fn fail<S: StateMachine>(shared: &Shared<S>, message: String) {
    let reason = StopReason::Application(message);
    shared.set_stop(&reason, true);
    shared.send(Input::Failure(reason));
}

struct Applier<'s, S: StateMachine> {
    shared: &'s Arc<Shared<S>>,
    data: PathBuf,
    snapshots: SnapshotSource,
    /// The directory of the state, while the node has an ID.
    directory: Option<PathBuf>,
    /// Also `None` if a snapshot has vanished while it was loaded. A later one follows then.
    open: Option<OpenState<S>>,
    /// The node has had a state before, maybe under another ID.
    has_opened: bool,
    last_reply: Option<(Index, S::Reply)>,
    replies: Vec<Reply<S>>,
    /// Readers that wait for a change.
    waiting: Vec<Reader<S>>,
    deadline: Option<Timestamp>,
    /// The entry that is being applied.
    applying: Option<Index>,
    /// The time of the last measurement of the disk, and the writes that it had rejected until then.
    measured: Option<(Instant, u64)>,
}

impl<'s, S: StateMachine> Applier<'s, S> {
    fn new(shared: &'s Arc<Shared<S>>, data: PathBuf, snapshots: SnapshotSource) -> Self {
        let (waiting, directory, open, last_reply) = (Vec::new(), None, None, None);
        Self {
            shared,
            data,
            snapshots,
            directory,
            open,
            has_opened: false,
            last_reply,
            waiting,
            replies: Vec::new(),
            deadline: None,
            applying: None,
            measured: None,
        }
    }

    fn run(mut self) {
        let (mut batch, is_closed) = (Vec::new(), Arc::clone(&lock(&self.shared.jobs.0).is_closed));
        while self.receive(&mut batch) {
            // The jobs outlive a failure, so that their callers learn its reason.
            let mut jobs = batch.drain(..);
            while jobs.len() > 0 && !is_closed.load(Ordering::Relaxed) {
                let some = jobs.by_ref().take(MAX_BATCH).take_while(|_| !is_closed.load(Ordering::Relaxed));
                let executed = catch_unwind(AssertUnwindSafe(|| self.execute_all(some)));
                self.send_replies();
                match executed {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => return fail(self.shared, error.to_string()),
                    Err(panic) => {
                        let at = self
                            .applying
                            .map(|index| format!(" in entry {}", index.get()))
                            .unwrap_or_default();
                        let message = panic_message(&*panic);
                        return fail(
                            self.shared,
                            format!("its application panicked{at}: {message}; correct it, and restart"),
                        );
                    }
                }
            }
            self.measure_disk();
        }
    }

    /// Waits for jobs, or until the disk is due. Returns false when the node has stopped.
    fn receive(&self, batch: &mut Vec<Job<S>>) -> bool {
        let mut jobs = lock(&self.shared.jobs.0);
        if jobs.queue.is_empty() && !jobs.is_closed.load(Ordering::Relaxed) {
            jobs.is_idle = true;
            jobs = wait_timeout(&self.shared.jobs.1, jobs, DISK_INTERVAL);
            jobs.is_idle = false;
        }
        std::mem::swap(&mut jobs.queue, batch);
        !jobs.is_closed.load(Ordering::Relaxed)
    }

    fn execute_all(&mut self, jobs: impl Iterator<Item = Job<S>>) -> Result<(), StateError> {
        let is_observed = self.shared.changes.0.receiver_count() > 0;
        let mut replied_at = Instant::now();
        for job in jobs {
            self.execute(job, is_observed)?;
            if !self.replies.is_empty() && replied_at.elapsed() >= REPLY_INTERVAL {
                self.send_replies();
                replied_at = Instant::now();
            }
        }
        self.send_replies();
        let Some(open) = &mut self.open else { return Ok(()) };
        let (applied, state) = (open.applied.get(), open.commit()?);
        if self.shared.applied.swap(applied, Ordering::Relaxed) != applied {
            self.waiting.retain_mut(|read| !read(Ok(state)));
        }
        let deadline = state.deadline();
        if std::mem::replace(&mut self.deadline, deadline) != deadline {
            self.shared.send(Input::Deadline(deadline));
        }
        Ok(())
    }

    /// The driver passes the replies on. Its runtime then wakes once, and the next commands share a sync.
    fn send_replies(&mut self) {
        if !self.replies.is_empty() {
            self.shared.send(Input::Replies(std::mem::take(&mut self.replies)));
        }
    }

    fn execute(&mut self, job: Job<S>, is_observed: bool) -> Result<(), StateError> {
        match (job, &mut self.open) {
            (Job::Open(directory), _) => {
                (self.open, self.deadline, self.last_reply) = (None, None, None);
                directory.as_deref().map_or(Ok(()), set_aside_others)?;
                self.open = directory.as_deref().map(OpenState::open).transpose()?;
                // A state that is only closed skips nothing: the node may end instead of getting a new ID.
                if directory.is_some() && std::mem::replace(&mut self.has_opened, true) {
                    self.shared.changes.send(Change::Skipped);
                }
                self.directory = directory;
            }
            (Job::Restore(_, last), Some(open)) if last <= open.applied => {}
            (Job::Restore(snapshot, _), _) => self.restore(snapshot)?,
            (Job::Apply(entry, command), Some(open)) => {
                self.applying = Some(entry.index);
                let applied = open.apply(entry, command.as_ref())?;
                self.applying = None;
                let Some((command, reply)) = applied else { return Ok(()) };
                if is_observed {
                    self.shared.changes.send(Change::Applied { entry, command, reply: reply.clone() });
                }
                self.last_reply = Some((entry.index, reply));
            }
            (Job::Reply(index, sender), _) => {
                let reply = self.last_reply.take_if(|(of, _)| *of == index).map(|(_, reply)| reply);
                self.replies.push((sender, reply.ok_or_else(Error::reply_lost)));
            }
            (Job::Read(read), Some(open)) => {
                // The reader outlives a failure of the commit, so that its caller learns the reason.
                self.waiting.push(read);
                let state = open.commit()?;
                self.waiting.pop_if(|read| read(Ok(state)));
            }
            (Job::Read(mut read), None) => {
                read(Err(Error::new(
                    super::ErrorKind::Unavailable,
                    "this node has no state yet: wait until it is ready",
                )));
            }
            (Job::Snapshot { last, version, reply }, Some(open)) => {
                // Rule replica.snapshot.sync: The state is durable before a snapshot replaces its log.
                open.sync()?;
                // After a restart the state may be ahead of the head, with commands of any version. Its
                // receiver skips those entries too.
                let version = version.map(|version| if open.applied > last { S::VERSION } else { version });
                let _ = Self::report(self.shared, open.body(version)).map(|body| reply.send(body));
            }
            (Job::Apply(..) | Job::Snapshot { .. }, None) => {}
        }
        Ok(())
    }

    fn restore(&mut self, snapshot: SnapshotId) -> Result<(), StateError> {
        let (Some(directory), has_vanished) = (&self.directory, Cell::new(false)) else { return Ok(()) };
        self.open = None;
        let read = |offset, len| {
            let bytes = self.snapshots.read(snapshot, offset, len);
            has_vanished.set(bytes.is_none());
            bytes.ok_or_else(|| io::Error::other("the snapshot has vanished"))
        };
        match body::open(snapshot, read)
            .map_err(StateError::from)
            .and_then(|body| OpenState::restore(directory, body))
        {
            Ok(Some(open)) => {
                info!(bytes = snapshot.size_bytes, "restored the state from a snapshot");
                self.open = Some(open);
                self.shared.changes.send(Change::Skipped);
            }
            // Rule replica.state.lost: A node whose state lacks entries that its log has dropped has lost
            // data.
            Ok(None) => {
                warn!(
                    code = "Q401",
                    "this node has lost data: {} is missing or an old copy",
                    directory.display()
                );
                self.shared.send(Input::Control(Control::Report(Fact::Damage)));
            }
            Err(_) if has_vanished.get() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Makes a body note whether it has failed. The node then keeps its log, and tries again.
    fn report(shared: &Arc<Shared<S>>, body: Result<Body, StateError>) -> Option<Body> {
        let shared = Arc::clone(shared);
        let note = move |error: Option<String>| {
            let error = error.map(|error| format!("no snapshot can replace the log, because {error}"));
            let before = std::mem::replace(&mut lock(&shared.figures).snapshot_error, error.clone());
            error
                .filter(|error| before.as_ref() != Some(error))
                .inspect(|error| error!(code = "Q207", "{error}"));
        };
        let body = body.map_err(|error| note(Some(error.to_string()))).ok()?;
        Some(Box::new(move |to| {
            let mut to = Watched { to, has_failed: false };
            let written = body(&mut to);
            if !to.has_failed {
                note(written.as_ref().err().map(ToString::to_string));
            }
            written
        }))
    }

    /// Tells the cluster about the free space, so that it shortens the log in time, and moves the leadership.
    fn measure_disk(&mut self) {
        let Some((_, local)) = self.shared.driver.get() else { return };
        if self.measured.is_some_and(|(at, _)| at.elapsed() < DISK_INTERVAL) {
            return;
        }
        let rejected = local.metrics.storage_full.read();
        let rejected_before =
            self.measured.replace((Instant::now(), rejected)).map_or(0, |(_, before)| before);
        let Ok(disk) = quorate_disk::DiskSpace::of(&self.data) else { return };
        let space = DiskSpace {
            total_bytes: disk.total_bytes,
            free_bytes: disk.free_bytes,
            snapshot_bytes: disk.snapshot_bytes,
            old_log_bytes: disk.old_log_bytes,
            state_bytes: disk.snapshot_bytes,
            largest_state_bytes: disk.snapshot_bytes,
            has_rejected_write: rejected > rejected_before,
        };
        lock(&self.shared.figures).disk = Some(space);
        self.shared.send(Input::Control(Control::Report(Fact::DiskSpace(space))));
    }
}

/// Tells the errors of a destination from those of the application.
struct Watched<'w> {
    to: &'w mut dyn io::Write,
    has_failed: bool,
}

impl io::Write for Watched<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.to.write(bytes).inspect_err(|error| self.has_failed |= error.kind() != ErrorKind::Interrupted)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
