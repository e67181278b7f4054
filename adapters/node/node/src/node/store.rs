//! Schedules all work on the storage.
//!
//! The storage is lent to one job at a time. A job either writes all queued records and syncs once, or runs
//! one task. Records that arrive during a sync share the next sync.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::{DiskSpace, Identity, IdentityFile};
use quorate::{GroupId, Index, Instant, Position, Receipt, SnapshotId};
use tracing::info;

use super::short_writes::ShortWrites;
use super::snapshots::{ChunkRead, Content, Snapshots};
use super::write_batch::WriteBatch;
use crate::backup::founding::{self, WriteEmptyState};
use crate::monitoring::Metrics;
use crate::node::earliest;
use crate::problem::{Kind, Part, Problem, incident};
use crate::storage::body::{self, Loaded};
use crate::storage::{Contents, ShrinkStep, SnapshotWriter, Storage, StorageError};

/// Delay before work is retried that has lacked disk space or file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time between two measurements of a disk that could fill up soon.
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two measurements of a disk with ample space. No disk can write [`AMPLE_BYTES`] in less time.
/// Each measurement also checks the location of the storage.
const AMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The disk has ample space if its free space exceeds the needs of the state by this many bytes.
const AMPLE_BYTES: u64 = 4 << 30;

pub(super) struct Store {
    storage: Place,
    metrics: Arc<Metrics>,
    /// The records for the next sync. The node accepts no input while they exceed `Limits::storage_bytes`.
    pub(super) writes: WriteBatch,
    /// An earlier batch, which is empty. The next batch reuses its buffers.
    spare: WriteBatch,
    pub(super) short_writes: ShortWrites,
    pub(super) snapshots: Snapshots,
    /// Holds at most one task of each kind, plus the reads that [`Snapshots`] allows.
    tasks: VecDeque<Task>,
    /// Number of tasks that were queued before the last write started. They are at the front of `tasks`, and
    /// do not wait for later records.
    ready_tasks: usize,
    /// The last job was a write, and not a task.
    was_writing: bool,
    /// The time at which work is retried that has lacked disk space or file descriptors.
    retry_at: Option<Instant>,
    /// The time of the next measurement of the disk. `None` while one is queued or running.
    measure_at: Option<Instant>,
    /// Records are waiting for disk space.
    is_full: bool,
    /// Records have waited for disk space since the last measurement.
    was_full: bool,
    location: Location,
}

/// Whether the next start would find the storage.
enum Location {
    Intact,
    Lost {
        cause: String,
        /// A failure since the loss, which the loss may have caused. No record may follow it. The node stops
        /// for it only when the storage is back, because it may hold the last copy of its data until then.
        failure: Option<StorageError>,
    },
}

/// Where the storage is.
enum Place {
    Here(Box<dyn Storage>),
    /// A job has the storage.
    Lent {
        /// The size of the job's records, if the job retries a write that did not fit on the disk. Zero for
        /// any other job.
        retried_bytes: usize,
        /// False if the machine has stopped since the job started.
        is_result_wanted: bool,
    },
    Closed,
}

/// Any work on the storage other than writing records.
pub(super) enum Task {
    Read(ChunkRead),
    Load(SnapshotId),
    ReadEntries(GroupId, Index),
    /// Creates the file of a new snapshot.
    Begin {
        group: GroupId,
        last_included: Position,
        content: Content,
    },
    StoreIdentity(Identity),
    Measure,
    Shrink,
    /// Resets the storage to the new identity, if there is one. Then loads the contents for the next machine.
    Reload(Option<IdentityFile>, Option<WriteEmptyState>),
    Close,
}

pub(super) struct LogJob {
    storage: Box<dyn Storage>,
    work: LogWork,
    pub(super) is_short: bool,
}

enum LogWork {
    Write(WriteBatch, Arc<Metrics>),
    Task(Box<Task>),
}

pub(super) struct LogDone {
    /// `None` if the job has closed the storage.
    storage: Option<Box<dyn Storage>>,
    result: Result<Stored, StorageError>,
    /// The result of [`Storage::check_location`], if the job has called that.
    location: Option<Result<(), StorageError>>,
}

/// The result of a job on the storage.
pub(super) enum Stored {
    Written {
        /// The records that have to be retried. All other records are durable.
        unwritten: WriteBatch,
        receipts: Vec<Receipt>,
        /// The groups that should write a checkpoint.
        checkpoint_candidates: Vec<GroupId>,
    },
    /// `None` if the snapshot does not exist, or the read has to be repeated.
    Read(ChunkRead, Option<Vec<u8>>),
    /// `None` if the snapshot is missing or incomplete, or the read has to be repeated.
    Loaded(SnapshotId, Option<Loaded>),
    /// The records with the entries from `first` on. There are none if the read has to be repeated.
    Entries {
        group: GroupId,
        first: Index,
        records: Vec<Vec<u8>>,
    },
    Begun(Result<(Box<dyn SnapshotWriter>, Content), StorageError>),
    Measured(Option<DiskSpace>),
    Shrunk(ShrinkStep),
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
            short_writes: ShortWrites::default(),
            tasks: VecDeque::new(),
            ready_tasks: 0,
            was_writing: false,
            retry_at: None,
            measure_at: Some(now),
            is_full: false,
            was_full: false,
            location: Location::Intact,
        }
    }

    /// Queues a task. A new identity replaces one that is still queued.
    pub(super) fn add(&mut self, task: Task) {
        let stores_identity = |task: &Task| matches!(task, Task::StoreIdentity(_));
        if stores_identity(&task)
            && let Some(queued) = self.tasks.iter_mut().find(|queued| stores_identity(queued))
        {
            *queued = task;
        } else {
            self.tasks.push_back(task);
        }
    }

    /// Drops the queued records, which are never acknowledged.
    pub(super) fn discard_writes(&mut self) {
        self.writes = WriteBatch::default();
    }

    /// Drops all tasks and snapshots of a machine that has stopped, and queues `task` instead. The result of
    /// a running job will be ignored. Queued records are still written before `task`, if they fit on the
    /// disk.
    pub(super) fn finish_with(&mut self, task: Task) {
        if let Place::Lent { is_result_wanted, .. } = &mut self.storage {
            *is_result_wanted = false;
        }
        self.snapshots.cancel();

        self.tasks = [task].into();
        self.ready_tasks = 0;
        self.retry_at = None;
        self.measure_at = None;
    }

    /// Handles expired timers: allows failed work to be retried, and queues a measurement of the disk.
    pub(super) fn on_wake(&mut self, now: Instant) {
        if self.retry_at.is_some_and(|retry_at| retry_at <= now) {
            self.retry_at = None;
        }
        if self.measure_at.is_some_and(|measure_at| measure_at <= now) {
            self.measure_at = None;
            self.add(Task::Measure);
        }
    }

    /// Takes the storage back from a job. Returns the part of the result that the node has to handle.
    pub(super) fn on_done(&mut self, now: Instant, done: LogDone) -> Result<Stored, StorageError> {
        let is_result_wanted = matches!(self.storage, Place::Lent { is_result_wanted: true, .. });
        self.storage = done.storage.map_or(Place::Closed, Place::Here);

        let earlier_failure = done.location.and_then(|location| self.on_located(location));
        let mut stored = match earlier_failure.map_or(done.result, Err) {
            Ok(stored) => stored,
            Err(error) => {
                // The queued records are discarded. The records of the failed job may be lost, so later
                // records could follow a gap in the log. After damage the queued records stay, because the
                // node still has to write that it has lost data.
                // Rule storage.failure.last: Storage that has failed gets no further record.
                if !error.is_damaged() {
                    self.discard_writes();
                }
                let Location::Lost { failure, .. } = &mut self.location else { return Err(error) };
                failure.get_or_insert(error);
                return Ok(Stored::Nothing);
            }
        };

        // The machine that requested this job has stopped. The next machine must not receive the result,
        // because it could mistake an old receipt for proof that its own records are durable.
        if !is_result_wanted {
            // The unwritten records are dropped here, so the queued records would follow a gap in the log.
            if matches!(&stored, Stored::Written { unwritten, .. } if !unwritten.is_empty()) {
                self.discard_writes();
            }
            return Ok(Stored::Nothing);
        }

        match &mut stored {
            Stored::Written { unwritten, .. } => self.on_written(now, mem::take(unwritten)),
            Stored::Measured(space) => {
                if let Some(space) = space {
                    space.has_rejected_write = self.was_full;
                }
                self.was_full = self.is_full;
                self.measure_at = Some(now.after(MEASURE_INTERVAL));
            }
            Stored::Reloaded(_) => self.measure_at = Some(now),
            Stored::Read(..)
            | Stored::Loaded(..)
            | Stored::Entries { .. }
            | Stored::Begun(_)
            | Stored::Shrunk(_)
            | Stored::Postponed(_)
            | Stored::Nothing => {}
        }

        if let Stored::Postponed(task) = stored {
            self.tasks.push_front(*task);
            self.retry_at = Some(now.after(RETRY_DELAY));
            return Ok(Stored::Nothing);
        }
        Ok(stored)
    }

    /// Handles a check of the location. Returns the failure that has waited for the storage to be back.
    fn on_located(&mut self, result: Result<(), StorageError>) -> Option<StorageError> {
        match (result, &mut self.location) {
            (Ok(()), Location::Intact) | (Err(_), Location::Lost { .. }) => None,
            (Err(cause), Location::Intact) => {
                self.metrics.problems.set(Part::Storage, [Problem::unavailable(Kind::LostDirectory, &cause)]);
                self.location = Location::Lost { cause: cause.to_string(), failure: None };
                None
            }
            (Ok(()), Location::Lost { failure, .. }) => {
                self.metrics.problems.set(Part::Storage, []);
                let failure = failure.take();
                self.location = Location::Intact;
                failure
            }
        }
    }

    /// Why the next start would not find the storage.
    pub(super) fn lost_directory(&self) -> Option<&str> {
        if let Location::Lost { cause, .. } = &self.location { Some(cause) } else { None }
    }

    /// Handles the end of a write. `batch` contains the records that could not be written, which are retried
    /// after a delay. Logs when the disk becomes full, and when it has space again.
    fn on_written(&mut self, now: Instant, mut batch: WriteBatch) {
        self.short_writes.on_written(now);

        let is_full = batch.lacks_space();
        if is_full && !self.is_full {
            incident!(
                self.metrics.problems,
                Kind::DiskFull,
                "the disk is full: this node stores nothing more, and continues when there is space"
            );
            // Measure the disk at once, unless a measurement is already queued or running.
            if self.measure_at.is_some() {
                self.measure_at = Some(now);
            }
        } else if self.is_full && !is_full {
            info!("the disk has space again");
        }
        self.is_full = is_full;
        self.was_full |= is_full;

        if !batch.is_empty() {
            // A machine is restored from its records in the order in which they were written.
            batch.extend_from(&mut self.writes);
            mem::swap(&mut batch, &mut self.writes);
            self.retry_at = Some(now.after(RETRY_DELAY));
        }
        self.spare = batch;
    }

    /// Postpones the next measurement of the disk if the disk has much more space than the state needs.
    pub(super) fn schedule_measurement(&mut self, now: Instant, space: &DiskSpace) {
        let surplus_bytes = space.free_bytes.saturating_sub(space.needed_bytes());
        if !self.is_full && surplus_bytes > AMPLE_BYTES {
            self.measure_at = Some(now.after(AMPLE_INTERVAL));
        }
    }

    /// Marks the storage as closed, because the job that panicked has dropped it.
    pub(super) fn on_job_panicked(&mut self) {
        self.storage = Place::Closed;
    }

    /// Lends the storage to the next job, if there is work and no other job has the storage.
    pub(super) fn poll(&mut self, now: Instant) -> Option<LogJob> {
        if !matches!(self.storage, Place::Here(_)) {
            return None;
        }

        let work = self.next_work()?;
        let retried_bytes = match &work {
            LogWork::Write(writes, _) if writes.lacks_space() => writes.size_bytes(),
            LogWork::Write(..) | LogWork::Task(_) => 0,
        };
        let is_short = match &work {
            LogWork::Write(writes, _) => self.short_writes.begin(now, writes),
            LogWork::Task(_) => false,
        };

        match mem::replace(&mut self.storage, Place::Lent { retried_bytes, is_result_wanted: true }) {
            Place::Here(storage) => Some(LogJob { storage, work, is_short }),
            Place::Lent { .. } | Place::Closed => unreachable!("the storage was here"),
        }
    }

    /// Chooses the work of the next job. Writes and tasks take turns, so that neither starves.
    fn next_work(&mut self) -> Option<LogWork> {
        // After a failed write, the queued records wait for `retry_at`, unless a new record has arrived. The
        // new record may belong to another group, or may be a checkpoint that frees space.
        let is_due = self.retry_at.is_none() || self.writes.has_new_records();
        let has_failed = matches!(self.location, Location::Lost { failure: Some(_), .. });
        let may_write = !self.writes.is_empty() && is_due && !has_failed;
        let is_turn_of_task = self.was_writing && self.ready_tasks > 0;
        // A task follows the records that were saved before it. Otherwise a shutdown, for example, would
        // close the storage before the last records are written.
        if may_write && !is_turn_of_task {
            self.ready_tasks = self.tasks.len();
            self.was_writing = true;
            let writes = mem::replace(&mut self.writes, mem::take(&mut self.spare));
            return Some(LogWork::Write(writes, Arc::clone(&self.metrics)));
        }

        let must_wait = match self.tasks.front()? {
            // A snapshot job writes into the data directory without holding the storage. The job has to end
            // before the directory passes to another node ID or to another process.
            Task::Reload(..) => self.snapshots.has_job() || self.retry_at.is_some(),
            Task::Close => self.snapshots.has_job(),
            Task::Read(_)
            | Task::Load(_)
            | Task::ReadEntries(..)
            | Task::Begin { .. }
            | Task::StoreIdentity(_)
            | Task::Measure
            | Task::Shrink => false,
        };
        if must_wait {
            return None;
        }

        let task = self.tasks.pop_front()?;
        self.ready_tasks = self.ready_tasks.saturating_sub(1);
        self.was_writing = false;
        Some(LogWork::Task(Box::new(task)))
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        earliest([self.retry_at, self.measure_at, self.snapshots.deadline()])
    }

    /// The size of the records that wait for the storage, or for space.
    pub(super) fn queued_bytes(&self) -> usize {
        let retried_bytes = match self.storage {
            Place::Lent { retried_bytes, .. } => retried_bytes,
            Place::Here(_) | Place::Closed => 0,
        };
        self.writes.size_bytes() + retried_bytes
    }

    pub(super) const fn is_closed(&self) -> bool {
        matches!(self.storage, Place::Closed) && !self.snapshots.has_job()
    }

    /// Returns true if the storage is here, or lent to a job.
    pub(super) const fn has_storage(&self) -> bool {
        !matches!(self.storage, Place::Closed)
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.ready_tasks <= self.tasks.len(), "only queued tasks are ready");
        assert!(self.spare.is_empty(), "no record waits in the spare batch");
        self.writes.assert_invariants();
        self.snapshots.assert_invariants();
    }
}

impl LogJob {
    pub(super) fn run(self) -> LogDone {
        let Self { mut storage, work, .. } = self;
        let result = match work {
            LogWork::Write(writes, metrics) => write_records(&mut *storage, writes, &metrics),
            LogWork::Task(task) if matches!(*task, Task::Close) => {
                return LogDone { storage: None, result: Ok(Stored::Nothing), location: None };
            }
            LogWork::Task(task) => task.run(&mut *storage),
        };

        let checks_location = match &result {
            Ok(Stored::Written { unwritten, .. }) => !unwritten.is_empty(),
            result => matches!(result, Ok(Stored::Measured(_) | Stored::Postponed(_)) | Err(_)),
        };
        let location = checks_location.then(|| storage.check_location());
        LogDone { storage: Some(storage), result, location }
    }
}

impl Task {
    /// Performs the task on the storage. This may block.
    fn run(self, storage: &mut dyn Storage) -> Result<Stored, StorageError> {
        match self {
            Self::Read(read) => {
                let bytes = none_if_transient(storage.read_snapshot(read.snapshot, read.offset, read.len))?;
                Ok(Stored::Read(read, bytes))
            }
            Self::Load(snapshot) => {
                let loaded = match none_if_transient(storage.open_snapshot(snapshot))? {
                    Some(reader) => body::load(snapshot, reader)?,
                    None => None,
                };
                Ok(Stored::Loaded(snapshot, loaded))
            }
            Self::ReadEntries(group, first) => {
                let records = none_if_transient(storage.read_entries(group, first).map(Some))?;
                Ok(Stored::Entries { group, first, records: records.unwrap_or_default() })
            }
            Self::Begin { group, last_included, content } => {
                let writer = storage.begin_snapshot(group, last_included, content.min_bytes());
                Ok(Stored::Begun(writer.map(|writer| (writer, content))))
            }
            Self::StoreIdentity(identity) => {
                // A failure is only logged. The log has a copy of the identity, and the next start writes the
                // file again.
                if let Err(error) = storage.store_identity(&IdentityFile::Member(identity)) {
                    info!("{error}");
                }
                Ok(Stored::Nothing)
            }
            Self::Measure => Ok(Stored::Measured(storage.space())),
            Self::Shrink => Ok(Stored::Shrunk(storage.shrink())),
            Self::Reload(file, write_empty_state) => reload(storage, file, write_empty_state),
            Self::Close => Ok(Stored::Nothing),
        }
    }
}

/// Writes a batch of records and syncs. If any records became durable, also asks the storage which groups
/// should write a checkpoint.
fn write_records(
    storage: &mut dyn Storage,
    mut writes: WriteBatch,
    metrics: &Metrics,
) -> Result<Stored, StorageError> {
    let receipts = writes.commit(storage, metrics)?;
    let checkpoint_candidates =
        if receipts.is_empty() { Vec::new() } else { storage.checkpoint_candidates() };
    Ok(Stored::Written { unwritten: writes, receipts, checkpoint_candidates })
}

/// Runs [`Task::Reload`]. After a transient error, only the steps that have not succeeded are repeated.
fn reload(
    storage: &mut dyn Storage,
    new_identity: Option<IdentityFile>,
    write_empty_state: Option<WriteEmptyState>,
) -> Result<Stored, StorageError> {
    let postpone =
        |new_identity| Ok(Stored::Postponed(Box::new(Task::Reload(new_identity, write_empty_state))));

    if let Some(new_identity) = new_identity {
        match storage.reset(&new_identity) {
            Ok(()) => {}
            Err(error) if error.is_transient() => return postpone(Some(new_identity)),
            Err(error) => return Err(error),
        }
    }

    match founding::load(storage, write_empty_state) {
        Ok(contents) => Ok(Stored::Reloaded(Box::new(contents))),
        // The reset has succeeded or was not needed, so the repeated task only loads.
        Err(error) if error.is_transient() => postpone(None),
        Err(error) => Err(error),
    }
}

/// Treats a read with a transient error as one that has found nothing. The machine repeats its request.
fn none_if_transient<T>(read: Result<Option<T>, StorageError>) -> Result<Option<T>, StorageError> {
    match read {
        Err(error) if error.is_transient() => Ok(None),
        read => read,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::snapshots::tests::Empty;
    use crate::node::write_batch::tests::add;
    use crate::storage::MemoryDisk;
    use quorate::machine::durable::Ledger;

    const NOW: Instant = Instant::from_micros(0);

    /// A job has the record `a1`, and `a2` waits for it.
    fn busy_store() -> (Store, LogJob, MemoryDisk) {
        let disk = MemoryDisk::default();
        let mut ledger = Ledger::new(1);
        let mut store = Store::new(Box::new(disk.open()), Arc::default(), NOW);
        add(&mut store.writes, &mut ledger, b"a1");
        let job = store.poll(NOW).expect("a record waits");
        add(&mut store.writes, &mut ledger, b"a2");
        (store, job, disk)
    }

    /// Completes a job, and all that follow. Returns the last result.
    fn complete(store: &mut Store, done: LogDone) -> Stored {
        let stored = store.on_done(NOW, done).expect("the disk works");
        store.poll(NOW).map_or(stored, |job| complete(store, job.run()))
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
        store.finish_with(Task::Close);
        complete(&mut store, run_without_space(job, &disk));
        assert!(store.is_closed() && disk.contents().records.is_empty());
    }

    #[test]
    fn task_follows_earlier_records() {
        let (mut store, job, disk) = busy_store();
        store.finish_with(Task::Close);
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
        assert!(store.poll(NOW).is_none());
    }

    #[test]
    fn later_machine_gets_no_receipt_of_an_earlier_one() {
        let (mut store, job, _) = busy_store();
        store.discard_writes();
        store.finish_with(Task::Reload(None, None));
        assert!(matches!(store.on_done(NOW, job.run()), Ok(Stored::Nothing)));
    }

    #[test]
    fn reload_and_close_wait_for_the_job_of_a_snapshot() {
        for task in [Task::Reload(None, None), Task::Close] {
            let (mut store, job, _) = busy_store();
            let begin = store.snapshots.begin_write(GroupId::default(), Position::ORIGIN, &Empty, false);
            store.add(begin.ok().flatten().expect("no other snapshot is written"));
            let Stored::Begun(begun) = complete(&mut store, job.run()) else { panic!("the task is last") };
            store.snapshots.on_begun(NOW, begun).expect("the disk works");
            let snapshot = store.snapshots.poll().expect("its file is open");

            store.discard_writes();
            store.finish_with(task);
            assert!(store.poll(NOW).is_none());
            assert!(matches!(store.snapshots.on_done(NOW, snapshot.run()), Ok(None)));
            assert!(store.poll(NOW).is_some());
        }
    }
}
