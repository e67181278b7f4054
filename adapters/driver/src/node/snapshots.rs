//! The snapshots that a machine reads and writes.
//!
//! One snapshot is written at a time. Other groups wait without their state, which may be large and would be
//! outdated by the time it is written.
//!
//! ```text
//!  request --+--> AwaitsBody --+--> Opening --> Working --> Written
//!            +--> Working -----+       |           |
//!            |    (encoding)   |       +-----------+------> Paused --> Abandoned
//!            +-----------------+
//! ```

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate::codec::BufferFull;
use quorate::{FrozenSnapshot, GroupId, Index, Instant, NodeId, Position, Snapshot, SnapshotId};
use tracing::{error, warn};

use super::reason::StopReason;
use super::store::Task;
use crate::monitoring::Metrics;
use crate::storage::body::{self, Body, WriteError};
use crate::storage::compression::compress;
use crate::storage::{SnapshotWriter, StorageError};

/// Reads in progress. Further ones are dropped, because the machine repeats its request.
const MAX_READS: usize = 64;
/// Delay before a failed snapshot is written again. It is long, because each attempt encodes the state.
const RETRY_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Snapshots {
    metrics: Arc<Metrics>,
    /// The reads in progress. Loads and reads of entries are listed too: see `ChunkRead::load` and
    /// `ChunkRead::entries`.
    reads: Vec<ChunkRead>,
    writing: Option<Writing>,
    /// Groups that wait to write a snapshot, each once.
    waiting_groups: VecDeque<GroupId>,
    next_job: Option<SnapshotJob>,
    /// Tells the running job that its result is not wanted.
    running_job: Option<Arc<AtomicBool>>,
    pub(super) body_error: Option<String>,
}

/// A part of a snapshot for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChunkRead {
    pub(super) to: NodeId,
    pub(super) of: SnapshotId,
    pub(super) offset: u64,
    pub(super) len: usize,
}

struct Writing {
    group: GroupId,
    at: Position,
    stage: Stage,
}

enum Stage {
    /// The application copies its state, which follows this head.
    AwaitsBody(Vec<u8>),
    /// The storage creates the file.
    Opening,
    /// A job encodes or writes.
    Working,
    /// It has failed. The machine learns of that at this time, and asks again at once.
    Paused(Instant),
}

/// What the machine has encoded, and what the application adds.
pub(super) struct Content(Vec<u8>, Option<Body>);

pub(super) enum SnapshotJob {
    Encode(FrozenSnapshot),
    Write {
        writer: Box<dyn SnapshotWriter>,
        empty: SnapshotId,
        content: Content,
        is_cancelled: Arc<AtomicBool>,
    },
}

pub(super) enum SnapshotDone {
    Encoded(Result<Vec<u8>, BufferFull>),
    Written(Result<SnapshotId, WriteError>),
}

/// The next step of a snapshot that is being written.
pub(super) enum Progress {
    Task(Task),
    Written(SnapshotId),
}

impl Snapshots {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        let (reads, waiting_groups) = (Vec::new(), VecDeque::new());
        Self {
            metrics,
            reads,
            writing: None,
            waiting_groups,
            next_job: None,
            running_job: None,
            body_error: None,
        }
    }

    /// Returns false if an equal read or too many are in progress.
    pub(super) fn begin_read(&mut self, read: ChunkRead) -> bool {
        let is_new = !self.reads.contains(&read);
        if is_new && self.reads.len() == MAX_READS {
            self.metrics.snapshot_tasks_dropped.add(1);
            return false;
        }
        self.reads.extend(is_new.then_some(read));
        is_new
    }

    pub(super) fn end_read(&mut self, read: ChunkRead, is_found: bool) {
        self.reads.retain(|other| *other != read);
        if is_found { &self.metrics.snapshot_tasks } else { &self.metrics.snapshot_tasks_dropped }.add(1);
    }

    /// Takes the request of a group to write its state. Returns the task that begins it, if that is next.
    pub(super) fn begin_write(
        &mut self,
        (group, at): (GroupId, Position),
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
        let mut bytes = Vec::new();
        self.next_job = if has_body { None } else { state.freeze().map(SnapshotJob::Encode) };
        let (stage, task) = match &self.next_job {
            Some(_) => (Stage::Working, None),
            None if has_body => state.write(&mut bytes).map(|()| (Stage::AwaitsBody(bytes), None))?,
            None => state
                .write(&mut bytes)
                .map(|()| (Stage::Opening, Some(Task::Begin(group, at, Content(bytes, None)))))?,
        };
        self.writing = Some(Writing { group, at, stage });
        Ok(task)
    }

    pub(super) fn on_body(&mut self, now: Instant, body: io::Result<Body>) -> Option<Task> {
        let Some(Writing { group, at, stage: Stage::AwaitsBody(head) }) = &mut self.writing else {
            return None;
        };
        match body {
            Ok(body) => {
                let task = Task::Begin(*group, *at, Content(std::mem::take(head), Some(body)));
                self.set_stage(Stage::Opening);
                Some(task)
            }
            Err(error) => self.on_error(now, WriteError::Body(error)).ok().and(None),
        }
    }

    pub(super) fn on_begun(
        &mut self,
        now: Instant,
        begun: Result<(Box<dyn SnapshotWriter>, Content), StorageError>,
    ) -> Result<(), StopReason> {
        match (begun, &self.writing) {
            (Ok((writer, content)), Some(Writing { group, at, .. })) => {
                let empty = SnapshotId::new(*at, 0).in_group(*group);
                self.next_job =
                    Some(SnapshotJob::Write { writer, empty, content, is_cancelled: Arc::default() });
                self.set_stage(Stage::Working);
                Ok(())
            }
            (Ok(_), None) => unreachable!("a cancelled snapshot gets no result"),
            (Err(error), _) => self.on_error(now, WriteError::Storage(error)),
        }
    }

    pub(super) fn on_done(
        &mut self,
        now: Instant,
        done: SnapshotDone,
    ) -> Result<Option<Progress>, StopReason> {
        let is_cancelled = self.running_job.take().is_none_or(|flag| flag.load(Ordering::Relaxed));
        let Some(Writing { group, at, stage }) = self.writing.as_mut().filter(|_| !is_cancelled) else {
            return Ok(None);
        };
        match done {
            SnapshotDone::Encoded(bytes) => {
                *stage = Stage::Opening;
                Ok(Some(Progress::Task(Task::Begin(*group, *at, Content(bytes?, None)))))
            }
            SnapshotDone::Written(Ok(written)) => {
                (self.writing, self.body_error) = (None, None);
                self.metrics.snapshot_tasks.add(1);
                Ok(Some(Progress::Written(written)))
            }
            SnapshotDone::Written(Err(error)) => self.on_error(now, error).map(|()| None),
        }
    }

    /// The node keeps its log and tries again, unless its storage has failed.
    fn on_error(&mut self, now: Instant, error: WriteError) -> Result<(), StopReason> {
        match error {
            WriteError::Storage(error) if error.is_full() || error.is_transient() => {
                warn!(code = "Q204", "cannot write a snapshot; trying again: {error}");
            }
            WriteError::Storage(error) => return Err(StopReason::Storage(error)),
            WriteError::Body(error) => {
                let error = format!("no snapshot can replace the log, because {error}");
                if self.body_error.as_ref() != Some(&error) {
                    error!(code = "Q207", "{error}");
                }
                self.body_error = Some(error);
            }
        }
        self.set_stage(Stage::Paused(now.after(RETRY_DELAY)));
        Ok(())
    }

    /// The job has panicked.
    pub(super) fn on_lost(&mut self) {
        self.running_job = None;
    }

    /// Forgets all work for a machine that has ended.
    pub(super) fn cancel(&mut self) {
        self.running_job.iter().for_each(|is_cancelled| is_cancelled.store(true, Ordering::Relaxed));
        *self = Self { running_job: self.running_job.take(), ..Self::new(Arc::clone(&self.metrics)) };
    }

    pub(super) fn poll(&mut self) -> Option<SnapshotJob> {
        let job = self.next_job.take()?;
        self.running_job = Some(match &job {
            SnapshotJob::Write { is_cancelled, .. } => Arc::clone(is_cancelled),
            SnapshotJob::Encode(_) => Arc::default(),
        });
        Some(job)
    }

    /// The next group whose request is answered with `Abandoned`, so that it asks for a snapshot of its
    /// present state.
    pub(super) fn poll_abandoned(&mut self, now: Instant) -> Option<GroupId> {
        match self.writing {
            None => {
                // Rule node.snapshot.problem: A failure is no problem once no snapshot is wanted any more.
                self.body_error.take_if(|_| self.waiting_groups.is_empty());
                self.waiting_groups.pop_front()
            }
            Some(Writing { group, stage: Stage::Paused(until), .. }) if until <= now => {
                // The others have their turn first.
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

    fn set_stage(&mut self, stage: Stage) {
        if let Some(writing) = &mut self.writing {
            writing.stage = stage;
        }
    }
}

impl ChunkRead {
    pub(super) fn load(of: SnapshotId) -> Self {
        Self { to: NodeId::default(), of, offset: 0, len: 0 }
    }

    pub(super) fn entries(group: GroupId, first: Index) -> Self {
        Self { offset: first.get(), ..Self::load(SnapshotId::new(Position::ORIGIN, 0).in_group(group)) }
    }
}

impl Content {
    pub(super) const fn min_bytes(&self) -> u64 {
        self.0.len() as u64
    }
}

impl SnapshotJob {
    pub(super) fn run(self) -> SnapshotDone {
        match self {
            Self::Encode(state) => SnapshotDone::Encoded(compress(&*state)),
            Self::Write { writer, empty, content: Content(head, body), is_cancelled } => {
                SnapshotDone::Written(body::write(writer, empty, &head, body, &|| {
                    is_cancelled.load(Ordering::Relaxed)
                }))
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use quorate::codec::Sink;

    pub(crate) struct Empty;

    impl Snapshot for Empty {
        fn write(&self, _: &mut dyn Sink) -> Result<(), BufferFull> {
            Ok(())
        }
    }

    fn begin(snapshots: &mut Snapshots, group: u64) -> bool {
        snapshots
            .begin_write((GroupId::new(group), Position::ORIGIN), &Empty, false)
            .expect("it is short")
            .is_some()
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
        let (mut snapshots, now) = (Snapshots::new(Arc::default()), Instant::default());
        assert_eq!([1, 2].map(|group| begin(&mut snapshots, group)), [true, false]);
        snapshots.on_begun(now, Err(StorageError::transient("no descriptor"))).expect("the node goes on");
        assert_eq!(
            (snapshots.poll_abandoned(now), snapshots.deadline()),
            (None, Some(now.after(RETRY_DELAY)))
        );
        let abandoned = std::iter::from_fn(|| snapshots.poll_abandoned(now.after(RETRY_DELAY)));
        assert_eq!(Vec::from_iter(abandoned), [2, 1].map(GroupId::new));
    }

    #[test]
    fn failed_body_is_no_problem_once_no_snapshot_is_wanted() {
        let (mut snapshots, now) = (Snapshots::new(Arc::default()), Instant::default());
        assert!(begin(&mut snapshots, 1));
        snapshots.on_error(now, WriteError::Body(io::Error::other("no copy"))).expect("the node goes on");
        assert_eq!(snapshots.poll_abandoned(now.after(RETRY_DELAY)), Some(GroupId::new(1)));
        assert!(snapshots.body_error.is_some(), "the group may ask again");
        assert_eq!(snapshots.poll_abandoned(now.after(RETRY_DELAY)), None);
        assert_eq!(snapshots.body_error, None);
    }
}
