//! The snapshots that a machine reads and writes.
//!
//! A node writes one snapshot at a time. If another group asks meanwhile, the node queues only the ID of that
//! group. A copy of that group's state may be large, and would be outdated by the time it is written.
//!
//! ```text
//!  request --+--> AwaitsBody --+--> Opening --> Working --> Written
//!            +--> Working -----+       |           |
//!            |    (encoding)   |       +-----------+------> Paused --> Abandoned
//!            +-----------------+
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, mem};

use quorate::cluster::TABLE_GROUP;
use quorate::codec::{BufferFull, Sink};
use quorate::{FrozenSnapshot, GroupId, Index, Instant, NodeId, Position, Snapshot, SnapshotId};

use super::reason::StopReason;
use super::store::Task;
use crate::monitoring::Metrics;
use crate::problem::{Kind, Part, Problem, incident};
use crate::storage::body::{self, Body, WriteError};
use crate::storage::compression::compress;
use crate::storage::{SnapshotWriter, StorageError};

/// Maximum number of reads in progress. Further reads are dropped, because the machine repeats its request.
const MAX_READS: usize = 64;
/// Delay before a failed snapshot is written again. It is long, because each attempt encodes the state.
const RETRY_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Snapshots {
    metrics: Arc<Metrics>,
    /// The reads in progress. Loads and reads of entries are listed too: see `ChunkRead::load` and
    /// `ChunkRead::entries`.
    reads: Vec<ChunkRead>,
    writing: Option<Writing>,
    /// Groups that wait to write a snapshot. No group is listed twice.
    waiting_groups: VecDeque<GroupId>,
    /// The job that the next `poll` returns.
    next_job: Option<SnapshotJob>,
    /// The flag that cancels the running job, or `None` if no job is running.
    running_job: Option<Arc<AtomicBool>>,
    /// Why the application's part of the last snapshot could not be written.
    body_error: Option<String>,
}

/// The read of a part of a snapshot, which is sent to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChunkRead {
    pub(super) to: NodeId,
    pub(super) snapshot: SnapshotId,
    pub(super) offset: u64,
    pub(super) len: usize,
}

/// The snapshot that is being written.
struct Writing {
    group: GroupId,
    last_included: Position,
    stage: Stage,
}

enum Stage {
    /// The application is copying its state, which will follow this head.
    AwaitsBody(FrozenSnapshot),
    /// The storage is creating the file.
    Opening,
    /// A job is encoding or writing the snapshot.
    Working,
    /// The write has failed. The failure is reported to the machine only at this time, because the machine
    /// reacts by requesting a new snapshot at once.
    Paused(Instant),
}

/// The bytes of a new snapshot.
pub(super) struct Content {
    /// The state that the machine has encoded.
    head: Vec<u8>,
    /// Writes the state that the application keeps outside the machine.
    body: Option<Body>,
    /// The time that a job has needed to encode the head.
    encoding_time: Duration,
}

/// Collects the head of a snapshot, which is mostly the tables of idempotency keys and of locks.
///
/// Glibc keeps freed buffers of up to 32 MiB, in the arena of each thread that has used one. So a large head
/// gets a greater capacity, and its memory returns to the system. The unused capacity is never touched.
struct HeadBuffer(Vec<u8>);

impl Sink for HeadBuffer {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        const LARGE_BYTES: usize = 1 << 20;
        const RETURNED_BYTES: usize = 33 << 20;

        let Self(head) = self;
        if head.len() + bytes.len() > LARGE_BYTES {
            head.reserve(RETURNED_BYTES.saturating_sub(head.len()));
        }
        head.put(bytes)
    }
}

fn encode(state: &dyn Snapshot) -> Result<Vec<u8>, BufferFull> {
    let mut buffer = HeadBuffer(Vec::new());
    state.write(&mut buffer)?;
    Ok(buffer.0)
}

pub(super) enum SnapshotJob {
    Encode(FrozenSnapshot, Option<Body>),
    Write {
        writer: Box<dyn SnapshotWriter>,
        /// The ID of the snapshot before its first byte is written.
        empty_id: SnapshotId,
        content: Content,
        is_cancelled: Arc<AtomicBool>,
    },
}

pub(super) enum SnapshotDone {
    Encoded(Result<Content, BufferFull>),
    /// The result, and the time that the jobs of this snapshot have needed.
    Written(Result<SnapshotId, WriteError>, Duration),
}

/// The next step of a snapshot that is being written.
pub(super) enum Progress {
    Task(Task),
    Written(SnapshotId),
}

impl Snapshots {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            metrics,
            reads: Vec::new(),
            writing: None,
            waiting_groups: VecDeque::new(),
            next_job: None,
            running_job: None,
            body_error: None,
        }
    }

    /// Registers a read. Returns false if the same read is in progress already, or too many others are.
    pub(super) fn begin_read(&mut self, read: ChunkRead) -> bool {
        if self.reads.contains(&read) {
            return false;
        }
        if self.reads.len() == MAX_READS {
            self.metrics.snapshot_tasks_dropped.add(1);
            return false;
        }

        self.reads.push(read);
        true
    }

    /// Unregisters a read that has finished, and counts it as completed or as dropped.
    pub(super) fn end_read(&mut self, read: ChunkRead, is_found: bool) {
        self.reads.retain(|in_progress| *in_progress != read);
        if is_found {
            self.metrics.snapshot_tasks.add(1);
        } else {
            self.metrics.snapshot_tasks_dropped.add(1);
        }
    }

    /// Handles the request of a group to write a snapshot of its state. `has_body` is true if the application
    /// adds state from outside the machine. Returns the task that creates the file. Returns `None` if the
    /// snapshot first has to wait: for another snapshot, for a job that encodes it, or for the application's
    /// part.
    pub(super) fn begin_write(
        &mut self,
        group: GroupId,
        last_included: Position,
        state: &dyn Snapshot,
        has_body: bool,
    ) -> Result<Option<Task>, BufferFull> {
        if let Some(writing) = &self.writing {
            if writing.group == group {
                // The result of the first request also answers this one.
                self.metrics.snapshot_tasks_dropped.add(1);
            } else if !self.waiting_groups.contains(&group) {
                self.waiting_groups.push_back(group);
            }
            return Ok(None);
        }

        // If the state supports a frozen copy, a background job encodes that copy, so that the encoding does
        // not block the node.
        if let Some(frozen) = state.freeze() {
            let stage = if has_body {
                Stage::AwaitsBody(frozen)
            } else {
                self.next_job = Some(SnapshotJob::Encode(frozen, None));
                Stage::Working
            };
            self.writing = Some(Writing { group, last_included, stage });
            return Ok(None);
        }

        assert!(!has_body, "the head before a body has a frozen copy");
        let content = Content { head: encode(state)?, body: None, encoding_time: Duration::ZERO };
        self.writing = Some(Writing { group, last_included, stage: Stage::Opening });
        Ok(Some(Task::Begin { group, last_included, content }))
    }

    /// Adds the application's body to the snapshot that waits for it. The next job encodes the head.
    pub(super) fn on_body(&mut self, now: Instant, body: io::Result<Body>) {
        let Some(writing) = self.writing.as_mut().filter(|it| matches!(it.stage, Stage::AwaitsBody(_)))
        else {
            return;
        };

        match body {
            Ok(body) => {
                if let Stage::AwaitsBody(head) = mem::replace(&mut writing.stage, Stage::Working) {
                    self.next_job = Some(SnapshotJob::Encode(head, Some(body)));
                }
            }
            Err(error) => self.on_body_error(now, &error),
        }
    }

    /// Handles the result of [`Task::Begin`]. If the file was created, the next job writes the content.
    pub(super) fn on_begun(
        &mut self,
        now: Instant,
        begun: Result<(Box<dyn SnapshotWriter>, Content), StorageError>,
    ) -> Result<(), StopReason> {
        let (writer, content) = match begun {
            Ok(begun) => begun,
            Err(error) => return self.on_storage_error(now, error),
        };
        let Some(writing) = &mut self.writing else { unreachable!("a cancelled snapshot gets no result") };

        let empty_id = SnapshotId::new(writing.last_included, 0).in_group(writing.group);
        self.next_job = Some(SnapshotJob::Write { writer, empty_id, content, is_cancelled: Arc::default() });
        writing.stage = Stage::Working;
        Ok(())
    }

    /// Handles the result of the running job. The result of a cancelled job is dropped.
    pub(super) fn on_done(
        &mut self,
        now: Instant,
        done: SnapshotDone,
    ) -> Result<Option<Progress>, StopReason> {
        let Some(is_cancelled) = self.running_job.take() else { return Ok(None) };
        if is_cancelled.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let Some(writing) = &mut self.writing else { return Ok(None) };

        match done {
            SnapshotDone::Encoded(content) => Ok(Some(Progress::Task(writing.open(content?)))),
            SnapshotDone::Written(Ok(written), took) => {
                self.writing = None;
                self.set_body_error(None);
                self.metrics.snapshot_tasks.add(1);
                // The small snapshots of the members would hide those of the application.
                if written.group != TABLE_GROUP {
                    self.metrics.snapshot_times.record(took);
                    self.metrics.snapshot_bytes.store(written.size_bytes, Ordering::Relaxed);
                }
                Ok(Some(Progress::Written(written)))
            }
            SnapshotDone::Written(Err(WriteError::Storage(error)), _) => {
                self.on_storage_error(now, error)?;
                Ok(None)
            }
            SnapshotDone::Written(Err(WriteError::Body(error)), _) => {
                self.on_body_error(now, &error);
                Ok(None)
            }
        }
    }

    /// Handles a failure of the storage while a snapshot is written. If disk space or a file descriptor was
    /// missing, the log stays uncompacted and the snapshot is retried later. Any other error stops the node.
    fn on_storage_error(&mut self, now: Instant, error: StorageError) -> Result<(), StopReason> {
        if !error.is_full() && !error.is_transient() {
            return Err(StopReason::Storage(error));
        }

        incident!(self.metrics.problems, Kind::DiskFull, "cannot write a snapshot; trying again: {error}");
        self.pause(now);
        Ok(())
    }

    /// Handles a failure of the application to write its part of a snapshot. The log stays uncompacted, and
    /// the snapshot is retried later.
    fn on_body_error(&mut self, now: Instant, error: &io::Error) {
        self.set_body_error(Some(format!("no snapshot can replace the log, because {error}")));
        self.pause(now);
    }

    fn set_body_error(&mut self, error: Option<String>) {
        if self.body_error != error {
            let problem = error.as_ref().map(|error| Problem::unavailable(Kind::SnapshotRefused, error));
            self.metrics.problems.set(Part::Snapshots, problem);
            self.body_error = error;
        }
    }

    fn pause(&mut self, now: Instant) {
        if let Some(writing) = &mut self.writing {
            writing.stage = Stage::Paused(now.after(RETRY_DELAY));
        }
    }

    pub(super) fn on_job_panicked(&mut self) {
        self.running_job = None;
    }

    /// Forgets all work for a machine that has stopped. A running job is cancelled, but stays registered
    /// until its result arrives.
    pub(super) fn cancel(&mut self) {
        let running_job = self.running_job.take();
        if let Some(is_cancelled) = &running_job {
            is_cancelled.store(true, Ordering::Relaxed);
        }
        self.set_body_error(None);
        *self = Self { running_job, ..Self::new(Arc::clone(&self.metrics)) };
    }

    /// Returns the next job, if there is one, and registers it as running.
    pub(super) fn poll(&mut self) -> Option<SnapshotJob> {
        let job = self.next_job.take()?;
        self.running_job = Some(match &job {
            SnapshotJob::Write { is_cancelled, .. } => Arc::clone(is_cancelled),
            SnapshotJob::Encode(..) => Arc::default(),
        });
        Some(job)
    }

    /// Returns the next group that waits to write a snapshot, if a snapshot can start now. The node answers
    /// that group's outdated request with `Abandoned`, so that the group requests a snapshot of its current
    /// state.
    pub(super) fn poll_abandoned(&mut self, now: Instant) -> Option<GroupId> {
        match self.writing {
            None => {
                // A failure is no longer reported once no group wants a snapshot.
                // Otherwise only a successful snapshot would clear the error, and the node could report it
                // forever.
                if self.waiting_groups.is_empty() {
                    self.set_body_error(None);
                }
                self.waiting_groups.pop_front()
            }
            Some(Writing { group, stage: Stage::Paused(until), .. }) if until <= now => {
                // The failed group goes to the back of the queue, so that it cannot starve the other groups.
                self.waiting_groups.push_back(group);
                self.writing = None;
                self.waiting_groups.pop_front()
            }
            Some(_) => None,
        }
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        if let Some(Writing { stage: Stage::Paused(until), .. }) = self.writing { Some(until) } else { None }
    }

    pub(super) const fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    pub(super) const fn has_job(&self) -> bool {
        self.running_job.is_some()
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.reads.len() <= MAX_READS, "the reads in progress are limited");
        if self.next_job.is_some() {
            assert!(self.running_job.is_none(), "only one snapshot job runs at a time");
            let is_working = matches!(self.writing, Some(Writing { stage: Stage::Working, .. }));
            assert!(is_working, "the next job belongs to the snapshot that is being written");
        }
    }
}

impl Writing {
    /// Moves on to the stage in which the storage creates the file, and returns the task for that.
    fn open(&mut self, content: Content) -> Task {
        self.stage = Stage::Opening;
        Task::Begin { group: self.group, last_included: self.last_included, content }
    }
}

impl ChunkRead {
    /// The key under which the load of a whole snapshot is listed among the reads.
    pub(super) fn load(snapshot: SnapshotId) -> Self {
        Self { to: NodeId::default(), snapshot, offset: 0, len: 0 }
    }

    /// The key under which a read of log entries is listed among the reads.
    pub(super) fn entries(group: GroupId, first: Index) -> Self {
        let placeholder = SnapshotId::new(Position::ORIGIN, 0).in_group(group);
        Self { offset: first.get(), ..Self::load(placeholder) }
    }
}

impl Content {
    /// A lower bound of the snapshot's size. The size of the body is not known before it is written.
    pub(super) const fn min_bytes(&self) -> u64 {
        self.head.len() as u64
    }
}

impl SnapshotJob {
    pub(super) fn run(self) -> SnapshotDone {
        let began_at = std::time::Instant::now();
        match self {
            Self::Encode(state, body) => {
                let head = if body.is_some() { encode(&*state) } else { compress(&*state) };
                SnapshotDone::Encoded(head.map(|head| Content {
                    head,
                    body,
                    encoding_time: began_at.elapsed(),
                }))
            }
            Self::Write {
                writer,
                empty_id,
                content: Content { head, body, encoding_time },
                is_cancelled,
            } => {
                let is_cancelled = || is_cancelled.load(Ordering::Relaxed);
                let written = body::write(writer, empty_id, &head, body, &is_cancelled);
                SnapshotDone::Written(written, encoding_time + began_at.elapsed())
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) struct Empty;

    impl Snapshot for Empty {
        fn write(&self, _: &mut dyn Sink) -> Result<(), BufferFull> {
            Ok(())
        }
    }

    fn begin(snapshots: &mut Snapshots, group: u64) -> bool {
        let task = snapshots.begin_write(GroupId::new(group), Position::ORIGIN, &Empty, false);
        task.expect("the state is short").is_some()
    }

    #[test]
    fn tasks_are_bounded_with_one_write_per_group() {
        let mut snapshots = Snapshots::new(Arc::default());
        let read = |offset| ChunkRead { offset, ..ChunkRead::load(SnapshotId::new(Position::ORIGIN, 1)) };
        assert_eq!((0..200).filter(|offset| snapshots.begin_read(read(offset / 2))).count(), MAX_READS);
        snapshots.end_read(read(3), true);
        assert!(snapshots.begin_read(read(3)));

        assert_eq!([1, 1, 2, 2].map(|group| begin(&mut snapshots, group)), [true, false, false, false]);
        assert_eq!(snapshots.waiting_groups, [GroupId::new(2)]);
    }

    #[test]
    fn failed_snapshot_is_abandoned_after_a_pause_and_after_the_waiting_groups() {
        let mut snapshots = Snapshots::new(Arc::default());
        let now = Instant::default();
        assert_eq!([1, 2].map(|group| begin(&mut snapshots, group)), [true, false]);

        snapshots.on_begun(now, Err(StorageError::transient("no descriptor"))).expect("the node continues");
        assert_eq!(snapshots.poll_abandoned(now), None);
        assert_eq!(snapshots.deadline(), Some(now.after(RETRY_DELAY)));

        let abandoned = std::iter::from_fn(|| snapshots.poll_abandoned(now.after(RETRY_DELAY)));
        assert_eq!(Vec::from_iter(abandoned), [2, 1].map(GroupId::new));
    }

    #[test]
    fn failed_body_is_no_problem_once_no_snapshot_is_wanted() {
        let mut snapshots = Snapshots::new(Arc::default());
        let now = Instant::default();
        assert!(begin(&mut snapshots, 1));

        snapshots.on_body_error(now, &io::Error::other("no copy"));
        assert_eq!(snapshots.poll_abandoned(now.after(RETRY_DELAY)), Some(GroupId::new(1)));
        assert!(snapshots.body_error.is_some(), "the group may ask again");
        assert_eq!(snapshots.poll_abandoned(now.after(RETRY_DELAY)), None);
        assert_eq!(snapshots.body_error, None);
    }
}
