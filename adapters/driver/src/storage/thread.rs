//! The storage thread and its queue. The thread writes everything that is queued, then syncs once. Writes
//! that arrive during a sync share the next one.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use std::time::Duration;

use quorate::cluster::{Identity, IdentityFile};
use quorate::codec::BufferFull;
use quorate::{FrozenSnapshot, GroupId, Receipt, SnapshotId};
use tracing::{info, warn};

use super::body::{self, Body};
use super::{Contents, Storage, StorageError};
use crate::channel::oneshot::{OneshotSender, oneshot};
use crate::engine::reason::{StartError, StopReason};
use crate::engine::snapshots::{FinishedTask, SnapshotOperation, SnapshotTask, TaskResult};
use crate::engine::write_batch::WriteBatch;
use crate::monitoring::metrics::Metrics;
use crate::storage::compression::compress;
use crate::sync::thread::{Builder, JoinHandle};
use crate::sync::{Arc, Condvar, Mutex, MutexGuard, lock, wait, wait_timeout};

/// Capacity for results that wait for the machine. Storage blocks while it is used up.
pub const MAX_COMPLETIONS: usize = 128;
/// Time after which writes to full storage are repeated.
const FULL_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Intervals after which a snapshot is written again that did not fit. Encoding one takes time.
const SNAPSHOT_RETRY_INTERVALS: usize = 30;

/// A result of the storage thread.
#[derive(Debug)]
pub enum Completion {
    /// A sync made writes durable. Holds a receipt for each group that had writes.
    Saved(Vec<Receipt>),
    /// These groups should write a checkpoint, so that the log can be truncated.
    CheckpointDue(Vec<GroupId>),
    /// A snapshot task is finished.
    Finished(FinishedTask),
    /// The contents after [`StorageQueue::reload`]. No result of earlier work follows.
    Loaded(Box<Contents>),
    /// A snapshot is damaged. Storage goes on.
    Damaged(StorageError),
    /// Storage failed and is not used again.
    Failed(StorageError),
}

/// The queue from a machine to its storage thread. Dropping it discards queued work and closes storage.
pub struct StorageQueue(Arc<Channel>);

/// The state that the machine and the storage thread share.
#[derive(Default)]
struct Channel {
    queue: Mutex<QueueState>,
    changed: Condvar,
}

/// Bounded by the engine, which checks [`StorageQueue::queued_bytes`] and limits its tasks in progress.
#[derive(Default)]
struct QueueState {
    writes: WriteBatch,
    /// Bytes of earlier writes that wait for space.
    waiting_bytes: usize,
    tasks: VecDeque<Task>,
    closing: Option<Closing>,
    /// Waking the storage thread costs a system call, so the queue does it only if this is set.
    has_waiter: bool,
    /// A thread encodes or writes a snapshot.
    is_writing_snapshot: bool,
    /// The machine that has requested this snapshot does not exist any more.
    is_reloading: bool,
}

/// Work other than records.
enum Task {
    Snapshot(SnapshotTask),
    /// Reads bytes of a snapshot by offset and length, for a [`SnapshotSource`].
    Read(SnapshotId, u64, usize, OneshotSender<Vec<u8>>),
    StoreIdentity(Identity),
    Reload(Option<IdentityFile>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closing {
    /// Finishes all queued work first.
    AfterQueued,
    /// Discards queued work, as in a crash.
    Immediately,
}

impl StorageQueue {
    /// Adds writes and tasks to the queue. Both arguments are empty afterwards.
    pub fn submit(&self, writes: &mut WriteBatch, tasks: &mut Vec<SnapshotTask>) {
        if writes.is_empty() && tasks.is_empty() {
            return;
        }
        let mut queue = lock(&self.0.queue);
        queue.writes.extend_from(writes);
        queue.tasks.extend(tasks.drain(..).map(Task::Snapshot));
        self.0.wake(queue);
    }

    /// Replaces the file of identity, instead of any earlier content that still waits.
    pub(crate) fn store_identity(&self, identity: Identity) {
        let mut queue = lock(&self.0.queue);
        queue.tasks.retain(|task| !matches!(task, Task::StoreIdentity(_)));
        queue.tasks.push_back(Task::StoreIdentity(identity));
        self.0.wake(queue);
    }

    /// Discards the work of a machine that has stopped, resets the storage if there is a new `file`, and
    /// loads it. Nothing else may be submitted before the result.
    pub fn reload(&self, file: Option<IdentityFile>) {
        let mut queue = lock(&self.0.queue);
        (queue.writes, queue.tasks) = (WriteBatch::default(), [Task::Reload(file)].into());
        queue.is_reloading = true;
        self.0.wake(queue);
    }

    /// Bytes of queued writes.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        let queue = lock(&self.0.queue);
        queue.writes.size_bytes() + queue.waiting_bytes
    }

    /// Returns `true` while storage has work.
    pub(crate) fn is_busy(&self) -> bool {
        let queue = lock(&self.0.queue);
        !queue.has_waiter || queue.is_writing_snapshot
    }

    pub(crate) fn snapshot_source(&self) -> SnapshotSource {
        SnapshotSource(Arc::clone(&self.0))
    }

    /// Closes storage after all queued work is finished.
    pub fn close(self) {
        self.close_with(Closing::AfterQueued);
    }

    fn close_with(&self, closing: Closing) {
        let mut queue = lock(&self.0.queue);
        // Rule storage.close.kept: A queue that is dropped after it was closed still finishes its work.
        queue.closing.get_or_insert(closing);
        queue.tasks.retain(|task| !matches!(task, Task::Read(..)));
        // Rule storage.close.wake: Closing the queue wakes the storage thread.
        self.0.wake(queue);
    }
}

/// Lets another thread than that of the machine read snapshots.
pub struct SnapshotSource(Arc<Channel>);

impl SnapshotSource {
    /// Waits for bytes of a snapshot. Returns `None` if it is deleted or damaged, or storage is closed.
    pub(crate) fn read(&self, of: SnapshotId, offset: u64, len: usize) -> Option<Vec<u8>> {
        let ((reply, bytes), mut queue) = (oneshot(), lock(&self.0.queue));
        if queue.closing.is_some() {
            return None;
        }
        queue.tasks.push_back(Task::Read(of, offset, len, reply));
        self.0.wake(queue);
        bytes.wait()
    }
}

impl Drop for StorageQueue {
    fn drop(&mut self) {
        // Rule storage.drop: Dropping the queue closes storage without waiting for queued work.
        self.close_with(Closing::Immediately);
    }
}

impl Channel {
    fn wake(&self, mut queue: MutexGuard<'_, QueueState>) {
        let has_waiter = std::mem::take(&mut queue.has_waiter);
        drop(queue);
        // Rule storage.wake: New work wakes the storage thread.
        if has_waiter {
            self.changed.notify_one();
        }
    }

    /// Waits for work. Moves all writes to `writes` and returns up to one task. Returns `None` when storage
    /// must close.
    ///
    /// If `writes` still has some that did not fit, they are due again after a while. Storage closes without
    /// them.
    fn recv(&self, writes: &mut WriteBatch) -> Option<Option<Task>> {
        let mut queue = lock(&self.queue);
        queue.waiting_bytes = writes.size_bytes();
        let mut is_retry_due = false;
        // Bounded by the machine, which submits work or drops its queue.
        loop {
            let has_work = !queue.writes.is_empty() || !queue.tasks.is_empty();
            match queue.closing {
                Some(Closing::Immediately) => return None,
                // Rule storage.close.drain: Storage closes after the queued work is finished.
                Some(Closing::AfterQueued) if !has_work => return None,
                Some(Closing::AfterQueued) | None if has_work || is_retry_due => {
                    writes.extend_from(&mut queue.writes);
                    return Some(queue.tasks.pop_front());
                }
                Some(Closing::AfterQueued) | None => {
                    // Rule storage.waiting: The storage thread marks that it waits. New work wakes it then.
                    queue.has_waiter = true;
                    if writes.is_empty() {
                        queue = wait(&self.changed, queue);
                    } else {
                        queue = wait_timeout(&self.changed, queue, FULL_RETRY_INTERVAL);
                        is_retry_due = true;
                    }
                }
            }
        }
    }
}

impl Channel {
    /// Waits until a snapshot that did not fit may be tried again, or storage closes.
    fn pause(&self) {
        for _ in 0..SNAPSHOT_RETRY_INTERVALS {
            if self.is_snapshot_obsolete() {
                return;
            }
            std::thread::sleep(FULL_RETRY_INTERVAL);
        }
    }

    fn is_snapshot_obsolete(&self) -> bool {
        let queue = lock(&self.queue);
        queue.closing.is_some() || queue.is_reloading
    }
}

impl fmt::Debug for StorageQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StorageQueue({} bytes)", self.queued_bytes())
    }
}

/// Starts the storage thread.
///
/// The thread opens storage, restores the machine and passes it to `restored`, because reading a long log
/// takes time. Then it works off the queue, and passes each result to `deliver`, which blocks while
/// [`MAX_COMPLETIONS`] wait, and drops the result if the machine has ended. The thread drops `deliver` after
/// the last result, and `closed` after storage is closed, even if it panics.
///
/// # Errors
/// The operating system cannot start a thread.
pub fn start<M: Send + 'static>(
    name: String,
    metrics: Arc<Metrics>,
    deliver: impl Fn(Completion) + Clone + Send + 'static,
    open: impl FnOnce() -> Result<Box<dyn Storage>, StorageError> + Send + 'static,
    restore: impl FnOnce(&mut dyn Storage) -> Result<M, StartError> + Send + 'static,
    restored: impl FnOnce(Result<M, StartError>) + Send + 'static,
    closed: impl Send + 'static,
) -> Result<(StorageQueue, JoinHandle<()>), StartError> {
    let channel = Arc::<Channel>::default();
    let queue = StorageQueue(Arc::clone(&channel));
    let body = move || {
        // Rule storage.closed: The storage thread reports its end last.
        let _closed = closed;
        let begin = || {
            let mut storage = open().map_err(StartError::Storage)?;
            let machine = restore(&mut *storage)?;
            Ok((storage, machine))
        };
        match begin() {
            Ok((mut storage, machine)) => {
                // If the start was cancelled, the queue is dropped, and the worker ends at once.
                restored(Ok(machine));
                let writers = Vec::new();
                Worker { storage: &mut *storage, deliver, metrics: &metrics, writers, is_full: false }
                    .run(&channel);
            }
            Err(error) => restored(Err(error)),
        }
    };
    let thread = Builder::new().name(name).spawn(body).map_err(StartError::Thread)?;
    Ok((queue, thread))
}

struct Worker<'w, D> {
    storage: &'w mut dyn Storage,
    deliver: D,
    metrics: &'w Metrics,
    /// Threads that write snapshots.
    writers: Vec<JoinHandle<()>>,
    /// Some writes wait for space.
    is_full: bool,
}

impl<D: Fn(Completion) + Clone + Send + 'static> Worker<'_, D> {
    fn run(mut self, channel: &Arc<Channel>) {
        let mut write_batch = WriteBatch::default();
        while let Some(task) = channel.recv(&mut write_batch) {
            if let Err(error) = self.process(&mut write_batch, task, channel) {
                // Rule storage.failure: A storage failure is reported.
                (self.deliver)(Completion::Failed(error));
                // Rule storage.failure.last: Storage that failed is not used again.
                break;
            }
        }
        for writer in self.writers {
            // Rule storage.snapshot: Storage closes only after snapshots in progress are written.
            // The thread has reported its own failure.
            let _ = writer.join();
        }
    }

    fn process(
        &mut self,
        writes: &mut WriteBatch,
        task: Option<Task>,
        channel: &Arc<Channel>,
    ) -> Result<(), StorageError> {
        let receipts = writes.commit(self.storage, self.metrics)?;
        self.report_space(!writes.is_empty());
        if !receipts.is_empty() {
            (self.deliver)(Completion::Saved(receipts));
            let candidates = self.storage.checkpoint_candidates();
            if !candidates.is_empty() {
                (self.deliver)(Completion::CheckpointDue(candidates));
            }
        }
        match task {
            None => Ok(()),
            Some(Task::Snapshot(task)) => {
                self.execute(task, channel).or_else(|error| self.report_damage(error))
            }
            Some(Task::Read(of, offset, len, reply)) => match self.storage.read_snapshot(of, offset, len) {
                Ok(bytes) => {
                    // The reader waits.
                    let _ = bytes.map(|bytes| reply.send(bytes));
                    Ok(())
                }
                Err(error) => self.report_damage(error),
            },
            Some(Task::StoreIdentity(identity)) => {
                // The log has a copy, and the next start writes the file again.
                if let Err(error) = self.storage.store_identity(&IdentityFile::Member(identity)) {
                    info!("{error}");
                }
                Ok(())
            }
            Some(Task::Reload(file)) => {
                self.writers.drain(..).for_each(|writer| _ = writer.join());
                // A writer may have queued its snapshot meanwhile.
                let mut queue = lock(&channel.queue);
                (queue.tasks, queue.is_reloading) = (VecDeque::new(), false);
                drop(queue);
                *writes = WriteBatch::default();
                file.iter().try_for_each(|file| self.storage.reset(file))?;
                self.storage.load().map(|contents| (self.deliver)(Completion::Loaded(Box::new(contents))))
            }
        }
    }

    /// Storage goes on after damage, and after no other error.
    fn report_damage(&self, error: StorageError) -> Result<(), StorageError> {
        if !error.is_damaged() {
            return Err(error);
        }
        (self.deliver)(Completion::Damaged(error));
        Ok(())
    }

    fn execute(&mut self, task: SnapshotTask, channel: &Arc<Channel>) -> Result<(), StorageError> {
        let SnapshotTask { operation, bytes, frozen, written_as, body } = task;
        if let Some(frozen) = frozen {
            return self.encode(operation, frozen, Arc::clone(channel));
        }
        match operation {
            SnapshotOperation::Write { group, at } => {
                let of = written_as.unwrap_or_else(|| SnapshotId::of(at, &bytes)).in_group(group);
                self.write_snapshot(of, operation, (bytes, body), Arc::clone(channel))?;
            }
            SnapshotOperation::Read { of, offset, len, .. } => self.read(operation, of, offset, len)?,
            SnapshotOperation::Load { of } => self.load(operation, of)?,
        }
        Ok(())
    }

    /// Logs when storage becomes full, and when it has space again.
    fn report_space(&mut self, is_full: bool) {
        if is_full && !self.is_full {
            warn!(
                code = "Q204",
                "the disk is full: this node stores nothing more, and continues when there is space"
            );
        } else if self.is_full && !is_full {
            info!("the disk has space again");
        }
        self.is_full = is_full;
    }

    /// Encodes a state on a thread of its own, and queues the bytes as a task.
    fn encode(
        &mut self,
        operation: SnapshotOperation,
        frozen: FrozenSnapshot,
        channel: Arc<Channel>,
    ) -> Result<(), StorageError> {
        let deliver = self.deliver.clone();
        self.spawn_writer(Arc::clone(&channel), move || {
            match catch_unwind(AssertUnwindSafe(move || compress(&*frozen))) {
                Ok(Ok(bytes)) => {
                    let written_as = operation.written_position().map(|at| SnapshotId::of(at, &bytes));
                    let mut queue = lock(&channel.queue);
                    queue.tasks.push_back(Task::Snapshot(SnapshotTask {
                        written_as,
                        ..SnapshotTask::new(operation, bytes)
                    }));
                    channel.wake(queue);
                }
                Ok(Err(BufferFull)) => {
                    deliver(Completion::Failed(StorageError::new("cannot encode a snapshot")))
                }
                Err(panic) => deliver(snapshot_panicked(&*panic)),
            }
        })
    }

    /// Starts the only thread that encodes or writes a snapshot. An earlier one has delivered its result.
    fn spawn_writer(
        &mut self,
        channel: Arc<Channel>,
        body: impl FnOnce() + Send + 'static,
    ) -> Result<(), StorageError> {
        for earlier in self.writers.drain(..) {
            let _ = earlier.join();
        }
        lock(&channel.queue).is_writing_snapshot = true;
        let writer = Builder::new().name("quorate-snapshot".into()).spawn(move || {
            body();
            lock(&channel.queue).is_writing_snapshot = false;
        });
        self.writers.push(writer.map_err(StorageError::new)?);
        Ok(())
    }

    /// Writes a snapshot on a thread of its own.
    ///
    /// [`SnapshotTasks`](crate::SnapshotTasks) allows one write at a time, so an earlier writer has delivered
    /// its result and is about to end.
    fn write_snapshot(
        &mut self,
        of: SnapshotId,
        operation: SnapshotOperation,
        (bytes, body): (Vec<u8>, Option<Body>),
        channel: Arc<Channel>,
    ) -> Result<(), StorageError> {
        let writer = match self.storage.begin_snapshot(of.group, of.last_included, of.size_bytes) {
            Err(error) if !error.is_full() => return Err(error),
            writer => writer,
        };
        let deliver = self.deliver.clone();
        self.spawn_writer(Arc::clone(&channel), move || {
            let write = || match (writer?, body) {
                (mut writer, None) => writer.write(&bytes).and_then(|()| writer.finish(of)).map(|()| Some(of)),
                (writer, Some(body)) => {
                    let empty = SnapshotId::new(of.last_included, 0).in_group(of.group);
                    body::write(writer, empty, &bytes, body, &|| channel.is_snapshot_obsolete())
                }
            };
            // The machine requests a snapshot of its state at that time.
            let abandon = || {
                channel.pause();
                Completion::Finished(FinishedTask { operation, result: TaskResult::Missing })
            };
            deliver(match catch_unwind(AssertUnwindSafe(write)) {
                Ok(Ok(Some(of))) => Completion::Finished(FinishedTask { operation, result: TaskResult::Written(of) }),
                Ok(Ok(None)) => abandon(),
                Ok(Err(error)) if error.is_full() => {
                    warn!(code = "Q204", group = %of.group, bytes = of.size_bytes, "cannot write a snapshot; trying again: {error}");
                    abandon()
                }
                Ok(Err(error)) => Completion::Failed(error),
                Err(panic) => snapshot_panicked(&*panic),
            });
        })
    }

    fn load(&mut self, operation: SnapshotOperation, of: SnapshotId) -> Result<(), StorageError> {
        let head = body::read_head(of, |offset, len| self.storage.read_snapshot(of, offset, len))?;
        let result = head.map_or(TaskResult::Missing, TaskResult::Bytes);
        (self.deliver)(Completion::Finished(FinishedTask { operation, result }));
        Ok(())
    }

    fn read(
        &mut self,
        operation: SnapshotOperation,
        of: SnapshotId,
        offset: u64,
        len: usize,
    ) -> Result<(), StorageError> {
        let bytes = self.storage.read_snapshot(of, offset, len)?;
        let result = bytes.map_or(TaskResult::Missing, TaskResult::Bytes);
        (self.deliver)(Completion::Finished(FinishedTask { operation, result }));
        Ok(())
    }
}

/// Without a result, the group would never request another snapshot, and its log would fill up.
fn snapshot_panicked(panic: &(dyn Any + Send)) -> Completion {
    let reason = StopReason::of_panic(panic);
    Completion::Failed(StorageError::new(format!("cannot write a snapshot: {reason}")))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::engine::write_batch::tests::batch;

    fn load(size: u64) -> SnapshotTask {
        let operation = SnapshotOperation::Load { of: SnapshotId::new(quorate::Position::ORIGIN, size) };
        SnapshotTask::new(operation, Vec::new())
    }

    /// Receives work. Returns the size of the snapshot to load.
    fn recv(channel: &Channel, writes: &mut WriteBatch) -> Option<Option<u64>> {
        let size = |task| match task {
            Task::Snapshot(SnapshotTask { operation: SnapshotOperation::Load { of }, .. }) => of.size_bytes,
            _ => panic!("another task"),
        };
        channel.recv(writes).map(|task| task.map(size))
    }

    #[test]
    fn queued_writes_are_batched_but_tasks_are_not() {
        let channel = Arc::<Channel>::default();
        let queue = StorageQueue(Arc::clone(&channel));
        queue.submit(&mut batch(&[b"a"]), &mut vec![load(1)]);
        queue.submit(&mut batch(&[b"b", b"c"]), &mut vec![load(2)]);
        assert_eq!(queue.queued_bytes(), 3);
        let mut writes = WriteBatch::default();
        assert_eq!((recv(&channel, &mut writes), writes.size_bytes()), (Some(Some(1)), 3));
        queue.close();
        assert_eq!(
            (recv(&channel, &mut writes), writes.size_bytes()),
            (Some(Some(2)), 3),
            "the queued task is finished first"
        );
        assert_eq!(recv(&channel, &mut writes), None);
    }

    #[test]
    fn writes_that_did_not_fit_are_due_again_and_count_as_queued() {
        let channel = Arc::<Channel>::default();
        let queue = StorageQueue(Arc::clone(&channel));
        let mut writes = batch(&[b"abc"]);
        assert_eq!((recv(&channel, &mut writes), queue.queued_bytes()), (Some(None), 3));
        queue.submit(&mut batch(&[b"de"]), &mut Vec::new());
        assert_eq!(queue.queued_bytes(), 5);
        assert_eq!((recv(&channel, &mut writes), writes.size_bytes()), (Some(None), 5));
        queue.close();
        assert_eq!(recv(&channel, &mut writes), None, "the disk may stay full forever");
    }

    #[test]
    fn dropped_queue_discards_pending_work() {
        let channel = Arc::<Channel>::default();
        let queue = StorageQueue(Arc::clone(&channel));
        queue.submit(&mut batch(&[b"a"]), &mut vec![load(1)]);
        drop(queue);
        let mut writes = WriteBatch::default();
        assert_eq!((recv(&channel, &mut writes), writes.size_bytes()), (None, 0));
    }
}
