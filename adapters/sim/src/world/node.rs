//! A simulated node: machine, disk and process state.

use crate::world::aim::Effects;
use crate::world::disk_store::SimDisk;
use crate::world::event_queue::SimEvent;
use crate::world::snapshot_job::SnapshotJob;
use crate::world::workload::SubmittedRequest;
use quorate::{DurableMachine, NodeId, Receipt};
use std::collections::VecDeque;

/// Maximum number of events that wait for a paused node. Further frames are dropped, as in the bounded
/// queue of a driver.
pub(crate) const MAX_INBOX: usize = 256;

/// Maximum number of open snapshot requests. The driver drops further ones, and the machine repeats them.
pub(crate) const MAX_JOBS: usize = 8;

/// Speed of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Normal,
    Paused,
    /// Each input takes `each_micros`. The next input waits until then.
    Slow {
        each_micros: u64,
        busy: bool,
    },
}

/// Condition for a scheduled crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashTrigger {
    /// Crash at the persistence point with this number.
    PersistencePoint(u64),
    /// Crash after this number of outputs.
    Outputs(u32),
}

/// Persistence points and outputs at which a node can crash.
#[derive(Debug, Default)]
pub(crate) struct CrashPoints {
    /// Persistence points passed since the start of the run.
    pub(crate) passed: u64,
    pub(crate) trigger: Option<CrashTrigger>,
}

impl CrashPoints {
    /// Counts a persistence point. Returns whether the node crashes at it.
    pub(crate) fn on_persistence_point(&mut self) -> bool {
        self.passed += 1;
        self.trigger == Some(CrashTrigger::PersistencePoint(self.passed))
    }

    /// Counts an output. Returns whether the node crashes after it.
    pub(crate) const fn on_output(&mut self) -> bool {
        let Some(CrashTrigger::Outputs(left)) = &mut self.trigger else { return false };
        *left = left.saturating_sub(1);
        *left == 0
    }
}

/// An input that waits for a paused or slow node.
pub(crate) enum Deferred<M: DurableMachine> {
    Event(SimEvent),
    Request(SubmittedRequest<M>),
    Turn,
}

/// State of the syncs of a disk.
#[derive(Debug, Default)]
pub(crate) struct SyncState {
    /// The last write that a started sync covers.
    pub(crate) last_covered_write: u64,
    /// Number of running syncs.
    pub(crate) running: u32,
    /// The end of the last running sync.
    pub(crate) busy_until_micros: u64,
    /// No sync completes before this time.
    pub(crate) stalled_until_micros: u64,
    /// The disk has no space before this time. Unlike a stall, this outlasts a crash.
    pub(crate) full_until_micros: u64,
    /// Each sync takes this much longer than on other disks.
    pub(crate) crawl_micros: u64,
    /// A script holds back all syncs.
    pub(crate) is_paused: bool,
}

/// A node, running or stopped.
pub(crate) struct SimNode<M: DurableMachine> {
    pub(crate) id: NodeId,
    pub(crate) settings: M::Settings,
    pub(crate) machine: Option<M>,
    /// Number of crashes. Events with an earlier number are ignored.
    pub(crate) incarnation: u32,
    pub(crate) store: SimDisk,
    pub(crate) sync_state: SyncState,
    pub(crate) receipts: VecDeque<Receipt>,
    pub(crate) jobs: VecDeque<SnapshotJob>,
    pub(crate) pace: Pace,
    pub(crate) inbox: VecDeque<Deferred<M>>,
    /// Time of the next wake-up. Wake-ups at other times are ignored.
    pub(crate) wake_at_micros: Option<u64>,
    /// A poll is scheduled for later.
    pub(crate) poll_is_due: bool,
    pub(crate) crash_points: CrashPoints,
    pub(crate) effects: Effects,
    /// A restart is scheduled.
    pub(crate) restart_is_scheduled: bool,
    /// The node never restarts.
    pub(crate) is_retired: bool,
}

impl<M: DurableMachine> SimNode<M> {
    pub(crate) fn new(id: NodeId, settings: M::Settings) -> Self {
        Self {
            id,
            settings,
            machine: None,
            incarnation: 0,
            store: SimDisk::default(),
            sync_state: SyncState::default(),
            receipts: VecDeque::new(),
            jobs: VecDeque::new(),
            pace: Pace::Normal,
            inbox: VecDeque::new(),
            wake_at_micros: None,
            poll_is_due: false,
            crash_points: CrashPoints::default(),
            effects: Effects::default(),
            restart_is_scheduled: false,
            is_retired: false,
        }
    }

    pub(crate) const fn is_up(&self) -> bool {
        self.machine.is_some()
    }

    /// Returns true if inputs have to wait.
    pub(crate) fn is_busy(&self) -> bool {
        match self.pace {
            Pace::Normal => false,
            Pace::Paused => true,
            Pace::Slow { busy, .. } => busy,
        }
    }

    /// Discards all volatile state, and returns the inputs that were waiting.
    pub(crate) fn crash(&mut self) -> VecDeque<Deferred<M>> {
        self.machine = None;
        self.incarnation += 1;
        self.sync_state = SyncState {
            is_paused: self.sync_state.is_paused,
            full_until_micros: self.sync_state.full_until_micros,
            last_covered_write: self.store.last_write(),
            ..SyncState::default()
        };
        self.receipts.clear();
        self.jobs.clear();
        self.pace = Pace::Normal;
        self.wake_at_micros = None;
        self.poll_is_due = false;
        self.crash_points.trigger = None;
        self.effects = Effects::default();
        std::mem::take(&mut self.inbox)
    }
}
