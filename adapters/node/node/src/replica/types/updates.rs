//! What the handles of a replica see without a request: its status, its changes, and its progress.

use std::any::Any;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use quorate::raft::{self, FollowerStatus};
use quorate::{CommandIndex, EntryMeta};

use super::parcel::Parcel;
use super::report::Report;
use super::status::Status;
use crate::admin::LimitsReport;
use crate::monitoring::{Histogram, PeerLag};
use crate::problem::Problems;
use crate::replica::StateMachine;
use crate::sync::{Monitor, lock};

/// The limits for the number and the total size of the changes that wait for one receiver. All receivers
/// share the memory of a change.
const MAX_CHANGES: usize = 4096;
const MAX_CHANGE_BYTES: usize = 16 << 20;

/// A change of the state on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<C, R> {
    /// A command was applied, whichever node had received it. A [refused](crate::replica::Refusal) one is no
    /// change.
    Applied {
        /// The index and the time of the command.
        entry: EntryMeta,
        /// A copy of the command, as this node has decoded it.
        command: C,
        /// The reply that `apply` has returned on this node.
        reply: R,
    },
    /// Commands are missing here: the node has loaded a snapshot, or has replayed its log after a restart, or
    /// the receiver is 4,096 changes or 16 MiB behind. Read the state. This may come several times in a row.
    Skipped,
}

/// A stream of changes or of statuses. It ends when the node has stopped.
#[derive(derive_more::Debug)]
#[debug("Updates")]
pub struct Updates<T>(Mutex<BoxStream<'static, T>>);

/// A [`Change`] without its types.
#[derive(Clone)]
pub(crate) enum AnyChange {
    Applied { change: Arc<dyn Any + Send + Sync>, size_bytes: usize },
    Skipped,
}

/// What the node has published.
pub(crate) struct Published {
    pub(crate) latest: Monitor<Latest>,
    /// The last entry that was applied to the state, or `None` once the node has stopped.
    pub(crate) applied: Monitor<Option<CommandIndex>>,
    /// Each future or stream that waits for further entries holds a clone, so the references count them.
    listeners: Arc<()>,
    /// The subscribers to changes. `None` once the node has stopped.
    receivers: Mutex<Option<Vec<Weak<Monitor<Changes>>>>>,
    pub(crate) progress: Mutex<Progress>,
    /// What the followers lacked at the last sample.
    pub(crate) lags: Mutex<Vec<PeerLag>>,
    pub(crate) commits: Histogram,
    /// The durations of the jobs that apply entries, and of those that copy or hash the state.
    pub(crate) apply_times: Histogram,
    pub(crate) copy_times: Histogram,
    /// The list of the node, to which the service reports its own problems.
    pub(crate) problems: Problems,
    /// An announcement that the node has yet to send to its clients.
    pub(crate) new_announcement: Mutex<Option<Parcel>>,
}

#[derive(Default)]
pub(crate) struct Latest {
    pub(crate) report: Report,
    /// No further report will come.
    pub(crate) has_ended: bool,
}

/// Figures for metrics.
#[derive(Clone, Copy, Default)]
#[cfg_attr(not(feature = "prometheus"), allow(dead_code, reason = "the metrics show them"))]
pub(crate) struct Progress {
    pub(crate) raft: Option<raft::Status>,
    /// The last entry that was passed to the application.
    #[cfg_attr(not(test), allow(dead_code, reason = "the tests follow it"))]
    pub(crate) delivered: CommandIndex,
    /// The commands that were passed to the application, and that it has not applied.
    pub(crate) backlog: usize,
    pub(crate) leader_changes: u64,
    pub(crate) limits: Option<LimitsReport>,
}

/// The changes that one receiver has not taken.
#[derive(Default)]
struct Changes {
    has_gap: bool,
    waiting: VecDeque<AnyChange>,
    size_bytes: usize,
    has_ended: bool,
}

/// The node's handle for updating [`Published`]. No method blocks. The streams end when the publisher is
/// dropped.
pub(crate) struct Publisher(pub(crate) Arc<Published>);

impl Published {
    pub(crate) fn new(problems: Problems) -> Self {
        Self {
            latest: Monitor::default(),
            applied: Monitor::new(Some(CommandIndex::default())),
            listeners: Arc::default(),
            receivers: Mutex::new(Some(Vec::new())),
            progress: Mutex::default(),
            lags: Mutex::default(),
            commits: Histogram::default(),
            apply_times: Histogram::default(),
            copy_times: Histogram::default(),
            problems,
            new_announcement: Mutex::default(),
        }
    }

    /// Makes the node learn of each commit at once, until the returned value is dropped.
    pub(crate) fn listen(&self) -> Arc<()> {
        Arc::clone(&self.listeners)
    }

    pub(crate) fn has_listeners(&self) -> bool {
        Arc::strong_count(&self.listeners) > 1
    }

    /// A stream that yields the current status, and then each status that differs from the last one yielded.
    pub(crate) fn statuses(self: Arc<Self>) -> Updates<Status> {
        Updates::new(stream::unfold((self, None), async |(published, seen): (Arc<Self>, Option<Status>)| {
            let status = published.next_status(seen.as_ref()).await?;
            Some((status.clone(), (published, Some(status))))
        }))
    }

    /// Waits for a status that differs from `seen`. Returns `None` once the node has stopped.
    async fn next_status(&self, seen: Option<&Status>) -> Option<Status> {
        // `None` continues the wait, and `Some(None)` ends it without a status.
        let next = |latest: &mut Latest| {
            if seen != Some(&latest.report.status) {
                return Some(Some(latest.report.status.clone()));
            }
            latest.has_ended.then_some(None)
        };
        self.latest.until(next).await
    }

    pub(crate) fn changes<S: StateMachine>(&self) -> Updates<Change<S::Command, S::Reply>> {
        let receiver = (self.subscribe(), self.listen());
        Updates::new(stream::unfold(receiver, async |(changes, listener): (Arc<Monitor<Changes>>, _)| {
            let change = match changes.until(Changes::take).await? {
                AnyChange::Applied { change, .. } => {
                    Arc::unwrap_or_clone(change.downcast().expect("the handle has the type of its state"))
                }
                AnyChange::Skipped => Change::Skipped,
            };
            Some((change, (changes, listener)))
        }))
    }

    /// Registers a new receiver of changes, and removes the receivers that were dropped.
    fn subscribe(&self) -> Arc<Monitor<Changes>> {
        let mut receivers = lock(&self.receivers);
        let changes =
            Arc::new(Monitor::new(Changes { has_ended: receivers.is_none(), ..Changes::default() }));
        if let Some(receivers) = &mut *receivers {
            receivers.retain(|receiver| receiver.strong_count() > 0);
            receivers.push(Arc::downgrade(&changes));
        }
        changes
    }
}

impl AnyChange {
    const fn size_bytes(&self) -> usize {
        match self {
            Self::Applied { size_bytes, .. } => *size_bytes,
            Self::Skipped => 0,
        }
    }
}

impl Changes {
    fn add(&mut self, new: &[AnyChange]) {
        self.waiting.extend(new.iter().cloned());
        self.size_bytes += new.iter().map(AnyChange::size_bytes).sum::<usize>();

        while self.is_overfull() {
            self.pop();
            self.has_gap = true;
        }
    }

    fn is_overfull(&self) -> bool {
        // A receiver that is not polled keeps a limited number of bytes.
        let is_too_large = self.size_bytes > MAX_CHANGE_BYTES && self.waiting.len() > 1;
        is_too_large || self.waiting.len() > MAX_CHANGES
    }

    fn pop(&mut self) -> Option<AnyChange> {
        let change = self.waiting.pop_front()?;
        self.size_bytes -= change.size_bytes();
        Some(change)
    }

    /// Returns `None` while the receiver has to wait, and `Some(None)` at the end of the stream.
    fn take(&mut self) -> Option<Option<AnyChange>> {
        if self.has_gap {
            self.has_gap = false;
            return Some(Some(AnyChange::Skipped));
        }

        let change = self.pop();
        (change.is_some() || self.has_ended).then_some(change)
    }
}

impl Publisher {
    /// Sends changes to all receivers. Calls `make` only if there are receivers, because `make` clones
    /// commands.
    pub(crate) fn on_changes(&self, make: impl FnOnce() -> Vec<AnyChange>) {
        let mut receivers = lock(&self.0.receivers);
        let Some(receivers) = receivers.as_mut().filter(|receivers| !receivers.is_empty()) else { return };
        receivers.retain(|receiver| receiver.strong_count() > 0);

        let new = make();
        for receiver in receivers.iter().filter_map(Weak::upgrade) {
            receiver.update(|changes| changes.add(&new));
        }
    }

    /// Tells the receivers of changes that commands are missing.
    pub(crate) fn on_skipped(&self) {
        self.on_changes(|| vec![AnyChange::Skipped]);
    }

    /// Publishes that the entries up to `index` are applied. Wakes the waiters only if the index has changed.
    pub(crate) fn on_applied(&self, index: CommandIndex) {
        if self.0.applied.read(|applied| *applied != Some(index)) {
            self.0.applied.update(|applied| *applied = Some(index));
        }
    }

    pub(crate) fn on_report(&self, report: &Report) {
        self.0.latest.update(|latest| latest.report.clone_from(report));
    }

    /// Records the time from the arrival of a command until its commit.
    pub(crate) fn on_committed(&self, command_count: usize, took: Duration) {
        self.0.commits.record_many(took, command_count as u64);
    }

    /// Publishes what the followers lack. A node that does not lead has no followers.
    pub(crate) fn on_followers(&self, raft: &raft::Status, followers: impl Iterator<Item = FollowerStatus>) {
        let mut lags = lock(&self.0.lags);
        lags.clear();
        lags.extend(followers.map(|follower| PeerLag::of(raft, &follower)));
    }

    /// Publishes the state of the log, the last entry that it has passed on, and the commands that wait.
    pub(crate) fn on_progress(
        &self,
        raft: Option<raft::Status>,
        delivered: CommandIndex,
        backlog: usize,
        limits: Option<LimitsReport>,
    ) {
        let mut progress = lock(&self.0.progress);
        let leader = raft.and_then(|raft| raft.leader);
        if leader.is_some() && leader != progress.raft.and_then(|raft| raft.leader) {
            progress.leader_changes += 1;
        }

        progress.raft = raft;
        progress.delivered = delivered;
        progress.backlog = backlog;
        progress.limits = limits;
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        let receivers = lock(&self.0.receivers).take().unwrap_or_default();
        for receiver in receivers.iter().filter_map(Weak::upgrade) {
            receiver.update(|changes| changes.has_ended = true);
        }

        self.0.applied.update(|applied| *applied = None);
        self.0.latest.update(|latest| latest.has_ended = true);
    }
}

impl<T> Updates<T> {
    fn new(stream: impl Stream<Item = T> + Send + 'static) -> Self {
        Self(Mutex::new(stream.fuse().boxed()))
    }

    /// Waits for the next item. The future may be dropped at any time, and no item is lost then.
    pub async fn next(&mut self) -> Option<T> {
        StreamExt::next(self).await
    }
}

impl<T> Stream for Updates<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        // The mutex only makes the stream `Sync`.
        lock(&self.0).poll_next_unpin(context)
    }
}
