//! Reads and writes of snapshots that a machine has requested.

use std::collections::VecDeque;
use std::fmt;

use quorate::codec::BufferFull;
use quorate::{
    FrozenSnapshot, GroupId, NodeId, Position, Snapshot, SnapshotId, SnapshotRequest, SnapshotResult,
};

use crate::monitoring::metrics::Metrics;
use crate::storage::body::Body;

/// Reads in progress. Further ones are dropped, because the machine repeats its request.
const MAX_IN_PROGRESS: usize = 64;

/// A read or write of a snapshot. A repeated request yields an equal operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOperation {
    /// Writes a new snapshot.
    Write {
        /// Group whose state is written.
        group: GroupId,
        /// Last entry that the snapshot includes.
        at: Position,
    },
    /// Reads a chunk of a snapshot for a peer.
    Read {
        /// The peer.
        to: NodeId,
        /// The snapshot.
        of: SnapshotId,
        /// Offset of the chunk in bytes.
        offset: u64,
        /// Length of the chunk in bytes.
        len: usize,
    },
    /// Reads a whole snapshot.
    Load {
        /// The snapshot.
        of: SnapshotId,
    },
}

/// A task for the storage thread.
pub struct SnapshotTask {
    /// The read or write.
    pub operation: SnapshotOperation,
    /// Bytes to write. Empty for reads.
    pub bytes: Vec<u8>,
    /// State to encode and write, in the place of `bytes`.
    pub frozen: Option<FrozenSnapshot>,
    /// The ID of `bytes`, if the thread that encoded them has computed it. That takes too long for the thread
    /// of the log if the state is large.
    pub written_as: Option<SnapshotId>,
    /// The state that follows `bytes`, if it lives outside the machine.
    pub(crate) body: Option<Body>,
}

impl SnapshotTask {
    /// A task that writes these bytes, or reads.
    #[must_use]
    pub const fn new(operation: SnapshotOperation, bytes: Vec<u8>) -> Self {
        Self { operation, bytes, frozen: None, written_as: None, body: None }
    }
}

impl fmt::Debug for SnapshotTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotTask({:?}, {} bytes)", self.operation, self.bytes.len())
    }
}

/// A task that storage has finished.
#[derive(Debug)]
pub struct FinishedTask {
    /// The read or write.
    pub operation: SnapshotOperation,
    /// Its result.
    pub result: TaskResult,
}

/// Result of a task, unless storage failed.
#[derive(Debug)]
pub enum TaskResult {
    /// The snapshot is durable.
    Written(SnapshotId),
    /// The bytes that were read.
    Bytes(Vec<u8>),
    /// The snapshot does not exist, or is shorter than the requested offset.
    Missing,
}

/// The snapshot tasks of one machine.
///
/// Only one snapshot is written at a time. Other groups wait in a queue without their state, which may be
/// large and would be outdated by the time it is written.
#[derive(Debug, Default)]
pub struct SnapshotTasks {
    /// Tasks for the storage queue.
    pub ready: Vec<SnapshotTask>,
    /// Reads in progress.
    in_progress: Vec<SnapshotOperation>,
    /// The write in progress.
    writing: Option<SnapshotOperation>,
    /// Groups that wait to write a snapshot, each once.
    waiting_groups: VecDeque<GroupId>,
}

impl SnapshotTasks {
    /// Adds a task for a request, unless an equal task or too many tasks are in progress.
    ///
    /// # Errors
    /// The state cannot be encoded.
    pub fn enqueue(&mut self, request: SnapshotRequest<'_>, metrics: &Metrics) -> Result<(), BufferFull> {
        let operation = SnapshotOperation::from_request(&request);
        if let SnapshotRequest::Write { group, snapshot, .. } = request {
            return self.enqueue_write(group, operation, snapshot, metrics);
        }
        if self.in_progress.contains(&operation) {
            return Ok(());
        }
        if self.in_progress.len() == MAX_IN_PROGRESS {
            metrics.snapshot_tasks_dropped.add(1);
            return Ok(());
        }
        self.in_progress.push(operation);
        self.ready.push(SnapshotTask::new(operation, Vec::new()));
        Ok(())
    }

    fn enqueue_write(
        &mut self,
        group: GroupId,
        operation: SnapshotOperation,
        state: &dyn Snapshot,
        metrics: &Metrics,
    ) -> Result<(), BufferFull> {
        if let Some(writing) = self.writing {
            if writing.written_group() == Some(group) {
                // The result of the first request also answers this one.
                metrics.snapshot_tasks_dropped.add(1);
            } else if !self.waiting_groups.contains(&group) {
                self.waiting_groups.push_back(group); // each group once
            }
            return Ok(());
        }
        let (mut bytes, frozen) = (Vec::new(), state.freeze());
        if frozen.is_none() {
            state.write(&mut bytes)?;
        }
        self.writing = Some(operation);
        self.ready.push(SnapshotTask { frozen, ..SnapshotTask::new(operation, bytes) });
        Ok(())
    }

    /// Removes the next waiting group if no snapshot is being written. The driver must answer its request
    /// with [`SnapshotResult::Abandoned`], so that the machine requests a snapshot of its current state.
    pub fn next_waiting_group(&mut self) -> Option<GroupId> {
        if self.writing.is_some() { None } else { self.waiting_groups.pop_front() }
    }

    /// Handles a finished task. Returns the result for the machine, or `None` if a read failed.
    #[must_use]
    pub fn complete<'f>(
        &mut self,
        finished: &'f FinishedTask,
        metrics: &Metrics,
    ) -> Option<SnapshotResult<'f>> {
        self.in_progress.retain(|operation| *operation != finished.operation);
        self.writing.take_if(|operation| *operation == finished.operation);
        let result = finished.snapshot_result();
        if result.is_some() {
            metrics.snapshot_tasks.add(1)
        } else {
            metrics.snapshot_tasks_dropped.add(1)
        }
        result
    }
}

impl SnapshotOperation {
    fn from_request(request: &SnapshotRequest<'_>) -> Self {
        match *request {
            SnapshotRequest::Write { group, last_included, .. } => Self::Write { group, at: last_included },
            SnapshotRequest::Read { to, snapshot, offset, len } => {
                Self::Read { to, of: snapshot, offset, len }
            }
            SnapshotRequest::Load { snapshot } => Self::Load { of: snapshot },
        }
    }

    /// Last entry of the snapshot that the operation writes.
    pub(crate) const fn written_position(&self) -> Option<Position> {
        match *self {
            Self::Write { at, .. } => Some(at),
            Self::Read { .. } | Self::Load { .. } => None,
        }
    }

    /// Group whose snapshot the operation writes.
    const fn written_group(&self) -> Option<GroupId> {
        match *self {
            Self::Write { group, .. } => Some(group),
            Self::Read { .. } | Self::Load { .. } => None,
        }
    }
}

impl FinishedTask {
    fn snapshot_result(&self) -> Option<SnapshotResult<'_>> {
        match (self.operation, &self.result) {
            (SnapshotOperation::Write { .. }, TaskResult::Written(of)) => Some(SnapshotResult::Written(*of)),
            // The machine requests no other snapshot of the group before it has a result.
            (SnapshotOperation::Write { group, .. }, TaskResult::Missing | TaskResult::Bytes(_)) => {
                Some(SnapshotResult::Abandoned(group))
            }
            (SnapshotOperation::Read { to, of: snapshot, offset, len }, TaskResult::Bytes(bytes))
                if bytes.len() == len =>
            {
                Some(SnapshotResult::Read { to, snapshot, offset, bytes })
            }
            (SnapshotOperation::Load { of: snapshot }, TaskResult::Bytes(bytes)) => {
                Some(SnapshotResult::Loaded { snapshot, bytes })
            }
            (SnapshotOperation::Read { .. } | SnapshotOperation::Load { .. }, _) => None,
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use quorate::codec::Sink;
    use quorate::{Index, Term};

    struct StaticState(&'static [u8]);

    impl Snapshot for StaticState {
        fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
            sink.put(self.0)
        }
    }

    fn at(index: u64) -> Position {
        Position { term: Term::new(1), index: Index::new(index) }
    }

    fn read(offset: u64) -> SnapshotRequest<'static> {
        let snapshot = SnapshotId::new(at(9), 1000);
        SnapshotRequest::Read { to: NodeId::new(2), snapshot, offset, len: 4 }
    }

    #[test]
    fn repeated_read_is_queued_once_until_answered() {
        let (mut tasks, metrics) = (SnapshotTasks::default(), Metrics::default());
        for _ in 0..3 {
            tasks.enqueue(read(0), &metrics).expect("the state can be encoded");
        }
        assert_eq!(tasks.ready.len(), 1);
        let task = tasks.ready.remove(0);
        let finished = FinishedTask { operation: task.operation, result: TaskResult::Bytes(vec![0; 4]) };
        assert!(matches!(
            tasks.complete(&finished, &metrics),
            Some(SnapshotResult::Read { bytes: [0, 0, 0, 0], .. })
        ));
        tasks.enqueue(read(0), &metrics).expect("the state can be encoded");
        assert_eq!(tasks.ready.len(), 1);
    }

    fn request_write(
        tasks: &mut SnapshotTasks,
        group: u64,
        index: u64,
        snapshot: &dyn Snapshot,
        metrics: &Metrics,
    ) {
        let request =
            SnapshotRequest::Write { group: GroupId::new(group), last_included: at(index), snapshot };
        tasks.enqueue(request, metrics).expect("the state can be encoded");
    }

    fn complete_write(tasks: &mut SnapshotTasks, metrics: &Metrics) -> SnapshotOperation {
        let SnapshotTask { operation, bytes, .. } = tasks.ready.remove(0);
        let finished = FinishedTask { operation, result: TaskResult::Written(SnapshotId::of(at(9), &bytes)) };
        assert!(matches!(tasks.complete(&finished, metrics), Some(SnapshotResult::Written(_))));
        operation
    }

    #[test]
    fn tasks_are_bounded_with_one_write_per_group() {
        let (mut tasks, metrics) = (SnapshotTasks::default(), Metrics::default());
        let state = StaticState(b"state");
        for index in [1, 2] {
            request_write(&mut tasks, 0, index, &state, &metrics);
        }
        assert_eq!((tasks.ready.len(), tasks.ready[0].bytes.as_slice()), (1, &b"state"[..]));
        for offset in 0..1000 {
            tasks.enqueue(read(offset), &metrics).expect("the state can be encoded");
        }
        assert_eq!(tasks.ready.len(), 1 + MAX_IN_PROGRESS);
        assert_eq!(metrics.read().snapshot_tasks_dropped, 1 + 1000 - MAX_IN_PROGRESS as u64);
    }

    #[test]
    fn pending_reads_do_not_block_a_snapshot_write() {
        let (mut tasks, metrics) = (SnapshotTasks::default(), Metrics::default());
        (0..MAX_IN_PROGRESS as u64)
            .for_each(|offset| tasks.enqueue(read(offset), &metrics).expect("the state can be encoded"));
        request_write(&mut tasks, 0, 1, &StaticState(b"state"), &metrics);
        assert_eq!((tasks.ready.len(), metrics.read().snapshot_tasks_dropped), (MAX_IN_PROGRESS + 1, 0));
    }

    #[test]
    fn groups_write_snapshots_one_at_a_time() {
        let (mut tasks, metrics) = (SnapshotTasks::default(), Metrics::default());
        let state = StaticState(b"state");
        for group in [3, 1, 2, 1] {
            request_write(&mut tasks, group, 9, &state, &metrics);
        }
        assert_eq!(
            complete_write(&mut tasks, &metrics),
            SnapshotOperation::Write { group: GroupId::new(3), at: at(9) }
        );
        // Group 1 requests no snapshot when its turn comes.
        assert_eq!(tasks.next_waiting_group(), Some(GroupId::new(1)));
        assert_eq!(tasks.next_waiting_group(), Some(GroupId::new(2)));
        request_write(&mut tasks, 2, 12, &state, &metrics);
        request_write(&mut tasks, 3, 12, &state, &metrics);
        assert_eq!(tasks.next_waiting_group(), None, "one at a time");
        assert_eq!(
            complete_write(&mut tasks, &metrics),
            SnapshotOperation::Write { group: GroupId::new(2), at: at(12) }
        );
        assert_eq!([tasks.next_waiting_group(), tasks.next_waiting_group()], [Some(GroupId::new(3)), None]);
        assert_eq!((tasks.ready.len(), metrics.read().snapshot_tasks_dropped), (0, 0));
    }

    #[test]
    fn a_snapshot_that_is_not_written_is_abandoned() {
        let (mut tasks, metrics) = (SnapshotTasks::default(), Metrics::default());
        request_write(&mut tasks, 3, 9, &StaticState(b"state"), &metrics);
        let finished =
            FinishedTask { operation: tasks.ready.remove(0).operation, result: TaskResult::Missing };
        let done = tasks.complete(&finished, &metrics);
        assert!(
            matches!(done, Some(SnapshotResult::Abandoned(group)) if group == GroupId::new(3)),
            "{done:?}"
        );
    }

    #[test]
    fn missing_or_short_reads_are_not_reported() {
        let (mut tasks, metrics) = (SnapshotTasks::default(), Metrics::default());
        for result in [TaskResult::Missing, TaskResult::Bytes(vec![0; 3])] {
            tasks.enqueue(read(0), &metrics).expect("the state can be encoded");
            let finished = FinishedTask { operation: tasks.ready.remove(0).operation, result };
            assert!(tasks.complete(&finished, &metrics).is_none(), "the request was for four bytes");
        }
    }
}
