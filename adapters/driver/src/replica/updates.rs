//! What the handles of a replica see without a request: its status, its changes, and its progress.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use quorate::{EntryMeta, Index, raft};

use super::applier::Applied;
use super::service::{Observer, Report};
use super::{StateMachine, Status};
use crate::monitoring::Histogram;
use crate::sync::{Monitor, lock};

/// The changes that wait for one receiver, and their size. Receivers share their memory.
const MAX_CHANGES: usize = 4096;
const MAX_CHANGE_BYTES: usize = 16 << 20;

/// A change of the state on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<C, R> {
    /// A command was applied, whichever node had received it. A [refused](super::Refusal) one is no change.
    Applied {
        /// Its index and its time.
        entry: EntryMeta,
        /// A copy of the command, as this node has decoded it.
        command: C,
        /// The reply that `apply` has returned on this node.
        reply: R,
    },
    /// Commands are missing here: the node has loaded a snapshot, or the receiver is 4,096 changes or 16 MiB
    /// behind. Read the state.
    Skipped,
}

type ChangeOf<S> = Change<<S as StateMachine>::Command, <S as StateMachine>::Reply>;
type Receiver<S> = Weak<Monitor<Changes<ChangeOf<S>>>>;

/// A stream of changes or of statuses. It ends when the node has stopped.
pub struct Updates<T>(Mutex<BoxStream<'static, T>>);

/// What the node has published.
pub(super) struct Published<S: StateMachine> {
    /// With true once the node has stopped.
    pub(super) report: Monitor<(Report, bool)>,
    /// The last entry that the state has, or `None` once the node has stopped.
    pub(super) applied: Monitor<Option<Index>>,
    /// `None` once the node has stopped.
    receivers: Mutex<Option<Vec<Receiver<S>>>>,
    pub(super) progress: Mutex<Progress>,
    pub(super) commits: Histogram,
}

/// Figures for metrics.
#[derive(Clone, Copy, Default)]
#[cfg_attr(not(feature = "prometheus"), allow(dead_code, reason = "the metrics show them"))]
pub(super) struct Progress {
    pub(super) raft: Option<raft::Status>,
    /// The last entry that was passed to the application.
    pub(super) delivered: Index,
    pub(super) leader_changes: u64,
}

/// The changes that one receiver has not taken.
struct Changes<T> {
    has_gap: bool,
    waiting: VecDeque<(Arc<T>, usize)>,
    size_bytes: usize,
    has_ended: bool,
}

/// The node's end. The streams end when it is dropped.
pub(super) struct Publisher<S: StateMachine>(pub(super) Arc<Published<S>>);

impl<S: StateMachine> Published<S> {
    pub(super) fn new() -> Self {
        Self {
            report: Monitor::default(),
            applied: Monitor::new(Some(Index::default())),
            receivers: Mutex::new(Some(Vec::new())),
            progress: Mutex::default(),
            commits: Histogram::default(),
        }
    }

    pub(super) fn statuses(self: Arc<Self>) -> Updates<Status> {
        Updates::new(stream::unfold((self, None), async |(published, seen): (Arc<Self>, Option<Status>)| {
            let next = |(report, has_ended): &mut (Report, bool)| match seen.as_ref() != Some(&report.status)
            {
                true => Some(Some(report.status.clone())),
                false => has_ended.then_some(None),
            };
            let status = published.report.until(next).await?;
            Some((status.clone(), (published, Some(status))))
        }))
    }

    pub(super) fn changes(&self) -> Updates<ChangeOf<S>> {
        let mut receivers = lock(&self.receivers);
        let (waiting, has_ended) = (VecDeque::new(), receivers.is_none());
        let changes = Arc::new(Monitor::new(Changes { has_gap: false, waiting, size_bytes: 0, has_ended }));
        if let Some(receivers) = &mut *receivers {
            receivers.retain(|receiver| receiver.strong_count() > 0);
            receivers.push(Arc::downgrade(&changes));
        }
        Updates::new(stream::unfold(changes, async |changes: Arc<Monitor<Changes<ChangeOf<S>>>>| {
            let change = changes.until(Changes::take).await?;
            Some((Arc::unwrap_or_clone(change), changes))
        }))
    }

    /// Calls `make` only if there are receivers.
    fn send(&self, make: impl FnOnce() -> Vec<(Arc<ChangeOf<S>>, usize)>) {
        let mut receivers = lock(&self.receivers);
        let Some(receivers) = receivers.as_mut().filter(|receivers| !receivers.is_empty()) else { return };
        let new = make();
        receivers
            .retain(|receiver| receiver.upgrade().map(|it| it.update(|changes| changes.add(&new))).is_some());
    }
}

impl<C, R> Changes<Change<C, R>> {
    fn add(&mut self, new: &[(Arc<Change<C, R>>, usize)]) {
        self.waiting.extend(new.iter().cloned());
        self.size_bytes += new.iter().map(|(_, bytes)| bytes).sum::<usize>();
        // Rule replica.changes.bounded: A receiver that is not polled keeps a limited number of bytes.
        while self.waiting.len() > MAX_CHANGES || self.size_bytes > MAX_CHANGE_BYTES && self.waiting.len() > 1
        {
            self.size_bytes -= self.waiting.pop_front().map_or(0, |(_, bytes)| bytes);
            self.has_gap = true;
        }
    }

    /// Returns `Some(None)` at the end.
    fn take(&mut self) -> Option<Option<Arc<Change<C, R>>>> {
        if std::mem::take(&mut self.has_gap) {
            return Some(Some(Arc::new(Change::Skipped)));
        }
        let Some((change, bytes)) = self.waiting.pop_front() else { return self.has_ended.then_some(None) };
        self.size_bytes -= bytes;
        Some(Some(change))
    }
}

impl<S: StateMachine> Observer<S> for Publisher<S> {
    fn on_applied(&mut self, commands: &[Applied<S>], index: Index) {
        let copy = |Applied { entry, command, reply, size_bytes }: &Applied<S>| {
            let reply = reply.as_ref().ok()?.clone();
            Some((Arc::new(Change::Applied { entry: *entry, command: command.clone(), reply }), *size_bytes))
        };
        if !commands.is_empty() {
            self.0.send(|| commands.iter().filter_map(copy).collect());
        }
        if self.0.applied.read(|applied| *applied != Some(index)) {
            self.0.applied.update(|applied| *applied = Some(index));
        }
    }

    fn on_skipped(&mut self) {
        self.0.send(|| vec![(Arc::new(Change::Skipped), 0)]);
    }

    fn on_report(&mut self, report: &Report) {
        self.0.report.update(|(published, _)| published.clone_from(report));
    }

    fn on_committed(&mut self, took: Duration) {
        self.0.commits.record(took);
    }

    fn on_progress(&mut self, raft: Option<raft::Status>, delivered: Index) {
        let (mut progress, leader) = (lock(&self.0.progress), |raft: Option<raft::Status>| raft?.leader);
        let is_new = leader(raft).is_some() && leader(raft) != leader(progress.raft);
        *progress = Progress { raft, delivered, leader_changes: progress.leader_changes + u64::from(is_new) };
    }
}

impl<S: StateMachine> Drop for Publisher<S> {
    fn drop(&mut self) {
        let receivers = lock(&self.0.receivers).take().unwrap_or_default();
        receivers
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|it| it.update(|changes| changes.has_ended = true));
        self.0.applied.update(|applied| *applied = None);
        self.0.report.update(|(_, has_ended)| *has_ended = true);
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

impl<T> fmt::Debug for Updates<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Updates")
    }
}
