//! Writes on their way to the store, and their result on its way back.

use super::{Change, Store};
use crate::{GroupId, Pending, Receipt, SnapshotId};
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;

/// Changes that become durable together, and what waits for them.
#[derive(Debug, Default)]
pub(super) struct Writes {
    pub(super) changes: Vec<Change>,
    pub(super) pending: Vec<Pending>,
    /// The snapshots that the machine has asked to write.
    pub(super) snapshots: Vec<SnapshotId>,
}

/// Changes for the store, followed by one sync. A job owns its bytes, so any thread or task can run it.
///
/// Call [`run`](Self::run) with a store that blocks. An async store makes the changes itself:
///
/// ```
/// use quorate::driver::{Change, Job, JobResult};
/// # async fn write(_: &Change) -> std::io::Result<()> { Ok(()) }
/// # async fn sync() -> std::io::Result<()> { Ok(()) }
///
/// async fn run(job: Job) -> JobResult<std::io::Error> {
///     for change in job.changes() {
///         if let Err(error) = write(change).await {
///             return job.complete(Err(error));
///         }
///     }
///     job.complete(sync().await)
/// }
/// ```
///
/// Dropping a job or its result stops the node. So spawn that future, and do not let a `select!` cancel it.
#[derive(Debug)]
#[must_use = "run the job and pass its result to `Driver::finish`, or the node stops"]
pub struct Job {
    writes: Writes,
    token: Arc<()>,
}

/// The end of a [`Job`], for [`Driver::finish`](super::Driver::finish). `E` is the error of the store.
#[derive(Debug)]
#[must_use = "pass it to `Driver::finish`, or the node stops"]
pub struct JobResult<E> {
    durable: Result<Durable, E>,
    token: Arc<()>,
}

/// What a job has made durable.
#[derive(Debug)]
pub(super) struct Durable {
    pub(super) receipts: Vec<Receipt>,
    pub(super) snapshots: Vec<SnapshotId>,
    pub(super) checkpoint_candidates: Vec<GroupId>,
}

/// The driver's reference to a job, and later to its result.
#[derive(Debug)]
pub(super) struct RunningJob(Weak<()>);

impl Job {
    pub(super) fn new(writes: Writes) -> (Self, RunningJob) {
        let token = Arc::new(());
        let running = RunningJob(Arc::downgrade(&token));
        (Self { writes, token }, running)
    }

    /// Makes the changes and syncs them. Blocks as long as the store does, and ends at its first error.
    pub fn run<S: Store>(self, store: &mut S) -> JobResult<S::Error> {
        let synced = self.write_to(store);

        let mut result = self.complete(synced);
        if let Ok(durable) = &mut result.durable {
            durable.checkpoint_candidates = store.checkpoint_candidates();
        }
        result
    }

    /// The changes, in the order in which the store has to make them. [`Store`] says what a crash may do.
    pub fn changes(&self) -> &[Change] {
        &self.writes.changes
    }

    /// Ends the job with the first error of the store, or with `Ok` once all changes survive a crash.
    pub fn complete<E>(self, synced: Result<(), E>) -> JobResult<E> {
        let durable = synced.map(|()| Durable {
            receipts: self.writes.pending.into_iter().map(Pending::assert_durable).collect(),
            snapshots: self.writes.snapshots,
            checkpoint_candidates: Vec::new(),
        });
        JobResult { durable, token: self.token }
    }

    fn write_to<S: Store>(&self, store: &mut S) -> Result<(), S::Error> {
        for change in self.changes() {
            store.write(change)?;
        }

        // Rule driver.sync: A receipt follows the sync of its record.
        store.sync()?;
        Ok(())
    }
}

impl<E> JobResult<E> {
    pub(super) fn into_durable(self) -> Result<Durable, E> {
        self.durable
    }
}

impl RunningJob {
    pub(super) fn has<E>(&self, result: &JobResult<E>) -> bool {
        self.0.as_ptr() == Arc::as_ptr(&result.token)
    }

    pub(super) fn is_dropped(&self) -> bool {
        self.0.strong_count() == 0
    }
}
