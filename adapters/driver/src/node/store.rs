//! The order of all work on the storage.
//!
//! One job at a time has the storage. It writes all records that have gathered and syncs once, or does one
//! task. Records that arrive during a sync share the next one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::{DiskSpace, Identity, IdentityFile};
use quorate::{GroupId, Index, Instant, Position, Receipt, SnapshotId};
use tracing::{info, warn};

use super::snapshots::{ChunkRead, Content, Snapshots};
use super::write_batch::WriteBatch;
use crate::monitoring::Metrics;
use crate::storage::body::{self, Loaded};
use crate::storage::{Contents, SnapshotWriter, Storage, StorageError};

/// Time after which work is repeated that has lacked space or file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time between two measurements while the disk could fill up soon.
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);
/// That time while [`AMPLE_BYTES`] more are free than needed. No disk fills up faster.
const AMPLE_INTERVAL: Duration = Duration::from_secs(2);
const AMPLE_BYTES: u64 = 4 << 30;

pub(super) struct Store {
    storage: Place,
    metrics: Arc<Metrics>,
    /// Bounded by `Limits::storage_bytes`, beyond which the node takes no input.
    pub(super) writes: WriteBatch,
    /// The buffers of an earlier batch.
    spare: WriteBatch,
    pub(super) snapshots: Snapshots,
    /// One of each kind, and the reads that [`Snapshots`] allows.
    tasks: VecDeque<Task>,
    /// A task waits for the records that were saved before it. This many tasks at the front wait no longer.
    ready_tasks: usize,
    was_writing: bool,
    /// The last job has lacked space or descriptors, and nothing is tried before this time.
    retry_at: Option<Instant>,
    /// `None` while a measurement is due or running.
    measure_at: Option<Instant>,
    /// Whether records wait for space now, and whether any have waited since the last measurement.
    is_full: bool,
    was_full: bool,
}

/// Where the storage is.
enum Place {
    Here(Box<dyn Storage>),
    /// A job has the storage. If it retries records that did not fit on the disk, `bytes` is their size. The
    /// result `is_wanted` unless the machine has ended since.
    Lent {
        bytes: usize,
        is_wanted: bool,
    },
    Closed,
}

/// Work other than records.
pub(super) enum Task {
    Read(ChunkRead),
    Load(SnapshotId),
    ReadEntries(GroupId, Index),
    Begin(GroupId, Position, Content),
    StoreIdentity(Identity),
    Measure,
    /// Gives the storage a new identity if there is one, and reads it.
    Reload(Option<IdentityFile>),
    Close,
}

pub(super) struct LogJob {
    storage: Box<dyn Storage>,
    work: LogWork,
}

enum LogWork {
    Write(WriteBatch, Arc<Metrics>),
    Task(Box<Task>),
}

pub(super) struct LogDone {
    /// `None` once it is closed.
    storage: Option<Box<dyn Storage>>,
    result: Result<Stored, StorageError>,
}

/// What a job has done.
pub(super) enum Stored {
    /// Records are durable, unless they are still in the batch. The groups should write a checkpoint.
    Written(WriteBatch, Vec<Receipt>, Vec<GroupId>),
    /// `None` if the snapshot lacks these bytes.
    Read(ChunkRead, Option<Vec<u8>>),
    /// What the machine has encoded, and what the application has added.
    Loaded(SnapshotId, Option<Loaded>),
    /// The records with the entries from this one on. There are none if the read has to be repeated.
    Entries(GroupId, Index, Vec<Vec<u8>>),
    Begun(Result<(Box<dyn SnapshotWriter>, Content), StorageError>),
    Measured(Option<DiskSpace>),
    Reloaded(Box<Contents>),
    /// The task has had no effect, and has to be repeated.
    Postponed(Box<Task>),
    Nothing,
}

impl Store {
    pub(super) fn new(storage: Box<dyn Storage>, metrics: Arc<Metrics>, now: Instant) -> Self {
        Self {
            storage: Place::Here(storage),
            snapshots: Snapshots::new(Arc::clone(&metrics)),
            metrics,
            writes: WriteBatch::default(),
            spare: WriteBatch::default(),
            tasks: VecDeque::new(),
            ready_tasks: 0,
            was_writing: false,
            retry_at: None,
            measure_at: Some(now),
            is_full: false,
            was_full: false,
        }
    }

    pub(super) fn add(&mut self, task: Task) {
        let is_replaced = |other: &&mut Task| matches!(other, Task::StoreIdentity(_));
        match self.tasks.iter_mut().find(is_replaced) {
            Some(earlier) if matches!(task, Task::StoreIdentity(_)) => *earlier = task,
            Some(_) | None => self.tasks.push_back(task),
        }
    }

    /// Drops all work for a machine that has ended, and then does this task. Its records are written first if
    /// the node `keeps_writes`, and they fit.
    pub(super) fn finish_with(&mut self, task: Task, keeps_writes: bool) {
        if !keeps_writes {
            self.writes = WriteBatch::default();
        }
        if let Place::Lent { is_wanted, .. } = &mut self.storage {
            *is_wanted = false;
        }
        self.snapshots.cancel();
        (self.tasks, self.ready_tasks, self.retry_at, self.measure_at) = ([task].into(), 0, None, None);
    }

    pub(super) fn on_wake(&mut self, now: Instant) {
        self.retry_at.take_if(|at| *at <= now);
        if self.measure_at.take_if(|at| *at <= now).is_some() {
            self.add(Task::Measure);
        }
    }

    /// Takes the storage back. Returns what is left to do for the node.
    pub(super) fn on_done(&mut self, now: Instant, done: LogDone) -> Result<Stored, StorageError> {
        let is_wanted = matches!(self.storage, Place::Lent { is_wanted: true, .. });
        self.storage = done.storage.map_or(Place::Closed, Place::Here);
        // Rule storage.failure.last: Storage that has failed gets no further record.
        let mut stored = done.result.inspect_err(|error| {
            if !error.is_damaged() {
                self.writes = WriteBatch::default();
            }
        })?;
        match &mut stored {
            // Rule store.outdated: A machine gets no result of the work for an earlier one.
            _ if !is_wanted => {
                // Rule store.order.closing: No record is written after an earlier one was dropped.
                if matches!(&stored, Stored::Written(left, ..) if !left.is_empty()) {
                    self.writes = WriteBatch::default();
                }
                return Ok(Stored::Nothing);
            }
            Stored::Written(left, ..) => self.on_written(now, std::mem::take(left)),
            Stored::Measured(space) => {
                let has_rejected_write = std::mem::replace(&mut self.was_full, self.is_full);
                space.iter_mut().for_each(|space| space.has_rejected_write = has_rejected_write);
                self.measure_at = Some(now.after(MEASURE_INTERVAL));
            }
            Stored::Reloaded(_) => self.measure_at = Some(now),
            Stored::Read(..)
            | Stored::Loaded(..)
            | Stored::Entries(..)
            | Stored::Begun(_)
            | Stored::Postponed(_)
            | Stored::Nothing => {}
        }
        let Stored::Postponed(task) = stored else { return Ok(stored) };
        self.tasks.push_front(*task);
        self.retry_at = Some(now.after(RETRY_DELAY));
        Ok(Stored::Nothing)
    }

    /// `left` are the records that have to wait.
    fn on_written(&mut self, now: Instant, mut left: WriteBatch) {
        let is_full = left.lacks_space();
        if is_full && !self.is_full {
            warn!(
                code = "Q204",
                "the disk is full: this node stores nothing more, and continues when there is space"
            );
            self.measure_at = self.measure_at.map(|_| now);
        } else if self.is_full && !is_full {
            info!("the disk has space again");
        }
        (self.is_full, self.was_full) = (is_full, self.was_full || is_full);
        if !left.is_empty() {
            // Rule store.order: Records that have to wait stay ahead of later ones.
            left.extend_from(&mut self.writes);
            std::mem::swap(&mut left, &mut self.writes);
            self.retry_at = Some(now.after(RETRY_DELAY));
        }
        self.spare = left;
    }

    /// Measures less often while the disk has much more space than the state needs.
    pub(super) fn on_assessed(&mut self, now: Instant, space: &DiskSpace) {
        if !self.is_full && space.free_bytes.saturating_sub(space.needed_bytes()) > AMPLE_BYTES {
            self.measure_at = Some(now.after(AMPLE_INTERVAL));
        }
    }

    /// A job has panicked, and has dropped the storage.
    pub(super) fn on_lost(&mut self) {
        self.storage = Place::Closed;
    }

    pub(super) fn poll(&mut self) -> Option<LogJob> {
        let work = if matches!(self.storage, Place::Here(_)) { self.next_work()? } else { return None };
        let bytes = match &work {
            LogWork::Write(writes, _) if writes.lacks_space() => writes.size_bytes(),
            LogWork::Write(..) | LogWork::Task(_) => 0,
        };
        match std::mem::replace(&mut self.storage, Place::Lent { bytes, is_wanted: true }) {
            Place::Here(storage) => Some(LogJob { storage, work }),
            Place::Lent { .. } | Place::Closed => unreachable!("the storage was here"),
        }
    }

    /// Records and tasks take turns.
    fn next_work(&mut self) -> Option<LogWork> {
        let may_write = !self.writes.is_empty() && (self.retry_at.is_none() || self.writes.has_new_records());
        // Rule store.task.order: A task follows the records that were saved before it.
        if may_write && !(self.was_writing && self.ready_tasks > 0) {
            (self.ready_tasks, self.was_writing) = (self.tasks.len(), true);
            let writes = std::mem::replace(&mut self.writes, std::mem::take(&mut self.spare));
            return Some(LogWork::Write(writes, Arc::clone(&self.metrics)));
        }
        let must_wait = match self.tasks.front()? {
            // Rule store.snapshot.ended: The storage is reset or closed only after its snapshot has ended.
            Task::Reload(_) => self.snapshots.has_job() || self.retry_at.is_some(),
            Task::Close => self.snapshots.has_job(),
            Task::Read(_)
            | Task::Load(_)
            | Task::ReadEntries(..)
            | Task::Begin(..)
            | Task::StoreIdentity(_)
            | Task::Measure => false,
        };
        let task = if must_wait { None } else { self.tasks.pop_front() }?;
        (self.ready_tasks, self.was_writing) = (self.ready_tasks.saturating_sub(1), false);
        Some(LogWork::Task(Box::new(task)))
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        [self.retry_at, self.measure_at, self.snapshots.deadline()].into_iter().flatten().min()
    }

    /// The size of the records that wait for the storage, or for space.
    pub(super) fn queued_bytes(&self) -> usize {
        self.writes.size_bytes() + if let Place::Lent { bytes, .. } = self.storage { bytes } else { 0 }
    }

    pub(super) const fn is_closed(&self) -> bool {
        matches!(self.storage, Place::Closed) && !self.snapshots.has_job()
    }
}

impl LogJob {
    pub(super) fn run(self) -> LogDone {
        let Self { mut storage, work } = self;
        let result = match work {
            LogWork::Write(mut writes, metrics) => writes.commit(&mut *storage, &metrics).map(|receipts| {
                let candidates =
                    if receipts.is_empty() { Vec::new() } else { storage.checkpoint_candidates() };
                Stored::Written(writes, receipts, candidates)
            }),
            LogWork::Task(task) if matches!(*task, Task::Close) => {
                return LogDone { storage: None, result: Ok(Stored::Nothing) };
            }
            LogWork::Task(task) => task.run(&mut *storage),
        };
        LogDone { storage: Some(storage), result }
    }
}

impl Task {
    fn run(self, storage: &mut dyn Storage) -> Result<Stored, StorageError> {
        // The machine asks again for what it does not get.
        fn unless_short<T>(read: Result<Option<T>, StorageError>) -> Result<Option<T>, StorageError> {
            read.or_else(|error| if error.is_transient() { Ok(None) } else { Err(error) })
        }
        Ok(match self {
            Self::Read(read) => {
                Stored::Read(read, unless_short(storage.read_snapshot(read.of, read.offset, read.len))?)
            }
            Self::Load(of) => {
                let reader = unless_short(storage.open_snapshot(of))?;
                Stored::Loaded(of, reader.map(|reader| body::load(of, reader)).transpose()?.flatten())
            }
            Self::ReadEntries(group, first) => {
                let records = unless_short(storage.read_entries(group, first).map(Some))?;
                Stored::Entries(group, first, records.unwrap_or_default())
            }
            Self::Begin(group, at, content) => Stored::Begun(
                storage.begin_snapshot(group, at, content.min_bytes()).map(|writer| (writer, content)),
            ),
            Self::StoreIdentity(identity) => {
                // The log has a copy, and the next start writes the file again.
                storage
                    .store_identity(&IdentityFile::Member(identity))
                    .unwrap_or_else(|error| info!("{error}"));
                Stored::Nothing
            }
            Self::Measure => Stored::Measured(storage.space()),
            Self::Reload(mut file) => {
                let reset = file.iter().try_for_each(|file| storage.reset(file)).inspect(|()| file = None);
                match reset.and_then(|()| storage.load()) {
                    Err(error) if error.is_transient() => Stored::Postponed(Box::new(Self::Reload(file))),
                    contents => Stored::Reloaded(Box::new(contents?)),
                }
            }
            Self::Close => Stored::Nothing,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::snapshots::tests::Empty;
    use crate::node::write_batch::tests::add;
    use crate::storage::MemoryDisk;
    use quorate::durable::Ledger;

    const NOW: Instant = Instant::from_micros(0);

    /// A job has the record `a1`, and `a2` waits for it.
    fn busy_store() -> (Store, LogJob, MemoryDisk) {
        let (disk, mut ledger) = (MemoryDisk::default(), Ledger::new(1));
        let mut store = Store::new(Box::new(disk.open()), Arc::default(), NOW);
        add(&mut store.writes, &mut ledger, b"a1");
        let job = store.poll().expect("a record waits");
        add(&mut store.writes, &mut ledger, b"a2");
        (store, job, disk)
    }

    /// Completes a job, and all that follow. Returns the last result.
    fn complete(store: &mut Store, done: LogDone) -> Stored {
        let stored = store.on_done(NOW, done).expect("the disk works");
        store.poll().map_or(stored, |job| complete(store, job.run()))
    }

    fn run_without_space(job: LogJob, disk: &MemoryDisk) -> LogDone {
        disk.set_full(true);
        let done = job.run();
        disk.set_full(false);
        done
    }

    #[test]
    fn record_that_did_not_fit_stays_ahead_of_later_ones() {
        let (mut store, job, disk) = busy_store();
        complete(&mut store, run_without_space(job, &disk));
        assert_eq!(disk.contents().records, [b"a1", b"a2"]);
    }

    #[test]
    fn closing_store_writes_nothing_after_a_record_that_did_not_fit() {
        let (mut store, job, disk) = busy_store();
        store.finish_with(Task::Close, true);
        complete(&mut store, run_without_space(job, &disk));
        assert!(store.is_closed() && disk.contents().records.is_empty());
    }

    #[test]
    fn task_follows_earlier_records() {
        let (mut store, job, disk) = busy_store();
        store.finish_with(Task::Close, true);
        complete(&mut store, job.run());
        assert_eq!(disk.contents().records, [b"a1", b"a2"]);
    }

    #[test]
    fn failed_sync_gives_no_receipt_and_is_the_last_write() {
        let (mut store, job, disk) = busy_store();
        disk.set_paused(true);
        let job = std::thread::spawn(move || job.run());
        while disk.paused_operations() == 0 && !job.is_finished() {
            std::thread::yield_now();
        }
        disk.set_failing(true);
        assert!(store.on_done(NOW, job.join().expect("no panic")).is_err());
        assert!(store.poll().is_none());
    }

    #[test]
    fn later_machine_gets_no_receipt_of_an_earlier_one() {
        let (mut store, job, _) = busy_store();
        store.finish_with(Task::Reload(None), false);
        assert!(matches!(store.on_done(NOW, job.run()), Ok(Stored::Nothing)));
    }

    #[test]
    fn reload_and_close_wait_for_the_job_of_a_snapshot() {
        for task in [Task::Reload(None), Task::Close] {
            let (mut store, job, _) = busy_store();
            let begin = store.snapshots.begin_write((GroupId::default(), Position::ORIGIN), &Empty, false);
            store.add(begin.ok().flatten().expect("no other snapshot is written"));
            let Stored::Begun(begun) = complete(&mut store, job.run()) else { panic!("the task is last") };
            store.snapshots.on_begun(NOW, begun).expect("the disk works");
            let snapshot = store.snapshots.poll().expect("its file is open");

            store.finish_with(task, false);
            assert!(store.poll().is_none());
            assert!(matches!(store.snapshots.on_done(NOW, snapshot.run()), Ok(None)));
            assert!(store.poll().is_some());
        }
    }
}
