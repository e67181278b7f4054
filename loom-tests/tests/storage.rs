//! The storage thread: receipts follow their sync, queued writes share a sync, and a close finishes all
//! queued work.

use std::sync::Arc as StdArc;

use loom::thread::JoinHandle;
use quorate::{DurableMachine, Index, Input, Instant, Machine, Output, Position, Term};
use quorate_driver::storage_thread::{self, Completion, StorageQueue};
use quorate_driver::sync::Arc;
use quorate_driver::{
    FinishedTask, Metrics, Notify, Receiver, SnapshotOperation, SnapshotTask, StartError, StopSignal,
    StorageError, TaskResult, WriteBatch, mailbox, oneshot,
};
use quorate_loom_tests::disk::{DiskHistory, OnSync, ProbeDisk};
use quorate_loom_tests::{explore, explore_preemptions};

#[allow(dead_code, reason = "the tests of the drivers need the other functions")]
#[path = "../../adapters/driver/tests/common/adder.rs"]
mod adder;

use adder::{Adder, Event, Request, Settings};

/// Preemptions that are explored.
const MAX_PREEMPTIONS: usize = 4;

/// A machine with its storage thread.
struct StorageFixture {
    machine: Adder,
    queue: StorageQueue,
    thread: JoinHandle<()>,
    completions: Receiver<Completion>,
    notify: Arc<Notify>,
    /// Set when the thread has closed storage.
    closed: Arc<StopSignal<()>>,
}

struct ClosedSignal(Arc<StopSignal<()>>);

impl Drop for ClosedSignal {
    fn drop(&mut self) {
        assert!(self.0.set(()));
    }
}

impl StorageFixture {
    fn start(disk: &ProbeDisk, capacity: usize, on_sync: impl FnMut(usize) -> bool + Send + 'static) -> Self {
        let (notify, closed) = (Arc::new(Notify::default()), Arc::new(StopSignal::default()));
        let (sender, completions) = mailbox(capacity, Arc::clone(&notify));
        let storage = disk.open(Box::new(on_sync) as OnSync);
        let (queue, thread) = storage_thread::start(
            "storage".into(),
            Arc::new(Metrics::default()),
            move |completion| drop(sender.send(completion)),
            || Ok(storage),
            |_| Ok(()),
            |restored: Result<(), StartError>| assert!(restored.is_ok()),
            ClosedSignal(Arc::clone(&closed)),
        )
        .expect("the thread starts");
        let settings =
            Settings { id: quorate::NodeId::new(1), peers: Vec::new(), window: 9, snapshot_after: 0 };
        let machine = Adder::unrestored(&settings, Instant::default());
        Self { machine, queue, thread, completions, notify, closed }
    }

    /// Submits a record in a batch of its own.
    fn save(&mut self) {
        self.machine.request(Instant::default(), Request::Add(1)).expect("the window has room");
        let mut writes = WriteBatch::default();
        while let Some(output) = self.machine.poll() {
            let Output::Save(write) = output else { panic!("no record is durable yet") };
            writes.add::<Adder>(write).expect("the record can be encoded");
        }
        self.queue.submit(&mut writes, &mut Vec::new());
    }

    /// Waits for a completion. Returns `None` if the storage thread has ended.
    fn next(&self) -> Option<Completion> {
        next(&self.completions, &self.notify)
    }
}

fn next(completions: &Receiver<Completion>, notify: &Notify) -> Option<Completion> {
    let mut taken = Vec::new();
    // Bounded by the storage thread, which delivers a completion or ends.
    while completions.recv_many(&mut taken, 1) == 0 {
        if completions.is_disconnected() {
            return None;
        }
        notify.wait(None);
    }
    taken.pop()
}

/// Passes a completion to the machine. Returns the number of additions that it completes.
fn completed_additions(machine: &mut Adder, completion: Completion) -> usize {
    let Completion::Saved(receipts) = completion else { panic!("{completion:?}") };
    assert_eq!(receipts.len(), 1, "the machine has one group");
    for receipt in receipts {
        machine.handle(Instant::default(), Input::Saved(receipt));
    }
    let mut completed = 0;
    while let Some(output) = machine.poll() {
        assert!(matches!(output, Output::Event(Event::Completed(..))), "all records were submitted");
        completed += 1;
    }
    completed
}

/// Blocks a sync until it is opened.
#[derive(Clone, Default)]
struct Gate(StdArc<(StopSignal<()>, StopSignal<()>)>);

impl Gate {
    fn block(&self) {
        self.0.0.set(());
        self.0.1.wait();
    }

    fn wait_until_blocked(&self) {
        self.0.0.wait();
    }

    fn open(&self) {
        self.0.1.set(());
    }
}

#[test]
fn receipt_follows_the_sync_of_its_record() {
    explore_preemptions(MAX_PREEMPTIONS, || {
        let disk = ProbeDisk::default();
        let mut node = StorageFixture::start(&disk, 4, |_| true);
        node.save();
        node.save();
        let mut acknowledged = 0;
        while acknowledged < 2 {
            let completion = node.next().expect("the storage thread runs");
            acknowledged += completed_additions(&mut node.machine, completion);
            assert!(acknowledged <= disk.state().durable, "an acknowledged record is durable");
        }
    });
}

#[test]
fn writes_queued_during_a_sync_share_the_next() {
    explore_preemptions(MAX_PREEMPTIONS, || {
        let (disk, gate) = (ProbeDisk::default(), Gate::default());
        let blocked = gate.clone();
        let mut node = StorageFixture::start(&disk, 4, move |sync| {
            if sync == 1 {
                blocked.block();
            }
            true
        });
        node.save();
        gate.wait_until_blocked();
        node.save();
        node.save();
        gate.open();
        let counts = [(); 2].map(|()| {
            let completion = node.next().expect("the storage thread runs");
            completed_additions(&mut node.machine, completion)
        });
        assert_eq!((counts, disk.state().syncs), ([1, 2], 2));
    });
}

#[test]
fn nothing_is_acknowledged_after_a_failed_sync() {
    explore_preemptions(MAX_PREEMPTIONS, || {
        let disk = ProbeDisk::default();
        let mut node = StorageFixture::start(&disk, 4, |sync| sync < 2);
        node.save();
        node.save();
        node.save();
        let StorageFixture { mut machine, queue, completions, notify, thread, .. } = node;
        queue.close();
        let (mut acknowledged, mut failed) = (0, false);
        while let Some(completion) = next(&completions, &notify) {
            assert!(!failed, "a completion followed the failure: {completion:?}");
            match completion {
                Completion::Failed(_) => failed = true,
                completion => acknowledged += completed_additions(&mut machine, completion),
            }
        }
        thread.join().expect("no panic");
        let DiskHistory { durable, syncs, .. } = disk.state();
        assert_eq!(acknowledged, durable, "exactly the durable records are acknowledged");
        assert_eq!((failed, failed || durable == 3), (syncs == 2, true), "a failed sync is reported");
    });
}

#[test]
fn close_waits_for_queued_writes() {
    explore_preemptions(MAX_PREEMPTIONS, || {
        let disk = ProbeDisk::default();
        let mut node = StorageFixture::start(&disk, 4, |_| true);
        node.save();
        node.save();
        node.queue.close();
        node.closed.wait();
        let DiskHistory { durable, closed, .. } = disk.state();
        assert_eq!((durable, closed), (2, true));
        node.thread.join().expect("no panic");
    });
}

#[test]
fn immediate_close_discards_queued_writes() {
    explore_preemptions(MAX_PREEMPTIONS, || {
        let (disk, gate) = (ProbeDisk::default(), Gate::default());
        let blocked = gate.clone();
        let mut node = StorageFixture::start(&disk, 4, move |_| {
            blocked.block();
            true
        });
        node.save();
        gate.wait_until_blocked();
        node.save();
        drop(node.queue);
        gate.open();
        node.closed.wait();
        let DiskHistory { appended, durable, closed, .. } = disk.state();
        assert_eq!((appended, durable, closed), (1, 1, true));
    });
}

#[test]
fn immediate_close_wakes_a_thread_going_to_sleep() {
    explore(|| {
        let disk = ProbeDisk::default();
        let node = StorageFixture::start(&disk, 4, |_| true);
        drop(node.queue);
        node.closed.wait();
        assert!(disk.state().closed);
    });
}

#[test]
fn storage_does_not_wait_for_a_dropped_machine() {
    explore_preemptions(MAX_PREEMPTIONS, || {
        let disk = ProbeDisk::default();
        // The mailbox has room for one completion, which the machine does not take.
        let mut node = StorageFixture::start(&disk, 1, |_| true);
        node.save();
        node.save();
        drop(node.completions);
        drop(node.queue);
        node.closed.wait();
        assert!(disk.state().closed);
    });
}

#[test]
fn close_waits_for_a_snapshot_write() {
    explore_preemptions(MAX_PREEMPTIONS, || {
        let disk = ProbeDisk::default();
        let node = StorageFixture::start(&disk, 4, |_| true);
        let at = Position { term: Term::new(1), index: Index::new(1) };
        let operation = SnapshotOperation::Write { group: quorate::GroupId::new(0), at };
        node.queue.submit(&mut WriteBatch::default(), &mut vec![SnapshotTask::new(operation, vec![7])]);
        node.queue.close();
        node.closed.wait();
        assert_eq!((disk.state().snapshots, disk.state().closed), (1, true));
        let completion = next(&node.completions, &node.notify);
        assert!(matches!(
            completion,
            Some(Completion::Finished(FinishedTask {
                result: TaskResult::Written(quorate::SnapshotId { size_bytes: 1, .. }),
                ..
            }))
        ));
    });
}

#[test]
fn record_is_durable_before_a_later_snapshot_read() {
    explore_preemptions(MAX_PREEMPTIONS, || {
        let disk = ProbeDisk::default();
        let mut node = StorageFixture::start(&disk, 4, |_| true);
        let at = Position { term: Term::new(1), index: Index::new(1) };
        let operation = SnapshotOperation::Load { of: quorate::SnapshotId::new(at, 1) };
        node.save();
        node.queue.submit(&mut WriteBatch::default(), &mut vec![SnapshotTask::new(operation, Vec::new())]);
        let first = node.next().expect("the storage thread runs");
        assert_eq!(completed_additions(&mut node.machine, first), 1, "the receipt precedes the snapshot");
        assert!(matches!(node.next(), Some(Completion::Finished(_))));
    });
}

#[test]
fn start_reports_that_storage_cannot_be_opened() {
    explore(|| {
        let (restored, machine) = oneshot();
        let closed = Arc::new(StopSignal::default());
        let (sender, _receiver) = mailbox(1, Default::default());
        let (queue, thread) = storage_thread::start(
            "storage".into(),
            Arc::new(Metrics::default()),
            move |completion| drop(sender.send(completion)),
            || Err(StorageError::new("the disk is missing")),
            |_| Ok(()),
            |machine: Result<(), StartError>| drop(restored.send(machine)),
            ClosedSignal(Arc::clone(&closed)),
        )
        .expect("the thread starts");
        assert!(matches!(machine.wait(), Some(Err(StartError::Storage(_)))));
        closed.wait();
        drop(queue);
        thread.join().expect("no panic");
    });
}
